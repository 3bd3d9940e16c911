//! The state of a Paxos acceptor (the ballot that it has promised and the value that it has accepted), and
//! the encoding in which that state is persisted.

use serde::{Deserialize, Serialize};

use super::message::{AcceptedValue, EpochBallot, PaxosRejection, read_accepted};
use crate::codec;
use crate::wire::Malformed;

const FORMAT_VERSION: u8 = 2;

/// The state of this node's acceptor for one epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AcceptorState {
    pub(super) epoch: u64,
    /// The highest ballot that the acceptor has promised. It rejects all lower ballots.
    promised_ballot: EpochBallot,
    #[serde(deserialize_with = "read_accepted")]
    accepted_value: Option<AcceptedValue>,
}

impl AcceptorState {
    pub(super) fn new(epoch: u64) -> AcceptorState {
        AcceptorState { epoch, ..AcceptorState::default() }
    }

    /// Promises `ballot`, and returns the value that this acceptor has previously accepted, if any.
    ///
    /// The proposed `value` is validated only if this acceptor has not accepted a value yet. If this acceptor
    /// has accepted a value, validation is pointless, because the proposer will not use `value`. Paxos then
    /// requires the proposer to adopt either this acceptor's value, or a value that another acceptor has
    /// accepted in a higher ballot.
    pub(super) fn promise(
        &mut self,
        ballot: EpochBallot,
        value: Option<&[u8]>,
        validate: &dyn Fn(&[u8]) -> Result<(), String>,
    ) -> Result<Option<AcceptedValue>, PaxosRejection> {
        self.check_ballot(ballot)?;
        if let (Some(value), None) = (value, &self.accepted_value) {
            validate(value).map_err(PaxosRejection::Invalid)?;
        }
        self.promised_ballot = ballot;
        Ok(self.accepted_value.clone())
    }

    pub(super) fn accept(&mut self, ballot: EpochBallot, value: Vec<u8>) -> Result<(), PaxosRejection> {
        self.check_ballot(ballot)?;
        self.promised_ballot = ballot;
        self.accepted_value = Some((ballot, value));
        Ok(())
    }

    /// Rejects a ballot that is lower than the promised one. An equal ballot is allowed, because an `Accept`
    /// carries the same ballot as the `Prepare` that preceded it, and because messages can be duplicated.
    fn check_ballot(&self, ballot: EpochBallot) -> Result<(), PaxosRejection> {
        if ballot < self.promised_ballot {
            Err(PaxosRejection::Promised(self.promised_ballot))
        } else {
            Ok(())
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        codec::encode(&(FORMAT_VERSION, self))
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<AcceptorState, Malformed> {
        codec::decode_record(FORMAT_VERSION, bytes)
    }
}
