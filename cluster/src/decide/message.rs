//! Paxos messages between proposers and acceptors, and their encoding.
//!
//! ```text
//! type: u8 | epoch: u64 | ballot | 1 PREPARE   option of value
//!                                | 2 PROMISE   disk: u64 | option of { ballot | value }
//!                                | 3 ACCEPT    value
//!                                | 4 ACCEPTED  disk: u64
//!                                | 5 REJECTED  1 PROMISED ballot, 2 NO VOTE, 3 INVALID text
//!                                | 6 BEHIND
//! ballot = round, clock, node: u64        value = length: u32 | bytes        little-endian
//! ```

use gyre_storage::{Hlc, Version};

use crate::wire::{Malformed, Reader, put_option, put_text};

/// Maximum size of a proposed value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum length of a rejection reason, in bytes. Longer reasons are truncated.
pub const REASON_BYTES_MAX: usize = 256;

/// A Paxos ballot number. Ballots are totally ordered, and unique because versions are unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ballot {
    /// Greater than the round of every ballot that caused this proposer a rejection in this epoch. A proposer
    /// can thus outbid a clock that was far ahead without issuing a future timestamp itself.
    pub round: u64,
    /// The start time of the ballot, and the proposer's node ID.
    pub stamp: Version,
}

/// A value that an acceptor has accepted, with its ballot.
pub type Accepted = (Ballot, Vec<u8>);

/// Why an acceptor rejects a ballot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The acceptor has promised a higher ballot.
    #[error("it has promised a higher ballot to node {:016x}", .0.stamp.node)]
    Promised(Ballot),
    /// The node's current disk is not the one registered as an acceptor.
    #[error("its current disk is not registered as a Paxos acceptor")]
    NoVote,
    /// The proposed value failed the acceptor's validation.
    #[error("{0}")]
    Untrue(String),
}

/// A Paxos message for one epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecideMessage {
    /// The epoch that the sender is trying to decide.
    pub epoch: u64,
    /// The ballot that the message belongs to.
    pub ballot: Ballot,
    /// The message body.
    pub content: Content,
}

/// The body of a [`DecideMessage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// Phase 1a: requests a promise to reject lower ballots, and the last accepted value.
    ///
    /// Carries the proposed value for validation, or `None` once the proposer has adopted a previously
    /// accepted value.
    Prepare(Option<Vec<u8>>),
    /// Phase 1b: the promise.
    Promise {
        /// The acceptor's disk ID.
        disk: u64,
        /// The value that the acceptor last accepted.
        accepted: Option<Accepted>,
    },
    /// Phase 2a: requests that the value be accepted.
    Accept(Vec<u8>),
    /// Phase 2b: the value was accepted.
    Accepted {
        /// The acceptor's disk ID.
        disk: u64,
    },
    /// Rejects a `Prepare` or an `Accept`.
    Refused(Refusal),
    /// The sender has not reached the request's epoch, and needs the decided topology.
    Behind,
}

impl Ballot {
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        for number in [self.round, self.stamp.hlc.0, self.stamp.node] {
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Ballot, Malformed> {
        let (round, hlc, node) = (reader.u64()?, Hlc(reader.u64()?), reader.u64()?);
        Ok(Ballot { round, stamp: Version { hlc, node } })
    }
}

impl Refusal {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Refusal::Promised(ballot) => {
                out.push(1);
                ballot.encode(out);
            }
            Refusal::NoVote => out.push(2),
            Refusal::Untrue(reason) => {
                out.push(3);
                let cut = (0..=REASON_BYTES_MAX).rev().find_map(|end| reason.get(..end.min(reason.len())));
                put_text(out, cut.unwrap_or_default());
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Refusal, Malformed> {
        match reader.u8()? {
            1 => Ballot::decode(reader).map(Refusal::Promised),
            2 => Ok(Refusal::NoVote),
            3 => reader.text(REASON_BYTES_MAX).map(Refusal::Untrue),
            _ => Err(Malformed),
        }
    }
}

impl DecideMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(match self.content {
            Content::Prepare(_) => 1,
            Content::Promise { .. } => 2,
            Content::Accept(_) => 3,
            Content::Accepted { .. } => 4,
            Content::Refused(_) => 5,
            Content::Behind => 6,
        });
        out.extend_from_slice(&self.epoch.to_le_bytes());
        self.ballot.encode(out);
        match &self.content {
            Content::Prepare(value) => put_option(out, value.as_deref(), put_value),
            Content::Promise { disk, accepted } => {
                out.extend_from_slice(&disk.to_le_bytes());
                put_option(out, accepted.as_ref(), put_accepted);
            }
            Content::Accept(value) => put_value(out, value),
            Content::Accepted { disk } => out.extend_from_slice(&disk.to_le_bytes()),
            Content::Refused(refusal) => refusal.encode(out),
            Content::Behind => {}
        }
    }

    /// Decodes a message that occupies all of `bytes`.
    ///
    /// # Errors
    /// [`Malformed`] if the encoding is invalid or a value is too long.
    pub fn decode(bytes: &[u8]) -> Result<DecideMessage, Malformed> {
        let reader = &mut Reader::new(bytes);
        let (number, epoch, ballot) = (reader.u8()?, reader.u64()?, Ballot::decode(reader)?);
        let content = match number {
            1 => Content::Prepare(reader.option(value)?),
            2 => Content::Promise { disk: reader.u64()?, accepted: reader.option(accepted)? },
            3 => Content::Accept(value(reader)?),
            4 => Content::Accepted { disk: reader.u64()? },
            5 => Content::Refused(Refusal::decode(reader)?),
            6 => Content::Behind,
            _ => return Err(Malformed),
        };
        reader.end()?;
        Ok(DecideMessage { epoch, ballot, content })
    }
}

fn put_value(out: &mut Vec<u8>, value: &[u8]) {
    let length = u32::try_from(value.len()).expect("the value size is checked when it is proposed");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(value);
}

fn value(reader: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
    let length = usize::try_from(reader.u32()?).map_err(|_| Malformed)?;
    if length > VALUE_BYTES_MAX { Err(Malformed) } else { reader.bytes(length).map(<[u8]>::to_vec) }
}

pub(super) fn put_accepted(out: &mut Vec<u8>, (ballot, value): &Accepted) {
    ballot.encode(out);
    put_value(out, value);
}

pub(super) fn accepted(reader: &mut Reader<'_>) -> Result<Accepted, Malformed> {
    Ok((Ballot::decode(reader)?, value(reader)?))
}
