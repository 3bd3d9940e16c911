//! The Redis commands that Gyre implements. This crate has the *spec* of every command (its arity, flags, key
//! positions and documentation), and the handler of every *data command*, such as `GET` or `HSET`. The server
//! handles the commands that need the state of a connection or a node, such as `CLIENT` or `INFO`.
//!
//! A data command consists of a [`CommandSpec`] and a [`Handler`], both declared in the module for its data
//! type. The [`table`] indexes the specs, and [`execute()`] runs a data command on a [`Keyspace`]. Handlers
//! change keys through blind writes and the read-modify-writes of [`rmw`].
//!
//! The crate is pure: keys, time, randomness and waiting all come from the caller's [`Keyspace`].

mod algebra;
pub mod args;
mod bitmap;
mod bloom;
mod collection;
mod combine;
mod dump;
pub mod environment;
pub mod error;
mod execute;
pub mod extended;
pub mod footprint;
pub mod gather;
mod generic;
mod geo;
mod geohash;
pub mod glob;
mod hash;
pub mod hyperloglog;
mod json;
mod key_view;
mod keyspace;
mod limits;
mod list;
mod multi_key;
mod multi_pop;
mod operation;
pub mod options;
mod order;
mod random;
mod range_reply;
mod records;
mod replace;
pub mod rmw;
mod scan;
mod score;
mod server;
mod set;
pub mod siblings;
mod sort;
mod sorted_set;
pub mod spec;
pub mod stream;
mod string;
pub mod table;
#[cfg(test)]
mod testing;
pub mod value;

pub use collection::{CollectionCommand, CollectionHandler};
pub use dump::{from_payload, to_payload};
pub use environment::Environment;
pub use error::{CommandError, CommandResult, Failure};
pub use execute::execute;
pub use generic::dump::{dump_record, is_spillable_argument};
pub use hash::expiry::delete_expired_fields;
pub use hash::subkeys::NamedFields;
pub use key_view::{CommandEnv, End, KeyView, actor, datacenter_of, with_datacenter};
pub use keyspace::{DynKeyspace, Keyspace, Pair, finish_reply};
pub use multi_key::{Combiner, KeyPositions, MultiKeyHandler, MultiKeyResult, NewCollection};
pub use range_reply::{LongReply, PIECE_BYTES, QueryReply, RangeReply, has_deferred_part};
pub use replace::replace_args;
pub use sort::{SortLookup, SortOptions};
pub use spec::{CommandSpec, Flags, Handler, KeyEnv, KeyFlags, KeyOp, ServerCommand, Traits};

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::Keyspace;

    #[test]
    fn command_names_are_lowercase_and_unique() {
        let mut names: Vec<&str> = table::all().iter().map(|command| command.name).collect();
        assert!(names.iter().all(|name| name.bytes().all(|byte| !byte.is_ascii_uppercase())));
        names.sort_unstable();
        let duplicates: Vec<&str> =
            names.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect();
        assert!(duplicates.is_empty(), "{duplicates:?}");
        assert!(
            table::collection_commands()
                .all(|command| table::find_collection_command(command.name.as_bytes()).is_some())
        );
        assert!(
            table::find_collection_command(b"HGetAll").is_some()
                && table::find_collection_command(b"get").is_none()
        );
        assert!(table::lookup(b"ZUnionStore").unwrap().combiner().is_some());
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
            for command in table::collection_commands() {
                let mut key = testing::empty_key_view(1);
                for _ in 0..2 {
                    let before = key.clone().into_patch();
                    let is_rejected = (command.run)(&mut key, &args).is_err();
                    prop_assert!(!is_rejected || key.clone().into_patch() == before, "{}: {args:?}", command.name);
                }
            }
            for command in table::all().iter().filter_map(CommandSpec::combiner) {
                let keys = (command.key_positions)(&args).map_or(0, |keys| args[keys.sources].len());
                let _ = (command.run)(&vec![testing::empty_key_view(1); keys], &args);
            }
        }
    }
}
