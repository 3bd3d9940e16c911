//! `gyre import` and `gyre export`: migrate keys from Redis to Gyre, and from Gyre to Redis.
//!
//! Except with [`follow`](mod@follow), the cluster receives only the final value and the final absolute expiry
//! time of each key, in one atomic and idempotent write ([`sink`]). An import that fails or is killed may
//! therefore leave keys missing, but it never leaves a key with a wrong value. Running the import again adds
//! the missing keys. To obtain the final values from an append-only file, the importer [replays](replay) the
//! file's commands on a temporary [staging node](staging).

pub(super) mod compare;
mod compression;
mod digest;
mod dump_connection;
mod error;
mod export;
mod files;
mod follow;
mod large;
pub(super) mod payload;
mod replay;
pub(super) mod server;
pub(super) mod sink;
mod socket;
mod source;
mod staging;
mod users;
mod verify;

use std::collections::HashSet;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::HumanCount;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

pub use error::ImportError;
pub use export::export;
pub use follow::{FollowOptions, follow};
use source::Shard;
pub use staging::{SUPERVISOR_COMMAND, supervise};

use super::status::{ClientTlsOptions, NodeClient, key_count_text};

/// Each failure is printed when it occurs. The summary at the end repeats at most this many of the failures.
const EXAMPLE_FAILURES_MAX: usize = 10;
/// A failure shows at most this many bytes of the key's name.
const PRINTED_NAME_BYTES_MAX: usize = 200;

/// Tells the operator how to recognize an unfinished import. It is printed before the import starts, because
/// a process that is killed by SIGKILL cannot print anything.
const START_NOTICE: &str = "Importing. If this command exits without a summary, the import is \
                            incomplete: run the same command again.";
/// The message that describes the state of the cluster after an import has stopped early.
const UNFINISHED: &str = "The import is unfinished: keys are missing, but every key that was written is complete and has the right \
                          TTL. Run the same command again to finish it";

/// The result of an import, an export or a restore: how many keys and commands were written, were skipped or
/// have failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransferSummary {
    /// Keys that were written.
    pub keys_written: u64,
    /// Keys that the cluster did not write. In an import, these keys already existed. In a restore, the
    /// cluster had the same or newer rows.
    pub keys_skipped: u64,
    /// Commands of an append-only file that were replayed successfully.
    commands_replayed: u64,
    /// Keys, commands and function libraries that could not be imported.
    failure_count: u64,
    /// The first few failures, with their reasons.
    example_failures: Vec<String>,
    /// The database and name of each key that could not be imported completely. The staging node may hold a
    /// partial value for such a key, so the key must not be copied from there to the cluster.
    incomplete_keys: HashSet<(u64, Vec<u8>)>,
}

/// One line that reports a failure. `name`, which identifies the failed item, comes from the imported data,
/// and `reason` may quote that data, so control characters in both are escaped.
fn failure_line(name: &[u8], reason: &str) -> String {
    let escape = |character: char| {
        if character.is_control() { character.escape_default().to_string() } else { character.to_string() }
    };
    let (name, ellipsis) = match name.split_at_checked(PRINTED_NAME_BYTES_MAX) {
        Some((prefix, [_, ..])) => (prefix, "..."),
        _ => (name, ""),
    };
    format!("{}{ellipsis}: {reason}", String::from_utf8_lossy(name)).chars().map(escape).collect()
}

impl TransferSummary {
    fn record_failure(&mut self, name: &[u8], reason: &str) {
        self.failure_count += 1;
        let line = failure_line(name, reason);
        eprintln!("failed: {line}");
        if self.example_failures.len() < EXAMPLE_FAILURES_MAX {
            self.example_failures.push(line);
        }
    }

    fn record_key_failure(&mut self, db: u64, key: &[u8], reason: &str) {
        self.record_failure(key, reason);
        self.incomplete_keys.insert((db, key.to_vec()));
    }

    pub fn add(&mut self, other: TransferSummary) {
        self.keys_written += other.keys_written;
        self.keys_skipped += other.keys_skipped;
        self.commands_replayed += other.commands_replayed;
        self.failure_count += other.failure_count;
        self.incomplete_keys.extend(other.incomplete_keys);
        self.example_failures.extend(other.example_failures);
        self.example_failures.truncate(EXAMPLE_FAILURES_MAX);
    }

