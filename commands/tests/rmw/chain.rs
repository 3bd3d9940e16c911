//! Tests [`Rmw::Chain`], which combines two read-modify-writes (RMWs) of one key, such as `HSET` and
//! `EXPIRE`, into one. A chain must behave like its two parts run in order, and must survive encoding and
//! decoding.

use gyre_commands::rmw::context::CausalContext;
use gyre_commands::rmw::{Rmw, RmwError, RmwReply};
use gyre_storage::{Record, UnixMillis};
use proptest::prelude::*;
use proptest::sample::select;

use crate::commands::{ENDINGS, NOW, SETUP_TIME, WRITES, check_same_state, commands, encode, rmw_of, run};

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
