//! Paxos messages between proposers and acceptors, and their encoding. Every message begins with its type, an
//! epoch and a ballot. The diagram lists the types by number, each with the fields that follow the ballot.
//! Integers are little-endian.
//!
//! ```text
//! type: u8 | epoch: u64 | ballot | 1 PREPARE   optional value
//!                                | 2 PROMISE   disk ID: u64 | optional { ballot | value }
//!                                | 3 ACCEPT    value
//!                                | 4 ACCEPTED  disk ID: u64
//!                                | 5 REJECTED  one of: 1 PROMISED ballot, 2 NOT A VOTER, 3 INVALID text
//!                                | 6 EPOCH NOT REACHED
//! ballot = round: u64 | timestamp: u64 | node ID: u64        value = length: u32 | bytes
//! ```

use gyre_storage::{Hlc, Version};

use crate::wire::{Malformed, Reader, put_option, put_text};

/// Maximum size of a proposed value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum length of a rejection reason, in bytes. Longer reasons are truncated.
pub const REASON_BYTES_MAX: usize = 256;

/// A Paxos ballot number. Ballots are totally ordered, first by `round` and then by `stamp`. Every ballot is
/// unique, because `stamp` is a [`Version`], and versions are unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EpochBallot {
    /// When an acceptor rejects a proposal because it has promised a higher ballot, the proposer's next
    /// ballot in this epoch gets a greater round than that ballot. The proposer can thus outbid a node whose
    /// clock was far ahead, without having to use a timestamp that lies in the future.
    pub round: u64,
    /// The time at which the proposal started, and the proposer's node ID.
    pub stamp: Version,
}

/// A value that an acceptor has accepted, with its ballot.
pub type AcceptedValue = (EpochBallot, Vec<u8>);

/// Why an acceptor rejects a ballot. In the error messages, "it" refers to the acceptor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PaxosRejection {
    /// The acceptor has promised a higher ballot.
    #[error("it has promised a higher ballot to node {:016x}", .0.stamp.node)]
    Promised(EpochBallot),
    /// The node has no vote in this epoch: it is not one of the acceptors, or it lost its disk, and thus its
    /// promises, after it became an acceptor.
    #[error("its current disk is not registered as a Paxos acceptor")]
    NotAVoter,
    /// The proposed value failed the acceptor's validation.
    #[error("{0}")]
    Invalid(String),
}

/// A Paxos message for one epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PaxosMessage {
    /// The epoch for which a value is to be decided.
    pub epoch: u64,
    /// The ballot that the message belongs to.
    pub ballot: EpochBallot,
    /// The message body.
    pub body: PaxosBody,
}

/// The body of a [`PaxosMessage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PaxosBody {
    /// Phase 1a: asks the acceptor to promise that it will reject lower ballots, and to report the value that
    /// it last accepted.
    ///
    /// Carries the proposed value for validation, or `None` once the proposer has adopted a previously
    /// accepted value.
    Prepare(Option<Vec<u8>>),
    /// Phase 1b: the acceptor promises to reject lower ballots.
    Promise {
        /// The ID of the acceptor's disk. A node gets a new disk ID each time it loses its data.
        disk_id: u64,
        /// The value that the acceptor last accepted.
        accepted: Option<AcceptedValue>,
    },
    /// Phase 2a: asks the acceptor to accept the value.
    Accept(Vec<u8>),
    /// Phase 2b: the value was accepted.
    Accepted {
        /// The acceptor's disk ID.
        disk_id: u64,
    },
    /// Rejects a `Prepare` or an `Accept`.
    Rejected(PaxosRejection),
    /// The reply to a request for an epoch that the replying node has not reached yet. That node needs the
    /// current topology.
    EpochNotReached,
}

