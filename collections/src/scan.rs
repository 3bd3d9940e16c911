//! `HSCAN`, `SSCAN`, `ZSCAN`.
//!
//! Elements are returned in element ID order, and the cursor is the position of the next one. The server
//! therefore keeps no state between calls, and a full scan returns every element that exists throughout it.

use gyre_storage::{Element, Kind, Place};

use crate::words::{integer, is};
use crate::{Answer, Command, Draft, Refusal, glob, score};

pub(crate) const COMMANDS: &[Command] = &[
    Command { name: "hscan", run: hscan },
    Command { name: "sscan", run: sscan },
    Command { name: "zscan", run: zscan },
];

/// Collections with at most this many elements are returned in one call, as in Redis.
const SMALL: usize = 128;
/// A cursor is the upper 52 bits of an element ID, because clients may parse it as a float. Elements that
/// share these bits are returned together.
const CUT: u32 = 128 - 52;
const BAD_CURSOR: Refusal = Refusal::text("ERR invalid cursor");

/// `HSCAN key cursor [MATCH pattern] [COUNT count]`: fields and values.
fn hscan(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    scan(key, Kind::Hash, words, |field| Some(field.value().to_vec()))
}

/// `SSCAN key cursor [MATCH pattern] [COUNT count]`.
fn sscan(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    scan(key, Kind::Set, words, |_| None)
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count]`: members and scores.
fn zscan(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    scan(key, Kind::SortedSet, words, |member| Some(score::text(member.score())))
}

fn scan(
    key: &Draft,
    kind: Kind,
    words: &[&[u8]],
    value_of: fn(&Element) -> Option<Vec<u8>>,
) -> Result<Answer, Refusal> {
    let (cursor, options) = words.split_first().ok_or(Refusal::SYNTAX)?;
    let cursor = parse_cursor(cursor)?;
    key.require(kind)?;
    let length = key.len(kind);
    // Redis does not parse the options if the key does not exist.
    let options = if length == 0 { Options::NONE } else { Options::parse(options)? };
    let (from, count) = if length <= SMALL {
        (0, SMALL)
    } else {
        let at = u128::from(cursor).checked_mul(1 << CUT);
        (at.map_or(length, |at| key.rank_of(Place { kind, at })), options.count)
    };
    let (mut elements, mut told) = (key.iter(kind, from).peekable(), Vec::new());
    let (mut looked_at, mut last) = (0, 0);
    while let Some(element) = elements.next_if(|next| looked_at < count || cursor_of(next) == last) {
        (looked_at, last) = (looked_at + 1, cursor_of(element));
        if options.pattern.is_none_or(|pattern| glob::matches(pattern, element.name())) {
            told.push(Answer::bytes(element.name()));
            told.extend(value_of(element).map(Answer::Bytes));
        }
    }
    let next = elements.peek().map_or(0, |next| cursor_of(next));
    Ok(Answer::Array(vec![Answer::Bytes(next.to_string().into_bytes()), Answer::Array(told)]))
}

fn cursor_of(element: &Element) -> u128 {
    element.place.at >> CUT
}

struct Options<'a> {
    pattern: Option<&'a [u8]>,
    /// Number of elements to examine.
    count: usize,
}

impl<'a> Options<'a> {
    const NONE: Options<'static> = Options { pattern: None, count: 10 };

    fn parse(words: &[&'a [u8]]) -> Result<Options<'a>, Refusal> {
        let mut options = Options::NONE;
        for pair in words.chunks(2) {
            match pair {
                [name, pattern] if is(name, "match") => {
                    glob::check(pattern)?;
                    options.pattern = Some(pattern);
                }
                [name, count] if is(name, "count") => {
                    let count = usize::try_from(integer(count)?).ok().filter(|count| *count > 0);
                    options.count = count.ok_or(Refusal::SYNTAX)?;
                }
                _ => return Err(Refusal::SYNTAX),
            }
        }
        Ok(options)
    }
}

/// Parses an unsigned integer like C's `strtoul`: an empty string is 0, and -1 is the maximum.
fn parse_cursor(word: &[u8]) -> Result<u64, Refusal> {
    // Redis reads a C string.
    let (is_negative, digits) = match word.split(|byte| *byte == 0).next().unwrap_or_default() {
        [] => return Ok(0),
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    let is_number = digits.iter().all(u8::is_ascii_digit);
    let text = std::str::from_utf8(digits).ok().filter(|_| is_number).ok_or(BAD_CURSOR)?;
    let cursor: u64 = text.parse().map_err(|_| BAD_CURSOR)?;
    Ok(if is_negative { cursor.wrapping_neg() } else { cursor })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::testing::{Keys, draft, run};

    #[test]
    fn answers_are_those_of_redis() {
        let lines = "
            hscan key 0 x                  = [0 []]
            hscan key x                    = ERR invalid cursor
            hscan key -                    = ERR invalid cursor
            hscan key 18446744073709551616 = ERR invalid cursor
            zscan key '' count             = [0 []]
            hset key abc 1                 = 1
            hscan key 0                    = [0 [abc 1]]
            hscan key -1 count 5 MATCH abc = [0 [abc 1]]
            hscan key 7 match x            = [0 []]
            hscan key 0 match              = ERR syntax error
            hscan key 0 count 0            = ERR syntax error
            hscan key 0 count x            = ERR value is not an integer or out of range
            hscan key 0 type hash          = ERR syntax error
            sscan key 0 x                  = WRONGTYPE Operation against a key holding the wrong kind of value
            hdel key abc                   = 1
            sadd key a                     = 1
            sscan key 0                    = [0 [a]]
            zadd sorted 1.5 a              = 1
            zscan sorted 0                 = [0 [a 1.5]]";
        Keys::default().check(lines);
    }

    /// Runs one `SSCAN` call, adds the members to `returned`, and returns the next cursor.
    fn next(set: &mut Draft, cursor: &str, count: usize, told: &mut BTreeSet<Vec<u8>>) -> String {
        let answer = run(set, &format!("sscan {cursor} count {count}"));
        let Ok(Answer::Array(parts)) = answer else { panic!("{answer:?}") };
        let [Answer::Bytes(cursor), Answer::Array(members)] = parts.as_slice() else { panic!("{parts:?}") };
        assert!(members.len() <= count.max(SMALL));
        told.extend(members.iter().map(|member| match member {
            Answer::Bytes(name) => name.clone(),
            _ => panic!("{member:?}"),
        }));
        String::from_utf8(cursor.clone()).unwrap()
    }

    proptest! {
        #[test]
        fn what_stays_is_told(length in 0u32..600, count in 1usize..200, changes: Vec<(u32, bool)>) {
            let mut set = draft(1);
            for member in 0..length {
                set.put(Kind::Set, &member.to_be_bytes(), b"");
            }
            let mut staying: BTreeSet<Vec<u8>> =
                set.iter(Kind::Set, 0).map(|member| member.name().to_vec()).collect();
            let (mut cursor, mut told) = ("0".to_owned(), BTreeSet::new());
            let mut changes = changes.into_iter();
            loop {
                cursor = next(&mut set, &cursor, count, &mut told);
                if cursor == "0" {
                    break;
                }
                for (member, is_added) in changes.by_ref().take(3) {
                    let name = (member % 1_000).to_be_bytes();
                    if is_added {
                        set.put(Kind::Set, &name, b"");
                    } else {
                        set.remove(Kind::Set, &name);
                        staying.remove(&name[..]);
                    }
                }
            }
            prop_assert!(staying.is_subset(&told));
        }
    }

    #[test]
    fn elements_with_one_cursor_are_told_together() {
        let mut set = draft(1);
        for member in 0u32..200 {
            set.put(Kind::Set, &member.to_be_bytes(), b"");
        }
        let cursors: Vec<u128> = set.iter(Kind::Set, 0).map(cursor_of).collect();
        assert!(cursors.is_sorted() && cursors.iter().all(|cursor| *cursor < 1 << 52));
        let mut told = BTreeSet::new();
        assert_eq!(next(&mut set, "0", 10, &mut told), cursors[10].to_string());
        assert_eq!(told.len(), 10);
        assert_eq!(next(&mut set, "18446744073709551615", 10, &mut told), "0");
        assert_eq!(told.len(), 10);
    }
}
