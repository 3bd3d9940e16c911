//! Fuzzes the causal contexts of one key, including forged ones with a valid checksum. Each context must have
//! exactly one token, and the key must stay readable.
#![no_main]

use gyre_cluster::modify::Modify;
use gyre_cluster::modify::context::CausalContext;
use gyre_fuzz::{KEY, Key, parts};
use gyre_storage::KeyRef;
use libfuzzer_sys::fuzz_target;

const CLUSTER: u128 = 1;

fuzz_target!(|input: &[u8]| {
    let (mut key, name) = (Key::default(), KeyRef::new(0, KEY));
    let has_token = |context: CausalContext| {
        assert_eq!(
            CausalContext::of_token(context.token(CLUSTER, name).as_bytes(), CLUSTER, name),
            Ok(context)
        );
    };
    if let Ok(context) = CausalContext::of_token(input, CLUSTER, name) {
        assert_eq!(context.token(CLUSTER, name).as_bytes(), input);
    }
    for (command, context) in parts(input).filter_map(<[u8]>::split_first) {
        let Ok(forged) = CausalContext::decode(context) else { continue };
        has_token(forged);
        key.modify(&match command % 4 {
            0 => Modify::SetSibling { context, value: b"1", expiry: None },
            1 => Modify::DeleteSiblings { context },
            2 => Modify::Add { delta: 1 },
            _ => Modify::Delete,
        });
    }
    key.read();
    has_token(CausalContext::of(&key.0));
});
