//! The encoding of intents, transaction records and Paxos messages. It is used both between nodes and on
//! disk, in the *transaction log* (the store's `transactions` column family).
//!
//! In the layout below, `|` separates consecutive fields, `{ x }` is any number of `x`, and `option of x` is
//! either the byte 0, or the byte 1 followed by `x`. `members` ([`TransactionMembers`]) lists the nodes that
//! take part in the commit. A `part` ([`TransactionPart`]) describes what the transaction reads and writes
//! for one key, and its field `rows` is an encoded [`Record`]. `state` is the encoding of a
//! [`TransactionRecord`], which is a node's Paxos state for the transaction.
//!
//! ```text
//! intent  = id: hlc u64, node u64 | started_at u64 | is_strict u8 | option of members | { part }
//! members = slot u16 | epoch u64 | timeout_extension_ms u32
//!           | acceptors: count u16, { node u64 } | nodes: count u16, { node u64 }
//! part    = database u8 | validation | key: length varint, bytes
//!           | read_digest u64 | rows: length varint, bytes | option of bulk
//! bulk    = first chunk u32 | end of chunks u32 | oldest timestamp u64
//! validation = 0 (none), 1 (digest), or 2 (and an observed expiry) or 3 (and a renewed one) | expiry u64
//! state   = promised: ballot | option of vote | option of decision u8
//! vote    = ballot | decision u8
//! ballot  = round u32 | node u64
//! ```

use gyre_storage::{Hlc, KeyRef, Record, SLOTS, UnixMillis};

use super::dependencies::Dependencies;
use super::intent::{BulkPart, ExpiryAccess};
use super::paxos::{Ballot, Decision, PaxosReply, PaxosRequest, TransactionRecord, Vote};
use super::{Intent, TransactionId, TransactionMembers, TransactionPart};
use crate::key::KeyBuf;
use crate::level::QuorumMode;
use crate::node::NodeId;
use crate::ring::PREFERENCE_LIST_LEN_MAX;
use crate::wire::{Malformed, Reader, put_count, put_length_prefixed, put_option, put_u64, put_version};

/// An initial buffer capacity that is enough for a short key and value.
const TYPICAL_PART_BYTES: usize = 128;

impl Intent {
    /// Encodes the intent for a [`Message::Prepare`](crate::message::Message::Prepare) and for the
    /// transaction log.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(self.parts.iter())
    }

    /// Like [`Intent::encode`], but encodes the given `parts` instead of `self.parts`.
    pub(crate) fn encode_with<'a>(&self, parts: impl Iterator<Item = &'a TransactionPart>) -> Vec<u8> {
        let mut out = Vec::with_capacity(TYPICAL_PART_BYTES * (parts.size_hint().0 + 2));
        put_version(&mut out, self.id.0);
        put_u64(&mut out, self.started_at.0);
        out.push(u8::from(self.quorum_mode == QuorumMode::Strict));
        put_option(&mut out, self.members.as_ref(), |out, members| members.put(out));
        for part in parts {
            out.push(part.key().db);
            match part.expiry.filter(|_| part.needs_validation) {
                None => out.push(u8::from(part.needs_validation)),
                Some(ExpiryAccess::Observed(expiry)) => put_u64(put_tag(&mut out, 2), expiry.0),
                Some(ExpiryAccess::Renewed(expiry)) => put_u64(put_tag(&mut out, 3), expiry.0),
            }
            put_length_prefixed(&mut out, part.key().key);
            out.extend_from_slice(&part.read_digest.to_le_bytes());
            put_option(&mut out, part.is_shipped.then_some(&part.dependencies), |out, dependencies| {
                dependencies.put(out);
            });
            put_length_prefixed(&mut out, part.rows.encoded());
            put_option(&mut out, part.bulk.as_ref(), |out, bulk| {
                out.extend_from_slice(
                    [bulk.chunks.start, bulk.chunks.end].map(u32::to_le_bytes).as_flattened(),
                );
                put_u64(out, bulk.oldest_timestamp.0);
            });
        }
        out
    }

    /// The inverse of [`Intent::encode`].
    ///
    /// # Errors
    /// [`Malformed`] if `bytes` are not an encoded intent.
    pub fn decode(bytes: &[u8]) -> Result<Intent, Malformed> {
        let mut reader = Reader::new(bytes);
        let id = TransactionId(reader.version()?);
        let started_at = Hlc(reader.u64()?);
        let quorum_mode = if reader.bool()? { QuorumMode::Strict } else { QuorumMode::Sloppy };
        let members = reader.option(TransactionMembers::read)?;
        let mut parts = Vec::new();
        // No count precedes the parts, so read parts until no bytes remain.
        while reader.expect_end().is_err() {
            let db = reader.u8()?;
            let (needs_validation, expiry) = match reader.u8()? {
                0 => (false, None),
                1 => (true, None),
                2 => (true, Some(ExpiryAccess::Observed(UnixMillis(reader.u64()?)))),
                3 => (true, Some(ExpiryAccess::Renewed(UnixMillis(reader.u64()?)))),
                _ => return Err(Malformed),
            };
            let (key, read_digest) = (KeyBuf::of(KeyRef::new(db, reader.length_prefixed()?)), reader.u64()?);
            let dependencies = reader.option(Dependencies::read)?;
            let (is_shipped, dependencies) = (dependencies.is_some(), dependencies.unwrap_or_default());
            let rows = Record::decode(reader.length_prefixed()?).map_err(|_| Malformed)?;
            let bulk = reader.option(|reader| {
                let (chunks, oldest_timestamp) = (reader.u32()?..reader.u32()?, Hlc(reader.u64()?));
                Ok(Box::new(BulkPart { chunks, oldest_timestamp, unstaged: Vec::new() }))
            })?;
            parts.push(TransactionPart {
                key,
                read_digest,
                dependencies,
                is_shipped,
                rows,
                needs_validation,
                bulk,
                expiry,
            });
        }
        Ok(Intent { id, started_at, quorum_mode, members, parts })
    }
}

