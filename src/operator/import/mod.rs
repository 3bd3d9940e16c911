//! `gyre import` and `gyre export`: migrate keys from Redis and back.
//!
//! For every kind of source, the cluster receives only final values with their final deadlines, in one atomic
//! and idempotent write per key ([`sink`]). An import that fails or is killed therefore leaves keys missing,
//! never wrong, and running it again completes it. The commands of an append-only file are [replayed](replay)
//! on a temporary [staging node](staging) to get those values.

mod error;
mod export;
mod files;
mod replay;
pub(super) mod server;
pub(super) mod sink;
mod staging;

use std::collections::HashSet;
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

pub use error::ImportError;
pub use export::export;
pub use staging::{SUPERVISOR_COMMAND, supervise};

use super::status::Target;

/// The summary repeats at most this many failures. Each one is also printed when it occurs.
const EXAMPLES_MAX: usize = 10;

/// Printed first, because a process that gets SIGKILL cannot print anything.
const NOTICE: &str = "Importing. If no summary follows, keys are missing: run the same command again.";
/// The state of the cluster after an import has stopped early.
const UNFINISHED: &str = "The import is unfinished: keys are missing, but every key that was written is complete and has the right \
                          TTL. Run the same command again to finish it";

/// Counts of imported, skipped and failed keys and commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    keys: u64,
    /// Keys that already existed and were left unchanged.
    pub kept: u64,
    commands: u64,
    failed: u64,
    /// The first few failures, with their reasons.
    examples: Vec<String>,
    /// Database and name of keys that failed. A staging node may hold a partial value for them, which must not be copied.
    incomplete: HashSet<(u64, Vec<u8>)>,
}

impl Tally {
    fn fail(&mut self, what: &[u8], why: &str) {
        self.failed += 1;
        let line = format!("{}: {why}", String::from_utf8_lossy(what));
        eprintln!("failed: {line}");
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(line);
        }
    }

    fn fail_key(&mut self, db: u64, key: &[u8], why: &str) {
        self.fail(key, why);
        self.incomplete.insert((db, key.to_vec()));
    }

    pub fn add(&mut self, other: Tally) {
        self.keys += other.keys;
        self.kept += other.kept;
        self.commands += other.commands;
        self.failed += other.failed;
        self.incomplete.extend(other.incomplete);
        self.examples.extend(other.examples);
        self.examples.truncate(EXAMPLES_MAX);
    }

    /// Returns an error if any key or command failed.
    pub fn check(&self) -> Result<(), ImportError> {
        match self.failed {
            0 => Ok(()),
            count => Err(ImportError::Incomplete { count, examples: self.examples.join("\n  ") }),
        }
    }

    fn text(&self) -> String {
        let mut text = format!("{} keys", HumanCount(self.keys));
        if self.commands > 0 {
            text += &format!(", {} commands", HumanCount(self.commands));
        }
        if self.kept > 0 {
            text += &format!("; {} more already existed", HumanCount(self.kept));
        }
        text
    }
}

/// Imports all keys from `source`: a server URL, an RDB file, an append-only file or its directory. With
/// `keep_existing`, existing keys are not replaced.
pub fn import(target: &Target, source: &str, keeps: bool) -> Result<(), ImportError> {
    let began = Instant::now();
    let is_server = source.contains("://");
    if !is_server && !Path::new(source).try_exists().map_err(ImportError::io(source.as_ref()))? {
        return Err(ImportError::NoSource { name: source.to_string() });
    }
    report_signals().map_err(ImportError::Signals)?;
    // A wrong address or password should not be found only after a long replay.
    target.connect()?;
    eprintln!("{NOTICE}");
    let tally = if is_server {
        server::import(target, source, keeps).map_err(ImportError::unfinished)?
    } else {
        files::import(target, source.as_ref(), keeps)?
    };
    println!("{} in {:.1} s", tally.text(), began.elapsed().as_secs_f64());
    tally.check()
}

/// Makes SIGINT and SIGTERM print the state of the import before they end the process. Nothing has to be undone.
fn report_signals() -> std::io::Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    std::thread::spawn(move || {
        if let Some(signal) = signals.forever().next() {
            // The process must end even if standard error is closed.
            let _ = writeln!(std::io::stderr(), "gyre: interrupted by signal {signal}. {UNFINISHED}");
            std::process::exit(128 + signal);
        }
    });
    Ok(())
}

/// Creates a progress bar from `template`. It is drawn only on a terminal.
pub fn bar(length: u64, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template);
    ProgressBar::new(length).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tallies_add_up_and_show_some_failures() {
        let mut tally = Tally { keys: 1_000, kept: 2, ..Tally::default() };
        (0..20).for_each(|number| tally.fail(format!("key{number}").as_bytes(), "no"));
        tally.add(tally.clone());
        assert_eq!((tally.failed, tally.examples.len()), (40, EXAMPLES_MAX));
        assert_eq!(tally.examples[0], "key0: no");
        assert_eq!(tally.text(), "2,000 keys; 4 more already existed");
    }
}
