//! The queue of keys to transfer in one direction, in steps of bounded size.

use std::collections::{BTreeSet, VecDeque};

use gyre_storage::tree::PrefixRange;

use super::compare::cut;
use super::work::{Entry, PageEnd, RECORDS_MAX, Want};

/// Keys to transfer in one direction. A key enters the second round if the receiver of its newer rows
/// reported additional rows. There is no third round.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    wants: VecDeque<(Want, bool)>,
}

impl Transfers {
    /// Adds keys of the first round.
    pub(super) fn add(&mut self, wants: impl IntoIterator<Item = Want>) {
        self.wants.extend(wants.into_iter().map(|want| (want, false)));
    }

    /// Adds keys of the second round.
    pub(super) fn add_last(&mut self, wants: impl IntoIterator<Item = Want>) {
        self.wants.extend(wants.into_iter().map(|want| (want, true)));
    }

    /// Requeues keys that did not fit in a step.
    pub(super) fn put_back(&mut self, wants: Vec<Want>, is_last: bool) {
        wants.into_iter().rev().for_each(|want| self.wants.push_front((want, is_last)));
    }

    /// Takes the keys for the next step, all from the same round, and returns whether that is the second
    /// round.
    pub(super) fn take(&mut self) -> Option<(Vec<Want>, bool)> {
        let &(_, is_last) = self.wants.front()?;
        let (mut taken, mut room) = (Vec::new(), RECORDS_MAX);
        while let Some((mut want, _)) = self.wants.pop_front_if(|(_, last)| *last == is_last && room > 0) {
            if want.hashes.len() > room {
                let rest = Want::whole(want.range, want.hashes.split_off(room));
                self.wants.push_front((rest, is_last));
            }
            room -= want.hashes.len();
            taken.push(want);
        }
        Some((taken, is_last))
    }
}

/// The part of `requests` that remains after a page that returned `entries` and ended at `next`.
pub(super) fn rest_of(wants: &[Want], next: Option<PageEnd>, entries: &[Entry]) -> Vec<Want> {
    if next.is_none() {
        return Vec::new();
    }
    let found: BTreeSet<u64> = entries.iter().map(|entry| entry.key().hash64()).collect();
    let (_, ranges) = cut(&wants.iter().map(|want| want.range).collect::<Vec<PrefixRange>>(), next);
    // Ranges do not overlap, except that consecutive wants may name different keys of the same range.
    let rest = wants.iter().flat_map(|want| {
        let left: Vec<u64> = want.hashes.iter().copied().filter(|hash| !found.contains(hash)).collect();
        let is_within = |range: &&PrefixRange| want.range.from <= range.from && range.end == want.range.end;
        let range = ranges.iter().find(is_within).copied();
        range.filter(|_| !left.is_empty()).map(|range| Want::whole(range, left))
    });
    rest.collect()
}
