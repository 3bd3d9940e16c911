//! `CONSISTENCY`, `READONLY` and `READWRITE`, which set a connection's consistency levels and quorum mode.

use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::message::Levels;
use gyre_commands::args::{is_keyword, parse_text};
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{Args, Reply};

use crate::client::commands::args::parse_level;
use crate::client::settings::SessionSettings;

/// `CONSISTENCY [READ] [WRITE] ONE|QUORUM|ALL … [SLOPPY|STRICT]`: sets the levels of this connection. A level
/// that is not preceded by `READ` or `WRITE` applies to both reads and writes. The quorum mode (SLOPPY or
/// STRICT) always applies to both. Without arguments, returns the current settings.
pub fn consistency(settings: &mut SessionSettings, args: Args<'_>) -> CommandResult {
    if args.len() < 2 {
        return Ok(levels_reply(settings.levels));
    }
    let options = parse(args)?;
    if let Some(read) = options.read {
        settings.levels.read = read;
        settings.levels_before_readonly = None;
    }
    if let Some(write) = options.write {
        settings.levels.write = write;
    }
    if let Some(quorum_mode) = options.quorum_mode {
        settings.levels.quorum_mode = quorum_mode;
    }
    Ok(Reply::Ok)
}

/// `READONLY`: sets the connection's read level to ONE until the client sends `READWRITE`.
pub fn readonly(settings: &mut SessionSettings) -> Reply {
    if settings.levels_before_readonly.is_none() {
        settings.levels_before_readonly = Some(settings.levels);
        settings.levels.read = Consistency::One;
    }
    Reply::Ok
}

/// `READWRITE`: restores the read level that applied before `READONLY`.
pub fn readwrite(settings: &mut SessionSettings) -> Reply {
    if let Some(previous_levels) = settings.levels_before_readonly.take() {
        settings.levels.read = previous_levels.read;
    }
    Reply::Ok
}

fn levels_reply(levels: Levels) -> Reply {
    Reply::map([
        ("read", Reply::text(levels.read.name())),
        ("write", Reply::text(levels.write.name())),
        ("mode", Reply::text(levels.quorum_mode.name())),
    ])
}

/// The parsed arguments of `CONSISTENCY`.
#[derive(Debug, Default, PartialEq)]
struct LevelOptions {
    read: Option<Consistency>,
    write: Option<Consistency>,
    quorum_mode: Option<QuorumMode>,
}

fn parse(args: Args<'_>) -> Result<LevelOptions, CommandError> {
    let mut options = LevelOptions::default();
    let (mut has_read_keyword, mut has_write_keyword) = (false, false);
    for arg in args.from(1) {
        if is_keyword(arg, "READ") {
            has_read_keyword = true;
        } else if is_keyword(arg, "WRITE") {
            has_write_keyword = true;
        } else if let Some(quorum_mode) = parse_text(arg) {
            options.quorum_mode = Some(quorum_mode);
        } else {
            let level = parse_level(arg)?;
            let applies_to_both = !has_read_keyword && !has_write_keyword;
            if has_read_keyword || applies_to_both {
                options.read = Some(level);
            }
            if has_write_keyword || applies_to_both {
                options.write = Some(level);
            }
            (has_read_keyword, has_write_keyword) = (false, false);
        }
    }
    if has_read_keyword || has_write_keyword { Err(CommandError::SYNTAX) } else { Ok(options) }
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;
    use crate::client::commands::fixtures::settings;

    fn run(settings: &mut SessionSettings, line: &str) -> CommandResult {
        let args: OwnedArgs = line.split_whitespace().collect();
        consistency(settings, args.args())
    }

    #[test]
    fn a_level_applies_to_both_reads_and_writes_unless_read_or_write_precedes_it() {
        use Consistency::{All, One, Quorum};
        use QuorumMode::{Sloppy, Strict};
        for (line, read, write, quorum_mode) in [
            ("CONSISTENCY ONE", One, One, Sloppy),
            ("consistency read all", All, Quorum, Sloppy),
            ("CONSISTENCY WRITE ALL STRICT", Quorum, All, Strict),
            ("CONSISTENCY strict READ ONE WRITE ALL", One, All, Strict),
            ("CONSISTENCY READ WRITE ALL sloppy", All, All, Sloppy),
            ("CONSISTENCY STRICT", Quorum, Quorum, Strict),
            ("CONSISTENCY STRICT SLOPPY", Quorum, Quorum, Sloppy),
        ] {
            let mut settings = settings();
            assert_eq!(run(&mut settings, line), Ok(Reply::Ok), "{line}");
            assert_eq!(settings.levels, Levels { read, write, quorum_mode }, "{line}");
        }
    }

    #[test]
    fn invalid_arguments_change_nothing() {
        for line in
            ["CONSISTENCY READ", "CONSISTENCY ONE WRITE", "CONSISTENCY TWO", "CONSISTENCY STRICT READ SLOPPY"]
        {
            let mut settings = settings();
            assert!(run(&mut settings, line).is_err(), "{line}");
            assert_eq!(settings.levels, (Consistency::Quorum, Consistency::Quorum).into());
        }
    }

    #[test]
    fn consistency_without_arguments_reports_the_levels() {
        let reply = run(&mut settings(), "CONSISTENCY").unwrap();
        assert_eq!(
            reply,
            Reply::map([
                ("read", Reply::text("QUORUM")),
                ("write", Reply::text("QUORUM")),
                ("mode", Reply::text("SLOPPY")),
            ])
        );
    }

    #[test]
    fn readwrite_restores_the_read_level_that_applied_before_readonly() {
        let mut settings = settings();
        readonly(&mut settings);
        readonly(&mut settings);
        assert_eq!(settings.levels.read, Consistency::One);
        assert_eq!(settings.levels.write, Consistency::Quorum);
        readwrite(&mut settings);
        assert_eq!(settings.levels.read, Consistency::Quorum);
    }

    #[test]
    fn readwrite_keeps_a_read_level_that_was_chosen_after_readonly() {
        let mut settings = settings();
        readonly(&mut settings);
        run(&mut settings, "CONSISTENCY READ ALL").unwrap();
        readwrite(&mut settings);
        assert_eq!(settings.levels.read, Consistency::All);
    }
}
