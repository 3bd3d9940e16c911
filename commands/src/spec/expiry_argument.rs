//! Locates the expiry time or TTL among the arguments of a command.

use gyre_protocol::Args;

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
}

impl ExpiryArgument {
    /// The index of the time in `args`, and its unit in milliseconds.
    pub(super) fn find(self, args: Args<'_>) -> Option<(usize, u64)> {
        let (index, is_seconds) = match self {
            Self::MillisUnlessZero(index) if args.arg(index) == b"0" => return None,
            Self::Seconds(index) => (index, true),
            Self::Millis(index) | Self::MillisUnlessZero(index) => (index, false),
            // If an option is repeated, its last value applies.
            Self::InOptions(first) => (first..args.len())
                .rev()
                .find_map(|index| Some((index + 1, TimeFormat::from_option(args.arg(index))?.is_seconds)))?,
        };
        (index < args.len()).then_some((index, if is_seconds { 1_000 } else { 1 }))
    }
}
