//! Trimming of the oldest entries: `XTRIM`, and `XADD` with `MAXLEN` or `MINID`.

use gyre_storage::{Element, ElementId, ElementKind};

use super::delete::{Policy, is_needed};
use super::entry::{self, id_of};
use super::id::Id;
use super::pending_scan::scan_pending;
use super::state::{Group, StreamHeader};
use crate::KeyView;
use crate::args::{parse_i64, parse_text};
use crate::error::CommandError;

/// Redis stores a stream in *blocks* of this many entries by default (`stream-node-max-entries`), and
/// approximate trimming (`~`) removes only whole blocks. Gyre has no such blocks, but computes where their
/// boundaries would be, so that it removes the same entries as Redis.
const ENTRIES_PER_BLOCK: usize = 100;
/// The default `LIMIT`: the maximum number of entries that one approximate trim (`~`) removes.
const LIMIT_DEFAULT: usize = 100 * ENTRIES_PER_BLOCK;

/// The rule that determines which entries are kept.
#[derive(Clone, Copy, Debug)]
enum Strategy {
    /// `MAXLEN`: keep this many of the newest entries.
    MaxLen(usize),
    /// `MINID`: keep the entries with this ID or a higher one.
    MinId(Id),
}

/// How a stream is to be trimmed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trim {
    strategy: Strategy,
    /// The maximum number of entries to remove if the trim is approximate (`~`), or `None` if it is exact.
    approximate_limit: Option<usize>,
    policy: Policy,
}

/// The trim options that have been parsed so far. [`Options::finish`] converts them to a [`Trim`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Options {
    strategy: Option<Strategy>,
    is_approximate: bool,
    policy: Option<Policy>,
    limit: Option<usize>,
}

impl Options {
    /// Parses one trim option at the start of `args` and returns the remaining arguments. Returns `None` if
    /// `args` does not start with a trim option.
    pub(super) fn parse_option<'w, 'a>(
        &mut self,
        args: &'w [&'a [u8]],
    ) -> Result<Option<&'w [&'a [u8]]>, CommandError> {
        let [name, rest @ ..] = args else { return Ok(None) };
        if let Some(policy) = parse_text(name).filter(|_| self.policy.is_none()) {
            self.policy = Some(policy);
            return Ok(Some(rest));
        }
        if rest.is_empty() {
            return Ok(None);
        }
        if name.eq_ignore_ascii_case(b"limit") {
            let [limit, rest @ ..] = rest else { return Ok(None) };
            let limit = usize::try_from(parse_i64(limit)?);
            self.limit = Some(limit.map_err(|_| CommandError::text("ERR The LIMIT argument must be >= 0."))?);
            return Ok(Some(rest));
        }
        let is_maxlen = name.eq_ignore_ascii_case(b"maxlen");
        if !is_maxlen && !name.eq_ignore_ascii_case(b"minid") {
            return Ok(None);
        }
        if self.strategy.is_some() {
            return Err(CommandError::text(
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
            ));
        }
        let (threshold, rest) = match rest {
            [operator @ (b"~" | b"="), threshold, rest @ ..] => {
                self.is_approximate = *operator == b"~";
                (threshold, rest)
            }
            [threshold, rest @ ..] => (threshold, rest),
            [] => return Ok(None),
        };
        self.strategy = Some(if is_maxlen {
            let length = usize::try_from(parse_i64(threshold)?);
            Strategy::MaxLen(length.map_err(|_| CommandError::text("ERR The MAXLEN argument must be >= 0."))?)
        } else {
            Strategy::MinId(Id::parse(threshold, 0)?)
        });
        Ok(Some(rest))
    }

    /// Validates the parsed options. Returns `None` if they request no trimming. `requires_strategy` is true
    /// for `XTRIM`, which requires `MAXLEN` or `MINID`.
    pub(super) fn finish(self, requires_strategy: bool) -> Result<Option<Trim>, CommandError> {
        if self.strategy.is_none() && self.limit.is_some_and(|limit| limit > 0) {
            return Err(CommandError::text(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            ));
        }
        if self.strategy.is_none() && requires_strategy {
            return Err(CommandError::text(
                "ERR syntax error, XTRIM must be called with a trimming strategy",
            ));
        }
        if self.limit.is_some() && !self.is_approximate {
            return Err(CommandError::text(
                "ERR syntax error, LIMIT cannot be used without the special ~ option",
            ));
        }
        let Some(strategy) = self.strategy else { return Ok(None) };
        let approximate_limit = match self.limit {
            Some(0) => usize::MAX,
            limit => limit.unwrap_or(LIMIT_DEFAULT),
        };
        Ok(Some(Trim {
            strategy,
            approximate_limit: self.is_approximate.then_some(approximate_limit),
            policy: self.policy.unwrap_or_default(),
        }))
    }
}

