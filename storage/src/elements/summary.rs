//! The totals that a [summary](crate::Record::encode_summary) has in place of a collection's elements.

use super::{ElementKind, Elements};
use crate::varint;
use crate::version::{Hlc, Version};

impl Elements {
    /// Whether some live elements are counted but not stored.
    pub(crate) fn is_summary(&self) -> bool {
        self.live.len() < self.live_counts.iter().sum()
    }

    /// A summary of the collection after a write that changes its counts by `count_changes`. Its digest differs from
    /// the present one, but is otherwise arbitrary.
    pub(crate) fn summary_after(
        &self,
        count_changes: [isize; ElementKind::COUNT],
        added_bytes: usize,
    ) -> Elements {
        let mut live_counts = self.live_counts;
        for (count, change) in live_counts.iter_mut().zip(count_changes) {
            *count = count.checked_add_signed(change).expect("only live elements are removed");
        }
        Elements {
            live_counts,
            hash_sum: self.hash_sum.wrapping_add(self.newest_version.hlc.0),
            newest_version: self.newest_version,
            bytes: self.bytes + added_bytes,
            ..self.collection_wide_rows()
        }
    }

    pub(crate) fn put_totals(&self, out: &mut Vec<u8>) {
        let Version { hlc, node } = self.newest_version;
        let totals = [self.hash_sum, self.group_hash_sum, hlc.0, node, self.bytes as u64];
        let counts = self.live_counts.map(|count| count as u64);
        totals.into_iter().chain(counts).for_each(|number| varint::put(out, number));
    }

    /// Turns a projection into a summary, given the output of [`Elements::put_totals`].
    pub(crate) fn with_totals(mut self, mut bytes: &[u8]) -> Option<Elements> {
        let mut next = || {
            let number;
            (number, bytes) = varint::take(bytes)?;
            Some(number)
        };
        (self.hash_sum, self.group_hash_sum, self.omitted_kinds) = (next()?, next()?, 0);
        self.newest_version = Version { hlc: Hlc(next()?), node: next()? };
        self.bytes = isize::try_from(next()?).ok()?.cast_unsigned();
        for count in &mut self.live_counts {
            *count = u32::try_from(next()?).ok()? as usize;
        }
        bytes.is_empty().then_some(self)
    }
}