impl TransactionMembers {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.slot.to_le_bytes());
        out.extend_from_slice(&self.epoch.to_le_bytes());
        out.extend_from_slice(&self.timeout_extension_ms.to_le_bytes());
        for nodes in [&self.acceptors, &self.nodes] {
            put_count(out, nodes.len());
            nodes.iter().for_each(|node| out.extend_from_slice(&node.0.to_le_bytes()));
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<TransactionMembers, Malformed> {
        let (slot, epoch, timeout_extension_ms) = (reader.u16()?, reader.u64()?, reader.u32()?);
        let acceptors = reader.list(PREFERENCE_LIST_LEN_MAX, |reader| reader.u64().map(NodeId))?;
        let nodes = reader.list(usize::from(u16::MAX), |reader| reader.u64().map(NodeId))?;
        if slot >= SLOTS || acceptors.is_empty() {
            return Err(Malformed);
        }
        Ok(TransactionMembers { acceptors, nodes, slot, epoch, timeout_extension_ms })
    }
}

impl TransactionRecord {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_ballot(out, self.promised);
        put_option(out, self.accepted, put_vote);
        put_option(out, self.decision, put_decision);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<TransactionRecord, Malformed> {
        let (promised, accepted) = (read_ballot(reader)?, reader.option(read_vote)?);
        Ok(TransactionRecord { promised, accepted, decision: reader.option(read_decision)? })
    }
}

