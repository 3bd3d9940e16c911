//! The Paxos acceptor: the promised ballot and accepted value of one disk, and their persistent encoding.
//!
//! ```text
//! format: u8 = 1 | epoch: u64 | promised: ballot | accepted: option of { ballot | value }        as in the messages
//! ```

use super::message::{Accepted, Ballot, Refusal, accepted, put_accepted};
use crate::wire::{Malformed, Reader, put_option};

const FORMAT: u8 = 1;

/// The acceptor state of one disk for one epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Vote {
    pub(super) epoch: u64,
    /// The acceptor rejects all lower ballots.
    promised: Ballot,
    accepted: Option<Accepted>,
}

impl Vote {
    pub(super) fn on(epoch: u64) -> Vote {
        Vote { epoch, ..Vote::default() }
    }

    /// Promises `ballot` and returns the previously accepted value.
    ///
    /// Validation is skipped if there is such a value, because the proposer will have to adopt it or one
    /// accepted later.
    pub(super) fn promise(
        &mut self,
        ballot: Ballot,
        value: Option<&[u8]>,
        judge: &dyn Fn(&[u8]) -> Result<(), String>,
    ) -> Result<Option<Accepted>, Refusal> {
        self.check(ballot)?;
        if let (Some(value), None) = (value, &self.accepted) {
            judge(value).map_err(Refusal::Untrue)?;
        }
        self.promised = ballot;
        Ok(self.accepted.clone())
    }

    pub(super) fn accept(&mut self, ballot: Ballot, value: Vec<u8>) -> Result<(), Refusal> {
        self.check(ballot)?;
        self.promised = ballot;
        self.accepted = Some((ballot, value));
        Ok(())
    }

    /// An equal ballot passes, because messages can be duplicated.
    fn check(&self, ballot: Ballot) -> Result<(), Refusal> {
        if ballot < self.promised { Err(Refusal::Promised(self.promised)) } else { Ok(()) }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        out.extend_from_slice(&self.epoch.to_le_bytes());
        self.promised.encode(&mut out);
        put_option(&mut out, self.accepted.as_ref(), put_accepted);
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Vote, Malformed> {
        let reader = &mut Reader::new(bytes);
        if reader.u8()? != FORMAT {
            return Err(Malformed);
        }
        let (epoch, promised) = (reader.u64()?, Ballot::decode(reader)?);
        let vote = Vote { epoch, promised, accepted: reader.option(accepted)? };
        reader.end()?;
        Ok(vote)
    }
}
