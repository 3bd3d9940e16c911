//! Trimming of the oldest entries: `XTRIM`, and `XADD` with `MAXLEN` or `MINID`.

use gyre_storage::{Kind, Place};

use super::id::Id;
use super::state::Head;
use crate::words::integer;
use crate::{Draft, Refusal};

/// With `~`, entries are removed in multiples of this: the default size of a stream node in Redis.
const NODE: usize = 100;
/// With `~`, the default `LIMIT` on the entries removed.
const MOST: usize = 100 * NODE;

/// The entries to keep.
#[derive(Clone, Copy, Debug)]
enum Stays {
    /// `MAXLEN`: this many of the newest entries.
    Last(usize),
    /// `MINID`: the entries from this ID on.
    From(Id),
}

/// How a stream is to be trimmed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trim {
    stays: Stays,
    /// With `~`: the maximum number of entries to remove.
    most: Option<usize>,
}

/// The trim options of a command, during parsing.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Options {
    stays: Option<Stays>,
    is_rough: bool,
    limit: Option<usize>,
}

impl Options {
    /// Parses one trim option at the start of `args` and returns the remaining arguments; `None` if there is
    /// no such option.
    pub(super) fn take<'w, 'a>(&mut self, words: &'w [&'a [u8]]) -> Result<Option<&'w [&'a [u8]]>, Refusal> {
        let [name, rest @ ..] = words else { return Ok(None) };
        if rest.is_empty() {
            return Ok(None);
        }
        if name.eq_ignore_ascii_case(b"limit") {
            let [limit, rest @ ..] = rest else { return Ok(None) };
            let limit = usize::try_from(integer(limit)?);
            self.limit = Some(limit.map_err(|_| Refusal::text("ERR The LIMIT argument must be >= 0."))?);
            return Ok(Some(rest));
        }
        let is_length = name.eq_ignore_ascii_case(b"maxlen");
        if !is_length && !name.eq_ignore_ascii_case(b"minid") {
            return Ok(None);
        }
        if self.stays.is_some() {
            return Err(Refusal::text(
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
            ));
        }
        let (threshold, rest) = match rest {
            [sign @ (b"~" | b"="), threshold, rest @ ..] => {
                self.is_rough = *sign == b"~";
                (threshold, rest)
            }
            [threshold, rest @ ..] => (threshold, rest),
            [] => return Ok(None),
        };
        self.stays = Some(if is_length {
            let length = usize::try_from(integer(threshold)?);
            Stays::Last(length.map_err(|_| Refusal::text("ERR The MAXLEN argument must be >= 0."))?)
        } else {
            Stays::From(Id::parse(threshold, 0)?)
        });
        Ok(Some(rest))
    }

    /// Validates the parsed options. `must_trim` is set for `XTRIM`, which requires a strategy.
    pub(super) fn finish(self, must_trim: bool) -> Result<Option<Trim>, Refusal> {
        if self.stays.is_none() && self.limit.is_some_and(|limit| limit > 0) {
            return Err(Refusal::text(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            ));
        }
        if self.stays.is_none() && must_trim {
            return Err(Refusal::text("ERR syntax error, XTRIM must be called with a trimming strategy"));
        }
        if self.limit.is_some() && !self.is_rough {
            return Err(Refusal::text("ERR syntax error, LIMIT cannot be used without the special ~ option"));
        }
        let Some(stays) = self.stays else { return Ok(None) };
        let most = match self.limit {
            Some(0) => usize::MAX,
            limit => limit.unwrap_or(MOST),
        };
        Ok(Some(Trim { stays, most: self.is_rough.then_some(most) }))
    }
}

impl Trim {
    /// Trims the stream, which has had `added` entries in total. Returns the number removed.
    pub(super) fn run(self, key: &mut Draft, added: u64) -> usize {
        let length = key.len(Kind::Entry);
        let surplus = match self.stays {
            Stays::Last(most) => length.saturating_sub(most),
            Stays::From(id) => super::entry::rank_of(key, id),
        };
        let count = match self.most {
            None => surplus,
            Some(most) => whole_nodes(added, length, surplus.min(most)),
        };
        if count == 0 {
            return 0;
        }
        let places: Vec<Place> = key.iter(Kind::Entry, 0).take(count).map(|entry| entry.place).collect();
        key.remove_all(places);
        count
    }
}

/// The size that the first stream node would have in Redis, after earlier removals.
fn first_node(added: u64, length: usize) -> usize {
    let removed = added.saturating_sub(length as u64) % NODE as u64;
    NODE - usize::try_from(removed).unwrap_or(0)
}

/// How many of `surplus` entries Redis would remove, given that it removes only whole nodes.
fn whole_nodes(added: u64, length: usize, surplus: usize) -> usize {
    let first = first_node(added, length);
    match surplus.checked_sub(first) {
        _ if surplus == length => length,
        Some(more) => first + more / NODE * NODE,
        None => 0,
    }
}

/// The number of stream nodes that Redis would have.
pub(super) fn nodes(key: &Draft) -> usize {
    let length = key.len(Kind::Entry);
    if length == 0 {
        0
    } else {
        1 + length.saturating_sub(first_node(Head::of(key).added, length)).div_ceil(NODE)
    }
}
