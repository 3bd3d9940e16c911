//! Fuzzes the bytes on a peer link. They must never authenticate, and must decode to the same frames however
//! they are split.
#![no_main]

use gyre_cluster::frame::{FrameError, FrameLimits, Reassembler};
use gyre_cluster::handshake::{HANDSHAKE_BYTES_MAX, Handshake, HandshakeError, Identity, Secret};
use gyre_cluster::node::NodeId;
use libfuzzer_sys::fuzz_target;

fn greet<'p>(mut handshake: Handshake, pieces: impl Iterator<Item = &'p [u8]>) {
    let mut buffer = Vec::new();
    for piece in pieces {
        buffer.extend_from_slice(piece);
        match handshake.receive(&buffer, &|_| 0, &mut Vec::new()) {
            Ok(progress) => {
                assert_eq!(progress.peer, None, "a stranger is no peer");
                buffer.drain(..progress.consumed);
                assert!(buffer.len() < HANDSHAKE_BYTES_MAX, "little is kept for a stranger");
            }
            Err(error) => {
                return assert!(!matches!(error, HandshakeError::Taken { .. }), "a stranger ends no node");
            }
        }
    }
}

/// The messages in `pieces`, and the error that ended them, if any.
fn frames<'p>(pieces: impl IntoIterator<Item = &'p [u8]>) -> (Vec<Vec<u8>>, Option<FrameError>) {
    let mut reassembler = Reassembler::new(FrameLimits::default());
    let (mut buffer, mut messages) = (Vec::new(), Vec::new());
    for piece in pieces {
        buffer.extend_from_slice(piece);
        loop {
            let (consumed, message) = match reassembler.next(&buffer) {
                Ok(step) => (step.consumed, step.message.map(|message| message.payload.into_owned())),
                Err(error) => return (messages, Some(error)),
            };
            buffer.drain(..consumed);
            let Some(message) = message else { break };
            messages.push(message);
        }
    }
    (messages, None)
}

fuzz_target!(|input: &[u8]| {
    let Some((size, bytes)) = input.split_first() else { return };
    let pieces = || bytes.chunks(usize::from(*size).max(1));
    let own = Identity {
        cluster_name: "gyre".into(),
        cluster_id: 1,
        node: NodeId(1),
        incarnation: 1,
        instance: 1,
        age_ms: 1,
        versions: (1, 1),
    };
    // Derive the secret from the input, because the fuzzer observes comparisons and would learn a constant
    // proof.
    let secret = Secret([b"secret", input].concat());
    greet(Handshake::accept(&own, 2, &secret, [1; 32]), pieces());
    greet(Handshake::dial(&own, 1, &secret, [1; 32], &mut Vec::new()), pieces());
    assert_eq!(frames(pieces()), frames([bytes]));
});
