//! Small words shared by the immediate commands: options, what may be shown back.

use std::borrow::Cow;

use gyre_cluster::level::Consistency;
use gyre_protocol::Reply;

use crate::client::commands::CommandError;

/// Bytes of a client's text that an error repeats, as in Redis.
pub const ECHO_BYTES_MAX: usize = 128;

/// Whether `argument` is `word`, whatever the case of its letters.
pub fn is(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// `ON` or `OFF`, `YES` or `NO`: whichever pair the caller names.
pub fn one_of(argument: &[u8], yes: &str, no: &str) -> Result<bool, CommandError> {
    match () {
        () if is(argument, yes) => Ok(true),
        () if is(argument, no) => Ok(false),
        () => Err(CommandError::SYNTAX),
    }
}

/// The level that `name` names, in any case.
pub fn level(name: &[u8]) -> Result<Consistency, CommandError> {
    [Consistency::One, Consistency::Quorum, Consistency::All]
        .into_iter()
        .find(|level| is(name, level.name()))
        .ok_or_else(|| {
            refusal(format!("ERR unknown consistency level '{}', use ONE, QUORUM or ALL", shown(name)))
        })
}

/// A count or a time as an integer reply; none is so large that it would be cut.
pub fn number(value: u64) -> Reply {
    Reply::Integer(i64::try_from(value).unwrap_or(i64::MAX))
}

/// `argument` for use in an error message: truncated, and with invalid UTF-8 replaced.
pub fn shown(argument: &[u8]) -> String {
    echo(argument, ECHO_BYTES_MAX)
}

/// The first `bytes_max` bytes of `argument`, as [`shown`]: up to a NUL, since Redis prints C strings.
pub fn echo(argument: &[u8], bytes_max: usize) -> String {
    let text = argument.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(text.get(..bytes_max).unwrap_or(text)).into_owned()
}

/// An error whose text is built at run time; `text` begins with its code.
pub fn refusal(text: String) -> CommandError {
    CommandError::Text(Cow::Owned(text))
}

/// The error of a subcommand that takes an option, but not so many.
pub fn too_many_options(container: &[u8], name: &[u8]) -> CommandError {
    let (container, name) = (shown(container).to_ascii_uppercase(), shown(name));
    refusal(format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try {container} HELP."
    ))
}

/// The longest name, library name or library version of a client. Logs and `CLIENT LIST` repeat them.
const CLIENT_NAME_BYTES_MAX: usize = 4 << 10;

/// Checks the length of a client's name, library name or library version.
pub fn check_client_name_length(name: &[u8]) -> Result<(), CommandError> {
    if name.len() > CLIENT_NAME_BYTES_MAX {
        return Err(CommandError::text(
            "ERR client name or library info is too long: the limit is 4096 bytes",
        ));
    }
    Ok(())
}

/// Whether `text` may be a client's name or library: printable ASCII without spaces. Empty counts as printable.
pub fn is_printable_word(text: &[u8]) -> bool {
    text.iter().all(u8::is_ascii_graphic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_recognised_in_any_case() {
        assert_eq!(one_of(b"oN", "on", "off"), Ok(true));
        assert_eq!(one_of(b"OFF", "on", "off"), Ok(false));
        assert_eq!(one_of(b"maybe", "on", "off"), Err(CommandError::SYNTAX));
    }

    #[test]
    fn what_errors_show_of_an_argument_is_bounded() {
        assert_eq!(shown(&[b'a'; 500]).len(), ECHO_BYTES_MAX);
        assert_eq!(shown(b"\xff\0x"), "\u{fffd}");
    }
}
