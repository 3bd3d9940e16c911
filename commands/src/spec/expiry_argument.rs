//! Locates the expiry time or TTL among the arguments of a command.

use gyre_protocol::Args;

use crate::args::{is_keyword, parse_text};
use crate::options::TimeFormat;

/// The position of the expiry time or TTL in a command's arguments. Each variant holds an argument index.
#[derive(Clone, Copy)]
pub(crate) enum ExpiryArgument {
    Seconds(usize),
    Millis(usize),
    /// Milliseconds, where 0 means that the key does not expire.
    MillisUnlessZero(usize),
    /// The value of `EX`, `PX`, `EXAT` or `PXAT`, among the options that start at the index.
    InOptions(usize),
    /// Like `InOptions`, for options before and after a counted list, whose items have this many arguments. The count
    /// is the first argument, or else follows `FIELDS`.
    AroundList(usize),
}

impl ExpiryArgument {
    /// The index of the time in `args`, and its unit in milliseconds.
    pub(super) fn find(self, args: Args<'_>) -> Option<(usize, u64)> {
        let (index, is_seconds) = match self {
            Self::MillisUnlessZero(index) if args.arg(index) == b"0" => return None,
            Self::Seconds(index) => (index, true),
            Self::AroundList(item_len) => {
                let count_index = if is_keyword(args.arg(0), "msetex") {
                    1
                } else {
                    (2..args.len()).find(|&index| is_keyword(args.arg(index), "fields"))? + 1
                };
                let list_end = parse_text::<usize>(args.arg(count_index))?
                    .checked_mul(item_len)?
                    .checked_add(count_index + 1)?;
                (2..count_index).chain(list_end..args.len()).find_map(|index| {
                    Some((index + 1, TimeFormat::from_option(args.arg(index))?.is_seconds))
                })?
            }
            Self::Millis(index) | Self::MillisUnlessZero(index) => (index, false),
            // If an option is repeated, its last value applies.
            Self::InOptions(first) => (first..args.len())
                .rev()
                .find_map(|index| Some((index + 1, TimeFormat::from_option(args.arg(index))?.is_seconds)))?,
        };
        (index < args.len()).then_some((index, if is_seconds { 1_000 } else { 1 }))
    }
}
