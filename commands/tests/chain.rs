//! Tests [`Rmw::Chain`], which combines two read-modify-writes (RMWs) of one key, such as `HSET` and
//! `EXPIRE`, into one. A chain must behave like its two parts run in order, and must survive encoding and
//! decoding.
#![cfg(test)]

use gyre_commands::rmw::context::CausalContext;
use gyre_commands::rmw::{Rmw, RmwError, RmwReply, STRING_BYTES_MAX, apply, put_command};
use gyre_commands::value::value_reply;
use gyre_commands::{Handler, KeyEnv, KeyOp, table};
use gyre_protocol::OwnedArgs;
use gyre_storage::{Hlc, KeyRef, Record, UnixMillis, Version};
use proptest::prelude::*;
use proptest::sample::select;

const SETUP_TIME: UnixMillis = UnixMillis(100);
const NOW: UnixMillis = UnixMillis(1_000);
/// A string of this length is edited in place, in chunks.
const LONG_BYTES: usize = 70_000;

/// The writes for each type of value. `LONG` stands for a string of [`LONG_BYTES`].
const WRITES: &[&[&str]] = &[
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
const ENDINGS: &[&str] = &[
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

fn encode(rmw: Rmw<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    rmw.encode(&mut bytes);
    bytes
}

/// The encoded RMW of the command `line`.
fn rmw_of(line: &str) -> Vec<u8> {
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
fn run(record: &mut Record, encoded: &[u8], now: UnixMillis) -> Result<RmwReply, RmwError> {
    let effect = apply(&Rmw::decode(encoded).unwrap(), record, now, 42)?;
    let hlc = Hlc::from_millis(now.0).max(Hlc(record.newest_version().hlc.0 + 1));
    if let Some(row) = effect.row {
        record.add(&row.to_row(KeyRef::new(0, b"k"), Version { hlc, node: 1 }));
    }
    Ok(effect.reply)
}

/// Checks that clients see no difference between the two records, at `now` or after any of the expiry times.
fn check_same_state(chained: &Record, separate: &Record, now: UnixMillis) -> Result<(), TestCaseError> {
    for at in [0, 5_000, 7_000, 9_000].map(|at| UnixMillis(at).max(now)) {
        prop_assert_eq!(
            (chained.is_live(at), chained.expiry(at)),
            (separate.is_live(at), separate.expiry(at))
        );
        prop_assert!(value_reply(chained, at) == value_reply(separate, at), "the strings differ at {at:?}");
        for read in READS.iter().map(|line| rmw_of(line)) {
            prop_assert_eq!(run(&mut chained.clone(), &read, at), run(&mut separate.clone(), &read, at));
        }
    }
    Ok(())
}

/// At least two commands, most of which are for the same type.
fn commands() -> impl Strategy<Value = Vec<&'static str>> {
    select(WRITES).prop_flat_map(|writes| {
        prop::collection::vec(
            prop_oneof![6 => select(writes), 2 => select(ENDINGS), 1 => select(WRITES.concat())],
            2..8,
        )
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 5_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_chain_is_equivalent_to_its_parts(
        lines in commands(),
        ending in select(ENDINGS),
        later in select(&[NOW, UnixMillis(8_000)][..]),
    ) {
        let [setup @ .., first, next] = &lines[..] else { unreachable!() };
        let (first, second, next) = (&rmw_of(first), &rmw_of(ending), &rmw_of(next));
        prop_assume!(Rmw::decode(first).unwrap().may_start_chain());
        let mut separate = Record::ABSENT;
        setup.iter().for_each(|line| drop(run(&mut separate, &rmw_of(line), SETUP_TIME)));
        let mut chained = separate.clone();

        let reply = run(&mut chained, &encode(Rmw::Chain { first, second }), NOW).unwrap();
        let first_reply = run(&mut separate, first, NOW);
        let Ok(RmwReply::Integer(count)) = run(&mut separate, second, NOW) else { panic!("{ending} failed") };
        prop_assert_eq!(reply, RmwReply::Chain(Box::new(first_reply), count));
        check_same_state(&chained, &separate, NOW)?;

        // A further write reveals hidden differences, such as an expiry that an empty collection has kept.
        prop_assert_eq!(run(&mut chained, next, later), run(&mut separate, next, later));
        check_same_state(&chained, &separate, later)?;
    }
}

#[test]
fn every_chain_round_trips() {
    for first in
        WRITES.concat().into_iter().map(rmw_of).filter(|rmw| Rmw::decode(rmw).unwrap().may_start_chain())
    {
        for second in ENDINGS.iter().map(|line| rmw_of(line)) {
            let chain = Rmw::Chain { first: &first, second: &second };
            assert_eq!(Rmw::decode(&encode(chain)), Ok(chain));
        }
    }
}

#[test]
fn a_truncated_nested_or_invalid_chain_is_rejected() {
    let (pop, expire) = (&rmw_of("GETDEL k"), &rmw_of("PEXPIREAT k 5000"));
    let chain = &encode(Rmw::Chain { first: pop, second: expire });
    assert!((0..chain.len()).all(|length| Rmw::decode(&chain[..length]).is_err()));
    let mut context = Vec::new();
    CausalContext::default().encode(&mut context);
    let with_context = &encode(Rmw::DeleteSiblings { context: &context });
    assert!(Rmw::decode(with_context).is_ok());
    let (empty, padded) = (&Vec::new(), &[&expire[..], &[0]].concat());
    for (first, second) in [
        (chain, expire),
        (pop, chain),
        (pop, pop),
        (with_context, expire),
        (&rmw_of("INCR k"), expire),
        (pop, empty),
        (pop, padded),
    ] {
        assert!(Rmw::decode(&encode(Rmw::Chain { first, second })).is_err(), "{first:?} {second:?}");
    }
}

#[test]
fn the_reply_of_a_chain_round_trips_unless_it_is_truncated_or_nested() {
    for first in [
        Ok(RmwReply::Nil),
        Ok(RmwReply::Integer(-1)),
        Ok(RmwReply::Replies(Vec::new())),
        Err(RmwError::WrongType),
    ] {
        let (reply, mut bytes, mut nested) = (RmwReply::Chain(Box::new(first), 1), Vec::new(), Vec::new());
        reply.encode(&mut bytes);
        assert_eq!(RmwReply::decode(&bytes).as_ref(), Ok(&reply));
        assert!((0..bytes.len()).all(|length| RmwReply::decode(&bytes[..length]).is_err()));
        RmwReply::Chain(Box::new(Ok(reply)), 0).encode(&mut nested);
        assert!(RmwReply::decode(&nested).is_err());
    }
}

#[test]
fn a_change_of_the_expiry_that_arrives_late_keeps_the_increments_that_it_has_not_seen() {
    let (rejected_set, expire) = (&rmw_of("SET k 0 NX"), &rmw_of("PEXPIREAT k 5000"));
    let chain = encode(Rmw::Chain { first: rejected_set, second: expire });
    for setup in ["INCR k", "GETSET k 1", "SET k 1 NX PXAT 7000"] {
        for late in [expire, &chain, &rmw_of("PERSIST k"), &rmw_of("GETEX k PXAT 5000")] {
            // `majority` and `minority` are the key's records on the two sides of a network partition.
            let mut majority = Record::ABSENT;
            run(&mut majority, &rmw_of(setup), SETUP_TIME).unwrap();
            let mut minority = majority.clone();
            run(&mut minority, late, SETUP_TIME).unwrap();
            run(&mut majority, &rmw_of("INCR k"), NOW).unwrap();
            let mut merged = majority.merge(&minority);
            assert_eq!(run(&mut merged, &rmw_of("INCR k"), NOW), Ok(RmwReply::Integer(3)), "{setup}");
            assert_eq!(merged.expiry(NOW), minority.expiry(NOW));
        }
    }
}
