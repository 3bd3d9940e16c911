//! Logging to standard error, as text or JSON.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal;
use std::sync::OnceLock;

use tracing::level_filters::LevelFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, reload};

use crate::config::{LogFormat, LogLevel};

/// The handle through which the log level is changed at run time.
static LEVEL_HANDLE: OnceLock<reload::Handle<LevelFilter, Registry>> = OnceLock::new();

/// Initializes logging. A second call only changes the level.
pub fn start(level: LogLevel, format: LogFormat) {
    let (filter, handle) = reload::Layer::new(filter(level));
    let layer = match format {
        LogFormat::Text => fmt::layer()
            .with_writer(std::io::stderr)
            .with_ansi(std::io::stderr().is_terminal())
            .with_target(false)
            .fmt_fields(SingleLineFields)
            .boxed(),
        LogFormat::Json => fmt::layer().with_writer(std::io::stderr).json().flatten_event(true).boxed(),
    };
    // `try_init` fails only if a global subscriber is already installed.
    if tracing_subscriber::registry().with(filter).with(layer).try_init().is_ok() {
        let _ = LEVEL_HANDLE.set(handle);
    } else {
        set_level(level);
    }
}

/// Changes the log level (`CONFIG SET log-level`).
pub fn set_level(level: LogLevel) {
    if let Some(handle) = LEVEL_HANDLE.get() {
        // `reload` fails only if the `tracing` subscriber has been dropped.
        let _ = handle.reload(filter(level));
    }
}

/// Makes a panic on any thread log its cause and abort the process.
///
/// A panic means that an invariant is broken. If only the panicking task ended, the locks and queues that it
/// held would block other requests while the node still reported itself as healthy. If the whole process
/// exits instead, the other replicas take over this node's work.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| backtrace.to_string());
        tracing::error!(
            thread = std::thread::current().name(),
            location = panic.location().map(ToString::to_string),
            cause = panic.payload_as_str(),
            backtrace,
            "a thread panicked, so the node aborts. This is a bug in Gyre: restart the node, and include \
             this log line in a bug report"
        );
        std::process::abort();
    }));
}

/// Formats the message and the fields of an event with control characters escaped, so that a client, a script
/// or a peer cannot forge a log line by injecting a line break.
struct SingleLineFields;

impl<'writer> FormatFields<'writer> for SingleLineFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        text.chars().try_for_each(|character| match character {
            // Unicode's line and paragraph separators.
            '\u{2028}' | '\u{2029}' => write!(writer, "{}", character.escape_default()),
            _ if character.is_control() => write!(writer, "{}", character.escape_default()),
            _ => writer.write_char(character),
        })
    }
}

fn filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    /// The test runs itself again in a child process. The child panics, and the parent checks the child's log
    /// and exit status.
    #[test]
    fn a_panic_in_one_thread_is_logged_in_one_line_and_aborts_the_process() {
        const CHILD_VARIABLE: &str = "GYRE_TEST_PANIC";
        if std::env::var_os(CHILD_VARIABLE).is_some() {
            start(LogLevel::Error, LogFormat::Text);
            abort_on_panic();
            let _ = std::thread::spawn(|| panic!("broken\ninvariant")).join();
            return;
        }
        let name = std::thread::current().name().unwrap().to_owned();
        let dir = tempfile::tempdir().unwrap();
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output =
            child.args(["--exact", &name]).env(CHILD_VARIABLE, "1").current_dir(dir.path()).output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.signal(), Some(signal_hook::consts::SIGABRT), "{log}");
        assert_eq!(log.lines().count(), 1, "{log}");
        assert!(
            log.contains("ERROR") && log.contains("src/logging.rs") && log.contains("invariant"),
            "{log}"
        );
    }
}
