//! Exhaustive depth-first search of the reachable states.

use crate::rules::Model;
use crate::state::{Event, Read, START};
use std::collections::HashSet;
use std::hash::{BuildHasherDefault, Hasher};

/// Maximum number of states to explore. The set then takes 1.1 GB, and would double soon after.
const STATES_MAX: usize = 55_000_000;

/// The result of exploring a model.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// No read misses the write in any of the `states` reachable states.
    Safe { states: usize },
    /// No read misses the write in the first [`STATES_MAX`] states, but there are more.
    Unfinished,
    /// A counterexample: these events end with a read that misses the write.
    Counterexample(Vec<Event>),
}

/// Follows every order of events until it ends or reaches a visited state.
pub(crate) fn explore(model: &Model) -> Outcome {
    let mut seen: HashSet<u128, BuildHasherDefault<PackedHasher>> = HashSet::from_iter([START.packed()]);
    // The stack of states to expand, each with the event that led to it and the path length before that
    // event.
    let mut stack = vec![(START, None, 0)];
    let mut path = Vec::new();
    let mut next = Vec::new();
    while let Some((state, event, depth)) = stack.pop() {
        path.truncate(depth);
        path.extend(event);
        if state.read == Read::Missed {
            return Outcome::Counterexample(path);
        }
        if seen.len() > STATES_MAX {
            return Outcome::Unfinished;
        }
        model.events(&state, &mut next);
        for (event, state) in next.drain(..) {
            if seen.insert(state.packed()) {
                stack.push((state, Some(event), path.len()));
            }
        }
    }
    Outcome::Safe { states: seen.len() }
}

/// A hasher for one packed state. Much faster than the standard hasher, which also resists collision attacks.
#[derive(Default)]
struct PackedHasher(u64);

impl Hasher for PackedHasher {
    fn write_u128(&mut self, packed: u128) {
        // The set uses the lowest bits first; the fold and the multiplication mix every field into them.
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
