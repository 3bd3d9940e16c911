//! Commands on hashes, sets, sorted sets, lists and streams, as pure functions of a key's elements.
//!
//! A single-key command runs on the client's node if it only reads, and on the key's primary if it may write.
//! It reads and modifies a write set ([`KeyWriteSet`]) and returns a reply. Its changes become one row, an element
//! patch ([`gyre_storage::Patch`]). If the compare-and-set of that row fails, the command runs again, so it
//! must depend only on its write set and its arguments.
//!
//! A [multi-key command](ManyKeys) runs on the client's node. It only reads its source keys, and may return a
//! value that replaces a destination key.

mod algebra;
mod answer;
mod area;
mod draft;
mod dump;
pub mod extended;
mod geo;
pub mod glob;
mod hash;
pub mod hyperloglog;
mod limits;
mod list;
mod many;
mod named;
mod random;
mod replace;
mod scan;
mod score;
mod set;
mod sort;
mod sorted;
pub mod stream;
#[cfg(test)]
mod testing;
mod words;

pub use answer::{Answer, Malformed, Refusal};
pub use draft::{Draft, End, Surroundings, actor};
pub use dump::{check_restorable, dumped, restored};
pub use many::{Combined, Keys, ManyKeys, RunMany, Stored};
pub use named::places;
pub use replace::replacement;
pub use sort::{Lookup, Sorted, Sorting};

/// A command's handler. `args` are the arguments after the key.
pub type Run = fn(&mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal>;

/// A single-key command.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    /// The name, in lowercase.
    pub name: &'static str,
    pub run: Run,
}

/// All single-key commands.
const COMMANDS: &[&[Command]] = &[
    hash::COMMANDS,
    set::COMMANDS,
    sorted::COMMANDS,
    geo::COMMANDS,
    list::COMMANDS,
    scan::COMMANDS,
    replace::COMMANDS,
    hyperloglog::COMMANDS,
    stream::COMMANDS,
];

/// All multi-key commands.
const MANY_KEYS: &[&[ManyKeys]] = &[algebra::COMMANDS, sorted::MANY_KEYS, geo::MANY_KEYS];

/// Commands that may add data. All others are allowed even when the disk is full.
const ADDING: &[&str] = &[
    "hset",
    "hsetnx",
    "hmset",
    "hincrby",
    "hincrbyfloat",
    "sadd",
    "zadd",
    "zincrby",
    "geoadd",
    "lpush",
    "lpushx",
    "rpush",
    "rpushx",
    "linsert",
    "lset",
    "gyre.replace",
    "pfadd",
    "gyre.pfmerge",
    "xadd",
    "xsetid",
    "xgroup|create",
    "xgroup|createconsumer",
];

/// Whether the single-key command `name` may add data. Ignores case.
pub fn takes_room(name: &[u8]) -> bool {
    ADDING.iter().any(|adding| adding.as_bytes().eq_ignore_ascii_case(name))
}

/// Looks up a single-key command by name, ignoring case.
pub fn find(name: &[u8]) -> Option<Command> {
    let mut commands = COMMANDS.iter().copied().flatten();
    commands.find(|command| command.name.as_bytes().eq_ignore_ascii_case(name)).copied()
}

/// Looks up a multi-key command by name, ignoring case. `GEORADIUS` and `GEORADIUSBYMEMBER` are found both
/// here, for all their forms, and by [`find`], for the forms that store nothing.
pub fn find_many(name: &[u8]) -> Option<ManyKeys> {
    let mut commands = MANY_KEYS.iter().copied().flatten();
    commands.find(|command| command.name.as_bytes().eq_ignore_ascii_case(name)).copied()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::Keys;

    #[test]
    fn commands_are_called_what_redis_calls_them_and_once() {
        let mut names: Vec<&str> = COMMANDS.iter().copied().flatten().map(|command| command.name).collect();
        names.extend(MANY_KEYS.iter().copied().flatten().map(|command| command.name));
        assert!(names.iter().all(|name| name.bytes().all(|byte| !byte.is_ascii_uppercase())));
        names.sort_unstable();
        let twice: Vec<&str> =
            names.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect();
        assert_eq!(twice, ["georadius", "georadiusbymember"], "only these two have both a single-key and a multi-key form");
        assert!(find(b"HGetAll").is_some() && find_many(b"ZUnionStore").is_some() && find(b"get").is_none());
    }

    #[test]
    fn what_changes_nothing_writes_nothing() {
        for (made, idle) in [
            ("sadd a b", "sadd b a a"),
            ("sadd a", "srem b"),
            ("sadd a", "spop 0"),
            ("hset a 1", "hdel b c"),
            ("hset a 1", "hsetnx a 2"),
            ("zadd 1.5 a 0 b", "zadd 1.5 a -0 b"),
            ("zadd 1 a", "zadd XX 1 b"),
            ("zadd 1 a", "zadd GT CH 0 a"),
            ("zadd 1 a", "zincrby 0 a"),
            ("zadd 1 a", "zrem b"),
            ("zadd 1 a", "zpopmin 0"),
            ("zadd 1 a", "zremrangebyscore 2 3"),
            ("geoadd 1 1 a", "geoadd CH 1 1 a"),
            ("rpush a b", "lrem 0 c"),
            ("rpush a b", "ltrim 0 -1"),
            ("rpush a b", "linsert before c d"),
            ("rpush a b", "lpop 0"),
        ] {
            let mut keys = Keys::default();
            keys.ask(&made.replacen(' ', " key ", 1));
            let mut key = keys.draft(b"key");
            testing::run(&mut key, idle).unwrap();
            assert!(key.into_patch().is_empty(), "{idle}");
        }
    }

    proptest! {
        #[test]
        fn no_words_make_a_command_panic_and_what_is_refused_changes_nothing(
            words in prop::collection::vec("[a-c]|-?[0-9]{1,3}|-9223372036854775808|limit|count|match|withvalues|", 0..6)
        ) {
            let words: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
            for command in COMMANDS.iter().copied().flatten() {
                let mut key = testing::draft(1);
                for _ in 0..2 {
                    let before = key.clone().into_patch();
                    let is_refused = (command.run)(&mut key, &words).is_err();
                    prop_assert!(!is_refused || key.clone().into_patch() == before, "{}: {words:?}", command.name);
                }
            }
            for command in MANY_KEYS.iter().copied().flatten() {
                let keys = (command.keys)(&words).map_or(0, |keys| words[keys.sources].len());
                let _ = (command.run)(&vec![testing::draft(1); keys], &words);
            }
        }
    }
}
