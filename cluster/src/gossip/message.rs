//! Gossip messages and their encoding. A message carries [`Digest`]s, which summarize what the sender knows
//! about each member, and [`Delta`]s, which contain the state that the receiver lacks.
//!
//! ```text
//! step: u8 = 1 SYN | 2 ACK | 3 ACK2
//! topology: epoch: varint | digest: u64
//! digests: u16 × { id | incarnation, counter, version: varint }
//! deltas: u16 × { id | incarnation, after_version: varint
//!                 | entries: u8 × { kind: u8 | version: varint | length: varint | value } }
//! ```
//! `u16 × { … }` is a `u16` count followed by that many items. Varints are LEB128, and fixed-width integers
//! are little-endian. Each node ID is encoded as the varint of its difference (modulo 2^64) from the previous
//! ID in the message, or from 0 for the first ID. A message lists members mostly in ascending order, so in a
//! large cluster this saves one or two bytes per ID. Entry values are encoded with postcard (see `codec.rs`).

use std::sync::Arc;

use super::entry::{ENTRIES_MAX, GossipEntry, is_within_limits};
use super::node_state::TopologyFingerprint;
use super::peer::{Heartbeat, Peer};
use crate::node::NodeId;
use crate::wire::{Malformed, Reader, put_count, put_varint, varint_bytes};

/// Maximum size of a message, regardless of the cluster size. A digest takes 13 to 15 bytes in a large
/// cluster, so the digests of about 2,300 members fit in a SYN.
pub const MESSAGE_BYTES_MAX: usize = 32 * 1_024;
/// Maximum total size of the digests in an ACK. The rest of the message is reserved for entries.
const ACK_DIGESTS_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 4 * 3;
/// Maximum header size: the step, the topology fingerprint and the two counts.
const HEADER_BYTES_MAX: usize = 1 + 10 + 8 + 2 + 2;
/// Minimum size of a digest, which bounds the number of digests in a message.
const DIGEST_BYTES_MIN: usize = 4;
/// A generous estimate of the number of digests that fit in a message in a large cluster. It is used only to
/// preallocate memory.
const DIGESTS_PER_MESSAGE_ESTIMATE: usize = 2_600;
/// Maximum size of a digest.
pub(super) const DIGEST_BYTES_MAX: usize = 40;

/// The step of the three-way gossip exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
pub enum GossipStep {
    /// The first step, in which the initiator sends its digests.
    Syn = 1,
    /// The reply. It contains the entries that the initiator lacks. It also contains the responder's digest
    /// of a member in two cases: if the responder has a newer heartbeat of that member than the initiator, or
    /// if the responder lacks some of that member's entries.
    Ack = 2,
    /// The final step: the entries that the responder lacks.
    Ack2 = 3,
}

/// A summary of the sender's knowledge of one member. Unlike the digest of a record, it is not a hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    pub id: NodeId,
    /// The member's last heartbeat, or the default value if the sender has received none.
    pub heartbeat: Heartbeat,
    /// The version up to which the sender has all of the member's entries, or 0 for none.
    pub version: u64,
}

/// The entries (versioned items of state) of one member that the receiver lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    pub id: NodeId,
    /// The incarnation in which the member published the entries.
    pub incarnation: u64,
    /// The delta contains every entry of the member that the sender has and whose version is higher than
    /// `after_version`.
    pub after_version: u64,
    /// The entries, sorted by kind.
    pub entries: Arc<[GossipEntry]>,
}

/// One message of a gossip exchange between two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipMessage {
    pub step: GossipStep,
    /// The fingerprint of the sender's topology.
    pub topology_fingerprint: TopologyFingerprint,
    /// The sender's digests of members. The first one describes the sender itself.
    pub digests: Vec<Digest>,
    /// The entries that the receiver lacks.
    pub deltas: Vec<Delta>,
}