    /// Returns an error if any key or command failed.
    pub fn check_no_failures(&self) -> Result<(), ImportError> {
        match self.failure_count {
            0 => Ok(()),
            count => {
                Err(ImportError::SomeItemsFailed { count, examples: self.example_failures.join("\n  ") })
            }
        }
    }

    fn text(&self, elapsed: Duration) -> String {
        let mut text = format!("{} in {:.1} s", key_count_text(self.keys_written), elapsed.as_secs_f64());
        if self.commands_replayed > 0 {
            text += &format!("; commands replayed: {}", HumanCount(self.commands_replayed));
        }
        if self.keys_skipped > 0 {
            text += &format!("; skipped {} that already existed", key_count_text(self.keys_skipped));
        }
        text
    }
}

/// Imports all keys from `source` into the cluster of the node `target`. The source is a server URL, an RDB
/// file, an append-only file, or the directory of an append-only file. `tls` has the options for connecting to a server.
/// With `keep_existing`, keys that already exist in the cluster are not replaced.
pub fn import(
    target: &NodeClient,
    source: &str,
    tls: &ClientTlsOptions,
    keep_existing: bool,
) -> Result<(), ImportError> {
    let started = Instant::now();
    let is_server = source.contains("://");
    if !is_server && !Path::new(source).try_exists().map_err(ImportError::io(source.as_ref()))? {
        return Err(ImportError::NoSource { name: source.to_string() });
    }
    install_signal_handler().map_err(ImportError::Signals)?;
    // Connect first, so that a wrong address or password is reported before a long replay.
    target.connect()?;
    let summary = if is_server {
        let shards = Shard::discover(source, tls)?;
        eprintln!("{START_NOTICE}");
        server::import(target, &shards, keep_existing).map_err(ImportError::into_partial_import_error)?
    } else {
        eprintln!(
            "{START_NOTICE}\nleft out: ACL users, which Redis does not store in this file; see the setting aclfile"
        );
        files::import(target, source.as_ref(), keep_existing)?
    };
    println!("Imported {}", summary.text(started.elapsed()));
    summary.check_no_failures()
}

/// Compares all keys of the server at `url` with those of `target`, and prints the differences. Changes nothing.
pub fn verify(target: &NodeClient, url: &str, tls: &ClientTlsOptions) -> Result<(), ImportError> {
    let key_count = verify::verify(target, &Shard::discover(url, tls)?)?;
    println!("Both sides are identical: {}", key_count_text(key_count));
    Ok(())
}

/// Installs a handler for SIGINT and SIGTERM, which prints that the import is unfinished and exits the
/// process. An interrupted import needs no rollback, because every key that it has written is complete.
fn install_signal_handler() -> std::io::Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    std::thread::spawn(move || {
        if let Some(signal) = signals.forever().next() {
            // Use `writeln!`, because `eprintln!` would panic before the exit if standard error were closed.
            let _ = writeln!(std::io::stderr(), "gyre: interrupted by signal {signal}. {UNFINISHED}");
            std::process::exit(128 + signal);
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_name_cannot_forge_a_line_of_output() {
        assert_eq!(failure_line("é\n\x1b[2K".as_bytes(), "a\rb"), "é\\n\\u{1b}[2K: a\\rb");
    }

    #[test]
    fn adding_summaries_sums_their_counts_and_keeps_only_the_first_few_example_failures() {
        let mut summary =
            TransferSummary { keys_written: 1_000, keys_skipped: 2, ..TransferSummary::default() };
        (0..20).for_each(|number| summary.record_failure(format!("key{number}").as_bytes(), "no"));
        summary.add(summary.clone());
        assert_eq!((summary.failure_count, summary.example_failures.len()), (40, EXAMPLE_FAILURES_MAX));
        assert_eq!(summary.example_failures[0], "key0: no");
        assert_eq!(
            summary.text(Duration::from_secs(1)),
            "2,000 keys in 1.0 s; skipped 4 keys that already existed"
        );
    }
}
