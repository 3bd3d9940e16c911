//! Lua 5.1 pattern matching.
//!
//! The matcher behaves like the one in Lua's `lstrlib.c`, with two differences: it can be interrupted, and it
//! returns an error instead of overflowing the stack if a pattern is too complex. As in `lstrlib.c`, the
//! *subject* is the string that is searched, `s` is an offset in the subject, and `p` is an offset in the
//! pattern.

use mlua::{Lua, MultiValue, Value};

use crate::memory::Buffer;
use crate::meter::{SLICE_BYTES, Work};
use crate::native::{Arguments, NativeError};

/// Maximum number of captures in a pattern (`LUA_MAXCAPTURES`).
const CAPTURES_MAX: usize = 32;
/// Maximum nesting depth of repetitions and captures, as in later versions of Lua (`MAXCCALLS`).
const DEPTH_MAX: usize = 200;

/// When `string.find` searches for plain text (the *needle*) instead of a pattern, it first looks only for
/// this many leading bytes of the needle. It compares the whole needle only where those bytes occur.
const NEEDLE_HEAD_BYTES: usize = 1024;

/// `string.find`.
pub(crate) fn find(args: &Arguments<'_>) -> Result<MultiValue, NativeError> {
    const SPECIAL_CHARACTERS: &[u8] = b"^$*+?.([%-";
    let (subject, pattern) = (args.text(1)?, args.text(2)?);
    let (subject, pattern) = (subject.as_bytes(), pattern.as_bytes());
    let start_offset = parse_start(args, subject.len())?;
    let work = Work::new();
    let is_plain = !matches!(args.get(4), Value::Nil | Value::Boolean(false)) || {
        let head = work.until_nul(&pattern);
        work.prefix_len(head, |byte| !SPECIAL_CHARACTERS.contains(&byte))? == head.len()
    };
    if !is_plain {
        let mut matcher = Matcher::new(&subject, &pattern, true);
        return match matcher.search(start_offset)? {
            Some((start, end)) => matcher.positions_and_captures(args.lua, start, end),
            None => Ok(MultiValue::from_vec(vec![Value::Nil])),
        };
    }
    let found = find_plain(subject.get(start_offset..).unwrap_or_default(), &pattern, work)?;
    Ok(MultiValue::from_vec(match found {
        Some(at) => {
            vec![lua_position(start_offset + at + 1), lua_position(start_offset + at + pattern.len())]
        }
        None => vec![Value::Nil],
    }))
}

/// The offset of the first occurrence of `needle` in `subject`. Searches one slice of `subject` at a time, so
/// that the script can be paused between slices.
fn find_plain(subject: &[u8], needle: &[u8], work: Work) -> Result<Option<usize>, NativeError> {
    let head = needle.get(..NEEDLE_HEAD_BYTES).unwrap_or(needle);
    let mut at = 0;
    while let Some(remaining) = subject.get(at..).filter(|remaining| remaining.len() >= needle.len()) {
        let window = remaining.get(..SLICE_BYTES + head.len()).unwrap_or(remaining);
        let found = memchr::memmem::find(window, head);
        work.charge_and_check(head.len() + found.unwrap_or(window.len()) / 4 + needle.len() / 16)?;
        match found {
            Some(offset)
                if remaining.get(offset..).is_some_and(|remaining| remaining.starts_with(needle)) =>
            {
                return Ok(Some(at + offset));
            }
            Some(offset) => at += offset + 1,
            None => at += SLICE_BYTES,
        }
    }
    Ok(None)
}

/// `string.match`.
pub(crate) fn match_first(args: &Arguments<'_>) -> Result<MultiValue, NativeError> {
    let (subject, pattern) = (args.text(1)?, args.text(2)?);
    let (subject, pattern) = (subject.as_bytes(), pattern.as_bytes());
    let start_offset = parse_start(args, subject.len())?;
    let mut matcher = Matcher::new(&subject, &pattern, true);
    let Some((start, end)) = matcher.search(start_offset)? else {
        return Ok(MultiValue::from_vec(vec![Value::Nil]));
    };
    let result_count = matcher.captures.len().max(1);
    (0..result_count).map(|index| matcher.capture_to_lua(args.lua, index, start, end)).collect()
}

