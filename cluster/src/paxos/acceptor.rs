//! The state of a Paxos acceptor (the ballot that it has promised and the value that it has accepted), and
//! the encoding in which that state is persisted:
//!
//! ```text
//! format version: u8 = 1 | epoch: u64 | promised ballot | optional { accepted ballot | accepted value }
//! ```
//! Ballots and values are encoded as in the Paxos messages.

use super::message::{AcceptedValue, EpochBallot, PaxosRejection, put_accepted, read_accepted};
use crate::wire::{Malformed, Reader, put_option};

const FORMAT_VERSION: u8 = 1;

/// The state of this node's acceptor for one epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AcceptorState {
    pub(super) epoch: u64,
    /// The highest ballot that the acceptor has promised. It rejects all lower ballots.
    promised_ballot: EpochBallot,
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
        let mut out = vec![FORMAT_VERSION];
        out.extend_from_slice(&self.epoch.to_le_bytes());
        self.promised_ballot.encode(&mut out);
        put_option(&mut out, self.accepted_value.as_ref(), put_accepted);
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<AcceptorState, Malformed> {
        let reader = &mut Reader::new(bytes);
        if reader.u8()? != FORMAT_VERSION {
            return Err(Malformed);
        }
        let (epoch, promised_ballot) = (reader.u64()?, EpochBallot::decode(reader)?);
        let state = AcceptorState { epoch, promised_ballot, accepted_value: reader.option(read_accepted)? };
        reader.expect_end()?;
        Ok(state)
    }
}
