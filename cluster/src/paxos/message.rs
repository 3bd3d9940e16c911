//! Paxos messages between proposers and acceptors, and their encoding.

use gyre_storage::Version;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::codec::{self, List};
use crate::wire::Malformed;

/// Maximum size of a proposed value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum length of a rejection reason, in bytes. Longer reasons are truncated.
pub const REASON_BYTES_MAX: usize = 256;

/// A Paxos ballot number. Ballots are totally ordered, first by `round` and then by `stamp`. Every ballot is
/// unique, because `stamp` is a [`Version`], and versions are unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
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
    #[serde(serialize_with = "write_reason", deserialize_with = "codec::text::<REASON_BYTES_MAX, _>")]
    Invalid(String),
}

/// A Paxos message for one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PaxosMessage {
    /// The epoch for which a value is to be decided.
    pub epoch: u64,
    /// The ballot that the message belongs to.
    pub ballot: EpochBallot,
    /// The message body.
    pub body: PaxosBody,
}

/// The body of a [`PaxosMessage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PaxosBody {
    /// Phase 1a: asks the acceptor to promise that it will reject lower ballots, and to report the value that
    /// it last accepted.
    ///
    /// Carries the proposed value for validation, or `None` once the proposer has adopted a previously
    /// accepted value.
    #[serde(deserialize_with = "read_proposed")]
    Prepare(Option<Vec<u8>>),
    /// Phase 1b: the acceptor promises to reject lower ballots.
    Promise {
        /// The ID of the acceptor's disk. A node gets a new disk ID each time it loses its data.
        disk_id: u64,
        /// The value that the acceptor last accepted.
        #[serde(deserialize_with = "read_accepted")]
        accepted: Option<AcceptedValue>,
    },
    /// Phase 2a: asks the acceptor to accept the value.
    #[serde(deserialize_with = "codec::list::<VALUE_BYTES_MAX, _, _>")]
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

impl PaxosMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        codec::append(self, out);
    }

    /// Decodes a message that occupies all of `bytes`.
    ///
    /// # Errors
    /// [`Malformed`] if the encoding is invalid or a value is too long.
    pub fn decode(bytes: &[u8]) -> Result<PaxosMessage, Malformed> {
        codec::decode(bytes)
    }
}

fn write_reason<S: Serializer>(reason: &str, output: S) -> Result<S::Ok, S::Error> {
    output.serialize_str(&reason[..reason.floor_char_boundary(REASON_BYTES_MAX)])
}

fn read_proposed<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Vec<u8>>, D::Error> {
    Ok(Option::<List<u8, VALUE_BYTES_MAX>>::deserialize(input)?.map(|value| value.0))
}

pub(super) fn read_accepted<'de, D: Deserializer<'de>>(input: D) -> Result<Option<AcceptedValue>, D::Error> {
    let accepted = Option::<(EpochBallot, List<u8, VALUE_BYTES_MAX>)>::deserialize(input)?;
    Ok(accepted.map(|(ballot, value)| (ballot, value.0)))
}