/// Implements `host.search(subject, pattern, from, allows_anchor)`, on which `lua/strings.lua` builds
/// `gmatch` and `gsub`. Returns the first and the last position of the next match, followed by the match's
/// captures. A leading `^` is an anchor if `allows_anchor` is true, and a literal character otherwise.
pub(crate) fn search_next(args: &Arguments<'_>) -> Result<MultiValue, NativeError> {
    let (subject, pattern) = (args.text(1)?, args.text(2)?);
    let (subject, pattern) = (subject.as_bytes(), pattern.as_bytes());
    let from = usize::try_from(args.integer(3)? - 1).unwrap_or(usize::MAX);
    let allows_anchor = matches!(args.get(4), Value::Boolean(true));
    let mut matcher = Matcher::new(&subject, &pattern, allows_anchor);
    match matcher.search(from)? {
        Some((start, end)) => matcher.positions_and_captures(args.lua, start, end),
        None => Ok(MultiValue::new()),
    }
}

/// `string.gsub` with a string as the replacement.
pub(crate) fn substitute(args: &Arguments<'_>) -> Result<MultiValue, NativeError> {
    let (subject, pattern) = (args.text(1)?, args.text(2)?);
    let replacement =
        args.try_text(3)?.ok_or_else(|| args.bad_argument(3, "string/function/table expected"))?;
    let (subject, pattern) = (subject.as_bytes(), pattern.as_bytes());
    let replacement = replacement.as_bytes();
    let replacements_max = args.optional_integer(4, i64::MAX)?;
    let mut matcher = Matcher::new(&subject, &pattern, true);
    let (mut out, mut offset, mut replacement_count) = (Buffer::default(), 0, 0);
    while replacement_count < replacements_max {
        let Some((start, end)) = matcher.search(offset)? else { break };
        replacement_count += 1;
        out.extend(subject.get(offset..start).unwrap_or_default())?;
        matcher.append_replacement(&replacement, start, end, &mut out)?;
        offset = end;
        if start == end {
            out.extend(subject.get(end..=end).unwrap_or_default())?;
            offset += 1;
        }
        if matcher.is_anchored || offset > subject.len() {
            break;
        }
    }
    out.extend(subject.get(offset..).unwrap_or_default())?;
    Ok(MultiValue::from_vec(vec![
        Value::String(args.lua.create_string(&*out)?),
        Value::Integer(replacement_count),
    ]))
}

/// Parses the third argument of `find` and `match`, which is the 1-based start position, counted from the end
/// of the subject if negative. Returns it as a 0-based offset in the subject.
fn parse_start(args: &Arguments<'_>, length: usize) -> Result<usize, NativeError> {
    let start_argument = args.optional_integer(3, 1)?;
    let length = i64::try_from(length).unwrap_or(i64::MAX);
    let start_offset =
        if start_argument < 0 { length.saturating_add(start_argument) } else { start_argument - 1 };
    Ok(usize::try_from(start_offset.clamp(0, length)).unwrap_or(0))
}

fn lua_position(position: usize) -> Value {
    Value::Integer(i64::try_from(position).unwrap_or(i64::MAX))
}

#[derive(Clone, Copy, PartialEq)]
enum CaptureEnd {
    /// The matcher has not reached the capture's `)` yet.
    Open,
    /// `()`, which captures only a position.
    Position,
    /// The capture ends before this offset in the subject.
    At(usize),
}

enum Capture<'a> {
    Text(&'a [u8]),
    Position(usize),
}

struct Matcher<'a> {
    subject: &'a [u8],
    pattern: &'a [u8],
    /// Whether the pattern began with the anchor `^`, which has been removed from `pattern`.
    is_anchored: bool,
    /// For each capture, the offset in the subject at which it starts, and its [`CaptureEnd`].
    captures: Vec<(usize, CaptureEnd)>,
    depth: usize,
    work: Work,
}

/// The offset in the subject at which a match ends, or `None` if there is no match.
type MatchResult = Result<Option<usize>, NativeError>;

impl<'a> Matcher<'a> {
    fn new(subject: &'a [u8], pattern: &'a [u8], allows_anchor: bool) -> Self {
        let work = Work::new();
        // As in Lua 5.1, a pattern ends at its first NUL byte. To match a NUL byte, a pattern must use `%z`.
        let pattern = work.until_nul(pattern);
        let (pattern, is_anchored) = match pattern.strip_prefix(b"^") {
            Some(remaining) if allows_anchor => (remaining, true),
            _ => (pattern, false),
        };
        Self { subject, pattern, is_anchored, captures: Vec::new(), depth: 0, work }
    }

