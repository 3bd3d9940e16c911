//! Key specs, which say which arguments of a command are keys.

use gyre_protocol::{Args, parse_i64};

use super::flags::KeyFlags;
use crate::args::is_keyword;

/// One group of keys among the arguments, and how the command accesses them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeySpec {
    pub location: KeyLocation,
    pub flags: KeyFlags,
}

/// The position of keys among the arguments. The command's name has index 0, and a subcommand's name has
/// index 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyLocation {
    /// Every `step`-th argument from `start` to the last key. If `last` is not negative, the last key is at
    /// `start + last`. A negative `last` counts from the end of the request, where -1 is the last argument.
    Range { start: usize, last: isize, step: usize },
    /// The argument at `count_index` gives the number of keys. The keys directly follow that argument.
    Counted { count_index: usize, step: usize },
    /// One key, which directly follows `keyword`. The search for the keyword starts at index `from`.
    AfterKeyword { keyword: &'static str, from: usize },
    /// One key, after a `keyword` that may be anywhere among the options, as in `SORT … STORE key`. The
    /// operands of the other options (the arguments that follow their keywords) can be any text, including
    /// the keyword, so a simple search cannot find the key. `COMMAND INFO` therefore reports this location as
    /// `unknown`, as Redis does.
    AfterKeywordAnywhere { keyword: &'static str },
    /// The keys are the first half of the arguments that follow `keyword`. The second half holds one value
    /// for each key, as in `XREAD STREAMS key1 key2 id1 id2`. `from` is the index at which `COMMAND INFO`
    /// tells clients to start searching for the keyword.
    FirstHalfAfterKeyword { keyword: &'static str, from: usize },
    /// The keys are not among the arguments. Their names are derived from stored data, as in
    /// `SORT … BY pattern`, which substitutes each element into the pattern.
    Derived,
    /// The keys of `MIGRATE`: all arguments after the option `KEYS`, or else argument 3.
    Migrate,
}

impl KeySpec {
    /// The indexes of the keys in a request; none if the request is too short.
    pub(crate) fn indexes(&self, args: Args<'_>) -> impl Iterator<Item = usize> + use<> {
        let (start, end, step) = match self.location {
            KeyLocation::Range { start, last, step } => {
                let last = match usize::try_from(last) {
                    Ok(last) => Some(start.saturating_add(last)).filter(|last| *last < args.len()),
                    Err(_) => args.len().checked_sub(last.unsigned_abs()),
                };
                (start, last.map_or(0, |last| last + 1), step)
            }
            KeyLocation::Counted { count_index, step } => {
                let key_count = parse_i64(args.arg(count_index))
                    .and_then(|key_count| usize::try_from(key_count).ok())
                    .unwrap_or(0);
                let end = (count_index + 1).saturating_add(key_count.saturating_mul(step));
                (count_index + 1, if end <= args.len() { end } else { 0 }, step)
            }
            KeyLocation::AfterKeyword { keyword, from } => key_range_after(args, keyword, from),
            KeyLocation::AfterKeywordAnywhere { keyword } => key_range_after(args, keyword, 2),
            KeyLocation::FirstHalfAfterKeyword { keyword, .. } => {
                // The search starts at index 1 instead of at `from`, whose value is copied from Redis. For
                // XREADGROUP, that value assumes that `GROUP group consumer` comes first. The options may be
                // in any order, however, so a search that started at `from` could miss the keyword.
                let keyword_index =
                    option_indexes(args, 1).find(|index| is_keyword(args.arg(*index), keyword));
                let first = keyword_index.map_or(args.len(), |index| index + 1);
                (first, first + (args.len() - first) / 2, 1)
            }
            KeyLocation::Derived => (0, 0, 1),
            KeyLocation::Migrate => migrate_keys_option(args)
                .map_or((3, args.len().min(4), 1), |index| (index + 1, args.len(), 1)),
        };
        // If `end` is before `start`, there are no keys.
        (start..end).step_by(step.max(1))
    }
}

/// The options that take operands, each with its number of operands. The list covers the commands that have
/// keys after a keyword: SORT, GEORADIUS, XREAD and their variants. One list serves all of these commands,
/// because a request that uses an option of a different command is rejected anyway.
const OPERAND_COUNTS: &[(&str, usize)] = &[
    ("BLOCK", 1),
    ("BY", 1),
    ("CLAIM", 1),
    ("COUNT", 1),
    ("GET", 1),
    ("GROUP", 2),
    ("LIMIT", 2),
    ("STORE", 1),
    ("STOREDIST", 1),
];

/// The indexes of the option keywords, starting at the index `from`. Operands are skipped, because an operand
/// such as a consumer name, a pattern or a key may be spelled like a keyword.
fn option_indexes(args: Args<'_>, from: usize) -> impl Iterator<Item = usize> {
    let next = move |index: &usize| {
        let operands = OPERAND_COUNTS.iter().find(|(option, _)| is_keyword(args.arg(*index), option));
        Some(index + 1 + operands.map_or(0, |(_, count)| *count))
    };
    std::iter::successors(Some(from), next).take_while(move |index| *index < args.len())
}

/// Finds the key that follows the last occurrence of the option `keyword`. Returns a range
/// `(start, end, step)` that contains only the index of that key. The range is empty if the option is absent.
fn key_range_after(args: Args<'_>, keyword: &str, from: usize) -> (usize, usize, usize) {
    let keyword_index = option_indexes(args, from)
        .filter(|index| index + 1 < args.len() && is_keyword(args.arg(*index), keyword))
        .last();
    keyword_index.map_or((0, 0, 1), |index| (index + 1, index + 2, 1))
}

/// A key spec with [`KeyLocation::Range`]. In this function and the following ones, `flags` is a list of key
/// flags that are separated by spaces.
pub(crate) const fn keys(start: usize, last: isize, step: usize, flags: &'static str) -> KeySpec {
    KeySpec { location: KeyLocation::Range { start, last, step }, flags: KeyFlags::parse(flags) }
}

/// A key spec with [`KeyLocation::Counted`].
pub(crate) const fn counted_keys(count_index: usize, flags: &'static str) -> KeySpec {
    KeySpec { location: KeyLocation::Counted { count_index, step: 1 }, flags: KeyFlags::parse(flags) }
}

/// Like [`counted_keys`], for keys that are each followed by a value.
pub(crate) const fn counted_pairs(count_index: usize, flags: &'static str) -> KeySpec {
    KeySpec { location: KeyLocation::Counted { count_index, step: 2 }, flags: KeyFlags::parse(flags) }
}

/// A key spec with [`KeyLocation::AfterKeyword`].
pub(crate) const fn key_after(keyword: &'static str, from: usize, flags: &'static str) -> KeySpec {
    KeySpec { location: KeyLocation::AfterKeyword { keyword, from }, flags: KeyFlags::parse(flags) }
}

/// A key spec with [`KeyLocation::AfterKeywordAnywhere`].
pub(crate) const fn key_anywhere_after(keyword: &'static str, flags: &'static str) -> KeySpec {
    KeySpec { location: KeyLocation::AfterKeywordAnywhere { keyword }, flags: KeyFlags::parse(flags) }
}

/// A key spec with [`KeyLocation::FirstHalfAfterKeyword`].
pub(crate) const fn first_half_after(keyword: &'static str, from: usize, flags: &'static str) -> KeySpec {
    KeySpec { location: KeyLocation::FirstHalfAfterKeyword { keyword, from }, flags: KeyFlags::parse(flags) }
}

/// A key spec with [`KeyLocation::Derived`].
pub(crate) const fn derived_keys(flags: &'static str) -> KeySpec {
    KeySpec { location: KeyLocation::Derived, flags: KeyFlags::parse(flags) }
}

/// The key spec of a single key in argument 1.
pub(crate) const fn key(flags: &'static str) -> KeySpec {
    keys(1, 0, 1, flags)
}

/// The key spec of `MIGRATE`.
pub(crate) const MIGRATED_KEYS: KeySpec =
    KeySpec { location: KeyLocation::Migrate, flags: KeyFlags::parse("RW access delete") };

fn migrate_keys_option(args: Args<'_>) -> Option<usize> {
    let next = |&index: &usize| {
        Some(
            index
                + ["auth", "auth2"]
                    .iter()
                    .position(|name| is_keyword(args.arg(index), name))
                    .map_or(1, |position| position + 2),
        )
    };
    std::iter::successors(Some(6), next)
        .take_while(|index| *index < args.len())
        .find(|index| is_keyword(args.arg(*index), "KEYS"))
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::{KeySpec, counted_keys, derived_keys, first_half_after, key_after, key_anywhere_after, keys};

    fn indexes(spec: KeySpec, arg_count: usize) -> Vec<usize> {
        let args: OwnedArgs = vec!["x"; arg_count].into_iter().collect();
        spec.indexes(args.args()).collect()
    }

    fn indexes_of(spec: KeySpec, request: &str) -> Vec<usize> {
        let args: OwnedArgs = request.split(' ').collect();
        spec.indexes(args.args()).collect()
    }

    #[test]
    fn the_end_of_a_key_range_is_relative_to_its_start_or_to_the_end_of_the_request() {
        assert_eq!(indexes(keys(1, 0, 1, "RO"), 3), [1]);
        assert_eq!(indexes(keys(1, 1, 1, "RO"), 4), [1, 2]);
        assert_eq!(indexes(keys(1, -1, 1, "RO"), 4), [1, 2, 3]);
        assert_eq!(indexes(keys(1, -1, 2, "RO"), 5), [1, 3]);
        assert_eq!(indexes(keys(2, -2, 1, "RO"), 5), [2, 3]);
    }

    #[test]
    fn a_request_that_is_too_short_has_no_keys() {
        assert!(indexes(keys(1, 0, 1, "RO"), 1).is_empty());
        assert!(indexes(keys(3, -1, 1, "RO"), 3).is_empty());
        assert!(indexes(keys(1, -5, 1, "RO"), 3).is_empty());
    }

    #[test]
    fn numkeys_determines_how_many_keys_follow() {
        assert_eq!(indexes_of(counted_keys(1, "RO"), "ZUNION 2 a b WITHSCORES"), [2, 3]);
        assert_eq!(indexes_of(counted_keys(2, "RO"), "ZUNIONSTORE d 1 a"), [3]);
        for count in ["0", "2", "-1", "x", "9223372036854775807"] {
            assert!(indexes_of(counted_keys(1, "RO"), &format!("ZUNION {count} a")).is_empty(), "{count}");
        }
    }

    #[test]
    fn the_keys_of_xread_are_the_first_half_of_the_arguments_after_the_streams_keyword() {
        let streams = first_half_after("STREAMS", 1, "RO");
        assert_eq!(indexes_of(streams, "XREAD COUNT 2 streams a b 0 0"), [4, 5]);
        assert_eq!(indexes_of(streams, "XREAD STREAMS a 0 0"), [2]);
        assert!(
            indexes_of(streams, "XREAD COUNT 2 STREAMS").is_empty()
                && indexes_of(streams, "XREAD").is_empty()
        );
    }

    #[test]
    fn the_operands_of_sort_are_not_mistaken_for_options() {
        let store = key_anywhere_after("STORE", "OW");
        assert_eq!(indexes_of(store, "SORT k BY store STORE a store d"), [7]);
        assert_eq!(indexes_of(store, "SORT k STORE d BY STORE GET STORE LIMIT 0 STORE"), [3]);
        assert!(indexes_of(store, "SORT k GET STORE d").is_empty());
    }

    /// Every request that consists of `prefix`, followed by one to `count_max` words from `tokens`. Words may
    /// repeat.
    fn requests(prefix: &str, tokens: &[&str], count_max: usize) -> Vec<String> {
        let (mut all_requests, mut longest_requests) = (Vec::new(), vec![prefix.to_owned()]);
        for _ in 0..count_max {
            let extend_by_one_word = |request: &String| {
                tokens.iter().map(|token| format!("{request} {token}")).collect::<Vec<_>>()
            };
            longest_requests = longest_requests.iter().flat_map(extend_by_one_word).collect();
            all_requests.extend_from_slice(&longest_requests);
        }
        all_requests
    }

    /// Asserts that the key specs find every key that each of the `requests` accesses. A key that the specs
    /// missed would escape the ACL check. `accessed_keys` finds the keys with the command's own parser, and
    /// returns `None` for a request that is invalid or has none of the keys that the test looks for.
    fn assert_all_keys_are_found(
        requests: &[String],
        accessed_keys: impl Fn(&[&[u8]]) -> Option<Vec<Vec<u8>>>,
    ) {
        let mut valid_request_count = 0;
        for request in requests {
            let tokens: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
            let Some(accessed_keys) = accessed_keys(&tokens) else { continue };
            let args: OwnedArgs = tokens.iter().collect();
            let keys = Vec::from_iter(
                crate::table::resolve(args.args())
                    .unwrap()
                    .keys(args.args())
                    .map(|(index, _)| args.get(index)),
            );
            assert!(accessed_keys.iter().all(|key| keys.contains(&&key[..])), "{request}");
            valid_request_count += 1;
        }
        assert!(valid_request_count > 0);
    }

    #[test]
    fn all_keys_are_found_even_if_an_operand_is_spelled_like_a_keyword() {
        use crate::SortOptions;
        use crate::stream::StreamReadRequest;

        let tokens = ["group", "streams", "noack", "count", "1"];
        assert_all_keys_are_found(&requests("xreadgroup", &tokens, 7), |tokens| {
            Some(
                StreamReadRequest::parse(&tokens[1..], true)
                    .ok()?
                    .streams
                    .iter()
                    .map(|(key, _)| key.to_vec())
                    .collect(),
            )
        });
        assert_all_keys_are_found(
            &requests("sort k", &["store", "by", "get", "limit", "alpha", "1"], 5),
            |tokens| Some(vec![SortOptions::parse(&tokens[2..], true).ok()?.destination?]),
        );
        for start in ["georadius k 1 1 1 m", "georadiusbymember k store 1 m"] {
            assert_all_keys_are_found(
                &requests(start, &["store", "storedist", "count", "asc", "1"], 5),
                |tokens| {
                    let command = crate::table::lookup(tokens[0])?.combiner()?;
                    (command.run)(&[crate::testing::empty_key_view(1)], &tokens[1..]).ok()?;
                    Some(vec![tokens[1 + (command.key_positions)(&tokens[1..]).ok()?.destination?].to_vec()])
                },
            );
        }
    }

    #[test]
    fn a_key_is_found_after_its_keyword() {
        let store = key_after("STORE", 2, "OW");
        assert_eq!(indexes_of(store, "SORT k ALPHA store d"), [4]);
        assert_eq!(indexes_of(store, "SORT k STORE store"), [3]);
        assert!(indexes_of(store, "SORT store k STORE").is_empty());
        assert!(indexes_of(derived_keys("RO"), "SORT k BY w_*").is_empty());
    }
}
