//! A node's incarnation history, stored in its data directory to detect stale copies of the directory.
//!
//! Each process start gets an *incarnation* number, which exceeds the previous one by a random step. Two
//! copies of one directory are therefore very unlikely to start with the same incarnation. Peers remember a
//! node's latest incarnation and send it in every [handshake](crate::handshake).
//!
//! If a directory's history lacks the incarnation that a peer reports, the directory is stale: another
//! process, possibly on another machine, has run as this node, and may have acknowledged writes that this
//! directory lacks. The node then continues under a higher incarnation, and serves no reads from its own
//! store until anti-entropy has completed.
//!
//! On disk, the history is an ascending sequence of at most [`INCARNATIONS_MAX`] big-endian `u64` values.

use crate::wire::Malformed;

/// Maximum number of incarnations in a history. If a peer reports an incarnation that is older than the whole
/// history, that incarnation counts as known, so the directory is not considered stale. The peer has simply
/// had no contact with this node since before the oldest recorded start.
pub const INCARNATIONS_MAX: usize = 1_024;

/// The incarnations that a data directory has recorded, in ascending order. The last one belongs to the
/// running process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IncarnationHistory(Vec<u64>);

impl IncarnationHistory {
    /// The latest incarnation, or 0 before the first start.
    pub fn current(&self) -> u64 {
        self.0.last().copied().unwrap_or_default()
    }

    /// Whether `incarnation` is in the history, or older than every incarnation in the history. Zero means
    /// "none" and is always known.
    pub fn knows(&self, incarnation: u64) -> bool {
        self.0.first().is_none_or(|first| incarnation < *first) || self.0.binary_search(&incarnation).is_ok()
    }

    /// Records a new process start. The incarnation increases by `random_step` plus one. `random_step` must
    /// be a newly generated random number.
    pub fn record_start(&mut self, random_step: u32) {
        self.0.push(next_incarnation(self.current(), random_step));
        let excess = self.0.len().saturating_sub(INCARNATIONS_MAX);
        self.0.drain(..excess);
    }

    /// Switches to an incarnation higher than both the current one and `unknown_incarnation`, which a peer
    /// has reported but which is not in the history. The old history is no longer needed and is discarded,
    /// because anti-entropy will verify all of the node's data.
    pub fn advance_past(&mut self, unknown_incarnation: u64, random_step: u32) {
        self.0 = vec![next_incarnation(self.current().max(unknown_incarnation), random_step)];
    }

    /// Encodes the history for disk.
    pub fn encode(&self) -> Vec<u8> {
        self.0.iter().flat_map(|incarnation| incarnation.to_be_bytes()).collect()
    }

    /// Decodes a history that occupies all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<IncarnationHistory, Malformed> {
        let (numbers, trailing_bytes) = bytes.as_chunks::<8>();
        let incarnations: Vec<u64> = numbers.iter().map(|number| u64::from_be_bytes(*number)).collect();
        let is_valid = trailing_bytes.is_empty()
            && incarnations.is_sorted_by(|a, b| a < b)
            && incarnations.len() <= INCARNATIONS_MAX;
        is_valid.then_some(IncarnationHistory(incarnations)).ok_or(Malformed)
    }
}

fn next_incarnation(incarnation: u64, random_step: u32) -> u64 {
    incarnation.saturating_add(1).saturating_add(u64::from(random_step))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history_after(start_count: u32) -> IncarnationHistory {
        let mut history = IncarnationHistory::default();
        (0..start_count).for_each(|random_step| history.record_start(random_step));
        history
    }

    #[test]
    fn a_history_contains_its_own_incarnations_but_not_those_added_to_a_copy() {
        let mut original = history_after(3);
        let mut copy = original.clone();
        let previous_incarnation = original.current();
        original.record_start(500);
        copy.record_start(70);
        copy.record_start(900);
        assert!(
            original.current() > previous_incarnation
                && copy.knows(previous_incarnation)
                && original.knows(previous_incarnation)
        );
        assert!(
            !copy.knows(original.current()),
            "the copy lacks the original's incarnation, even though the copy was started more often"
        );
        assert!(!original.knows(copy.current()));
        assert!(original.knows(original.current()) && original.knows(0));
    }

    #[test]
    fn advancing_past_an_unknown_incarnation_makes_it_count_as_known_and_selects_a_higher_one() {
        for unknown_incarnation in [1, 1_000] {
            let mut history = history_after(2);
            let previous_incarnation = history.current();
            history.advance_past(unknown_incarnation, 0);
            assert!(history.knows(unknown_incarnation) && history.knows(previous_incarnation));
            assert!(
                history.current() > unknown_incarnation.max(previous_incarnation)
                    && !history.knows(history.current() + 1)
            );
            assert_eq!(IncarnationHistory::decode(&history.encode()), Ok(history));
        }
    }

    #[test]
    fn the_history_is_bounded_and_older_incarnations_count_as_known() {
        let history = history_after(3_000);
        let bytes = history.encode();
        assert_eq!(bytes.len(), INCARNATIONS_MAX * 8);
        assert!(history.knows(history_after(2).current()));
        assert_eq!(IncarnationHistory::decode(&bytes[1..]), Err(Malformed));
        assert_eq!(IncarnationHistory::decode(&[bytes, vec![0; 8]].concat()), Err(Malformed));
    }
}
