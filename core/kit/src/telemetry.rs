//! Logs and traces.
//!
//! Logs go to standard error as text or JSON. Traces follow W3C Trace Context: [`RequestTrace`] takes the context of an
//! incoming request and creates a span under it. Spans are exported by OTLP (HTTP, protobuf) if the
//! standard `OTEL_*` variables name an endpoint. Otherwise no part of OpenTelemetry is started: no thread, no
//! span, and no certificate is loaded.
//!
//! # Guarantees
//! * The exporter runs on a thread of the SDK, and needs nothing of the event loop. [`Telemetry::shutdown`] waits for it.
//! * A slow or unreachable collector causes the loss of spans, never of requests: the queue is bounded and drops spans
//!   when it is full.
//! * A filter without a target, such as `debug`, applies to the logs of Pawl only. At levels below `info` other crates
//!   log the contents of their connections, so they must be named (`PAWL_LOG=info,hyper=trace`).

use std::io::IsTerminal;
use std::str::FromStr;

use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Subscriber;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::registry::Registry;

mod otlp;
mod request;
mod transport;

pub use opentelemetry::TraceId;
pub use request::RequestTrace;

/// The target of request spans. They have debug level, so they exist only if they are exported or that level is
/// enabled.
const REQUEST_TARGET: &str = "pawl::request";

/// The common prefix of Pawl's targets.
const OURS: &str = "pawl";

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LogFormat {
    /// Text for people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The filter for log lines: a level, or a list in the syntax of `RUST_LOG` such as `info,pawl_sidecar=debug`.
#[derive(Clone, PartialEq, Debug)]
pub struct LogFilter(Targets);

impl FromStr for LogFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // The library takes any other word for the name of a module, which hides the lines of all others.
        let is_level = |part: &str| !part.is_empty() && part.parse::<LevelFilter>().is_ok();
        let words = text.split(',').filter(|part| !part.contains('='));
        if let Some(word) = words.map(str::trim).find(|part| !is_level(part)) {
            return Err(format!("`{word}` is not a level"));
        }
        let given = Targets::from_str(text).map_err(|error| error.to_string())?;
        let Some(level) = given
            .default_level()
            .filter(|level| *level > LevelFilter::INFO)
        else {
            return Ok(Self(given));
        };
        let ours_is_given = given.iter().any(|(target, _)| target == OURS);
        let capped = given.with_default(LevelFilter::INFO);
        Ok(Self(if ours_is_given {
            capped
        } else {
            capped.with_target(OURS, level)
        }))
    }
}

impl Default for LogFilter {
    /// `info`.
    fn default() -> Self {
        Self(Targets::new().with_default(LevelFilter::INFO))
    }
}

/// Options for logs, and the identity of exported spans.
#[derive(Clone, Debug)]
pub struct Options {
    /// The name of the program. Spans have it as `service.name`, unless `OTEL_SERVICE_NAME` or
    /// `OTEL_RESOURCE_ATTRIBUTES` gives one.
    pub service: &'static str,
    /// The version of the program: `service.version` of spans.
    pub version: &'static str,
    /// The format of log lines.
    pub format: LogFormat,
    /// The filter for log lines.
    pub filter: LogFilter,
}

/// The running telemetry. Keep it until the end, and shut it down last.
#[derive(Debug)]
#[must_use = "spans that are not yet exported are lost without its shutdown"]
pub(crate) struct Telemetry(Option<SdkTracerProvider>);

impl Telemetry {
    /// Exports the remaining spans and ends the exporter. Blocks for at most five seconds, and not at all if spans are not exported.
    pub(crate) fn shutdown(self) {
        if let Some(Err(error)) = self.0.map(|provider| provider.shutdown()) {
            tracing::warn!(%error, "the last spans could not be exported");
        }
    }
}

/// Starts logging to standard error, and the export of spans if the environment asks for it. Call it once per process.
///
/// # Errors
/// The message, if an `OTEL_*` variable is invalid or the process already has a subscriber.
pub(crate) fn init(options: &Options) -> Result<Telemetry, String> {
    let ansi = std::io::stderr().is_terminal();
    let (subscriber, telemetry) = build(options, std::io::stderr, ansi)?;
    tracing::subscriber::set_global_default(subscriber).map_err(|error| error.to_string())?;
    Ok(telemetry)
}

fn build<W>(
    options: &Options,
    writer: W,
    ansi: bool,
) -> Result<(impl Subscriber + Send + Sync + use<W>, Telemetry), String>
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let provider =
        otlp::start(options).map_err(|error| format!("traces cannot be exported: {error}"))?;
    let LogFilter(mut lines) = options.filter.clone();
    if provider.is_some() {
        // The span exists anyway, so log lines can show its trace id.
        lines = lines.with_target(REQUEST_TARGET, LevelFilter::DEBUG);
    }
    let log = fmt_layer(options.format, writer, ansi).with_filter(lines);
    let spans = provider.as_ref().map(|provider| {
        let spans = Targets::new()
            .with_target(OURS, LevelFilter::INFO)
            .with_target(REQUEST_TARGET, LevelFilter::DEBUG);
        tracing_opentelemetry::layer()
            .with_tracer(provider.tracer(OURS))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false)
            .with_filter(spans)
    });
    Ok((
        Registry::default().with(log).with(spans),
        Telemetry(provider),
    ))
}

fn fmt_layer<W>(format: LogFormat, writer: W, ansi: bool) -> Box<dyn Layer<Registry> + Send + Sync>
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let layer = tracing_subscriber::fmt::layer().with_writer(writer);
    match format {
        LogFormat::Text => layer.with_ansi(ansi).boxed(),
        LogFormat::Json => layer
            .json()
            .flatten_event(true)
            .with_span_list(false)
            .boxed(),
    }
}

#[cfg(test)]
mod tests;