impl GossipMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.step as u8);
        put_varint(out, self.topology_fingerprint.epoch);
        out.extend_from_slice(&self.topology_fingerprint.digest.to_le_bytes());
        let mut previous_id = 0u64;
        let mut put_id = |out: &mut Vec<u8>, id: NodeId| {
            put_varint(out, id.0.wrapping_sub(previous_id));
            previous_id = id.0;
        };
        put_count(out, self.digests.len());
        for digest in &self.digests {
            put_id(out, digest.id);
            put_varint(out, digest.heartbeat.incarnation);
            put_varint(out, digest.heartbeat.counter);
            put_varint(out, digest.version);
        }
        put_count(out, self.deltas.len());
        for delta in &self.deltas {
            put_id(out, delta.id);
            put_varint(out, delta.incarnation);
            put_varint(out, delta.after_version);
            out.push(u8::try_from(delta.entries.len()).expect("a node has at most ENTRIES_MAX entries"));
            delta.entries.iter().for_each(|entry| entry.encode(out));
        }
    }

    /// How many bytes [`GossipMessage::encode`] appends.
    pub fn encoded_bytes(&self) -> usize {
        let mut previous_id = NodeId(0);
        let mut bytes = 1 + varint_bytes(self.topology_fingerprint.epoch) + 8 + 2 + 2;
        for digest in &self.digests {
            bytes += digest_bytes(digest, previous_id);
            previous_id = digest.id;
        }
        for delta in &self.deltas {
            bytes += delta_header_bytes(delta, previous_id);
            bytes += delta.entries.iter().map(GossipEntry::encoded_bytes).sum::<usize>();
            previous_id = delta.id;
        }
        bytes
    }

    /// Decodes a message that occupies all of `bytes`.
    ///
    /// # Errors
    /// [`Malformed`] if the encoding is invalid or exceeds [`MESSAGE_BYTES_MAX`].
    pub fn decode(bytes: &[u8]) -> Result<GossipMessage, Malformed> {
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(Malformed);
        }
        let mut reader = Reader::new(bytes);
        let step = GossipStep::from_repr(reader.u8()?.into()).ok_or(Malformed)?;
        let topology_fingerprint = TopologyFingerprint { epoch: reader.varint()?, digest: reader.u64()? };
        let mut previous_id = 0u64;
        let mut id = |reader: &mut Reader<'_>| {
            previous_id = previous_id.wrapping_add(reader.varint()?);
            NodeId::new(previous_id).ok_or(Malformed)
        };
        let digests = reader.list(MESSAGE_BYTES_MAX / DIGEST_BYTES_MIN, |reader| {
            Ok(Digest {
                id: id(reader)?,
                heartbeat: Heartbeat { incarnation: reader.varint()?, counter: reader.varint()? },
                version: reader.varint()?,
            })
        })?;
        let deltas = reader.list(MESSAGE_BYTES_MAX / DIGEST_BYTES_MIN, |reader| {
            let id = id(reader)?;
            let (incarnation, after_version) = (reader.varint()?, reader.varint()?);
            let count = usize::from(reader.u8()?);
            if count > ENTRIES_MAX {
                return Err(Malformed);
            }
            let entries =
                (0..count).map(|_| GossipEntry::decode(reader)).collect::<Result<Arc<[GossipEntry]>, _>>()?;
            let is_valid = is_within_limits(&entries)
                && entries.is_sorted_by(|a, b| a.kind < b.kind)
                && entries.iter().all(|entry| entry.version > after_version);
            if is_valid { Ok(Delta { id, incarnation, after_version, entries }) } else { Err(Malformed) }
        })?;
        reader.expect_end()?;
        Ok(GossipMessage { step, topology_fingerprint, digests, deltas })
    }
}

/// Builds a message within the size limit.
pub(super) struct MessageBuilder {
    message: GossipMessage,
    /// Remaining capacity, in bytes.
    remaining_bytes: usize,
    previous_id: NodeId,
}

impl MessageBuilder {
    /// Creates a builder, and preallocates memory for `expected_digest_count` digests.
    pub(super) fn new(
        step: GossipStep,
        topology_fingerprint: TopologyFingerprint,
        expected_digest_count: usize,
    ) -> MessageBuilder {
        let digests = Vec::with_capacity(expected_digest_count.min(DIGESTS_PER_MESSAGE_ESTIMATE));
        let message = GossipMessage { step, topology_fingerprint, digests, deltas: Vec::new() };
        MessageBuilder {
            message,
            remaining_bytes: MESSAGE_BYTES_MAX - HEADER_BYTES_MAX,
            previous_id: NodeId(0),
        }
    }

    /// Remaining capacity, in bytes.
    pub(super) fn remaining_bytes(&self) -> usize {
        self.remaining_bytes
    }

    /// Adds a digest if it fits, and returns whether it was added.
    pub(super) fn add_digest(&mut self, digest: Digest) -> bool {
        let bytes = digest_bytes(&digest, self.previous_id);
        let reserved_bytes =
            if self.message.step == GossipStep::Syn { 0 } else { MESSAGE_BYTES_MAX - ACK_DIGESTS_BYTES_MAX };
        if bytes + reserved_bytes > self.remaining_bytes {
            return false;
        }
        self.remaining_bytes -= bytes;
        self.previous_id = digest.id;
        self.message.digests.push(digest);
        true
    }

    /// Adds all entries of `peer` above version `after_version` if they fit, and returns whether they were
    /// added.
    pub(super) fn add_delta(&mut self, peer: &Peer, after_version: u64) -> bool {
        let entries = peer.entries.newer_than(after_version);
        let delta = Delta { id: peer.id, incarnation: peer.heartbeat.incarnation, after_version, entries };
        let bytes = delta_header_bytes(&delta, self.previous_id)
            + delta.entries.iter().map(GossipEntry::encoded_bytes).sum::<usize>();
        if bytes > self.remaining_bytes {
            return false;
        }
        self.remaining_bytes -= bytes;
        self.previous_id = delta.id;
        self.message.deltas.push(delta);
        true
    }

    /// Whether any entries were added.
    pub(super) fn has_deltas(&self) -> bool {
        !self.message.deltas.is_empty()
    }

    pub(super) fn finish(self) -> GossipMessage {
        self.message
    }
}

fn id_bytes(id: NodeId, previous_id: NodeId) -> usize {
    varint_bytes(id.0.wrapping_sub(previous_id.0))
}

fn digest_bytes(digest: &Digest, previous_id: NodeId) -> usize {
    let Heartbeat { incarnation, counter } = digest.heartbeat;
    id_bytes(digest.id, previous_id)
        + varint_bytes(incarnation)
        + varint_bytes(counter)
        + varint_bytes(digest.version)
}

/// The size of a delta, excluding its entries.
fn delta_header_bytes(delta: &Delta, previous_id: NodeId) -> usize {
    id_bytes(delta.id, previous_id) + varint_bytes(delta.incarnation) + varint_bytes(delta.after_version) + 1
}
