//! Parses the shebang line of a script, such as `#!lua flags=no-writes,allow-oom`, or of a function library,
//! such as `#!lua name=mylib`.
//!
//! Parsing needs no Lua interpreter. This crate only reports the flags; it is up to the server to act on
//! them.

use crate::native::to_truncated_string;

/// Maximum length of the shebang line, in bytes. The line needs a limit of its own, because a script's time
/// and memory limits do not apply while the line is parsed.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The flags that a script or function declares. The constants describe what each flag means in Redis. Gyre
/// accepts all of them, but only [`ScriptFlags::NO_WRITES`] has an effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ScriptFlags(u8);

impl ScriptFlags {
    /// The script calls no write commands.
    pub const NO_WRITES: Self = Self(1);
    /// The script may run when the server is out of memory.
    pub const ALLOW_OOM: Self = Self(2);
    /// The script may run on a stale replica.
    pub const ALLOW_STALE: Self = Self(4);
    /// The script must not run in cluster mode.
    pub const NO_CLUSTER: Self = Self(8);
    /// The script may access keys in different slots.
    pub const ALLOW_CROSS_SLOT_KEYS: Self = Self(16);

    const NAMES: [(&'static str, Self); 5] = [
        ("no-writes", Self::NO_WRITES),
        ("allow-oom", Self::ALLOW_OOM),
        ("allow-stale", Self::ALLOW_STALE),
        ("no-cluster", Self::NO_CLUSTER),
        ("allow-cross-slot-keys", Self::ALLOW_CROSS_SLOT_KEYS),
    ];

    /// The flag with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::NAMES.iter().find(|(flag_name, _)| *flag_name == name).map(|(_, flag)| *flag)
    }

    /// The names of all flags that are set, as `FUNCTION LIST` shows them.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Self::NAMES.into_iter().filter(move |(_, flag)| self.contains(*flag)).map(|(name, _)| name)
    }

    /// Whether all flags of `other` are set.
    pub fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// The union of both sets of flags.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl FromIterator<ScriptFlags> for ScriptFlags {
    fn from_iter<I: IntoIterator<Item = ScriptFlags>>(flags: I) -> Self {
        flags.into_iter().fold(Self::default(), Self::with)
    }
}

/// A script, split into its flags and its code.
#[derive(Debug, PartialEq, Eq)]
pub struct ParsedScript<'a> {
    /// `None` if the script has no shebang. Such a script behaves as scripts did before Redis 7 introduced
    /// flags.
    pub flags: Option<ScriptFlags>,
    /// The code to compile. It includes the newline that ends the shebang, which preserves line numbers.
    pub code: &'a [u8],
}

/// A library, split into its name and its code.
#[derive(Debug, PartialEq, Eq)]
pub struct ParsedLibrary<'a> {
    pub name: String,
    /// See [`ParsedScript::code`].
    pub code: &'a [u8],
}

/// Parses the shebang of a script. On failure, returns the text of the error reply without the `ERR` prefix.
pub fn parse_script(text: &[u8]) -> Result<ParsedScript<'_>, String> {
    if !text.starts_with(b"#!") {
        return Ok(ParsedScript { flags: None, code: text });
    }
    let (line, code) = split_first_line(text).ok_or("Invalid script shebang")?;
    let tokens =
        split_tokens(line).filter(|tokens| !tokens.is_empty()).ok_or("Invalid engine in script shebang")?;
    let mut flags = ScriptFlags::default();
    for (index, token) in tokens.iter().enumerate() {
        if index == 0 {
            if token != "#!lua" {
                return Err(format!("Unexpected engine in script shebang: {token}"));
            }
            continue;
        }
        let names =
            token.strip_prefix("flags=").ok_or_else(|| format!("Unknown lua shebang option: {token}"))?;
        for name in names.split(',').filter(|_| !names.is_empty()) {
            let flag = ScriptFlags::from_name(name);
            flags = flags.with(flag.ok_or_else(|| format!("Unexpected flag in script shebang: {name}"))?);
        }
    }
    Ok(ParsedScript { flags: Some(flags), code })
}