    /// The start and end offsets of the first match that begins at or after `from`.
    fn search(&mut self, from: usize) -> Result<Option<(usize, usize)>, NativeError> {
        for start in from..=self.subject.len() {
            self.captures.clear();
            self.depth = 0;
            if let Some(end) = self.match_from(start, 0)? {
                return Ok(Some((start, end)));
            }
            if self.is_anchored {
                break;
            }
        }
        Ok(None)
    }

    fn pattern_byte(&self, position: usize) -> Option<u8> {
        self.pattern.get(position).copied()
    }

    /// Matches the pattern from offset `p` against the subject from offset `s`. Returns the end of the match.
    fn match_from(&mut self, s: usize, p: usize) -> MatchResult {
        if self.depth >= DEPTH_MAX {
            return Err(NativeError::new("pattern too complex"));
        }
        self.depth += 1;
        let outcome = self.match_loop(s, p);
        self.depth -= 1;
        outcome
    }

    /// The body of [`Matcher::match_from`], without the depth check. Matches one pattern item per iteration.
    fn match_loop(&mut self, mut s: usize, mut p: usize) -> MatchResult {
        loop {
            self.work.charge_and_check(1)?;
            match self.pattern_byte(p) {
                None => return Ok(Some(s)),
                Some(b'(') if self.pattern_byte(p + 1) == Some(b')') => {
                    return self.open_capture(s, p + 2, CaptureEnd::Position);
                }
                Some(b'(') => return self.open_capture(s, p + 1, CaptureEnd::Open),
                Some(b')') => return self.close_capture(s, p + 1),
                Some(b'$') if p + 1 == self.pattern.len() => {
                    return Ok((s == self.subject.len()).then_some(s));
                }
                Some(b'%') if self.pattern_byte(p + 1) == Some(b'b') => {
                    let Some(end) = self.match_balanced(s, p + 2)? else { return Ok(None) };
                    (s, p) = (end, p + 4);
                    continue;
                }
                // `%f[set]`, Lua's frontier pattern, matches where the previous byte is not in the set and
                // the current byte is.
                Some(b'%') if self.pattern_byte(p + 1) == Some(b'f') => {
                    if self.pattern_byte(p + 2) != Some(b'[') {
                        return Err(NativeError::new("missing '[' after '%f' in pattern"));
                    }
                    let end = self.item_end(p + 2)?;
                    let previous = s
                        .checked_sub(1)
                        .and_then(|previous| self.subject.get(previous))
                        .copied()
                        .unwrap_or(0);
                    let current = self.subject.get(s).copied().unwrap_or(0);
                    if self.is_in_set(previous, p + 2, end - 1) || !self.is_in_set(current, p + 2, end - 1) {
                        return Ok(None);
                    }
                    p = end;
                    continue;
                }
                Some(b'%') if self.pattern_byte(p + 1).is_some_and(|digit| digit.is_ascii_digit()) => {
                    let Some(end) = self.match_back_reference(s, p + 1)? else { return Ok(None) };
                    (s, p) = (end, p + 2);
                    continue;
                }
                Some(_) => {}
            }
            let end = self.item_end(p)?;
            match self.pattern_byte(end) {
                Some(b'?') => {
                    if self.matches_item(s, p, end)
                        && let Some(match_end) = self.match_from(s + 1, end + 1)?
                    {
                        return Ok(Some(match_end));
                    }
                    p = end + 1;
                }
                Some(b'*') => return self.match_greedy(s, p, end, 0),
                Some(b'+') => return self.match_greedy(s, p, end, 1),
                Some(b'-') => return self.match_lazy(s, p, end),
                _ => {
                    if !self.matches_item(s, p, end) {
                        return Ok(None);
                    }
                    (s, p) = (s + 1, end);
                }
            }
        }
    }

    fn match_greedy(&mut self, s: usize, p: usize, item_end: usize, repetitions_min: usize) -> MatchResult {
        let mut repetitions = 0;
        while self.matches_item(s + repetitions, p, item_end) {
            self.work.charge_and_check(1)?;
            repetitions += 1;
        }
        for repetitions in (repetitions_min..=repetitions).rev() {
            if let Some(match_end) = self.match_from(s + repetitions, item_end + 1)? {
                return Ok(Some(match_end));
            }
        }
        Ok(None)
    }

