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
const STOPPED: &str = "the script was stopped";

pub(super) fn read(lua: &Lua, text: &[u8], settings: &Settings) -> Result<Value, NativeError> {
    if text.len() >= 2 && text.iter().take(2).any(|byte| *byte == 0) {
        return Err(NativeError::new("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut reader = Reader { lua, text, offset: 0, settings, depth: 0, work: Work::new() };
    let first = reader.next();
    let value = reader.value(first)?;
    match reader.next() {
        (Token::End, _) => Ok(value),
        other => Err(unexpected("the end", &other)),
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
fn unexpected(expected: &str, (token, offset): &PositionedToken) -> NativeError {
    let found = match token {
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
    NativeError::new(format!("Expected {expected} but found {found} at character {}", offset + 1))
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
    fn byte(&self, offset: usize) -> u8 {
        self.text.get(offset).copied().unwrap_or(0)
    }

    fn rest(&self) -> &'a [u8] {
        self.text.get(self.offset..).unwrap_or_default()
    }

    fn next(&mut self) -> PositionedToken {
        while matches!(self.byte(self.offset), b' ' | b'\t' | b'\n' | b'\r') {
            self.work.charge(1);
            self.offset += 1;
        }
        let offset = self.offset;
        let punctuation = match self.byte(offset) {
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
            if self.rest().starts_with(literal) {
                self.offset += literal.len();
                return token;
            }
        }
        let starts_like_json_number = matches!(self.byte(self.offset), b'-' | b'0'..=b'9');
        let is_invalid = self.is_invalid_number();
        if !(starts_like_json_number || is_invalid && self.settings.decodes_invalid_numbers) {
            return Token::Invalid("invalid token");
        }
        if is_invalid && !self.settings.decodes_invalid_numbers {
            return Token::Invalid("invalid number");
        }
        match number::parse_prefix(self.rest().get(..NUMBER_BYTES_MAX).unwrap_or(self.rest())) {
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
        let rest = self.rest();
        let digits = rest.strip_prefix(b"-").unwrap_or(rest);
        match digits {
            _ if rest.starts_with(b"+") => true,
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
            let plain = self
                .work
                .prefix_len(self.rest(), |byte| !matches!(byte, b'"' | b'\\' | 0))
                .or(Err(STOPPED))?;
            text.extend(self.rest().get(..plain).unwrap_or_default()).or(Err(STOPPED))?;
            self.offset += plain;
            match self.byte(self.offset) {
                b'"' => {
                    self.offset += 1;
                    return Ok(Token::String(text));
                }
                0 => return Err("unexpected end of string"),
                _ => {}
            }
            self.work.charge(10);
            let unescaped = match self.byte(self.offset + 1) {
                same @ (b'"' | b'\\' | b'/') => same,
                b'b' => 0x08,
                b't' => b'\t',
                b'n' => b'\n',
                b'f' => 0x0c,
                b'r' => b'\r',
                b'u' => {
                    let (character, length) = self.unicode_escape().ok_or("invalid unicode escape code")?;
                    text.extend(&character).or(Err(STOPPED))?;
                    self.offset += length;
                    continue;
                }
                _ => return Err("invalid escape code"),
            };
            text.push(unescaped).or(Err(STOPPED))?;
            self.offset += 2;
        }
    }

    /// Decodes the `\uXXXX` escape or surrogate pair at the current offset. Returns the character in UTF-8,
    /// and the length of the escape.
    fn unicode_escape(&self) -> Option<(Vec<u8>, usize)> {
        let unit = |offset: usize| {
            let digits = self
                .text
                .get(offset + 2..offset + 6)
                .filter(|_| self.byte(offset) == b'\\' && self.byte(offset + 1) == b'u')?;
            let digits = str::from_utf8(digits).ok().filter(|_| digits.iter().all(u8::is_ascii_hexdigit))?;
            u32::from_str_radix(digits, 16).ok()
        };
        let first = unit(self.offset)?;
        let (code, length) = match first {
            0xd800..0xdc00 => {
                let second = unit(self.offset + 6).filter(|second| (0xdc00..0xe000).contains(second))?;
                (0x10000 + ((first & 0x3ff) << 10 | second & 0x3ff), 12)
            }
            other => (other, 6),
        };
        char::from_u32(code).map(|character| (character.to_string().into_bytes(), length))
    }

    fn value(&mut self, found: PositionedToken) -> Result<Value, NativeError> {
        self.work.charge_checked(20)?;
        Ok(match found {
            (Token::String(text), _) => Value::String(self.lua.create_string(&*text)?),
            (Token::Number(number), _) => Value::Number(number),
            (Token::Boolean(value), _) => Value::Boolean(value),
            (Token::Null, _) => Value::NULL,
            (Token::ObjectBegin, _) => self.object()?,
            (Token::ArrayBegin, _) => self.array()?,
            other => return Err(unexpected("value", &other)),
        })
    }

    fn object(&mut self) -> Result<Value, NativeError> {
        self.descend()?;
        let table = self.lua.create_table()?;
        let mut found = self.next();
        if !matches!(found.0, Token::ObjectEnd) {
            loop {
                let (Token::String(key), _) = found else {
                    return Err(unexpected("object key string", &found));
                };
                let colon = self.next();
                if !matches!(colon.0, Token::Colon) {
                    return Err(unexpected("colon", &colon));
                }
                let first_token = self.next();
                let value = self.value(first_token)?;
                table.raw_set(self.lua.create_string(&*key)?, value)?;
                match self.next() {
                    (Token::ObjectEnd, _) => break,
                    (Token::Comma, _) => found = self.next(),
                    other => return Err(unexpected("comma or object end", &other)),
                }
            }
        }
        self.depth -= 1;
        Ok(Value::Table(table))
    }

    fn array(&mut self) -> Result<Value, NativeError> {
        self.descend()?;
        let table = self.lua.create_table()?;
        let mut found = self.next();
        if !matches!(found.0, Token::ArrayEnd) {
            for index in 1.. {
                let value = self.value(found)?;
                table.raw_set(index, value)?;
                match self.next() {
                    (Token::ArrayEnd, _) => break,
                    (Token::Comma, _) => found = self.next(),
                    other => return Err(unexpected("comma or array end", &other)),
                }
            }
        }
        self.depth -= 1;
        Ok(Value::Table(table))
    }

    /// Enters an object or array. Fails if that exceeds the maximum nesting depth.
    fn descend(&mut self) -> Result<(), NativeError> {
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
