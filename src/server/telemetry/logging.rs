//! Sets up the process's logging: human-readable or JSON lines on stderr.
//!
//! The level comes from the configuration, but `RUST_LOG` overrides it so that a deployment can be
//! debugged without editing files. Colour is used only on a terminal, and never if `NO_COLOR` is
//! set.
//!
//! The audit log is on at every level, and has a queue of its own, which other lines cannot fill.

use std::env;
use std::ffi::OsStr;
use std::io::{self, IsTerminal, Write as _};

use ratelimit_cluster::audit;
use ratelimit_config::{LogError, LogFormat, parse_level};
use tracing::{Dispatch, Subscriber};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::MakeWriterExt as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

use super::journal::WithPriority;
use super::printable::PrintableJson;
use super::writer::{self, LogQueue};

/// Keeps the trace exporter running, if there is one. Dropping it exports the remaining spans.
#[derive(Debug, Default)]
pub(crate) struct TraceGuard {
    #[cfg(feature = "otlp")]
    _exporter: Option<super::traces::TraceExporter>,
}

/// Sets up logging for this process. Call [`flush`](super::flush) before it exits.
///
/// `level` is a level or a list of filter directives, such as
/// `"info,ratelimit_engine::storage=debug"`. A non-empty `RUST_LOG` overrides it.
///
/// # Errors
/// Fails if a filter is invalid or logging is already set up.
pub(crate) fn init(format: LogFormat, level: &str) -> Result<(), LogError> {
    init_with_traces(format, level, None).map(drop)
}

/// Like [`init`], and also exports traces of sampled requests to the OpenTelemetry collector at
/// `otlp` or, failing that, at `OTEL_EXPORTER_OTLP_ENDPOINT`.
///
/// Problems with tracing are only logged. That includes a build without the `otlp` feature.
///
/// # Errors
/// The same as for [`init`].
pub(crate) fn init_with_traces(
    format: LogFormat,
    level: &str,
    otlp: Option<&str>,
) -> Result<TraceGuard, LogError> {
    let rust_log = env::var_os("RUST_LOG");
    let filter = build_filter(
        level,
        rust_log.as_deref().map(OsStr::to_string_lossy).as_deref(),
    )?;

    let colour = use_colour(
        env::var_os("NO_COLOR").as_deref(),
        io::stderr().is_terminal(),
    );

    // Dropped lines are reported directly to stderr, regardless of the filter.
    let reporter = subscriber(format, EnvFilter::new("warn"), colour, io::stderr);
    let reporter = Dispatch::new(reporter);
    let (general, general_worker) =
        writer::non_blocking(io::stderr(), LogQueue::GENERAL, reporter.clone());
    let (audit, audit_worker) = writer::non_blocking(io::stderr(), LogQueue::AUDIT, reporter);
    let output = audit
        .with_filter(|line| matches!(line.target(), audit::TARGET | audit::NODE_TARGET))
        .or_else(general);

    let collector = otlp
        .map(str::to_owned)
        .or_else(|| env::var("OTEL_EXPORTER_OTLP_ENDPOINT").ok())
        .filter(|url| !url.is_empty());
    let guard = install(
        subscriber(format, filter, colour, output),
        collector.as_deref(),
    )?;
    writer::keep_until_flush(vec![audit_worker, general_worker]);
    Ok(guard)
}

/// Writes an error and its causes directly to stderr, for when logging is not set up or is off.
pub(crate) fn print_fatal_error(format: LogFormat, error: &anyhow::Error) {
    match format {
        // Whatever parses the log expects every line to be JSON.
        LogFormat::Json => {
            let lines = subscriber(format, EnvFilter::new("error"), false, io::stderr);
            tracing::subscriber::with_default(lines, || tracing::error!("{error:#}"));
        }
        LogFormat::Human => {
            let messages: Vec<_> = error.chain().map(ToString::to_string).collect();
            let text = format!("ratelimitd: {}\n", messages.join("\n  because: "));
            let stderr = WithPriority::new(io::stderr);
            stderr.make_writer().write_all(text.as_bytes()).ok();
        }
    }
}

#[cfg(feature = "otlp")]
fn install(
    subscriber: impl Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
    collector: Option<&str>,
) -> Result<TraceGuard, LogError> {
    let (exporter, error) = match collector
        .map(super::traces::TraceExporter::start)
        .transpose()
    {
        Ok(exporter) => (exporter, None),
        Err(error) => (None, Some(error)),
    };

    let tracer = exporter.as_ref().map(super::traces::TraceExporter::tracer);
    subscriber
        .with(tracer.map(|tracer| tracing_opentelemetry::layer().with_tracer(tracer)))
        .try_init()
        .map_err(|_| LogError::AlreadyInitialized)?;
    if let Some(error) = error {
        let cause = std::error::Error::source(&error).map(tracing::field::display);
        tracing::error!(%error, cause, "no traces are sent");
    }
    Ok(TraceGuard {
        _exporter: exporter,
    })
}

#[cfg(not(feature = "otlp"))]
fn install(
    subscriber: impl Subscriber + Send + Sync,
    collector: Option<&str>,
) -> Result<TraceGuard, LogError> {
    subscriber
        .try_init()
        .map_err(|_| LogError::AlreadyInitialized)?;
    if collector.is_some() {
        tracing::warn!("no traces are sent: this program was built without the feature `otlp`");
    }
    Ok(TraceGuard::default())
}

fn build_filter(level: &str, rust_log: Option<&str>) -> Result<EnvFilter, LogError> {
    // An invalid level is reported even if `RUST_LOG` overrides it.
    parse_level(level)?;
    let directives = rust_log
        .filter(|directives| !directives.trim().is_empty())
        .unwrap_or(level);

    // The most specific directive wins, and of two equal ones the later. So `off` leaves the audit
    // log on, and only `ratelimit_audit=off` does not.
    EnvFilter::builder()
        .parse(format!("{}=info,{directives}", audit::TARGET))
        .map_err(|error| LogError::Environment {
            given: directives.to_owned(),
            reason: error.to_string(),
        })
}