    fn match_lazy(&mut self, mut s: usize, p: usize, item_end: usize) -> MatchResult {
        loop {
            if let Some(match_end) = self.match_from(s, item_end + 1)? {
                return Ok(Some(match_end));
            }
            if !self.matches_item(s, p, item_end) {
                return Ok(None);
            }
            s += 1;
        }
    }

    fn open_capture(&mut self, s: usize, p: usize, end: CaptureEnd) -> MatchResult {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(NativeError::new("too many captures"));
        }
        let capture_count = self.captures.len();
        self.captures.push((s, end));
        let match_end = self.match_from(s, p)?;
        if match_end.is_none() {
            self.captures.truncate(capture_count);
        }
        Ok(match_end)
    }

    fn close_capture(&mut self, s: usize, p: usize) -> MatchResult {
        let index = self
            .captures
            .iter()
            .rposition(|(_, end)| *end == CaptureEnd::Open)
            .ok_or_else(|| NativeError::new("invalid pattern capture"))?;
        self.set_capture_end(index, CaptureEnd::At(s));
        let match_end = self.match_from(s, p)?;
        if match_end.is_none() {
            self.set_capture_end(index, CaptureEnd::Open);
        }
        Ok(match_end)
    }

    fn set_capture_end(&mut self, index: usize, end: CaptureEnd) {
        if let Some(capture) = self.captures.get_mut(index) {
            capture.1 = end;
        }
    }

    /// Matches `%bxy`: text between the balanced delimiters `x` and `y`. `p` is the offset of `x` in the
    /// pattern.
    fn match_balanced(&self, s: usize, p: usize) -> MatchResult {
        let (Some(open), Some(close)) = (self.pattern_byte(p), self.pattern_byte(p + 1)) else {
            return Err(NativeError::new("unbalanced pattern"));
        };
        let mut remaining = self.subject.iter().enumerate().skip(s);
        if remaining.next().is_none_or(|(_, first)| *first != open) {
            return Ok(None);
        }
        let mut depth = 1_usize;
        for (position, byte) in remaining {
            self.work.charge_and_check(1)?;
            if *byte == close {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(position + 1));
                }
            } else if *byte == open {
                depth += 1;
            }
        }
        Ok(None)
    }

    /// Matches a back-reference (`%1` to `%9`), whose digit is at `p`.
    fn match_back_reference(&self, s: usize, p: usize) -> MatchResult {
        let index = self.pattern_byte(p).and_then(|digit| usize::from(digit).checked_sub(usize::from(b'1')));
        let (start, end) = match index.and_then(|index| self.captures.get(index)) {
            Some((start, CaptureEnd::At(end))) => (start, end),
            Some((_, CaptureEnd::Position)) => return Ok(None),
            _ => return Err(NativeError::new("invalid capture index")),
        };
        let captured_text = self.subject.get(*start..*end).unwrap_or_default();
        self.work.charge_bytes(captured_text.len())?;
        let is_match = self.subject.get(s..).is_some_and(|remaining| remaining.starts_with(captured_text));
        Ok(is_match.then_some(s + captured_text.len()))
    }

    /// The end of the pattern item at `p`, which is a single character, a `%` escape, or a set.
    fn item_end(&self, p: usize) -> Result<usize, NativeError> {
        match self.pattern_byte(p) {
            Some(b'%') if self.pattern_byte(p + 1).is_none() => {
                Err(NativeError::new("malformed pattern (ends with '%')"))
            }
            Some(b'%') => Ok(p + 2),
            Some(b'[') => {
                let mut offset = p + 1;
                if self.pattern_byte(offset) == Some(b'^') {
                    offset += 1;
                }
                loop {
                    self.work.charge_and_check(1)?;
                    // Consume a character before looking for the closing `]`, because a `]` at the start of a
                    // set is an ordinary member of the set.
                    match self.pattern_byte(offset) {
                        None => return Err(NativeError::new("malformed pattern (missing ']')")),
                        Some(b'%') => offset += 2,
                        Some(_) => offset += 1,
                    }
                    if self.pattern_byte(offset) == Some(b']') {
                        return Ok(offset + 1);
                    }
                }
            }
            _ => Ok(p + 1),
        }
    }

    /// Whether the subject's byte at `s` matches the pattern item from `p` to `end`.
    fn matches_item(&self, s: usize, p: usize, end: usize) -> bool {
        let Some(byte) = self.subject.get(s).copied() else { return false };
        match self.pattern_byte(p) {
            Some(b'.') => true,
            Some(b'%') => self.pattern_byte(p + 1).is_some_and(|class| matches_class(byte, class)),
            Some(b'[') => self.is_in_set(byte, p, end - 1),
            other => other == Some(byte),
        }
    }

    /// Whether `byte` is in the set whose `[` is at pattern offset `p` and whose `]` is at offset `set_end`.
    fn is_in_set(&self, byte: u8, mut p: usize, set_end: usize) -> bool {
        let result_if_found = self.pattern_byte(p + 1) != Some(b'^');
        if !result_if_found {
            p += 1;
        }
        p += 1;
        while p < set_end {
            self.work.charge(1);
            let Some(current) = self.pattern_byte(p) else { break };
            if current == b'%' {
                if self.pattern_byte(p + 1).is_some_and(|class| matches_class(byte, class)) {
                    return result_if_found;
                }
                p += 2;
            } else if self.pattern_byte(p + 1) == Some(b'-') && p + 2 < set_end {
                if self.pattern_byte(p + 2).is_some_and(|high| (current..=high).contains(&byte)) {
                    return result_if_found;
                }
                p += 3;
            } else {
                if current == byte {
                    return result_if_found;
                }
                p += 1;
            }
        }
        !result_if_found
    }

    /// Returns capture number `index` of the match that extends from `start` to `end`. If the pattern has no
    /// captures, index 0 is the whole match.
    fn get_capture(&self, index: usize, start: usize, end: usize) -> Result<Capture<'a>, NativeError> {
        let (from, to) = match self.captures.get(index) {
            Some((from, CaptureEnd::At(to))) => (*from, *to),
            Some((from, CaptureEnd::Position)) => return Ok(Capture::Position(from + 1)),
            Some((_, CaptureEnd::Open)) => return Err(NativeError::new("unfinished capture")),
            None if index == 0 => (start, end),
            None => return Err(NativeError::new("invalid capture index")),
        };
        Ok(Capture::Text(self.subject.get(from..to).unwrap_or_default()))
    }

    /// The result of [`Matcher::get_capture`], converted to a Lua value.
    fn capture_to_lua(
        &self,
        lua: &Lua,
        index: usize,
        start: usize,
        end: usize,
    ) -> Result<Value, NativeError> {
        self.work.charge_and_check(20)?;
        Ok(match self.get_capture(index, start, end)? {
            Capture::Text(text) => Value::String(lua.create_string(text)?),
            Capture::Position(at) => lua_position(at),
        })
    }

    /// The first and the last position of the match as Lua values, followed by the match's captures.
    fn positions_and_captures(&self, lua: &Lua, start: usize, end: usize) -> Result<MultiValue, NativeError> {
        let positions = [Ok(lua_position(start + 1)), Ok(lua_position(end))];
        let captures = (0..self.captures.len()).map(|index| self.capture_to_lua(lua, index, start, end));
        positions.into_iter().chain(captures).collect()
    }

    /// Appends the replacement `text` to `out`. In `text`, `%0` stands for the whole match, which extends
    /// from `start` to `end`, and `%1` through `%9` stand for the captures.
    fn append_replacement(
        &self,
        text: &[u8],
        start: usize,
        end: usize,
        out: &mut Buffer,
    ) -> Result<(), NativeError> {
        let mut bytes = text.iter();
        while let Some(byte) = bytes.next() {
            self.work.charge_and_check(2)?;
            if *byte != b'%' {
                out.push(*byte)?;
                continue;
            }
            match bytes.next().copied().unwrap_or(0) {
                b'0' => out.extend(self.subject.get(start..end).unwrap_or_default())?,
                digit @ b'1'..=b'9' => match self.get_capture(usize::from(digit - b'1'), start, end)? {
                    Capture::Text(text) => out.extend(text)?,
                    Capture::Position(at) => out.extend(at.to_string().as_bytes())?,
                },
                other => out.push(other)?,
            }
        }
        Ok(())
    }
}

/// Whether `byte` is in a character class such as `%a`, in the C locale. `class` is the character after the
/// `%`. An uppercase letter, as in `%A`, negates the class. A character that names no class matches itself.
fn matches_class(byte: u8, class: u8) -> bool {
    let is_member = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_member != class.is_ascii_uppercase()
}
