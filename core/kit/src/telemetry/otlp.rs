//! Exports spans over OTLP, as configured by the standard `OTEL_*` variables
//! (<https://opentelemetry.io/docs/specs/otel/protocol/exporter/>).

use std::time::Duration;

use opentelemetry::{Key, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;

use super::Options;
use super::transport::Transport;

const TIMEOUT: Duration = Duration::from_secs(10);
const SERVICE_NAME: Key = Key::from_static_str("service.name");
const SERVICE_VERSION: Key = Key::from_static_str("service.version");

/// Starts exporting spans. Returns `None` if the environment does not enable the export.
///
/// Spans are exported if `OTEL_EXPORTER_OTLP_ENDPOINT` or `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` is
/// set, unless `OTEL_SDK_DISABLED` is `true` or `OTEL_TRACES_EXPORTER` is `none`. Headers,
/// timeouts, sampler, resource, batch sizes and certificates come from the standard variables too.
pub(super) fn start(options: &Options) -> Result<Option<SdkTracerProvider>, String> {
    if !is_asked_for(&variable)? {
        return Ok(None);
    }

    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(transport(&variable))
        .build()
        .map_err(|error| error.to_string())?;

    // The SDK's default sampler reads `OTEL_TRACES_SAMPLER`, and falls back to
    // `parentbased_always_on`.
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(resource(options));
    Ok(Some(provider.build()))
}

/// Reads an environment variable. An empty value is treated as unset, as the specification
/// requires.
fn variable(name: &str) -> Option<String> {
    std::env::var(name)
        .ok()
        .filter(|value| !value.trim().is_empty())
}

/// Reads the exporter setting `name`. The variable for traces takes precedence over the one for all
/// signals.
fn for_traces(read: &impl Fn(&str) -> Option<String>, name: &str) -> Option<String> {
    read(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| read(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

/// Returns whether the environment enables the export, or an error message if it selects an
/// unsupported exporter or protocol.
fn is_asked_for(read: &impl Fn(&str) -> Option<String>) -> Result<bool, String> {
    let disabled =
        read("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if disabled || for_traces(read, "ENDPOINT").is_none() {
        return Ok(false);
    }

    match read("OTEL_TRACES_EXPORTER").as_deref() {
        None | Some("otlp") => {}
        Some("none") => return Ok(false),
        Some(other) => {
            return Err(format!(
                "OTEL_TRACES_EXPORTER is `{other}`; give otlp or none"
            ));
        }
    }

    match for_traces(read, "PROTOCOL").as_deref() {
        None | Some("http/protobuf") => Ok(true),
        Some(other) => Err(format!(
            "OTEL_EXPORTER_OTLP_PROTOCOL is `{other}`; give http/protobuf, the collector's port 4318"
        )),
    }
}

fn transport(read: &impl Fn(&str) -> Option<String>) -> Transport {
    let file = |name| for_traces(read, name).map(Into::into);
    let millis = for_traces(read, "TIMEOUT").and_then(|millis| millis.trim().parse().ok());
    Transport {
        timeout: millis.map_or(TIMEOUT, Duration::from_millis),
        authorities: file("CERTIFICATE"),
        pair: file("CLIENT_CERTIFICATE").zip(file("CLIENT_KEY")),
        ..Transport::default()
    }
}

/// Builds the resource that describes this process. Values from the environment take precedence
/// over the program's own name and version.
fn resource(options: &Options) -> Resource {
    let given = Resource::builder().build();
    let mut builder = Resource::builder();

    let unnamed = given
        .get(&SERVICE_NAME)
        .is_none_or(|name| name.as_str().starts_with("unknown_service"));
    if unnamed {
        builder = builder.with_service_name(options.service);
    }
    if given.get(&SERVICE_VERSION).is_none() {
        builder = builder.with_attribute(KeyValue::new(SERVICE_VERSION, options.version));
    }

    builder.build()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<'a>(set: &'a [(&'a str, &'a str)]) -> impl Fn(&str) -> Option<String> + 'a {
        move |name| {
            set.iter()
                .find(|(known, _)| *known == name)
                .map(|(_, value)| (*value).to_owned())
        }
    }

    const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4318");

    #[test]
    fn spans_are_exported_only_if_an_endpoint_is_set() {
        let asked = |set: &[(&str, &str)]| is_asked_for(&read(set)).unwrap();

        assert!(!asked(&[]));
        assert!(!asked(&[
            ("OTEL_SERVICE_NAME", "x"),
            ("OTEL_TRACES_EXPORTER", "otlp")
        ]));
        assert!(asked(&[ENDPOINT]));
        assert!(asked(&[(
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            "http://c/v1/traces"
        )]));
        assert!(!asked(&[ENDPOINT, ("OTEL_SDK_DISABLED", "True")]));
        assert!(asked(&[ENDPOINT, ("OTEL_SDK_DISABLED", "no")]));
        assert!(!asked(&[ENDPOINT, ("OTEL_TRACES_EXPORTER", "none")]));
    }

    #[test]
    fn unsupported_settings_are_refused() {
        let refused = |set: &[(&str, &str)]| is_asked_for(&read(set)).unwrap_err();
        let text = refused(&[ENDPOINT, ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")]);
        assert!(text.contains("`grpc`; give http/protobuf"), "{text}");
        assert!(refused(&[ENDPOINT, ("OTEL_TRACES_EXPORTER", "jaeger")]).contains("`jaeger`"));

        let both = [
            ENDPOINT,
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
            ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/protobuf"),
        ];
        assert!(is_asked_for(&read(&both)).unwrap());
    }

    #[test]
    fn settings_for_traces_take_precedence_over_general_ones() {
        let timeout = |set: &[(&str, &str)]| transport(&read(set)).timeout;
        assert_eq!(timeout(&[]), TIMEOUT);
        assert_eq!(
            timeout(&[("OTEL_EXPORTER_OTLP_TIMEOUT", "50")]),
            Duration::from_millis(50)
        );
        let both = [
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "50"),
            ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "7"),
        ];
        assert_eq!(timeout(&both), Duration::from_millis(7));

        let files = transport(&read(&[("OTEL_EXPORTER_OTLP_CERTIFICATE", "/ca.pem")]));
        assert_eq!(
            files.authorities.as_deref(),
            Some(std::path::Path::new("/ca.pem"))
        );
    }
}
