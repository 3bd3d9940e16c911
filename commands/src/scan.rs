//! `HSCAN`, `SSCAN`, `ZSCAN`.
//!
//! Elements are returned in the order of their element IDs, which are hashes of their names, and the cursor
//! consists of the upper bits of the next element's ID. The server therefore keeps no state between calls,
//! and a full scan returns every element that exists for the whole duration of the scan.

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementId, ElementKind};

use crate::args::{is_keyword, parse_i64};
use crate::error::{CommandError, CommandResult, text_error};
use crate::glob::Matcher;
use crate::key_view::KeyView;
use crate::options::parse_cursor;
use crate::order;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Hash.command("hscan", -3, Handler::Collection(hscan))
        .flags("readonly").key_specs(&[key("RO access")]).tips(&["nondeterministic_output"])
        .arguments("key cursor:integer [MATCH pattern] [COUNT count:integer] [NOVALUES]").since("2.8.0")
        .complexity("O(log N + M) per call, for M fields examined and a hash of N fields")
        .summary("Page through a hash with a cursor; a field that exists during the whole scan appears exactly once"),
    Group::Set.command("sscan", -3, Handler::Collection(sscan))
        .flags("readonly").key_specs(&[key("RO access")]).tips(&["nondeterministic_output"])
        .arguments("key cursor:integer [MATCH pattern] [COUNT count:integer]").since("2.8.0")
        .complexity("O(log N + M) per call, for M members examined and a set of N members")
        .summary("Page through a set with a cursor; a member that exists during the whole scan appears exactly once"),
    Group::SortedSet.command("zscan", -3, Handler::Collection(zscan))
        .flags("readonly").key_specs(&[key("RO access")]).tips(&["nondeterministic_output"])
        .arguments("key cursor:integer [MATCH pattern] [COUNT count:integer] [NOSCORES]").since("2.8.0")
        .complexity("O(log N + M) per call, for M members examined and a sorted set of N members")
        .summary("Page through a sorted set with a cursor; a member that exists during the whole scan appears exactly once"),
];

/// Collections with at most this many elements are returned in one call, as in Redis, unless a name or a value
/// exceeds the size limit.
const SINGLE_CALL_LEN_MAX: usize = 128;
const SINGLE_CALL_STRING_BYTES_MAX: usize = 64;
/// Shifting a 128-bit element ID right by this many bits yields its cursor. A cursor has only 52 bits because
/// clients may parse it as a 64-bit float, which cannot represent much larger integers exactly. Elements
/// whose IDs yield the same cursor are returned by the same call.
const CURSOR_SHIFT: u32 = 128 - 52;

/// `HSCAN key cursor [MATCH pattern] [COUNT count]`: returns fields and their values.
fn hscan(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    scan(key, ElementKind::Hash, args, |field| Some(field.value().to_vec()))
}

