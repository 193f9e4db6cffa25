//! Exports spans over OTLP, as configured by the standard `OTEL_*` variables
//! (<https://opentelemetry.io/docs/specs/otel/protocol/exporter/>).

use std::time::Duration;

use opentelemetry::{Key, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;

use super::TelemetryOptions;
use super::transport::OtlpTransport;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const SERVICE_NAME: Key = Key::from_static_str("service.name");
const SERVICE_VERSION: Key = Key::from_static_str("service.version");

/// Starts exporting spans. Returns `None` if the environment does not enable the export.
///
/// Spans are exported if `OTEL_EXPORTER_OTLP_ENDPOINT` or `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` is
/// set, unless `OTEL_SDK_DISABLED` is `true` or `OTEL_TRACES_EXPORTER` is `none`. Headers,
/// timeouts, sampler, resource, batch sizes and certificates come from the standard variables too.
pub(super) fn start(options: &TelemetryOptions) -> Result<Option<SdkTracerProvider>, String> {
    if !is_export_enabled(&env_var)? {
        return Ok(None);
    }

    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(build_transport(&env_var))
        .build()
        .map_err(|error| describe_build_error(&error.to_string()))?;

    // The SDK's default sampler reads `OTEL_TRACES_SAMPLER`, and falls back to
    // `parentbased_always_on`.
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(build_resource(options));
    Ok(Some(provider.build()))
}

/// Replaces the exporter's message, which may quote an endpoint with its password. The message
/// only selects the variable to name.
fn describe_build_error(message: &str) -> String {
    const URL: &str = "expected a URL such as http://collector:4318";
    let known = [
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", URL),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", URL),
        ("compression", "it is not supported; unset its variable"),
    ];

    match known.iter().find(|(setting, _)| message.contains(setting)) {
        Some((setting, remedy)) => format!("{setting}: {remedy}"),
        None => "an OTEL_EXPORTER_OTLP_* variable is invalid".to_owned(),
    }
}

/// Reads an environment variable. An empty value is treated as unset, as the specification
/// requires.
fn env_var(name: &str) -> Option<String> {
    std::env::var(name)
        .ok()
        .filter(|value| !value.trim().is_empty())
}

