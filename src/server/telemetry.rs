//! Logging of the process: one `tracing` subscriber that writes to standard error.
//!
//! It writes text to a terminal, and JSON lines otherwise; times are RFC 3339 in UTC. Panics are
//! logged like other errors, so that they reach log collectors.
//!
//! Invariant: no thread that logs or panics waits for standard error ([`LogQueue`]).
//!
//! Not here: metrics.

mod queue;

pub use queue::{FlushGuard, LogQueue};

use crate::config::LogFormat;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal as _;
use std::panic::PanicHookInfo;
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing::{Subscriber, error};
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::MakeWriterExt as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};
use tracing_subscriber::{EnvFilter, Layer as _, Registry, fmt, reload};

/// The reason logging cannot be set up or changed.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// Correct the directive.
    #[error("invalid log filter directive `{directive}`: {problem}")]
    Filter { directive: String, problem: String },
    #[error("the process already has a log subscriber")]
    Init(#[from] TryInitError),
    #[error("the log subscriber no longer exists")]
    NoSubscriber(#[from] reload::Error),
}

/// A handle to the process's log subscriber. Cheap to clone.
#[derive(Clone)]
pub struct Telemetry {
    filter: reload::Handle<EnvFilter, Registry>,
}

impl Telemetry {
    /// Replaces the filter while the process runs. On error, the old filter stays in force.
    pub fn set_filter(&self, directives: &str) -> Result<(), TelemetryError> {
        self.filter.reload(parse_filter(directives)?)?;
        self.report_missing_levels();
        Ok(())
    }

    /// Warns if the filter enables messages that this build does not have.
    fn report_missing_levels(&self) {
        let level = self.filter.with_current(EnvFilter::max_level_hint).ok().flatten();
        if level.is_some_and(|level| STATIC_MAX_LEVEL < level) {
            tracing::warn!("this build has no messages below the level {STATIC_MAX_LEVEL}");
        }
    }
}

/// Starts logging for the whole process and installs the panic hook. Call it once, before anything
/// is logged.
pub fn init(format: LogFormat, filter: &str, queue: LogQueue) -> Result<Telemetry, TelemetryError> {
    let is_terminal = std::io::stderr().is_terminal();
    let format = match format {
        LogFormat::Auto if !is_terminal => LineFormat::Json,
        LogFormat::Auto | LogFormat::Text => LineFormat::Text { color: is_terminal && !no_color() },
        LogFormat::Json => LineFormat::Json,
    };
    let (subscriber, telemetry) = subscriber(format, parse_filter(filter)?, queue.clone());
    subscriber.try_init()?;
    telemetry.report_missing_levels();
    std::panic::set_hook(Box::new(move |panic| {
        if tracing::enabled!(target: "tombolo::panic", tracing::Level::ERROR) {
            log_panic(panic);
        } else {
            // Not the default hook, which would wait for standard error.
            let backtrace = Backtrace::capture();
            let text = match backtrace.status() {
                BacktraceStatus::Captured => format!("{panic}\n{backtrace}\n"),
                _ => format!("{panic}\n"),
            };
            queue.push(text.as_bytes());
        }
    }));
    Ok(telemetry)
}

/// <https://no-color.org>
fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}

#[derive(Clone, Copy)]
enum LineFormat {
    Text { color: bool },
    Json,
}

fn subscriber<W>(
    format: LineFormat,
    filter: EnvFilter,
    writer: W,
) -> (impl Subscriber + Send + Sync + 'static, Telemetry)
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let (filter, handle) = reload::Layer::new(filter);
    let lines = fmt::layer().with_writer(writer.and(crate::recent::RecentLog));
    let lines = match format {
        LineFormat::Text { color } => lines.with_ansi(color).boxed(),
        LineFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    (tracing_subscriber::registry().with(filter).with(lines), Telemetry { filter: handle })
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let message = panic.payload_as_str().unwrap_or("(no message)");
    let location = panic.location().map(ToString::to_string).unwrap_or_default();
    let thread = std::thread::current();
    let thread = thread.name().unwrap_or("unnamed");
    // Captured only if RUST_BACKTRACE is set, as in the default hook.
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        error!(target: "tombolo::panic", location, thread, %backtrace, "panic: {message}");
    } else {
        error!(target: "tombolo::panic", location, thread, "panic: {message}");
    }
}