impl Trim {
    /// Trims the stream, and returns the number of entries removed. `entries_added` is the number of entries
    /// that have ever been added to the stream.
    pub(super) fn run(self, key: &mut KeyView, entries_added: u64) -> Result<usize, CommandError> {
        let length = key.len(ElementKind::StreamEntry);
        let excess_count = match self.strategy {
            Strategy::MaxLen(max_count) => length.saturating_sub(max_count),
            Strategy::MinId(id) => entry::count_before(key, id),
        };
        let count = match self.approximate_limit {
            None => excess_count,
            Some(max_count) if self.policy != Policy::KeepRef => {
                excess_count.min(entries_in_whole_blocks(entries_added, length, length.min(max_count)))
            }
            Some(max_count) => entries_in_whole_blocks(entries_added, length, excess_count.min(max_count)),
        };
        if count == 0 {
            return Ok(0);
        }
        let groups = self.policy.groups(key);
        if self.policy == Policy::Acked
            && let Some(last_read_id) = groups.iter().map(|group| group.last_delivered_id).min()
        {
            let (snapshot, end) =
                (key.clone(), if let Strategy::MinId(_) = self.strategy { excess_count } else { length });
            let read =
                key.scan(ElementKind::StreamEntry, 0..end).take_while(|entry| id_of(entry) <= last_read_id);
            let is_released =
                |entry: &Element| !snapshot.with_temporary_pages(|key| is_needed(key, &groups, id_of(entry)));
            return key.remove_scanned(read.filter(is_released).take(count));
        }
        let entries = key.scan(ElementKind::StreamEntry, 0..count);
        if groups.is_empty() {
            return key.remove_scanned(entries);
        }
        let snapshot = key.clone();
        let references = groups.iter().flat_map(|group| references_to_first_entries(&snapshot, group, count));
        key.remove_scanned_ids(entries.map(|entry| entry.id).chain(references))?;
        Ok(count)
    }
}

/// The IDs of the elements with the pending entries of `group` that refer to the stream's first `count` entries.
fn references_to_first_entries(
    key: &KeyView,
    group: &Group,
    count: usize,
) -> impl Iterator<Item = ElementId> {
    let first_kept_id =
        key.scan(ElementKind::StreamEntry, count..count + 1).next().map(|entry| id_of(&entry));
    scan_pending(key, group, None::<&[u8]>, entry::first_id(key).unwrap_or_default())
        .take_while(move |pending| first_kept_id.is_none_or(|first_kept_id| pending.id < first_kept_id))
        .filter(|pending| key.with_element(entry::element_id(pending.id), |_| ()).is_some())
        .flat_map(|pending| group.pending_element_ids(key, pending.id))
}

/// The number of entries that the first block would still hold in Redis, if the stream has received a total
/// of `entries_added` entries and `length` of them remain.
fn first_block_len(entries_added: u64, length: usize) -> usize {
    let removed_from_block = entries_added.saturating_sub(length as u64) % ENTRIES_PER_BLOCK as u64;
    ENTRIES_PER_BLOCK - usize::try_from(removed_from_block).unwrap_or(0)
}

/// The number of entries that an approximate trim removes in Redis, which removes only whole blocks.
/// `removable_count` is the maximum number of entries that the trim may remove. `entries_added` and `length`
/// have the same meaning as in [`first_block_len`].
fn entries_in_whole_blocks(entries_added: u64, length: usize, removable_count: usize) -> usize {
    let first_len = first_block_len(entries_added, length);
    match removable_count.checked_sub(first_len) {
        _ if removable_count == length => length,
        Some(beyond_first_block) => first_len + beyond_first_block / ENTRIES_PER_BLOCK * ENTRIES_PER_BLOCK,
        None => 0,
    }
}

/// The number of blocks in which Redis would store the stream.
pub(super) fn block_count(key: &KeyView) -> usize {
    let length = key.len(ElementKind::StreamEntry);
    if length == 0 {
        0
    } else {
        1 + length
            .saturating_sub(first_block_len(StreamHeader::aggregate(key).entries_added, length))
            .div_ceil(ENTRIES_PER_BLOCK)
    }
}