/// Parses the shebang of a library. On failure, returns the text of the error reply without the `ERR` prefix.
pub fn parse_library(text: &[u8]) -> Result<ParsedLibrary<'_>, String> {
    if !text.starts_with(b"#!") {
        return Err("Missing library metadata".to_string());
    }
    let (line, code) = split_first_line(text).ok_or("Invalid library metadata")?;
    let tokens = split_tokens(line).filter(|tokens| !tokens.is_empty()).ok_or("Invalid library metadata")?;
    let mut name = None;
    for token in tokens.iter().skip(1) {
        match token.split_at_checked(5) {
            Some((key, value)) if key.eq_ignore_ascii_case("name=") => {
                if name.replace(value.to_string()).is_some() {
                    return Err("Invalid metadata value, name argument was given multiple times".to_string());
                }
            }
            _ => return Err(format!("Invalid metadata value given: {token}")),
        }
    }
    let name = name.ok_or("Library name was not given")?;
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Err(
            "Library names can only contain letters, numbers, or underscores(_) and must be at least one \
                    character long"
                .to_string(),
        );
    }
    let engine = tokens.first().and_then(|token| token.strip_prefix("#!")).unwrap_or_default();
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(format!("Engine '{engine}' not found"));
    }
    Ok(ParsedLibrary { name, code })
}

/// Splits `text` before its first newline. Returns `None` if there is no newline within [`LINE_BYTES_MAX`]
/// bytes.
fn split_first_line(text: &[u8]) -> Option<(&[u8], &[u8])> {
    text.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n').map(|end| text.split_at(end))
}

/// Splits a line at whitespace. All or part of a token may be quoted. Returns `None` if a quote is not
/// closed.
fn split_tokens(line: &[u8]) -> Option<Vec<String>> {
    let mut tokens = Vec::new();
    let mut token: Option<Vec<u8>> = None;
    let mut open_quote = None;
    for byte in line {
        match (open_quote, byte) {
            (Some(quote_byte), byte) if quote_byte == *byte => open_quote = None,
            (None, b'"' | b'\'') => {
                open_quote = Some(*byte);
                token.get_or_insert_default();
            }
            (None, byte) if byte.is_ascii_whitespace() => {
                tokens.extend(token.take().map(|token| to_truncated_string(&token)));
            }
            _ => token.get_or_insert_default().push(*byte),
        }
    }
    tokens.extend(token.take().map(|token| to_truncated_string(&token)));
    open_quote.is_none().then_some(tokens)
}

#[cfg(test)]
mod tests {
    use super::{ParsedScript, ScriptFlags, parse_library, parse_script};

    #[test]
    fn a_script_without_a_shebang_has_no_flags() {
        assert_eq!(parse_script(b"return 1"), Ok(ParsedScript { flags: None, code: b"return 1" }));
    }

    #[test]
    fn flags_are_parsed_and_line_numbers_are_preserved() {
        let flags = ScriptFlags::NO_WRITES.with(ScriptFlags::ALLOW_OOM);
        let text = b"#!lua flags=no-writes,allow-oom\nreturn 1";
        assert_eq!(parse_script(text), Ok(ParsedScript { flags: Some(flags), code: b"\nreturn 1" }));
        assert_eq!(flags.names().collect::<Vec<_>>(), ["no-writes", "allow-oom"]);
        assert_eq!(parse_script(b"#!lua\n").unwrap().flags, Some(ScriptFlags::default()));
        assert_eq!(parse_script(b"#!lua flags=\n").unwrap().flags, Some(ScriptFlags::default()));
    }

    #[test]
    fn errors_in_a_script_shebang_match_redis() {
        for (text, expected) in [
            ("#!lua", "Invalid script shebang"),
            ("#!not-lua\n", "Unexpected engine in script shebang: #!not-lua"),
            ("#!lua badger=data\n", "Unknown lua shebang option: badger=data"),
            ("#!lua flags=allow-oom,what?\n", "Unexpected flag in script shebang: what?"),
            ("#!lua \"x\n", "Invalid engine in script shebang"),
        ] {
            assert_eq!(parse_script(text.as_bytes()).unwrap_err(), expected);
        }
    }

    #[test]
    fn errors_in_a_library_shebang_match_redis() {
        assert_eq!(parse_library(b"#!LUA name=lib_1\nx").unwrap().name, "lib_1");
        for (text, expected) in [
            ("return 1", "Missing library metadata"),
            ("#!lua name=x", "Invalid library metadata"),
            ("#!lua\n", "Library name was not given"),
            ("#!lua name=a name=b\n", "Invalid metadata value, name argument was given multiple times"),
            ("#!lua name=a foo=b\n", "Invalid metadata value given: foo=b"),
            ("#!bad name=a\n", "Engine 'bad' not found"),
        ] {
            assert_eq!(parse_library(text.as_bytes()).unwrap_err(), expected);
        }
        assert!(parse_library(b"#!lua name=a-b\n").unwrap_err().starts_with("Library names can only"));
    }
}
