//! Fuzzes peer messages and their nested payloads. Every message that can be decoded is encoded again, and
//! the new bytes must be decodable too. The same check applies to the result of merging two topologies.
#![no_main]

use gyre_cluster::bootstrap::BootstrapMessage;
use gyre_cluster::gossip::GossipMessage;
use gyre_cluster::message::Message;
use gyre_cluster::paxos::PaxosMessage;
use gyre_cluster::pubsub::{PubSubMessage, PubSubResponse};
use gyre_cluster::repair::RepairMessage;
use gyre_cluster::tombstone_gc::GcMessage;
use gyre_cluster::topology::Topology;
use gyre_cluster::transaction;
use libfuzzer_sys::fuzz_target;

/// If `$bytes` can be decoded, encodes the decoded value, and asserts that the new bytes can be decoded too.
macro_rules! assert_reencodes {
    ($bytes:expr, $decode:expr, $encode:expr) => {
        if let Ok(decoded) = $decode($bytes) {
            assert!($decode(&$encode(&decoded)).is_ok(), "{decoded:?}");
        }
    };
}

/// Turns `encode`, which appends to a buffer, into a function that returns the encoded bytes.
fn returning_bytes<T>(encode: fn(&T, &mut Vec<u8>)) -> impl Fn(&T) -> Vec<u8> {
    move |message| {
        let mut out = Vec::new();
        encode(message, &mut out);
        out
    }
}

/// If `bytes` hold a valid topology, merges that topology into `local`, and asserts that the result can be
/// encoded and decoded again.
fn merge_and_check_topology(local: &mut Option<Topology>, bytes: &[u8]) {
    let Ok(remote) = Topology::decode(bytes) else { return };
    let local = local.get_or_insert_with(|| remote.clone());
    if local.merge(&remote).is_ok() {
        assert!(Topology::decode(&local.encode()).is_ok(), "a merged topology must decode");
    }
}

fuzz_target!(|input: &[u8]| {
    let mut topology = None;
    for bytes in gyre_fuzz::parts(input).take(2) {
        assert_reencodes!(bytes, Message::decode, returning_bytes(Message::encode));
        match Message::decode(bytes) {
            Ok(Message::Bootstrap { bytes }) => {
                assert_reencodes!(bytes, BootstrapMessage::decode, returning_bytes(BootstrapMessage::encode))
            }
            Ok(Message::Gossip { bytes }) => {
                assert_reencodes!(bytes, GossipMessage::decode, returning_bytes(GossipMessage::encode))
            }
            Ok(Message::RingPaxos { bytes }) => {
                assert_reencodes!(bytes, PaxosMessage::decode, returning_bytes(PaxosMessage::encode))
            }
            Ok(Message::AntiEntropy { bytes }) => {
                assert_reencodes!(bytes, RepairMessage::decode, returning_bytes(RepairMessage::encode))
            }
            Ok(Message::TombstoneGc { bytes }) => {
                assert_reencodes!(bytes, GcMessage::decode, GcMessage::encode)
            }
            Ok(Message::Rpc { bytes, .. }) => {
                assert_reencodes!(bytes, PubSubMessage::decode, PubSubMessage::encode)
            }
            Ok(Message::RpcReply { bytes, .. }) => {
                assert_reencodes!(bytes, PubSubResponse::decode, PubSubResponse::encode)
            }
            Ok(Message::Prepare { bytes, .. }) => {
                assert_reencodes!(bytes, transaction::Intent::decode, transaction::Intent::encode)
            }
            Ok(Message::Topology { bytes }) => merge_and_check_topology(&mut topology, bytes),
            _ => {}
        }
    }
});