/// `SSCAN key cursor [MATCH pattern] [COUNT count]`.
fn sscan(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    scan(key, ElementKind::Set, args, |_| None)
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count]`: returns members and their scores.
fn zscan(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    scan(key, ElementKind::SortedSet, args, |member| {
        Some(gyre_protocol::double::format(member.score()).into_bytes())
    })
}

/// Implements `HSCAN`, `SSCAN` and `ZSCAN`. `value_of` returns the value that follows an element's name in
/// the reply, or `None` if the reply contains only names.
fn scan(
    key: &KeyView,
    kind: ElementKind,
    args: &[&[u8]],
    value_of: fn(&Element) -> Option<Vec<u8>>,
) -> CommandResult {
    let (cursor, options) = args.split_first().ok_or(CommandError::SYNTAX)?;
    let cursor = parse_cursor(cursor)?;
    key.check_kind(kind)?;
    let length = key.len(kind);
    // Redis does not parse the options if the key does not exist.
    let options =
        if length == 0 { ElementScanOptions::DEFAULT } else { ElementScanOptions::parse(options, kind)? };
    let is_short =
        |element: Element| element.name().len().max(element.value().len()) <= SINGLE_CALL_STRING_BYTES_MAX;
    let is_compact = length <= SINGLE_CALL_LEN_MAX && key.scan_all(kind).all(is_short);
    let (elements, count) = if is_compact {
        (order::scan(key.elements(), kind), length)
    } else {
        let start_id = u128::from(cursor).checked_mul(1 << CURSOR_SHIFT);
        (
            key.scan(
                kind,
                start_id.map_or(length, |start_id| key.index_of(ElementId { kind, raw: start_id }))..length,
            ),
            options.count,
        )
    };
    let (mut elements, mut reply_items) = (elements.peekable(), Vec::new());
    let (mut examined_count, mut last_cursor, mut bytes) = (0, 0, 0);
    while let Some(element) = elements
        .next_if(|next| examined_count < count && !key.is_batch_full(bytes) || cursor_of(next) == last_cursor)
    {
        (examined_count, last_cursor) = (examined_count + 1, cursor_of(&element));
        if !element.is_expired(key.now())
            && options.pattern.as_ref().is_none_or(|pattern| pattern.matches(element.name()))
        {
            bytes += element.content().len() + size_of::<Reply>();
            reply_items.push(Reply::bulk(element.name()));
            reply_items.extend(options.has_values.then(|| value_of(&element)).flatten().map(Reply::Bulk));
        }
    }
    let next = elements.peek().map_or(0, cursor_of);
    Ok(Reply::Array(vec![Reply::Bulk(next.to_string().into_bytes()), Reply::Array(reply_items)]))
}

fn cursor_of(element: &Element) -> u128 {
    element.id.raw >> CURSOR_SHIFT
}

struct ElementScanOptions<'a> {
    pattern: Option<Matcher<'a>>,
    /// `COUNT`: the number of elements to examine, including those that do not match `pattern`.
    count: usize,
    has_values: bool,
}

impl<'a> ElementScanOptions<'a> {
    const DEFAULT: ElementScanOptions<'static> =
        ElementScanOptions { pattern: None, count: 10, has_values: true };

    fn parse(mut args: &[&'a [u8]], kind: ElementKind) -> Result<ElementScanOptions<'a>, CommandError> {
        let (mut options, mut pattern_text) = (ElementScanOptions::DEFAULT, None);
        while let Some(name) = args.split_off_first() {
            let flags =
                [("NOVALUES", ElementKind::Hash, "HSCAN"), ("NOSCORES", ElementKind::SortedSet, "ZSCAN")];
            if let Some((flag, flag_kind, command)) = flags.into_iter().find(|flag| is_keyword(name, flag.0))
            {
                if kind != flag_kind {
                    return Err(text_error(format!("ERR {flag} option can only be used in {command}")));
                }
                options.has_values = false;
                continue;
            }
            match args.split_off_first() {
                Some(pattern) if is_keyword(name, "match") => pattern_text = Some(*pattern),
                Some(count) if is_keyword(name, "count") => {
                    let count = usize::try_from(parse_i64(count)?).ok().filter(|count| *count > 0);
                    options.count = count.ok_or(CommandError::SYNTAX)?;
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        options.pattern = pattern_text.map(Matcher::new).transpose()?;
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;
    use crate::testing::{Keyspace, empty_key_view, run};

    #[test]
    fn replies_match_redis() {
        let lines = "
            hscan key 0 x                  = [0 []]
            hscan key x                    = ERR invalid cursor
            hscan key -                    = ERR invalid cursor
            hscan key 18446744073709551616 = ERR invalid cursor
            zscan key '' count             = ERR invalid cursor
            hset key abc 1                 = 1
            hscan key 0                    = [0 [abc 1]]
            hscan key +1 count 5 MATCH abc = [0 [abc 1]]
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
        Keyspace::default().check(lines);
    }

    /// Runs one `SSCAN` call, counts the members of its reply in `returned_members`, and returns the next
    /// cursor.
    fn scan_once(
        set: &mut KeyView,
        cursor: &str,
        count: usize,
        returned_members: &mut BTreeMap<Vec<u8>, usize>,
    ) -> String {
        let reply = run(set, &format!("sscan {cursor} count {count}"));
        let Ok(Reply::Array(parts)) = reply else { panic!("{reply:?}") };
        let [Reply::Bulk(cursor), Reply::Array(members)] = parts.as_slice() else { panic!("{parts:?}") };
        assert!(members.len() <= count.max(SINGLE_CALL_LEN_MAX));
        for member in members {
            let Reply::Bulk(name) = member else { panic!("{member:?}") };
            *returned_members.entry(name.clone()).or_default() += 1;
        }
        String::from_utf8(cursor.clone()).unwrap()
    }

    proptest! {
        #[test]
        fn a_scan_returns_every_member_that_exists_throughout_the_scan(
            length in 0u32..600, count in 1usize..200, changes: Vec<(u32, bool)>
        ) {
            let mut set = empty_key_view(1);
            for member in 0..length {
                set.put(ElementKind::Set, &member.to_be_bytes(), b"");
            }
            let mut always_present: BTreeSet<Vec<u8>> =
                set.iter(ElementKind::Set, 0).map(|member| member.name().to_vec()).collect();
            let (mut cursor, mut returned_members) = ("0".to_owned(), BTreeMap::new());
            let mut changes = changes.into_iter();
            loop {
                cursor = scan_once(&mut set, &cursor, count, &mut returned_members);
                if cursor == "0" {
                    break;
                }
                for (member, is_added) in changes.by_ref().take(3) {
                    let name = (member % 1_000).to_be_bytes();
                    if is_added {
                        set.put(ElementKind::Set, &name, b"");
                    } else {
                        set.remove(ElementKind::Set, &name);
                        always_present.remove(&name[..]);
                    }
                }
            }
            prop_assert!(always_present.iter().all(|name| returned_members.get(name) == Some(&1)));
        }
    }

    #[test]
    fn the_cursor_is_the_id_prefix_of_the_next_element() {
        let mut set = empty_key_view(1);
        for member in 0u32..200 {
            set.put(ElementKind::Set, &member.to_be_bytes(), b"");
        }
        let cursors: Vec<u128> = set.iter(ElementKind::Set, 0).map(cursor_of).collect();
        assert!(cursors.is_sorted() && cursors.iter().all(|cursor| *cursor < 1 << 52));
        let mut returned_members = BTreeMap::new();
        assert_eq!(scan_once(&mut set, "0", 10, &mut returned_members), cursors[10].to_string());
        assert_eq!(returned_members.len(), 10);
        assert_eq!(scan_once(&mut set, "18446744073709551615", 10, &mut returned_members), "0");
        assert_eq!(returned_members.len(), 10);
    }
}
