//! Generates commands of every type on the key `k`, and runs them on a record.

use gyre_commands::rmw::{Rmw, RmwError, RmwReply, STRING_BYTES_MAX, apply, put_command};
use gyre_commands::value::value_reply;
use gyre_commands::{Handler, KeyEnv, KeyOp, table};
use gyre_protocol::OwnedArgs;
use gyre_storage::{Hlc, KeyRef, Record, UnixMillis, Version};
use proptest::prelude::*;
use proptest::sample::select;

pub(crate) const SETUP_TIME: UnixMillis = UnixMillis(100);
pub(crate) const NOW: UnixMillis = UnixMillis(1_000);
/// A string of this length is edited in place, in chunks.
const LONG_BYTES: usize = 70_000;

/// The writes for each type of value. `LONG` stands for a string of [`LONG_BYTES`].
pub(crate) const WRITES: &[&[&str]] = &[
    &["GETSET k v", "SET k w NX", "SET k x KEEPTTL", "SET k y GET PXAT 7000", "APPEND k a", "GETDEL k"],
    &[
        "GETSET k LONG",
        "APPEND k LONG",
        "APPEND k a",
        "SETRANGE k 69000 b",
        "SETBIT k 9 1",
        "GETEX k PXAT 7000",
        "GETEX k PERSIST",
    ],
    &["INCR k", "DECRBY k 5", "GETSET k 7", "INCRBYFLOAT k 1"],
    &["SADD k a", "SADD k b", "SREM k a", "SREM k a b"],
    &["RPUSH k a", "LPUSH k b", "LPOP k", "LTRIM k 1 0"],
    &["HSET k a 1", "HINCRBY k a 2", "HDEL k a"],
    &["ZADD k 1 a", "ZINCRBY k 2 b", "ZPOPMIN k"],
    &["XADD k * a 1", "XTRIM k MAXLEN 0"],
    &["PFADD k", "PFADD k a", "PFADD k b c", "APPEND k a"],
];
/// The commands that may end a chain. If the first one is used in a test's setup, the key has expired by
/// [`NOW`].
pub(crate) const ENDINGS: &[&str] = &[
    "PEXPIREAT k 500",
    "PEXPIREAT k 5000",
    "PEXPIREAT k 9000 NX",
    "PEXPIREAT k 9000 XX",
    "PEXPIREAT k 6000 GT",
    "PEXPIREAT k 6000 LT",
    "PERSIST k",
    "DEL k",
];
const READS: &[&str] =
    &["SMISMEMBER k a b", "LRANGE k 0 -1", "HGETALL k", "ZRANGE k 0 -1 WITHSCORES", "XRANGE k - +"];

pub(crate) fn encode(rmw: Rmw<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    rmw.encode(&mut bytes);
    bytes
}

/// The encoded RMW of the command `line`.
pub(crate) fn rmw_of(line: &str) -> Vec<u8> {
    let args: OwnedArgs = line.replace("LONG", &"x".repeat(LONG_BYTES)).split(' ').collect();
    let operation = match table::resolve(args.args()).unwrap().handler {
        Handler::Key(plan) => {
            plan(args.args(), &KeyEnv { now: SETUP_TIME, string_bytes_max: STRING_BYTES_MAX }).unwrap()
        }
        Handler::EachKey(plan) => plan(),
        Handler::Collection(_) => {
            let mut commands = Vec::new();
            put_command(&mut commands, args.get(0), args.from(2));
            return encode(Rmw::Collection { commands: &commands });
        }
        _ => panic!("{line} is not a single operation"),
    };
    let KeyOp::Rmw { rmw, .. } = operation else { panic!("{line} is not an RMW") };
    encode(rmw)
}

/// Applies the `encoded` RMW, and adds its row to `record`.
pub(crate) fn run(record: &mut Record, encoded: &[u8], now: UnixMillis) -> Result<RmwReply, RmwError> {
    let effect = apply(&Rmw::decode(encoded).unwrap(), record, now, 42)?;
    let hlc = Hlc::from_millis(now.0).max(Hlc(record.newest_version().hlc.0 + 1));
    if let Some(row) = effect.row {
        record.add(&row.to_row(KeyRef::new(0, b"k"), Version { hlc, node: 1 }));
    }
    Ok(effect.reply)
}

/// Checks that clients see no difference between the two records, at `now` or after any of the expiry times.
pub(crate) fn check_same_state(
    actual: &Record,
    expected: &Record,
    now: UnixMillis,
) -> Result<(), TestCaseError> {
    for at in [0, 5_000, 7_000, 9_000].map(|at| UnixMillis(at).max(now)) {
        prop_assert_eq!((actual.is_live(at), actual.expiry(at)), (expected.is_live(at), expected.expiry(at)));
        prop_assert!(value_reply(actual, at) == value_reply(expected, at), "the strings differ at {at:?}");
        for read in READS.iter().map(|line| rmw_of(line)) {
            prop_assert_eq!(run(&mut actual.clone(), &read, at), run(&mut expected.clone(), &read, at));
        }
    }
    Ok(())
}

/// At least two commands, most of which are for the same type.
pub(crate) fn commands() -> impl Strategy<Value = Vec<&'static str>> {
    select(WRITES).prop_flat_map(|writes| {
        prop::collection::vec(
            prop_oneof![6 => select(writes), 2 => select(ENDINGS), 1 => select(WRITES.concat())],
            2..8,
        )
    })
}
