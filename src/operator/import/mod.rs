//! `gyre import` and `gyre export`: keys come over from Redis, and go back.
//!
//! A key is written as a whole, over [several connections](sink) at once, so an import that was interrupted may run again. Only the commands of
//! an append-only file must [follow each other](replay).

mod error;
mod export;
mod files;
mod replay;
pub(super) mod server;
pub(super) mod sink;

use std::path::Path;
use std::time::Instant;

use indicatif::{HumanCount, ProgressBar, ProgressStyle};

pub use error::ImportError;
pub use export::export;

use super::status::Target;

/// So many failures are shown.
const EXAMPLES_MAX: usize = 10;

/// What has become of keys and commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    keys: u64,
    /// Keys that were there already, and stay.
    pub kept: u64,
    commands: u64,
    failed: u64,
    /// Some of what has failed, and why.
    examples: Vec<String>,
}

impl Tally {
    fn fail(&mut self, what: &[u8], why: &str) {
        self.failed += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(format!("{}: {why}", String::from_utf8_lossy(what)));
        }
    }

    pub fn add(&mut self, other: Tally) {
        self.keys += other.keys;
        self.kept += other.kept;
        self.commands += other.commands;
        self.failed += other.failed;
        self.examples.extend(other.examples);
        self.examples.truncate(EXAMPLES_MAX);
    }

    /// Fails if anything has.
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
            text += &format!("; {} more were there already", HumanCount(self.kept));
        }
        text
    }
}

/// Brings all keys over from `source`: the URL of a server, a dump file, an append-only file, or the directory of one. With `keeps` a key that is
/// there already stays what it is.
pub fn import(target: &Target, source: &str, keeps: bool) -> Result<(), ImportError> {
    let began = Instant::now();
    let tally = if source.contains("://") {
        server::import(target, source, keeps)?
    } else if !Path::new(source).try_exists().map_err(ImportError::io(source.as_ref()))? {
        return Err(ImportError::NoSource { name: source.to_string() });
    } else {
        files::import(target, source.as_ref(), keeps)?
    };
    println!("{} in {:.1} s", tally.text(), began.elapsed().as_secs_f64());
    tally.check()
}

/// Shows on a terminal how far it is, by a `template`.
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
        assert_eq!(tally.text(), "2,000 keys; 4 more were there already");
    }
}