/// Reads the exporter setting `name`. The variable for traces takes precedence over the one for all
/// signals.
fn exporter_setting(read: &impl Fn(&str) -> Option<String>, name: &str) -> Option<String> {
    read(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| read(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

/// Returns whether the environment enables the export, or an error message if it selects an
/// unsupported exporter or protocol.
fn is_export_enabled(read: &impl Fn(&str) -> Option<String>) -> Result<bool, String> {
    let disabled =
        read("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if disabled || exporter_setting(read, "ENDPOINT").is_none() {
        return Ok(false);
    }

    match read("OTEL_TRACES_EXPORTER").as_deref() {
        None | Some("otlp") => {}
        Some("none") => return Ok(false),
        Some(other) => {
            return Err(format!(
                "unsupported OTEL_TRACES_EXPORTER `{other}`; use otlp or none"
            ));
        }
    }

    match exporter_setting(read, "PROTOCOL").as_deref() {
        None | Some("http/protobuf") => Ok(true),
        Some(other) => Err(format!(
            "unsupported OTEL_EXPORTER_OTLP_PROTOCOL `{other}`; use http/protobuf (the \
             collector's port 4318)"
        )),
    }
}

fn build_transport(read: &impl Fn(&str) -> Option<String>) -> OtlpTransport {
    let file = |name| exporter_setting(read, name).map(Into::into);
    let millis = exporter_setting(read, "TIMEOUT").and_then(|millis| millis.trim().parse().ok());
    OtlpTransport {
        timeout: millis.map_or(DEFAULT_TIMEOUT, Duration::from_millis),
        authorities: file("CERTIFICATE"),
        client_cert_and_key: file("CLIENT_CERTIFICATE").zip(file("CLIENT_KEY")),
        ..OtlpTransport::default()
    }
}

/// Builds the resource that describes this process. Values from the environment take precedence
/// over the program's own name and version.
fn build_resource(options: &TelemetryOptions) -> Resource {
    let from_env = Resource::builder().build();
    let mut builder = Resource::builder();

    let unnamed = from_env
        .get(&SERVICE_NAME)
        .is_none_or(|name| name.as_str().starts_with("unknown_service"));
    if unnamed {
        builder = builder.with_service_name(options.service);
    }
    if from_env.get(&SERVICE_VERSION).is_none() {
        builder = builder.with_attribute(KeyValue::new(SERVICE_VERSION, options.version));
    }

    builder.build()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fake_env<'a>(vars: &'a [(&'a str, &'a str)]) -> impl Fn(&str) -> Option<String> + 'a {
        move |name| {
            vars.iter()
                .find(|(known, _)| *known == name)
                .map(|(_, value)| (*value).to_owned())
        }
    }

    const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4318");

    #[test]
    fn spans_are_exported_only_if_an_endpoint_is_set() {
        let is_enabled = |vars: &[(&str, &str)]| is_export_enabled(&fake_env(vars)).unwrap();

        assert!(!is_enabled(&[]));
        assert!(!is_enabled(&[
            ("OTEL_SERVICE_NAME", "x"),
            ("OTEL_TRACES_EXPORTER", "otlp")
        ]));
        assert!(is_enabled(&[ENDPOINT]));
        assert!(is_enabled(&[(
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            "http://c/v1/traces"
        )]));
        assert!(!is_enabled(&[ENDPOINT, ("OTEL_SDK_DISABLED", "True")]));
        assert!(is_enabled(&[ENDPOINT, ("OTEL_SDK_DISABLED", "no")]));
        assert!(!is_enabled(&[ENDPOINT, ("OTEL_TRACES_EXPORTER", "none")]));
    }

    #[test]
    fn unsupported_settings_are_refused() {
        let error_for = |vars: &[(&str, &str)]| is_export_enabled(&fake_env(vars)).unwrap_err();
        let text = error_for(&[ENDPOINT, ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")]);
        assert!(text.contains("`grpc`; use http/protobuf"), "{text}");
        assert!(error_for(&[ENDPOINT, ("OTEL_TRACES_EXPORTER", "jaeger")]).contains("`jaeger`"));

        let both = [
            ENDPOINT,
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
            ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/protobuf"),
        ];
        assert!(is_export_enabled(&fake_env(&both)).unwrap());
    }

    #[test]
    fn no_message_of_the_exporter_is_quoted() {
        for (message, expected) in [
            (
                "OTEL_EXPORTER_OTLP_ENDPOINT: bad hunter2",
                "ENDPOINT: expected a URL",
            ),
            ("reworded, with hunter2", "variable is invalid"),
        ] {
            let text = describe_build_error(message);
            assert!(
                text.contains(expected) && !text.contains("hunter2"),
                "{text}"
            );
        }
    }

    #[test]
    fn settings_for_traces_take_precedence_over_general_ones() {
        let timeout = |vars: &[(&str, &str)]| build_transport(&fake_env(vars)).timeout;
        assert_eq!(timeout(&[]), DEFAULT_TIMEOUT);
        assert_eq!(
            timeout(&[("OTEL_EXPORTER_OTLP_TIMEOUT", "50")]),
            Duration::from_millis(50)
        );
        let both = [
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "50"),
            ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "7"),
        ];
        assert_eq!(timeout(&both), Duration::from_millis(7));

        let files = build_transport(&fake_env(&[("OTEL_EXPORTER_OTLP_CERTIFICATE", "/ca.pem")]));
        assert_eq!(
            files.authorities.as_deref(),
            Some(std::path::Path::new("/ca.pem"))
        );
    }
}
