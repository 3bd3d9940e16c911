//! Stream entry IDs: a time in milliseconds, and a sequence number within that millisecond.

use gyre_storage::{RANK_SHIFT, UnixMillis};

use crate::error::CommandError;

const INVALID_ID: CommandError =
    CommandError::text("ERR Invalid stream ID specified as stream command argument");

/// The ID of a stream entry. The upper 64 bits are the time and the lower 64 bits are the sequence number, so
/// IDs are ordered by time first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(pub(super) u128);

impl Id {
    /// `0-0`, which is never the ID of an entry.
    pub(super) const ZERO: Id = Id(0);
    pub(super) const MAX: Id = Id(u128::MAX);

    pub(super) fn new(ms: u64, sequence: u64) -> Id {
        Id(u128::from(ms) << 64 | u128::from(sequence))
    }

    /// The time and the sequence number.
    pub(super) fn parts(self) -> (u64, u64) {
        let half = |shift: u32| u64::try_from(self.0 >> shift & u128::from(u64::MAX)).unwrap_or_default();
        (half(64), half(0))
    }

    /// The next higher ID, or `None` if this is [`Id::MAX`].
    pub(super) fn next(self) -> Option<Id> {
        self.0.checked_add(1).map(Id)
    }

    /// Generates an ID greater than `last_id`, or returns `None` if there is none. `rank` is the *primary
    /// rank* of the node that adds the entry: its position in the key's preference list.
    ///
    /// Each primary rank has its own range of 2^32 sequence numbers in each millisecond, so two primaries on
    /// different sides of a partition never generate the same ID. If `now` is not later than the time of
    /// `last_id`, the new ID keeps that time and gets a higher sequence number from the rank's range. If the
    /// range has no higher sequence number, the new ID uses the next millisecond instead.
    pub(super) fn generate(last_id: Id, now: UnixMillis, rank: u8) -> Option<Id> {
        let (ms, sequence) = last_id.parts();
        let range_start = first_sequence(rank);
        if now.0 > ms {
            return Some(Id::new(now.0, range_start));
        }
        let next_sequence = sequence
            .checked_add(1)
            .filter(|next_sequence| *next_sequence < first_sequence(rank + 1) || ms == u64::MAX);
        match next_sequence {
            Some(next_sequence) => Some(Id::new(ms, next_sequence.max(range_start))),
            None => ms.checked_add(1).map(|ms| Id::new(ms, range_start)),
        }
    }

    /// Generates an ID that has the time `ms` and is greater than `last_id`. Returns `None` if no such ID
    /// exists.
    pub(super) fn generate_in_ms(last_id: Id, ms: u64, rank: u8) -> Option<Id> {
        let (last_ms, sequence) = last_id.parts();
        let range_start = first_sequence(rank);
        let next_sequence =
            if last_ms == ms { sequence.checked_add(1)?.max(range_start) } else { range_start };
        Some(Id::new(ms, next_sequence)).filter(|id| *id > last_id)
    }

    /// Parses `ms-sequence`, or `ms` alone, in which case the sequence number is `default_sequence`.
    pub(super) fn parse(arg: &[u8], default_sequence: u64) -> Result<Id, CommandError> {
        let (ms, sequence) = split_at_dash(arg);
        let sequence = sequence.map_or(Some(default_sequence), parse_number);
        parse_number(ms).zip(sequence).map(|(ms, sequence)| Id::new(ms, sequence)).ok_or(INVALID_ID)
    }

    /// Like [`Id::parse`], but also accepts `ms-*`, which specifies the time and lets the server choose the
    /// sequence number.
    pub(super) fn parse_requested(arg: &[u8]) -> Result<RequestedId, CommandError> {
        match split_at_dash(arg) {
            (ms, Some(b"*")) => parse_number(ms).map(RequestedId::AutoSequence).ok_or(INVALID_ID),
            _ => Id::parse(arg, 0).map(RequestedId::Explicit),
        }
    }

    /// Like [`Id::parse`], but also accepts `-` and `+` for the lowest and the highest possible ID.
    pub(super) fn parse_bound(arg: &[u8], default_sequence: u64) -> Result<Id, CommandError> {
        match arg {
            b"-" => Ok(Id::ZERO),
            b"+" => Ok(Id::MAX),
            _ => Id::parse(arg, default_sequence),
        }
    }

