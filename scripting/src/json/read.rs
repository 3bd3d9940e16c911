//! Decodes JSON to Lua values. The input ends at its first NUL byte, like a C string.

use mlua::{Lua, Value};

use super::{DEPTH_MAX, Settings};
use crate::memory::Buffer;
use crate::meter::Work;
use crate::native::NativeError;
use crate::number;

/// At most this many bytes are parsed as one number, which bounds the parsing time.
const NUMBER_BYTES_MAX: usize = 64 << 10;
/// The error text that the tokenizer uses if a method of [`Work`] (which counts the script's CPU time) or of
/// [`Buffer`] (which counts the script's memory) fails. Those methods fail only if the script was killed or
/// has run out of memory. In both cases the script ends, so it can never catch an error with this text.
const SCRIPT_STOPPED_MESSAGE: &str = "the script was stopped";

pub(super) fn read(lua: &Lua, text: &[u8], settings: &Settings) -> Result<Value, NativeError> {
    if text.len() >= 2 && text.iter().take(2).any(|byte| *byte == 0) {
        return Err(NativeError::new("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut reader = Reader { lua, text, offset: 0, settings, depth: 0, work: Work::new() };
    let first_token = reader.next_token();
    let value = reader.value(first_token)?;
    match reader.next_token() {
        (Token::End, _) => Ok(value),
        other => Err(unexpected_token_error("the end", &other)),
    }
}

enum Token {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    String(Buffer),
    Number(f64),
    Boolean(bool),
    Null,
    Colon,
    Comma,
    End,
    Invalid(&'static str),
}

/// A token and its start offset.
type PositionedToken = (Token, usize);

/// The error for an unexpected token. The message and the token names are those of Lua CJSON.
fn unexpected_token_error(expected: &str, (token, offset): &PositionedToken) -> NativeError {
    let token_name = match token {
        Token::ObjectBegin => "T_OBJ_BEGIN",
        Token::ObjectEnd => "T_OBJ_END",
        Token::ArrayBegin => "T_ARR_BEGIN",
        Token::ArrayEnd => "T_ARR_END",
        Token::String(_) => "T_STRING",
        Token::Number(_) => "T_NUMBER",
        Token::Boolean(_) => "T_BOOLEAN",
        Token::Null => "T_NULL",
        Token::Colon => "T_COLON",
        Token::Comma => "T_COMMA",
        Token::End => "T_END",
        Token::Invalid(message) => message,
    };
    NativeError::new(format!("Expected {expected} but found {token_name} at character {}", offset + 1))
}

struct Reader<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    offset: usize,
    settings: &'a Settings,
    depth: i64,
    work: Work,
}

impl<'a> Reader<'a> {
    fn byte_at(&self, offset: usize) -> u8 {
        self.text.get(offset).copied().unwrap_or(0)
    }

    fn unread(&self) -> &'a [u8] {
        self.text.get(self.offset..).unwrap_or_default()
    }

    fn next_token(&mut self) -> PositionedToken {
        while matches!(self.byte_at(self.offset), b' ' | b'\t' | b'\n' | b'\r') {
            self.work.charge(1);
            self.offset += 1;
        }
        let offset = self.offset;
        let punctuation = match self.byte_at(offset) {
            b'{' => Token::ObjectBegin,
            b'}' => Token::ObjectEnd,
            b'[' => Token::ArrayBegin,
            b']' => Token::ArrayEnd,
            b',' => Token::Comma,
            b':' => Token::Colon,
            0 => return (Token::End, offset),
            // An error inside a string is reported at the offset of the invalid byte, not at the start of the
            // string.
            b'"' => {
                return self
                    .string_token()
                    .map_or_else(|message| (Token::Invalid(message), self.offset), |text| (text, offset));
            }
            _ => return (self.literal(), offset),
        };
        self.offset += 1;
        (punctuation, offset)
    }

    /// Reads `true`, `false`, `null` or a number.
    fn literal(&mut self) -> Token {
        for (literal, token) in
            [(&b"true"[..], Token::Boolean(true)), (b"false", Token::Boolean(false)), (b"null", Token::Null)]
        {
            if self.unread().starts_with(literal) {
                self.offset += literal.len();
                return token;
            }
        }
        let starts_like_json_number = matches!(self.byte_at(self.offset), b'-' | b'0'..=b'9');
        let is_invalid_number = self.is_invalid_number();
        if !(starts_like_json_number || is_invalid_number && self.settings.decodes_invalid_numbers) {
            return Token::Invalid("invalid token");
        }
        if is_invalid_number && !self.settings.decodes_invalid_numbers {
            return Token::Invalid("invalid number");
        }
        match number::parse_prefix(self.unread().get(..NUMBER_BYTES_MAX).unwrap_or(self.unread())) {
            Some((number, length)) => {
                self.work.charge(length);
                self.offset += length;
                Token::Number(number)
            }
            None => Token::Invalid("invalid number"),
        }
    }

    /// Whether the input continues with a number that C's `strtod` accepts but JSON does not: one with a
    /// leading `+` or leading zeros, a hexadecimal one, infinity or NaN.
    fn is_invalid_number(&self) -> bool {
        let unread = self.unread();
        let digits = unread.strip_prefix(b"-").unwrap_or(unread);
        match digits {
            _ if unread.starts_with(b"+") => true,
            [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
            [b'0'..=b'9', ..] => false,
            _ => digits.get(..3).is_some_and(|literal| {
                literal.eq_ignore_ascii_case(b"inf") || literal.eq_ignore_ascii_case(b"nan")
            }),
        }
    }

    fn string_token(&mut self) -> Result<Token, &'static str> {
        let mut text = Buffer::default();
        self.offset += 1;
        loop {
            // Copy all bytes up to the next quote, backslash or NUL in one piece.
            let plain_len = self
                .work
                .prefix_len(self.unread(), |byte| !matches!(byte, b'"' | b'\\' | 0))
                .or(Err(SCRIPT_STOPPED_MESSAGE))?;
            text.extend(self.unread().get(..plain_len).unwrap_or_default())
                .or(Err(SCRIPT_STOPPED_MESSAGE))?;
            self.offset += plain_len;
            match self.byte_at(self.offset) {
                b'"' => {
                    self.offset += 1;
                    return Ok(Token::String(text));
                }
                0 => return Err("unexpected end of string"),
                _ => {}
            }
            self.work.charge(10);
            let unescaped = match self.byte_at(self.offset + 1) {
                literal_byte @ (b'"' | b'\\' | b'/') => literal_byte,
                b'b' => 0x08,
                b't' => b'\t',
                b'n' => b'\n',
                b'f' => 0x0c,
                b'r' => b'\r',
                b'u' => {
                    let (character, length) = self.unicode_escape().ok_or("invalid unicode escape code")?;
                    text.extend(&character).or(Err(SCRIPT_STOPPED_MESSAGE))?;
                    self.offset += length;
                    continue;
                }
                _ => return Err("invalid escape code"),
            };
            text.push(unescaped).or(Err(SCRIPT_STOPPED_MESSAGE))?;
            self.offset += 2;
        }
    }

    /// Decodes the `\uXXXX` escape or surrogate pair at the current offset. Returns the character in UTF-8,
    /// and the length of the escape.
    fn unicode_escape(&self) -> Option<(Vec<u8>, usize)> {
        let code_unit_at = |offset: usize| {
            let digits = self
                .text
                .get(offset + 2..offset + 6)
                .filter(|_| self.byte_at(offset) == b'\\' && self.byte_at(offset + 1) == b'u')?;
            let digits = str::from_utf8(digits).ok().filter(|_| digits.iter().all(u8::is_ascii_hexdigit))?;
            u32::from_str_radix(digits, 16).ok()
        };
        let first_unit = code_unit_at(self.offset)?;
        let (code_point, length) = match first_unit {
            0xd800..0xdc00 => {
                let second_unit = code_unit_at(self.offset + 6)
                    .filter(|second_unit| (0xdc00..0xe000).contains(second_unit))?;
                (0x10000 + ((first_unit & 0x3ff) << 10 | second_unit & 0x3ff), 12)
            }
            other => (other, 6),
        };
        char::from_u32(code_point).map(|character| (character.to_string().into_bytes(), length))
    }

    fn value(&mut self, token: PositionedToken) -> Result<Value, NativeError> {
        self.work.charge_and_check(20)?;
        Ok(match token {
            (Token::String(text), _) => Value::String(self.lua.create_string(&*text)?),
            (Token::Number(number), _) => Value::Number(number),
            (Token::Boolean(value), _) => Value::Boolean(value),
            (Token::Null, _) => Value::NULL,
            (Token::ObjectBegin, _) => self.object()?,
            (Token::ArrayBegin, _) => self.array()?,
            other => return Err(unexpected_token_error("value", &other)),
        })
    }

    fn object(&mut self) -> Result<Value, NativeError> {
        self.enter_container()?;
        let table = self.lua.create_table()?;
        let mut token = self.next_token();
        if !matches!(token.0, Token::ObjectEnd) {
            loop {
                let (Token::String(key), _) = token else {
                    return Err(unexpected_token_error("object key string", &token));
                };
                let colon = self.next_token();
                if !matches!(colon.0, Token::Colon) {
                    return Err(unexpected_token_error("colon", &colon));
                }
                let first_token = self.next_token();
                let value = self.value(first_token)?;
                table.raw_set(self.lua.create_string(&*key)?, value)?;
                match self.next_token() {
                    (Token::ObjectEnd, _) => break,
                    (Token::Comma, _) => token = self.next_token(),
                    other => return Err(unexpected_token_error("comma or object end", &other)),
                }
            }
        }
        self.depth -= 1;
        Ok(Value::Table(table))
    }

    fn array(&mut self) -> Result<Value, NativeError> {
        self.enter_container()?;
        let table = self.lua.create_table()?;
        let mut token = self.next_token();
        if !matches!(token.0, Token::ArrayEnd) {
            for index in 1.. {
                let value = self.value(token)?;
                table.raw_set(index, value)?;
                match self.next_token() {
                    (Token::ArrayEnd, _) => break,
                    (Token::Comma, _) => token = self.next_token(),
                    other => return Err(unexpected_token_error("comma or array end", &other)),
                }
            }
        }
        self.depth -= 1;
        Ok(Value::Table(table))
    }

    /// Enters an object or array. Fails if that exceeds the maximum nesting depth.
    fn enter_container(&mut self) -> Result<(), NativeError> {
        self.depth += 1;
        if self.depth > self.settings.decode_depth_max.min(DEPTH_MAX) {
            return Err(NativeError::new(format!(
                "Found too many nested data structures ({}) at character {}",
                self.depth, self.offset
            )));
        }
        Ok(())
    }
}
