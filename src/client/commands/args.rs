//! Helpers that commands share: parsing keywords, validating client names, and quoting arguments in errors.

use std::borrow::Cow;

use gyre_cluster::level::Consistency;
use gyre_protocol::Reply;

use crate::client::commands::CommandError;

/// The maximum number of bytes of a client's argument that an error message quotes, as in Redis.
pub const QUOTED_BYTES_MAX: usize = 128;

/// Whether `argument` equals `keyword`, ignoring case.
pub fn is(argument: &[u8], keyword: &str) -> bool {
    argument.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Parses one of two keywords, such as `ON` or `OFF`. Returns `true` for `true_keyword` and `false` for
/// `false_keyword`.
pub fn parse_switch(argument: &[u8], true_keyword: &str, false_keyword: &str) -> Result<bool, CommandError> {
    match () {
        () if is(argument, true_keyword) => Ok(true),
        () if is(argument, false_keyword) => Ok(false),
        () => Err(CommandError::SYNTAX),
    }
}

/// Parses the name of a consistency level, ignoring case.
pub fn parse_level(name: &[u8]) -> Result<Consistency, CommandError> {
    [Consistency::One, Consistency::Quorum, Consistency::All]
        .into_iter()
        .find(|level| is(name, level.name()))
        .ok_or_else(|| {
            text_error(format!("ERR unknown consistency level '{}', use ONE, QUORUM or ALL", printable(name)))
        })
}

/// Converts a count or a time to an integer reply. Saturates at `i64::MAX`, which real values never reach.
pub fn number(value: u64) -> Reply {
    Reply::Integer(i64::try_from(value).unwrap_or(i64::MAX))
}

/// Converts `argument` to text for an error message: truncates it to [`QUOTED_BYTES_MAX`] bytes, and replaces
/// invalid UTF-8.
pub fn printable(argument: &[u8]) -> String {
    printable_prefix(argument, QUOTED_BYTES_MAX)
}

/// Like [`printable`], but truncated to `bytes_max` bytes. The text also ends at the first NUL byte, because
/// Redis formats the argument as a C string.
pub fn printable_prefix(argument: &[u8], bytes_max: usize) -> String {
    let text = argument.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(text.get(..bytes_max).unwrap_or(text)).into_owned()
}

/// An error whose message is built at run time. `text` must begin with the error code, such as `ERR`.
pub fn text_error(text: String) -> CommandError {
    CommandError::Text(Cow::Owned(text))
}

/// The error for a subcommand that was given too many arguments. `name` is the subcommand, and `container` is
/// the command that it belongs to. For `ACL LOG`, `container` is `ACL` and `name` is `LOG`.
pub fn too_many_arguments(container: &[u8], name: &[u8]) -> CommandError {
    let (container, name) = (printable(container).to_ascii_uppercase(), printable(name));
    text_error(format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try {container} HELP."
    ))
}

/// The maximum length of a client's name, library name or library version. The length is limited because logs
/// and `CLIENT LIST` include these strings.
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

/// Whether `text` is valid as a client or library name: printable ASCII without spaces, or empty.
pub fn is_printable_word(text: &[u8]) -> bool {
    text.iter().all(u8::is_ascii_graphic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_case_insensitive() {
        assert_eq!(parse_switch(b"oN", "on", "off"), Ok(true));
        assert_eq!(parse_switch(b"OFF", "on", "off"), Ok(false));
        assert_eq!(parse_switch(b"maybe", "on", "off"), Err(CommandError::SYNTAX));
    }

    #[test]
    fn an_argument_in_an_error_message_is_truncated() {
        assert_eq!(printable(&[b'a'; 500]).len(), QUOTED_BYTES_MAX);
        assert_eq!(printable(b"\xff\0x"), "\u{fffd}");
    }
}