    /// Parses the start of a range. A leading `(` makes it exclusive.
    pub(super) fn parse_start(arg: &[u8]) -> Result<Id, CommandError> {
        match strip_exclusive_prefix(arg) {
            Some(arg) => {
                Id::parse(arg, 0)?.next().ok_or(CommandError::text("ERR invalid start ID for the interval"))
            }
            None => Id::parse_bound(arg, 0),
        }
    }

    /// Parses the end of a range. A leading `(` makes it exclusive.
    pub(super) fn parse_end(arg: &[u8]) -> Result<Id, CommandError> {
        match strip_exclusive_prefix(arg) {
            Some(arg) => {
                let previous_id = Id::parse(arg, u64::MAX)?.0.checked_sub(1).map(Id);
                previous_id.ok_or(CommandError::text("ERR invalid end ID for the interval"))
            }
            None => Id::parse_bound(arg, u64::MAX),
        }
    }

    /// Formats the ID as `ms-sequence`.
    pub(super) fn text(self) -> Vec<u8> {
        let (ms, sequence) = self.parts();
        format!("{ms}-{sequence}").into_bytes()
    }
}

/// The ID argument of `XADD`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestedId {
    /// `*`: the server chooses the whole ID.
    Auto,
    /// `ms-*`: the client gives the time in milliseconds, and the server chooses the sequence number.
    AutoSequence(u64),
    /// `ms-sequence` or `ms`: the client gives the whole ID.
    Explicit(Id),
}

/// The first sequence number in the range that belongs to the primary rank `rank`.
fn first_sequence(rank: u8) -> u64 {
    u64::from(rank) << RANK_SHIFT
}

/// If `arg` is an exclusive bound, returns it without the leading `(`.
fn strip_exclusive_prefix(arg: &[u8]) -> Option<&[u8]> {
    arg.strip_prefix(b"(").filter(|rest| !rest.is_empty())
}

fn split_at_dash(arg: &[u8]) -> (&[u8], Option<&[u8]>) {
    match arg.iter().position(|byte| *byte == b'-') {
        Some(dash_index) => (arg.get(..dash_index).unwrap_or_default(), arg.get(dash_index + 1..)),
        None => (arg, None),
    }
}

/// Like Redis, accepts leading spaces, a plus sign and leading zeros.
fn parse_number(arg: &[u8]) -> Option<u64> {
    crate::args::parse_text(arg.trim_ascii_start())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ids_are_parsed_as_in_redis() {
        for (text, id) in [
            ("5", Some("5-0")),
            ("5-7", Some("5-7")),
            ("0-0", Some("0-0")),
            ("01-1", Some("1-1")),
            (" 1", Some("1-0")),
            ("+1", Some("1-0")),
            ("18446744073709551616", None),
        ] {
            assert_eq!(
                Id::parse(text.as_bytes(), 0).ok().map(Id::text),
                id.map(|id| id.as_bytes().to_vec()),
                "{text}"
            );
        }
        for text in ["", "-", "+", "1-", "-1", "1-2-3", "a", "1-*"] {
            assert!(Id::parse(text.as_bytes(), 0).is_err(), "{text}");
        }
        assert_eq!(Id::parse_requested(b"7-*"), Ok(RequestedId::AutoSequence(7)));
        assert_eq!(
            [Id::parse_start(b"(1-1"), Id::parse_end(b"(1-1")],
            [Ok(Id::new(1, 2)), Ok(Id::new(1, 0))]
        );
        assert!(Id::parse_end(b"(0-0").is_err() && Id::parse_start(b"(-").is_err());
        let max = format!("({0}-{0}", u64::MAX);
        assert!(Id::parse_start(max.as_bytes()).is_err());
    }

    proptest! {
        #[test]
        fn ids_increase_and_never_collide_across_primary_ranks(
            start in (1u64..9, 0u64..3), steps in prop::collection::vec((0usize..2, 0u64..3), 1..99)
        ) {
            let start = Id::new(start.0, start.1 << RANK_SHIFT);
            let (mut last, mut now, mut generated) = ([start; 2], 1, Vec::new());
            for (side, ms) in steps {
                now += ms;
                let id = Id::generate(last[side], UnixMillis(now), [0, 2][side]).unwrap();
                prop_assert!(id > last[side]);
                last[side] = id;
                generated.push(id);
            }
            let count = generated.len();
            generated.sort_unstable();
            generated.dedup();
            prop_assert_eq!(generated.len(), count);
        }
    }
}
