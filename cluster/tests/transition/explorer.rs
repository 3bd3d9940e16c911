//! Exhaustive depth-first search of the states that the model of a ring transition can reach. The model has a
//! single write, and the search looks for a read that wrongly misses that write (see `main.rs`).

use crate::rules::Model;
use crate::state::{Event, INITIAL_STATE, Read};
use std::collections::HashSet;
use std::hash::{BuildHasherDefault, Hasher};

/// Maximum number of states to explore. With this many states, the hash set of visited states takes 1.1 GB. A
/// slightly higher limit would make the set grow to twice that size.
const STATES_MAX: usize = 55_000_000;

/// The result of exploring a model.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// No read misses the write in any reachable state. `state_count` is the number of those states.
    Safe { state_count: usize },
    /// No read misses the write in the first [`STATES_MAX`] states, but the model has more states, which were
    /// not explored.
    StateLimitReached,
    /// A counterexample: these events end with a read that misses the write.
    Counterexample(Vec<Event>),
}

/// Explores every possible sequence of events. Each sequence is followed until no further event is possible,
/// or until it reaches a state that was already visited.
pub(crate) fn explore(model: &Model) -> Outcome {
    let mut visited: HashSet<u128, BuildHasherDefault<PackedHasher>> =
        HashSet::from_iter([INITIAL_STATE.packed()]);
    // `path` is the sequence of events from the start to the current state. `stack` holds the states whose
    // successors have yet to be explored. Each state is stored with the event that led to it, and with the
    // length that `path` had before that event.
    let mut stack = vec![(INITIAL_STATE, None, 0)];
    let mut path = Vec::new();
    let mut successors = Vec::new();
    while let Some((state, event, depth)) = stack.pop() {
        path.truncate(depth);
        path.extend(event);
        if state.read == Read::Missed {
            return Outcome::Counterexample(path);
        }
        if visited.len() > STATES_MAX {
            return Outcome::StateLimitReached;
        }
        model.push_events(&state, &mut successors);
        for (event, state) in successors.drain(..) {
            if visited.insert(state.packed()) {
                stack.push((state, Some(event), path.len()));
            }
        }
    }
    Outcome::Safe { state_count: visited.len() }
}

/// A hasher for a state that is packed into a `u128`. It is much faster than the standard hasher, whose
/// resistance to collision attacks is not needed here.
#[derive(Default)]
struct PackedHasher(u64);

impl Hasher for PackedHasher {
    fn write_u128(&mut self, packed: u128) {
        // The hash set picks a bucket by the lowest bits of the hash. The XOR with the shifted value and the
        // multiplication make those bits depend on every field of the state.
        let product = (packed ^ packed >> 67).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        self.0 = (product >> 64) as u64;
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("only packed states are hashed");
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
