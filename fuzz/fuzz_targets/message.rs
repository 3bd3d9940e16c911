//! Fuzzes peer messages and their nested payloads. Whatever decodes must re-encode to valid bytes, and so
//! must merged topologies.
#![no_main]

use gyre_cluster::channels::{Answer, Step};
use gyre_cluster::decide::DecideMessage;
use gyre_cluster::forming::FormingMessage;
use gyre_cluster::gossip::GossipMessage;
use gyre_cluster::message::Message;
use gyre_cluster::purge::PurgeMessage;
use gyre_cluster::repair::RepairMessage;
use gyre_cluster::topology::Topology;
use gyre_cluster::transaction;
use libfuzzer_sys::fuzz_target;

/// Asserts that, if `bytes` decode, the re-encoded result also decodes.
macro_rules! passes_on {
    ($bytes:expr, $decode:expr, $encode:expr) => {
        if let Ok(read) = $decode($bytes) {
            assert!($decode(&$encode(&read)).is_ok(), "{read:?}");
        }
    };
}

fn appended<T>(encode: fn(&T, &mut Vec<u8>)) -> impl Fn(&T) -> Vec<u8> {
    move |message| {
        let mut out = Vec::new();
        encode(message, &mut out);
        out
    }
}

fn merge(ours: &mut Option<Topology>, bytes: &[u8]) {
    let Ok(theirs) = Topology::decode(bytes) else { return };
    let ours = ours.get_or_insert_with(|| theirs.clone());
    if ours.merge(&theirs).is_ok() {
        assert!(Topology::decode(&ours.encode()).is_ok(), "a node can read the document that it has saved");
    }
}

fuzz_target!(|input: &[u8]| {
    let mut topology = None;
    for bytes in gyre_fuzz::parts(input).take(2) {
        passes_on!(bytes, Message::decode, appended(Message::encode));
        match Message::decode(bytes) {
            Ok(Message::Forming { bytes }) => {
                passes_on!(bytes, FormingMessage::decode, appended(FormingMessage::encode))
            }
            Ok(Message::Gossip { bytes }) => {
                passes_on!(bytes, GossipMessage::decode, appended(GossipMessage::encode))
            }
            Ok(Message::Decide { bytes }) => {
                passes_on!(bytes, DecideMessage::decode, appended(DecideMessage::encode))
            }
            Ok(Message::Exchange { bytes }) => {
                passes_on!(bytes, RepairMessage::decode, appended(RepairMessage::encode))
            }
            Ok(Message::Purge { bytes }) => passes_on!(bytes, PurgeMessage::decode, PurgeMessage::encode),
            Ok(Message::Channels { bytes, .. }) => passes_on!(bytes, Step::decode, Step::encode),
            Ok(Message::Told { bytes, .. }) => passes_on!(bytes, Answer::decode, Answer::encode),
            Ok(Message::Prepare { bytes, .. }) => passes_on!(bytes, transaction::Intent::decode, transaction::Intent::encode),
            Ok(Message::Topology { bytes }) => merge(&mut topology, bytes),
            _ => {}
        }
    }
});