fn use_colour(no_color: Option<&OsStr>, is_terminal: bool) -> bool {
    is_terminal && no_color.is_none_or(OsStr::is_empty)
}

fn subscriber(
    format: LogFormat,
    filter: EnvFilter,
    colour: bool,
    writer: impl for<'w> MakeWriter<'w> + Send + Sync + 'static,
) -> impl Subscriber + for<'a> LookupSpan<'a> + Send + Sync {
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(WithPriority::new(writer))
        // Internal errors are printed to stderr, which panics if stderr is what has failed.
        .log_internal_errors(false)
        .with_ansi(colour);
    let lines = match format {
        LogFormat::Human => lines.boxed(),
        LogFormat::Json => lines
            .json()
            .flatten_event(true)
            .map_event_format(PrintableJson)
            .boxed(),
    };
    tracing_subscriber::registry().with(lines).with(filter)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Clone, Default)]
    struct Captured(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Captured {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// The output for one warning and one debug event.
    fn logged(format: LogFormat, filter: EnvFilter, colour: bool) -> String {
        let captured = Captured::default();
        let writer = captured.clone();
        let lines = subscriber(format, filter, colour, move || writer.clone());
        tracing::subscriber::with_default(lines, || {
            tracing::warn!(slot = 7, "slow sync");
            tracing::debug!(key = "\u{9b}\u{202e}", "connection closed");
        });
        let bytes = captured.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn a_human_line_has_level_message_and_fields_and_optional_colour() {
        let line = logged(LogFormat::Human, build_filter("info", None).unwrap(), false);
        assert!(
            line.contains("WARN") && line.ends_with("slow sync slot=7\n"),
            "{line}"
        );
        assert_eq!(line.lines().count(), 1, "{line}");
        assert!(!line.contains('\u{1b}'), "{line}");
        let line = logged(LogFormat::Human, build_filter("info", None).unwrap(), true);
        assert!(line.contains('\u{1b}'), "{line}");
    }

    #[test]
    fn a_json_line_is_one_object() {
        let line = logged(LogFormat::Json, build_filter("debug", None).unwrap(), false);
        let lines: Vec<serde_json::Value> = line
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0]["level"], "WARN");
        assert_eq!(lines[0]["message"], "slow sync");
        assert_eq!(lines[0]["slot"], 7);
        assert!(line.contains(r#""key":"\u009b\u202e""#), "{line}");
    }

    #[test]
    fn rust_log_overrides_the_configured_level() {
        let cases = [
            ("info", None, 1),
            ("debug", None, 2),
            ("debug", Some("warn"), 1),
            ("error", Some("debug"), 2),
            ("info", Some("off"), 0),
            ("debug", Some(" "), 2),
            ("debug,ratelimit=error", None, 0),
        ];
        for (level, rust_log, lines) in cases {
            let filter = build_filter(level, rust_log).unwrap();
            let text = logged(LogFormat::Human, filter, false);
            assert_eq!(text.lines().count(), lines, "{level} {rust_log:?}");
        }
    }

    #[test]
    fn only_a_directive_that_names_the_audit_log_switches_it_off() {
        for (level, rust_log, expected) in [
            ("off", None, [true, true]),
            ("info", Some("error,ratelimit=off"), [true, true]),
            ("info,ratelimit_audit::client=off", None, [true, false]),
            ("info,ratelimit_audit=off", None, [false, false]),
        ] {
            let filter = build_filter(level, rust_log).unwrap();
            let lines = subscriber(LogFormat::Json, filter, false, io::sink);
            let enabled = tracing::subscriber::with_default(lines, || {
                [
                    tracing::enabled!(target: audit::TARGET, tracing::Level::INFO),
                    tracing::enabled!(target: audit::CLIENT_TARGET, tracing::Level::INFO),
                ]
            });
            assert_eq!(enabled, expected, "{level} {rust_log:?}");
        }
    }

    #[test]
    fn an_invalid_level_is_an_error() {
        let cases = [
            (
                "inof",
                "`inof` is not a log level: `inof` is none of trace, debug, info, warn, ",
            ),
            ("", "`` is not a log level: it is empty"),
            (
                "info,a=b=c",
                "`info,a=b=c` is not a log level: error parsing level filter",
            ),
        ];
        for (level, expected) in cases {
            let error = parse_level(level).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
        let error = build_filter("info", Some("a=b=c")).unwrap_err();
        assert!(matches!(error, LogError::Environment { .. }), "{error}");
        for level in [
            "info",
            "WARN",
            "off",
            "0",
            "info,rustls=warn",
            "ratelimit_server=trace",
        ] {
            assert!(parse_level(level).is_ok(), "{level}");
        }
    }

    #[test]
    fn colour_is_for_terminals_without_no_color() {
        let cases = [
            (None, true, true),
            (None, false, false),
            (Some("1"), true, false),
            (Some(""), true, true),
        ];
        for (no_color, terminal, expected) in cases {
            assert_eq!(
                use_colour(no_color.map(OsStr::new), terminal),
                expected,
                "{no_color:?}"
            );
        }
    }

    #[test]
    fn format_names_round_trip() {
        for format in [LogFormat::Human, LogFormat::Json] {
            assert_eq!(format.to_string().parse::<LogFormat>().unwrap(), format);
        }
        let error = "xml".parse::<LogFormat>().unwrap_err();
        assert_eq!(
            error.to_string(),
            "`xml` is not a log format; use human or json"
        );
    }
}
