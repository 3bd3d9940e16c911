//! Fuzzes the causal contexts of one key, including contexts that a client has forged. Clients see a context
//! as a *token*: a string that encodes the context and a checksum (it is unrelated to the tokens of the
//! ring). Each context must correspond to exactly one token. The key must stay readable after sibling writes
//! with any context.
#![no_main]

use gyre_cluster::rmw::Rmw;
use gyre_cluster::rmw::context::CausalContext;
use gyre_fuzz::{KEY, Key, parts};
use gyre_storage::KeyRef;
use libfuzzer_sys::fuzz_target;

const CLUSTER_ID: u128 = 1;

fuzz_target!(|input: &[u8]| {
    let (mut key, key_ref) = (Key::default(), KeyRef::new(0, KEY));
    let assert_token_round_trips = |context: CausalContext| {
        assert_eq!(
            CausalContext::from_token(context.token(CLUSTER_ID, key_ref).as_bytes(), CLUSTER_ID, key_ref),
            Ok(context)
        );
    };
    if let Ok(context) = CausalContext::from_token(input, CLUSTER_ID, key_ref) {
        assert_eq!(context.token(CLUSTER_ID, key_ref).as_bytes(), input);
    }
    // Each part of the input describes one write. Its first byte selects the kind of write, and the remaining
    // bytes are the causal context of that write.
    for (write_kind, context) in parts(input).filter_map(<[u8]>::split_first) {
        // Decode the context directly, as if a client had sent it in a token with a valid checksum.
        let Ok(forged_context) = CausalContext::decode(context) else { continue };
        assert_token_round_trips(forged_context);
        key.apply_rmw(&match write_kind % 4 {
            0 => Rmw::SetSibling { context, value: b"1", expiry: None },
            1 => Rmw::DeleteSiblings { context },
            2 => Rmw::Add { delta: 1 },
            _ => Rmw::Delete,
        });
    }
    key.exercise_read_paths();
    assert_token_round_trips(CausalContext::of(&key.0));
});
