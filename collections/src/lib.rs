//! Commands on hashes, sets, sorted sets, lists and streams, as pure functions of a key's elements.
//!
//! A single-key command that only reads runs on the node that received it from the client. One that may write
//! runs on the key's primary. In both cases, the command works on a [`KeyView`], which holds the key's
//! elements and buffers the changes to them. All changes that the command makes are replicated as one row,
//! which lists the changed elements ([`gyre_storage::Patch`]). If the compare-and-set of that row fails, the
//! command runs again, so a command must depend only on its arguments and on the `KeyView`.
//!
//! A [multi-key command](MultiKeyCommand) runs on the node that received it from the client. The command
//! reads its source keys without changing them, and may return a collection that the caller then stores at a
//! destination key.

mod algebra;
mod args;
mod dump;
pub mod extended;
mod geo;
mod geohash;
pub mod glob;
mod hash;
pub mod hyperloglog;
mod key_view;
mod limits;
mod list;
mod multi_key;
mod named_elements;
mod random;
mod replace;
mod reply;
mod scan;
mod score;
mod set;
mod sort;
mod sorted_set;
pub mod stream;
#[cfg(test)]
mod testing;

pub use dump::{check_restorable, from_rdb, to_rdb};
pub use key_view::{CommandEnv, End, KeyView, actor};
pub use multi_key::{KeyPositions, MultiKeyCommand, MultiKeyHandler, MultiKeyResult, NewCollection};
pub use named_elements::named_element_ids;
pub use replace::replace_args;
pub use reply::{CollectionError, CollectionReply, MalformedReply};
pub use sort::{SortLookup, SortOptions, SortResult};

/// A command's handler. `args` are the arguments after the key.
pub type SingleKeyHandler = fn(&mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError>;

/// A single-key command.
#[derive(Clone, Copy, Debug)]
pub struct SingleKeyCommand {
    /// The name, in lowercase.
    pub name: &'static str,
    pub run: SingleKeyHandler,
}

/// All single-key commands.
const COMMANDS: &[&[SingleKeyCommand]] = &[
    hash::COMMANDS,
    set::COMMANDS,
    sorted_set::COMMANDS,
    geo::COMMANDS,
    list::COMMANDS,
    scan::COMMANDS,
    replace::COMMANDS,
    hyperloglog::COMMANDS,
    stream::COMMANDS,
];

/// All multi-key commands.
const MULTI_KEY_COMMANDS: &[&[MultiKeyCommand]] =
    &[algebra::COMMANDS, sorted_set::MULTI_KEY_COMMANDS, geo::MULTI_KEY_COMMANDS];

/// The commands that may add data, and are therefore rejected when the disk is full. All other commands are
/// allowed on a full disk. A name of the form `command|subcommand` stands for a subcommand. Names that start
/// with `gyre.` are internal commands, which clients cannot call.
const DATA_ADDING_COMMANDS: &[&str] = &[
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
pub fn may_add_data(name: &[u8]) -> bool {
    DATA_ADDING_COMMANDS.iter().any(|command| command.as_bytes().eq_ignore_ascii_case(name))
}

/// Looks up a single-key command by name, ignoring case.
pub fn find(name: &[u8]) -> Option<SingleKeyCommand> {
    let mut commands = COMMANDS.iter().copied().flatten();
    commands.find(|command| command.name.as_bytes().eq_ignore_ascii_case(name)).copied()
}

/// Looks up a multi-key command by name, ignoring case. `GEORADIUS` and `GEORADIUSBYMEMBER` each exist in a
/// multi-key form and in a single-key form. The handler that this function returns supports all of their
/// options, whereas the one that [`find`] returns rejects `STORE` and `STOREDIST`.
pub fn find_multi_key(name: &[u8]) -> Option<MultiKeyCommand> {
    let mut commands = MULTI_KEY_COMMANDS.iter().copied().flatten();
    commands.find(|command| command.name.as_bytes().eq_ignore_ascii_case(name)).copied()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::Keyspace;

    #[test]
    fn command_names_are_lowercase_and_unique() {
        let mut names: Vec<&str> = COMMANDS.iter().copied().flatten().map(|command| command.name).collect();
        names.extend(MULTI_KEY_COMMANDS.iter().copied().flatten().map(|command| command.name));
        assert!(names.iter().all(|name| name.bytes().all(|byte| !byte.is_ascii_uppercase())));
        names.sort_unstable();
        let duplicates: Vec<&str> =
            names.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect();
        assert_eq!(
            duplicates,
            ["georadius", "georadiusbymember"],
            "only these two have both a single-key and a multi-key form"
        );
        assert!(
            find(b"HGetAll").is_some() && find_multi_key(b"ZUnionStore").is_some() && find(b"get").is_none()
        );
    }

    #[test]
    fn a_no_op_command_produces_an_empty_patch() {
        for (setup, no_op) in [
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
            let mut keys = Keyspace::default();
            keys.query(&setup.replacen(' ', " key ", 1));
            let mut key = keys.key_view(b"key");
            testing::run(&mut key, no_op).unwrap();
            assert!(key.into_patch().is_empty(), "{no_op}");
        }
    }

    proptest! {
        #[test]
        fn commands_never_panic_and_rejected_commands_change_nothing(
            args in prop::collection::vec("[a-c]|-?[0-9]{1,3}|-9223372036854775808|limit|count|match|withvalues|", 0..6)
        ) {
            let args: Vec<&[u8]> = args.iter().map(String::as_bytes).collect();
            for command in COMMANDS.iter().copied().flatten() {
                let mut key = testing::empty_key_view(1);
                for _ in 0..2 {
                    let before = key.clone().into_patch();
                    let is_rejected = (command.run)(&mut key, &args).is_err();
                    prop_assert!(!is_rejected || key.clone().into_patch() == before, "{}: {args:?}", command.name);
                }
            }
            for command in MULTI_KEY_COMMANDS.iter().copied().flatten() {
                let keys = (command.key_positions)(&args).map_or(0, |keys| args[keys.sources].len());
                let _ = (command.run)(&vec![testing::empty_key_view(1); keys], &args);
            }
        }
    }
}
