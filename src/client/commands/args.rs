//! Helpers that commands share: parsing keywords, validating client names, and quoting arguments in errors.

use gyre_cluster::level::Consistency;
use gyre_commands::CommandError;
use gyre_commands::args::{is_keyword, parse_text, printable};
use gyre_commands::error::text_error;

/// Parses one of two keywords, such as `ON` or `OFF`. Returns `true` for `true_keyword` and `false` for
/// `false_keyword`.
pub fn parse_switch(argument: &[u8], true_keyword: &str, false_keyword: &str) -> Result<bool, CommandError> {
    match () {
        () if is_keyword(argument, true_keyword) => Ok(true),
        () if is_keyword(argument, false_keyword) => Ok(false),
        () => Err(CommandError::SYNTAX),
    }
}

/// Parses the name of a consistency level, ignoring case.
pub fn parse_level(name: &[u8]) -> Result<Consistency, CommandError> {
    parse_text(name).ok_or_else(|| {
        text_error(format!("ERR unknown consistency level '{}', use LOCAL_ONE, LOCAL_QUORUM, LOCAL_ALL, EACH_QUORUM, ONE, QUORUM or ALL, and optionally SLOPPY or STRICT", printable(name)))
    })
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

/// The error that `HELLO … SETNAME` and `CLIENT SETNAME` return for an invalid name.
pub const BAD_CLIENT_NAME: CommandError =
    CommandError::text("ERR Client names cannot contain spaces, newlines or special characters.");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_case_insensitive() {
        assert_eq!(parse_switch(b"oN", "on", "off"), Ok(true));
        assert_eq!(parse_switch(b"OFF", "on", "off"), Ok(false));
        assert_eq!(parse_switch(b"maybe", "on", "off"), Err(CommandError::SYNTAX));
    }
}
