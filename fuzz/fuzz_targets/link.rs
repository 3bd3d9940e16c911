//! Fuzzes the bytes that a node receives on a link to a peer. When the bytes are treated as a handshake, they
//! must never pass authentication. When they are treated as frames, they must decode to the same messages, no
//! matter how they are split into socket reads. The first byte of the input sets the size of each read.
#![no_main]

use gyre_cluster::frame::{FrameError, FrameLimits, Reassembler};
use gyre_cluster::handshake::{ClusterSecret, HANDSHAKE_BYTES_MAX, Handshake, HandshakeError, NodeIdentity};
use gyre_cluster::node::NodeId;
use libfuzzer_sys::fuzz_target;

fn assert_never_authenticates<'p>(mut handshake: Handshake, chunks: impl Iterator<Item = &'p [u8]>) {
    let mut buffer = Vec::new();
    for chunk in chunks {
        buffer.extend_from_slice(chunk);
        match handshake.receive(&buffer, &|_| 0, &mut Vec::new()) {
            Ok(progress) => {
                assert_eq!(progress.peer, None, "fuzzed input must not pass authentication");
                buffer.drain(..progress.consumed);
                assert!(buffer.len() < HANDSHAKE_BYTES_MAX, "the handshake buffer must stay bounded");
            }
            Err(error) => {
                return assert!(
                    !matches!(error, HandshakeError::IdInUse { .. }),
                    "unauthenticated input must not cause `IdInUse`, which makes the node exit"
                );
            }
        }
    }
}

/// Reassembles the frames in `chunks`. Returns the complete messages, and the error that stopped the
/// decoding, if any.
fn reassemble_messages<'p>(chunks: impl IntoIterator<Item = &'p [u8]>) -> (Vec<Vec<u8>>, Option<FrameError>) {
    let mut reassembler = Reassembler::new(FrameLimits::default());
    let (mut buffer, mut messages) = (Vec::new(), Vec::new());
    for chunk in chunks {
        buffer.extend_from_slice(chunk);
        loop {
            let (consumed, message) = match reassembler.next(&buffer) {
                Ok(step) => (step.consumed_bytes, step.message.map(|message| message.payload.into_owned())),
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
    let Some((chunk_bytes, bytes)) = input.split_first() else { return };
    let chunks = || bytes.chunks(usize::from(*chunk_bytes).max(1));
    let identity = NodeIdentity {
        cluster_name: "gyre".into(),
        cluster_id: 1,
        node: NodeId(1),
        incarnation: 1,
        instance_id: 1,
        uptime_ms: 1,
        protocol_versions: (1, 1),
    };
    // Derive the secret from the input. With a constant secret and nonce, the correct response to the
    // handshake's challenge could be constant too. The fuzzer sees the operands of every comparison in the
    // code, so it would learn that response and pass authentication.
    let secret = ClusterSecret([b"secret", input].concat());
    assert_never_authenticates(Handshake::accept(&identity, 2, &secret, [1; 32]), chunks());
    assert_never_authenticates(Handshake::dial(&identity, 1, &secret, [1; 32], &mut Vec::new()), chunks());
    assert_eq!(reassemble_messages(chunks()), reassemble_messages([bytes]));
});