impl EpochBallot {
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        for number in [self.round, self.stamp.hlc.0, self.stamp.node] {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<EpochBallot, Malformed> {
        let (round, hlc, node) = (reader.u64()?, Hlc(reader.u64()?), reader.u64()?);
        Ok(EpochBallot { round, stamp: Version { hlc, node } })
    }
}

impl PaxosRejection {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            PaxosRejection::Promised(ballot) => {
                out.push(1);
                ballot.encode(out);
            }
            PaxosRejection::NotAVoter => out.push(2),
            PaxosRejection::Invalid(reason) => {
                out.push(3);
                let truncated_reason =
                    (0..=REASON_BYTES_MAX).rev().find_map(|end| reason.get(..end.min(reason.len())));
                put_text(out, truncated_reason.unwrap_or_default());
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<PaxosRejection, Malformed> {
        match reader.u8()? {
            1 => EpochBallot::decode(reader).map(PaxosRejection::Promised),
            2 => Ok(PaxosRejection::NotAVoter),
            3 => reader.text(REASON_BYTES_MAX).map(PaxosRejection::Invalid),
            _ => Err(Malformed),
        }
    }
}

impl PaxosMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(match self.body {
            PaxosBody::Prepare(_) => 1,
            PaxosBody::Promise { .. } => 2,
            PaxosBody::Accept(_) => 3,
            PaxosBody::Accepted { .. } => 4,
            PaxosBody::Rejected(_) => 5,
            PaxosBody::EpochNotReached => 6,
        });
        out.extend_from_slice(&self.epoch.to_le_bytes());
        self.ballot.encode(out);
        match &self.body {
            PaxosBody::Prepare(value) => put_option(out, value.as_deref(), put_value),
            PaxosBody::Promise { disk_id, accepted } => {
                out.extend_from_slice(&disk_id.to_le_bytes());
                put_option(out, accepted.as_ref(), put_accepted);
            }
            PaxosBody::Accept(value) => put_value(out, value),
            PaxosBody::Accepted { disk_id } => out.extend_from_slice(&disk_id.to_le_bytes()),
            PaxosBody::Rejected(rejection) => rejection.encode(out),
            PaxosBody::EpochNotReached => {}
        }
    }

    /// Decodes a message that occupies all of `bytes`.
    ///
    /// # Errors
    /// [`Malformed`] if the encoding is invalid or a value is too long.
    pub fn decode(bytes: &[u8]) -> Result<PaxosMessage, Malformed> {
        let reader = &mut Reader::new(bytes);
        let (message_type, epoch, ballot) = (reader.u8()?, reader.u64()?, EpochBallot::decode(reader)?);
        let body = match message_type {
            1 => PaxosBody::Prepare(reader.option(read_value)?),
            2 => PaxosBody::Promise { disk_id: reader.u64()?, accepted: reader.option(read_accepted)? },
            3 => PaxosBody::Accept(read_value(reader)?),
            4 => PaxosBody::Accepted { disk_id: reader.u64()? },
            5 => PaxosBody::Rejected(PaxosRejection::decode(reader)?),
            6 => PaxosBody::EpochNotReached,
            _ => return Err(Malformed),
        };
        reader.expect_end()?;
        Ok(PaxosMessage { epoch, ballot, body })
    }
}

fn put_value(out: &mut Vec<u8>, value: &[u8]) {
    let length = u32::try_from(value.len()).expect("the value size is checked when it is proposed");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(value);
}

fn read_value(reader: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
    let length = usize::try_from(reader.u32()?).map_err(|_| Malformed)?;
    if length > VALUE_BYTES_MAX { Err(Malformed) } else { reader.bytes(length).map(<[u8]>::to_vec) }
}

pub(super) fn put_accepted(out: &mut Vec<u8>, (ballot, value): &AcceptedValue) {
    ballot.encode(out);
    put_value(out, value);
}

pub(super) fn read_accepted(reader: &mut Reader<'_>) -> Result<AcceptedValue, Malformed> {
    Ok((EpochBallot::decode(reader)?, read_value(reader)?))
}
