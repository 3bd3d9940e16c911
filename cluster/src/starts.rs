//! A node's incarnation history, stored in its data directory to detect stale copies of the directory.
//!
//! Each process start gets an *incarnation* number, which exceeds the previous one by a random step. Two
//! copies of one directory therefore do not start with the same incarnation. Peers remember a node's latest
//! incarnation and send it in every [handshake](crate::handshake).
//!
//! If a directory does not know that incarnation, it is stale: another process, possibly on another machine,
//! has since acknowledged writes as this node. The node then continues under a higher incarnation, and serves
//! no replica reads until anti-entropy has completed.
//!
//! ```text
//! incarnations: u64 ascending, at most STARTS_MAX        big-endian
//! ```

use crate::wire::Malformed;

/// Number of incarnations that a directory remembers. Older ones count as known, because a peer that knows no
/// later one has simply been away for that long.
pub const STARTS_MAX: usize = 1_024;

/// The incarnations that a data directory has recorded, in ascending order. The last belongs to the running
/// process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Starts(Vec<u64>);

impl Starts {
    /// The latest incarnation, or 0 before the first start.
    pub fn current(&self) -> u64 {
        self.0.last().copied().unwrap_or_default()
    }

    /// Whether the directory knows `incarnation`. Zero means "none" and is always known.
    pub fn knows(&self, incarnation: u64) -> bool {
        self.0.first().is_none_or(|first| incarnation < *first) || self.0.binary_search(&incarnation).is_ok()
    }

    /// Records a new process start. `random` must be freshly generated.
    pub fn begin(&mut self, random: u32) {
        self.0.push(after(self.current(), random));
        let surplus = self.0.len().saturating_sub(STARTS_MAX);
        self.0.drain(..surplus);
    }

    /// Switches to an incarnation higher than both the current one and the unknown incarnation `other`. The
    /// history is discarded, since anti-entropy will verify all data.
    pub fn succeed(&mut self, other: u64, random: u32) {
        self.0 = vec![after(self.current().max(other), random)];
    }

    /// Encodes the history for disk.
    pub fn encode(&self) -> Vec<u8> {
        self.0.iter().flat_map(|incarnation| incarnation.to_be_bytes()).collect()
    }

    /// Decodes a history that occupies all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Starts, Malformed> {
        let (numbers, rest) = bytes.as_chunks::<8>();
        let starts: Vec<u64> = numbers.iter().map(|number| u64::from_be_bytes(*number)).collect();
        let is_sound = rest.is_empty() && starts.is_sorted_by(|a, b| a < b) && starts.len() <= STARTS_MAX;
        is_sound.then_some(Starts(starts)).ok_or(Malformed)
    }
}

fn after(incarnation: u64, random: u32) -> u64 {
    incarnation.saturating_add(1).saturating_add(u64::from(random))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(times: u32) -> Starts {
        let mut starts = Starts::default();
        (0..times).for_each(|random| starts.begin(random));
        starts
    }

    #[test]
    fn a_directory_knows_its_own_starts_and_none_of_its_copies() {
        let mut original = started(3);
        let mut copy = original.clone();
        let before = original.current();
        original.begin(500);
        copy.begin(70);
        copy.begin(900);
        assert!(original.current() > before && copy.knows(before) && original.knows(before));
        assert!(!copy.knows(original.current()), "the copy does not know it, although the copy has had more starts");
        assert!(!original.knows(copy.current()));
        assert!(original.knows(original.current()) && original.knows(0));
    }

    #[test]
    fn whoever_goes_on_in_place_of_another_is_later_than_both_and_knows_both() {
        for other in [1, 1_000] {
            let mut starts = started(2);
            let before = starts.current();
            starts.succeed(other, 0);
            assert!(starts.knows(other) && starts.knows(before));
            assert!(starts.current() > other.max(before) && !starts.knows(starts.current() + 1));
            assert_eq!(Starts::decode(&starts.encode()), Ok(starts));
        }
    }

    #[test]
    fn only_so_many_are_remembered_and_older_ones_count_as_known() {
        let starts = started(3_000);
        let bytes = starts.encode();
        assert_eq!(bytes.len(), STARTS_MAX * 8);
        assert!(starts.knows(started(2).current()));
        assert_eq!(Starts::decode(&bytes[1..]), Err(Malformed));
        assert_eq!(Starts::decode(&[bytes, vec![0; 8]].concat()), Err(Malformed));
    }
}
