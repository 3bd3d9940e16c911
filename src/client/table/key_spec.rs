//! Which arguments of a command are keys.

use gyre_protocol::{Args, integer};

use super::flags::{Words, key_flags};
use crate::client::commands::words::is;

/// One run of keys among the arguments, and what the command does to them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySpec {
    pub place: Place,
    pub flags: Words,
}

/// Where keys stand. Indexes count from the command's name, which is 0; a subcommand's is 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// From `begin` to the last key: so many arguments behind the first, or, when negative, -1 the last argument of
    /// all, …; `step` from one to the next.
    Range { begin: usize, last: isize, step: usize },
    /// Behind the argument `count`, which says how many there are.
    Counted { count: usize },
    /// One, behind a word at `from` or later.
    Behind { word: &'static str, from: usize },
    /// One, behind a word among options that may be anything. Redis calls the place unknown.
    Anywhere { word: &'static str },
    /// Behind a word at `from` or later the first half of all arguments: each has one in the second half.
    FirstHalf { word: &'static str, from: usize },
    /// Not among the arguments: data says what they are called.
    Data,
}

impl KeySpec {
    /// Indexes of the keys in a request; none when it is too short.
    pub fn indexes(&self, args: Args<'_>) -> impl Iterator<Item = usize> + use<> {
        let (begin, end, step) = match self.place {
            Place::Range { begin, last, step } => {
                let last = match usize::try_from(last) {
                    Ok(last) => Some(begin.saturating_add(last)).filter(|last| *last < args.len()),
                    Err(_) => args.len().checked_sub(last.unsigned_abs()),
                };
                (begin, last.map_or(0, |last| last + 1), step)
            }
            Place::Counted { count } => {
                let keys = integer(args.arg(count)).and_then(|keys| usize::try_from(keys).ok()).unwrap_or(0);
                let end = (count + 1).saturating_add(keys);
                (count + 1, if end <= args.len() { end } else { 0 }, 1)
            }
            Place::Behind { word, from } => behind(args, word, from),
            Place::Anywhere { word } => behind(args, word, 2),
            Place::FirstHalf { word, .. } => {
                // GROUP need not be the first option of XREADGROUP, although Redis starts its search behind it.
                let found = options(args, 1).find(|index| is(args.arg(*index), word));
                let first = found.map_or(args.len(), |index| index + 1);
                (first, first + (args.len() - first) / 2, 1)
            }
            Place::Data => (0, 0, 1),
        };
        // An end before the beginning: no keys.
        (begin..end).step_by(step.max(1))
    }
}

/// The options that take operands, in the commands that have keys behind a keyword: SORT, GEORADIUS, XREAD and their
/// variants. Where one of these commands lacks such an option, it rejects the request.
const OPERAND_COUNTS: &[(&str, usize)] = &[
    ("BLOCK", 1),
    ("BY", 1),
    ("COUNT", 1),
    ("GET", 1),
    ("GROUP", 2),
    ("LIMIT", 2),
    ("STORE", 1),
    ("STOREDIST", 1),
];

/// The indexes of the option keywords from `from` on. Operands are skipped, because a client can give a consumer, a
/// pattern or a key the name of a keyword.
fn options(args: Args<'_>, from: usize) -> impl Iterator<Item = usize> {
    let next = move |index: &usize| {
        let operands = OPERAND_COUNTS.iter().find(|(option, _)| is(args.arg(*index), option));
        Some(index + 1 + operands.map_or(0, |(_, count)| *count))
    };
    std::iter::successors(Some(from), next).take_while(move |index| *index < args.len())
}

/// The operand of the last option `word`, as a range with its step.
fn behind(args: Args<'_>, word: &str, from: usize) -> (usize, usize, usize) {
    let found =
        options(args, from).filter(|index| index + 1 < args.len() && is(args.arg(*index), word)).last();
    found.map_or((0, 0, 1), |index| (index + 1, index + 2, 1))
}

/// A row's way to say [`Place::Range`]; `flags` as words.
pub(super) const fn keys(begin: usize, last: isize, step: usize, flags: &'static str) -> KeySpec {
    KeySpec { place: Place::Range { begin, last, step }, flags: key_flags(flags) }
}

/// A row's way to say [`Place::Counted`].
pub(super) const fn counted_keys(count: usize, flags: &'static str) -> KeySpec {
    KeySpec { place: Place::Counted { count }, flags: key_flags(flags) }
}

/// A row's way to say [`Place::Behind`].
pub(super) const fn key_behind(word: &'static str, from: usize, flags: &'static str) -> KeySpec {
    KeySpec { place: Place::Behind { word, from }, flags: key_flags(flags) }
}

/// A row's way to say [`Place::Anywhere`].
pub(super) const fn key_anywhere_behind(word: &'static str, flags: &'static str) -> KeySpec {
    KeySpec { place: Place::Anywhere { word }, flags: key_flags(flags) }
}

/// A row's way to say [`Place::FirstHalf`].
pub(super) const fn half_behind(word: &'static str, from: usize, flags: &'static str) -> KeySpec {
    KeySpec { place: Place::FirstHalf { word, from }, flags: key_flags(flags) }
}

/// A row's way to say [`Place::Data`].
pub(super) const fn keys_of_data(flags: &'static str) -> KeySpec {
    KeySpec { place: Place::Data, flags: key_flags(flags) }
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;
    use gyre_storage::{Record, UnixMillis};

    use super::{KeySpec, counted_keys, half_behind, key_anywhere_behind, key_behind, keys, keys_of_data};

    fn indexes(spec: KeySpec, arguments: usize) -> Vec<usize> {
        let args: OwnedArgs = vec!["x"; arguments].into_iter().collect();
        spec.indexes(args.args()).collect()
    }

    fn indexes_of(spec: KeySpec, request: &str) -> Vec<usize> {
        let args: OwnedArgs = request.split(' ').collect();
        spec.indexes(args.args()).collect()
    }

    #[test]
    fn a_range_ends_at_its_last_key_or_at_the_last_argument() {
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
    fn a_count_says_how_many_keys_follow() {
        assert_eq!(indexes_of(counted_keys(1, "RO"), "ZUNION 2 a b WITHSCORES"), [2, 3]);
        assert_eq!(indexes_of(counted_keys(2, "RO"), "ZUNIONSTORE d 1 a"), [3]);
        for count in ["0", "2", "-1", "x", "9223372036854775807"] {
            assert!(indexes_of(counted_keys(1, "RO"), &format!("ZUNION {count} a")).is_empty(), "{count}");
        }
    }

    #[test]
    fn streams_come_before_their_ids() {
        let streams = half_behind("STREAMS", 1, "RO");
        assert_eq!(indexes_of(streams, "XREAD COUNT 2 streams a b 0 0"), [4, 5]);
        assert_eq!(indexes_of(streams, "XREAD STREAMS a 0 0"), [2]);
        assert!(
            indexes_of(streams, "XREAD COUNT 2 STREAMS").is_empty()
                && indexes_of(streams, "XREAD").is_empty()
        );
    }

    #[test]
    fn the_arguments_of_sort_are_not_taken_for_options() {
        let store = key_anywhere_behind("STORE", "OW");
        assert_eq!(indexes_of(store, "SORT k BY store STORE a store d"), [7]);
        assert_eq!(indexes_of(store, "SORT k STORE d BY STORE GET STORE LIMIT 0 STORE"), [3]);
        assert!(indexes_of(store, "SORT k GET STORE d").is_empty());
    }

    /// Every request that consists of `start` and up to `count_max` of `words`.
    fn requests(start: &str, words: &[&str], count_max: usize) -> Vec<String> {
        let (mut all, mut longest) = (Vec::new(), vec![start.to_owned()]);
        for _ in 0..count_max {
            let longer =
                |request: &String| words.iter().map(|word| format!("{request} {word}")).collect::<Vec<_>>();
            longest = longest.iter().flat_map(longer).collect();
            all.extend_from_slice(&longest);
        }
        all
    }

    /// Compares the keys that the ACL checks with those that `accessed` finds by the parser of the command.
    fn assert_all_keys_are_found(requests: &[String], accessed: impl Fn(&[&[u8]]) -> Option<Vec<Vec<u8>>>) {
        let mut valid = 0;
        for request in requests {
            let words: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
            let Some(accessed) = accessed(&words) else { continue };
            let args: OwnedArgs = words.iter().collect();
            let keys = crate::client::jobs::keys_of(&args);
            assert!(accessed.iter().all(|key| keys.contains(&&key[..])), "{request}");
            valid += 1;
        }
        assert!(valid > 0);
    }

    #[test]
    fn no_operand_that_is_named_like_a_keyword_hides_a_key() {
        use gyre_collections::stream::Reading;
        use gyre_collections::{Sorting, find_many};

        let words = ["group", "streams", "noack", "count", "1"];
        assert_all_keys_are_found(&requests("xreadgroup", &words, 7), |words| {
            Some(
                Reading::parse(&words[1..], true).ok()?.streams.iter().map(|(key, _)| key.to_vec()).collect(),
            )
        });
        assert_all_keys_are_found(
            &requests("sort k", &["store", "by", "get", "limit", "alpha", "1"], 5),
            |words| Some(vec![Sorting::parse(&words[2..], true).ok()?.store?]),
        );
        for start in ["georadius k 1 1 1 m", "georadiusbymember k store 1 m"] {
            assert_all_keys_are_found(
                &requests(start, &["store", "storedist", "count", "asc", "1"], 5),
                |words| {
                    let command = find_many(words[0])?;
                    (command.run)(
                        &[crate::client::commands::elements::drafted(&Record::ABSENT, UnixMillis(1))],
                        &words[1..],
                    )
                    .ok()?;
                    Some(vec![words[1 + (command.keys)(&words[1..]).ok()?.destination?].to_vec()])
                },
            );
        }
    }

    #[test]
    fn a_word_stands_before_its_key() {
        let store = key_behind("STORE", 2, "OW");
        assert_eq!(indexes_of(store, "SORT k ALPHA store d"), [4]);
        assert_eq!(indexes_of(store, "SORT k STORE store"), [3]);
        assert!(indexes_of(store, "SORT store k STORE").is_empty());
        assert!(indexes_of(keys_of_data("RO"), "SORT k BY w_*").is_empty());
    }
}
