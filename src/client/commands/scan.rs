//! Iteration over the keys of the whole cluster: SCAN, KEYS, RANDOMKEY.
//!
//! Keys are visited in the order of their *ring position prefix*: the first 32 bits of a key's position on
//! the ring. These bits consist of the key's slot and 18 bits of its hash. A cursor consists of the prefix at
//! which the scan resumes, and an ID under which [`read_ahead`] has cached keys that were read but not yet
//! returned. A key's position never changes, so a key that exists during the whole scan is always returned,
//! even if other keys are written meanwhile, or the client sends its SCAN calls to different nodes.

use gyre_commands::args::is_keyword;
use gyre_commands::footprint::Footprint;
use gyre_commands::gather::gather;
use gyre_commands::value::{self, exists};
use gyre_commands::{CommandError, CommandResult, glob, options};
use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::key::slot_of;
use gyre_storage::{KeysPage, LiveKey};
use rand::seq::IndexedRandom;

use crate::client::shared::read_ahead::{self, ScanParameters};
use crate::client::state::CommandContext;

/// One past the last ring position prefix.
pub const RING_END: u64 = 1 << 32;
/// The number of ring position prefixes in one slot.
const PREFIXES_PER_SLOT: u64 = 1 << 18;
/// The maximum number of keys that one SCAN call examines, regardless of COUNT.
const SCAN_KEYS_MAX: usize = 10_000;
/// The number of keys that KEYS requests per page.
const KEYS_COMMAND_PAGE_SIZE: usize = 10_000;
/// The number of adjacent keys from which RANDOMKEY picks one.
const RANDOMKEY_PAGE_SIZE: usize = 32;
/// A command that searches the whole ring scans this many subranges concurrently. A scan needs one round trip
/// for each range of slots with the same replicas, and a cluster with more nodes than replicas has hundreds of
/// such ranges.
const SUBRANGES_MAX: u64 = 8;

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`.
pub async fn scan(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let cursor = options::parse_cursor(args.get(1))?;
    let options = options::parse_scan(args.from(2))?;
    let matcher = options.pattern.map(glob::Matcher::new).transpose()?;
    let (start, end) = options.pattern.map_or((0, RING_END), range_of_pattern);
    let resume_position = read_ahead::position_of(cursor).max(start);
    if resume_position >= end {
        return Ok(page_reply(0, Vec::new()));
    }
    let (count, cache) = (options.count.min(SCAN_KEYS_MAX), &cx.shared().scan_read_ahead);
    let scan = ScanParameters { db: cx.db(), end, level: cx.levels().read_level() };
    let (mut keys, next_cursor) = match cache.take(scan, cursor, count) {
        Some(keys_and_cursor) => keys_and_cursor,
        None => {
            let mut page =
                cx.scan(cx.db(), resume_position, end, count.max(read_ahead::READ_AHEAD_KEYS)).await?;
            page.next = next_position(&page, resume_position, end);
            cache.split_page(scan, page, count)
        }
    };
    let (now, type_name) = (cx.now(), options.type_name);
    keys.retain(|key| key.expiry.is_none_or(|at| at > now));
    keys.retain(|key| type_name.is_none_or(|name| is_keyword(name, value::type_name(key.kind))));
    let matching_keys =
        keys.into_iter().filter(|key| matcher.as_ref().is_none_or(|matcher| matcher.matches(&key.name)));
    Ok(page_reply(next_cursor, matching_keys.map(|key| Reply::Bulk(key.name)).collect()))
}

/// `KEYS pattern`.
pub async fn keys(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let pattern = args.get(1);
    if glob::is_literal(pattern) {
        let key_replies = exists(cx, pattern).await?.then(|| Reply::bulk(pattern));
        return Ok(Reply::Array(key_replies.into_iter().collect()));
    }
    let matcher = glob::Matcher::new(pattern)?;
    let footprint = Footprint::default();
    let subranges = split_range(range_of_pattern(pattern));
    let key_replies = gather(subranges, |range| matching_keys_in(cx, range, &matcher, &footprint)).await?;
    Ok(Reply::Array(key_replies.into_iter().flatten().collect()))
}

/// Lists the keys that match `matcher` and whose position prefixes are in `start..end`. Their memory is
/// counted in `footprint`.
async fn matching_keys_in(
    cx: &CommandContext,
    (start, end): (u64, u64),
    matcher: &glob::Matcher<'_>,
    footprint: &Footprint,
) -> Result<Vec<Reply>, CommandError> {
    let (mut key_replies, mut next_start) = (Vec::new(), Some(start));
    while let Some(start) = next_start {
        let page = cx.scan(cx.db(), start, end, KEYS_COMMAND_PAGE_SIZE).await?;
        next_start = next_position(&page, start, end);
        let names = page.keys.into_iter().map(|key| key.name);
        let matching_keys: Vec<Reply> = names.filter(|name| matcher.matches(name)).map(Reply::Bulk).collect();
        footprint.add_values(cx, matching_keys.iter().map(Reply::memory_bytes).sum())?;
        key_replies.extend(matching_keys);
    }
    Ok(key_replies)
}

/// `RANDOMKEY`: picks a random ring position, and returns one of the first few keys that follow it. The
/// choice is nearly uniform, because keys are spread evenly over the ring. If the first page is empty, the
/// database has few keys, and the command searches the whole ring.
pub async fn randomkey(cx: &CommandContext) -> CommandResult {
    let page = cx.scan(cx.db(), rand::random_range(0..RING_END), RING_END, RANDOMKEY_PAGE_SIZE).await?;
    let mut keys = page.keys;
    if keys.is_empty() {
        let pages = gather(split_range((0, RING_END)), |range| first_keys_in(cx, range)).await?;
        keys.extend(pages.into_iter().flatten());
    }
    Ok(keys.choose(&mut rand::rng()).map_or(Reply::Null, |key| Reply::bulk(&key.name[..])))
}

/// Reads the first few keys whose position prefixes are in `start..end`.
async fn first_keys_in(cx: &CommandContext, (start, end): (u64, u64)) -> Result<Vec<LiveKey>, CommandError> {
    let mut next_start = Some(start);
    while let Some(start) = next_start {
        let page = cx.scan(cx.db(), start, end, RANDOMKEY_PAGE_SIZE).await?;
        if !page.keys.is_empty() {
            return Ok(page.keys);
        }
        next_start = next_position(&page, start, end);
    }
    Ok(Vec::new())
}

/// Splits `start..end`, which consists of whole slots, into at most [`SUBRANGES_MAX`] ranges of whole slots.
fn split_range((start, end): (u64, u64)) -> impl Iterator<Item = (u64, u64)> {
    let length = (end - start).div_ceil(SUBRANGES_MAX).next_multiple_of(PREFIXES_PER_SLOT);
    let starts = (0..SUBRANGES_MAX).map(move |index| start + index * length);
    starts.take_while(move |&from| from < end).map(move |from| (from, end.min(from + length)))
}

/// The position at which to continue after a page that began at `page_start`. That position is always after
/// `page_start` and before `end`. Returns `None` if the scan is complete.
pub fn next_position(page: &KeysPage, page_start: u64, end: u64) -> Option<u64> {
    page.next.filter(|next| *next > page_start && *next < end)
}

/// The range of positions of the keys that can match `pattern`: one slot if the pattern has a literal hash
/// tag, and otherwise the whole ring.
fn range_of_pattern(pattern: &[u8]) -> (u64, u64) {
    let Some(slot) = literal_hash_tag(pattern).map(slot_of) else { return (0, RING_END) };
    let start = u64::from(slot) * PREFIXES_PER_SLOT;
    (start, start + PREFIXES_PER_SLOT)
}

/// The hash tag that is common to all keys that match `pattern`. `None` if the pattern has no hash tag, or
/// has a wildcard anywhere before the end of the tag.
fn literal_hash_tag(pattern: &[u8]) -> Option<&[u8]> {
    let open_brace_index = pattern.iter().position(|byte| *byte == b'{')?;
    let after_open_brace = pattern.get(open_brace_index + 1..)?;
    let tag_len = after_open_brace.iter().position(|byte| *byte == b'}')?;
    let is_literal = glob::is_literal(pattern.get(..open_brace_index + 1 + tag_len)?);
    after_open_brace.get(..tag_len).filter(|tag| is_literal && !tag.is_empty())
}

fn page_reply(cursor: u64, keys: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::text(cursor.to_string()), Reply::Array(keys)])
}

#[cfg(test)]
mod tests {
    use gyre_storage::KeyRef;

    use super::*;

    #[test]
    fn a_literal_hash_tag_narrows_the_scan_to_its_slot() {
        let (start, end) = range_of_pattern(b"x{user}*");
        assert_eq!(end - start, PREFIXES_PER_SLOT);
        for key in [&b"x{user}"[..], b"x{user}:1", b"x{user}{other}"] {
            assert!((start..end).contains(&u64::from(KeyRef::new(0, key).prefix())));
        }
        assert_eq!(range_of_pattern(&[b"{", &b"a"[..], b"}*"].concat()).1 % PREFIXES_PER_SLOT, 0);
    }

    #[test]
    fn a_pattern_without_a_literal_hash_tag_needs_a_scan_of_all_slots() {
        for pattern in ["*", "{u*}x", "*{user}", "{}{a}*", "{user*", "user*", "x?{user}", "{us\\er}*"] {
            assert_eq!(range_of_pattern(pattern.as_bytes()), (0, RING_END), "{pattern}");
        }
    }

    #[test]
    fn subranges_cover_a_range_exactly_and_never_split_a_slot() {
        for (slot_count, subrange_count) in [(1, 1), (7, 7), (9, 5), (16_384, 8)] {
            let start = RING_END - slot_count * PREFIXES_PER_SLOT;
            let subranges = Vec::from_iter(split_range((start, RING_END)));
            let end = subranges.iter().fold(start, |previous_end, &(from, end)| {
                assert!(from == previous_end && from < end && end.is_multiple_of(PREFIXES_PER_SLOT));
                end
            });
            assert_eq!((end, subranges.len()), (RING_END, subrange_count));
        }
    }

    #[test]
    fn a_scan_continues_only_at_a_position_after_the_page_start_and_before_the_end() {
        let page = |next| KeysPage { keys: Vec::new(), next };
        assert_eq!(next_position(&page(Some(8)), 7, 10), Some(8));
        for next in [None, Some(7), Some(6), Some(10), Some(11)] {
            assert_eq!(next_position(&page(next), 7, 10), None, "{next:?}");
        }
    }
}