/// Parses filter directives: `info`, `warn,tombolo_service=debug`, `off`.
///
/// Stricter than [`EnvFilter`]: a bare word must be a level. `EnvFilter` takes a mistyped `inof`
/// for a target, enables all its messages and disables everything else.
pub fn parse_filter(directives: &str) -> Result<EnvFilter, TelemetryError> {
    let invalid = |directive: &str, problem: String| TelemetryError::Filter {
        directive: directive.to_owned(),
        problem,
    };
    if directives.trim().is_empty() {
        return Err(invalid(directives, "it is empty; \"off\" disables logging".into()));
    }
    for directive in directives.split(',').map(str::trim) {
        // Span filters, such as target[span{field=value,…}]=level, may contain commas. The parser
        // below checks them.
        if directives.contains(['[', '{']) {
            break;
        }
        let level = directive.split_once('=').map_or(directive, |(_, level)| level);
        if level.trim().parse::<LevelFilter>().is_err() {
            let problem = "expected off, error, warn, info, debug, trace or target=level";
            return Err(invalid(directive, problem.into()));
        }
    }
    // One by one, because `EnvFilter`'s own parser prints warnings to standard error.
    let mut parts = directives.split(',').filter(|part| !part.is_empty());
    parts
        .try_fold(EnvFilter::default(), |filter, part| Ok(filter.add_directive(part.parse()?)))
        .map_err(|error: ParseError| invalid(directives, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::sync::{Arc, Mutex};
    use tracing::{info, warn};

    #[derive(Clone, Default)]
    struct Output(Arc<Mutex<Vec<u8>>>);

    impl Output {
        fn text(&self) -> String {
            String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
        }
    }

    impl Write for Output {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    impl MakeWriter<'_> for Output {
        type Writer = Self;

        fn make_writer(&self) -> Self {
            self.clone()
        }
    }

    #[test]
    fn json_lines_contain_utc_time_level_and_fields() {
        let out = Output::default();
        let filter = parse_filter("info").unwrap();
        let (subscriber, _) = subscriber(LineFormat::Json, filter, out.clone());

        tracing::subscriber::with_default(subscriber, || info!(shard = 3, "leader elected"));

        let line: serde_json::Value = serde_json::from_str(&out.text()).unwrap();
        assert_eq!(line["message"], "leader elected");
        assert_eq!(line["shard"], 3);
        assert_eq!(line["level"], "INFO");
        let time = line["timestamp"].as_str().unwrap();
        assert!(humantime::parse_rfc3339(time).is_ok() && time.ends_with('Z'), "{time}");
    }

    #[test]
    fn text_without_color_has_no_escape_sequences() {
        let out = Output::default();
        let format = LineFormat::Text { color: false };
        let (subscriber, _) = subscriber(format, parse_filter("info").unwrap(), out.clone());

        tracing::subscriber::with_default(subscriber, || info!("ready"));

        assert!(out.text().contains("INFO") && out.text().contains("ready"), "{}", out.text());
        assert!(!out.text().contains('\u{1b}'));
    }

    #[test]
    fn a_new_filter_takes_effect_at_once_and_an_invalid_one_changes_nothing() {
        let out = Output::default();
        let filter = parse_filter("warn").unwrap();
        let (subscriber, telemetry) = subscriber(LineFormat::Json, filter, out.clone());

        tracing::subscriber::with_default(subscriber, || {
            info!("hidden");
            telemetry.set_filter("info").unwrap();
            info!("shown");
            telemetry.set_filter("inof").unwrap_err();
            info!("still shown");
            telemetry.set_filter("off").unwrap();
            warn!("silenced");
        });

        let text = out.text();
        assert!(!text.contains("hidden") && !text.contains("silenced"), "{text}");
        assert!(text.contains("shown") && text.contains("still shown"), "{text}");
    }

    #[test]
    fn an_error_names_the_invalid_directive() {
        let message = |text: &str| parse_filter(text).unwrap_err().to_string();

        assert_eq!(
            message("info,tombolo=inof"),
            "invalid log filter directive `tombolo=inof`: expected off, error, warn, info, debug, \
             trace or target=level"
        );
        assert!(message("inof").contains("`inof`"));
        assert!(message(" ").contains("it is empty"));
        assert!(message("a[b").contains("`a[b`"));
    }

    #[test]
    fn common_directives_are_accepted() {
        for text in ["info", "off", "WARN", "info,tombolo_shard=debug", "tombolo[span{a=1}]=info"] {
            assert!(parse_filter(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn a_panic_is_logged_with_its_message_and_location() {
        let out = Output::default();
        let filter = parse_filter("error").unwrap();
        let (subscriber, _) = subscriber(LineFormat::Json, filter, out.clone());
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(log_panic));

        tracing::subscriber::with_default(subscriber, || {
            std::panic::catch_unwind(|| panic!("disk on fire")).unwrap_err();
        });
        std::panic::set_hook(previous);

        let text = out.text();
        assert!(text.contains("panic: disk on fire") && text.contains("telemetry.rs"), "{text}");
    }
}