impl PaxosRequest {
    pub(crate) fn put(self, out: &mut Vec<u8>) {
        match self {
            PaxosRequest::AcceptCommit { is_decisive } => out.extend([0, u8::from(is_decisive)]),
            PaxosRequest::RequestPromise(ballot) => put_ballot(put_tag(out, 1), ballot),
            PaxosRequest::Accept(vote) => put_vote(put_tag(out, 2), vote),
            PaxosRequest::Decide(decision) => put_decision(put_tag(out, 3), decision),
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<PaxosRequest, Malformed> {
        match reader.u8()? {
            0 => Ok(PaxosRequest::AcceptCommit { is_decisive: reader.bool()? }),
            1 => read_ballot(reader).map(PaxosRequest::RequestPromise),
            2 => read_vote(reader).map(PaxosRequest::Accept),
            3 => read_decision(reader).map(PaxosRequest::Decide),
            _ => Err(Malformed),
        }
    }
}

impl PaxosReply {
    pub(crate) fn put(self, out: &mut Vec<u8>) {
        match self {
            PaxosReply::Promised { ballot, accepted } => {
                put_ballot(put_tag(out, 0), ballot);
                put_option(out, accepted, put_vote);
            }
            PaxosReply::Accepted(ballot) => put_ballot(put_tag(out, 1), ballot),
            PaxosReply::Rejected(ballot) => put_ballot(put_tag(out, 2), ballot),
            PaxosReply::Decided(decision) => put_decision(put_tag(out, 3), decision),
            PaxosReply::Abstained => out.push(4),
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<PaxosReply, Malformed> {
        match reader.u8()? {
            0 => {
                Ok(PaxosReply::Promised { ballot: read_ballot(reader)?, accepted: reader.option(read_vote)? })
            }
            1 => read_ballot(reader).map(PaxosReply::Accepted),
            2 => read_ballot(reader).map(PaxosReply::Rejected),
            3 => read_decision(reader).map(PaxosReply::Decided),
            4 => Ok(PaxosReply::Abstained),
            _ => Err(Malformed),
        }
    }
}

/// Appends `tag`, the byte that identifies an enum variant, and returns `out` for appending the fields.
fn put_tag(out: &mut Vec<u8>, tag: u8) -> &mut Vec<u8> {
    out.push(tag);
    out
}

fn put_ballot(out: &mut Vec<u8>, ballot: Ballot) {
    out.extend_from_slice(&ballot.round.to_le_bytes());
    out.extend_from_slice(&ballot.node.to_le_bytes());
}

fn read_ballot(reader: &mut Reader<'_>) -> Result<Ballot, Malformed> {
    Ok(Ballot { round: reader.u32()?, node: reader.u64()? })
}

fn put_decision(out: &mut Vec<u8>, decision: Decision) {
    out.push(u8::from(decision == Decision::Commit));
}

fn read_decision(reader: &mut Reader<'_>) -> Result<Decision, Malformed> {
    Ok(if reader.bool()? { Decision::Commit } else { Decision::Abort })
}

fn put_vote(out: &mut Vec<u8>, vote: Vote) {
    put_ballot(out, vote.ballot);
    put_decision(out, vote.decision);
}

fn read_vote(reader: &mut Reader<'_>) -> Result<Vote, Malformed> {
    Ok(Vote { ballot: read_ballot(reader)?, decision: read_decision(reader)? })
}

#[cfg(test)]
mod tests {
    use gyre_storage::Version;
    use proptest::prelude::*;

    use super::*;

    fn part() -> impl Strategy<Value = TransactionPart> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..20);
        (any::<(u8, u64, bool)>(), bytes(), prop::option::of(bytes())).prop_map(
            |((db, read_digest, needs_validation), key, value)| {
                let version = Version { hlc: Hlc(read_digest / 2 + 1), node: 1 };
                let rows =
                    value.map_or(Record::ABSENT, |value| Record::from_register(version, None, Some(&value)));
                TransactionPart {
                    is_shipped: false,
                    dependencies: Dependencies::NONE,
                    key: KeyBuf::of(KeyRef::new(db, &key)),
                    read_digest,
                    rows,
                    needs_validation,
                    expiry: match db % 3 {
                        0 if needs_validation => Some(ExpiryAccess::Observed(UnixMillis(read_digest))),
                        1 if needs_validation => Some(ExpiryAccess::Renewed(UnixMillis(read_digest))),
                        _ => None,
                    },
                    bulk: (db % 2 == 0).then(|| {
                        Box::new(BulkPart {
                            chunks: 1..db.into(),
                            oldest_timestamp: version.hlc,
                            unstaged: Vec::new(),
                        })
                    }),
                }
            },
        )
    }

    fn members() -> impl Strategy<Value = TransactionMembers> {
        let nodes = || prop::collection::vec(any::<u64>().prop_map(NodeId), 1..=PREFERENCE_LIST_LEN_MAX);
        (nodes(), nodes(), 0..SLOTS, any::<(u64, u32)>()).prop_map(
            |(acceptors, nodes, slot, (epoch, timeout_extension_ms))| TransactionMembers {
                acceptors,
                nodes,
                slot,
                epoch,
                timeout_extension_ms,
            },
        )
    }

    proptest! {
        #[test]
        fn intents_round_trip_and_decoding_corrupt_bytes_never_panics(
            parts in prop::collection::vec(part(), 0..5),
            members in prop::option::of(members()),
            truncate_at in any::<prop::sample::Index>(),
            corruption in any::<(prop::sample::Index, u8)>(),
        ) {
            let id = TransactionId(Version { hlc: Hlc(7), node: 3 });
            let intent = Intent { id, started_at: Hlc(5), quorum_mode: QuorumMode::Strict, members, parts };
            let mut bytes = intent.encode();
            prop_assert_eq!(Intent::decode(&bytes), Ok(intent));
            let _ = Intent::decode(&bytes[..truncate_at.index(bytes.len())]);
            let at = corruption.0.index(bytes.len());
            bytes[at] ^= corruption.1;
            let _ = Intent::decode(&bytes);
        }
    }
}
