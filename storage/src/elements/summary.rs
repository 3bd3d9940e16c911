//! The totals that a [summary](crate::Record::encode_summary) has in place of a collection's elements.

use super::Elements;
use crate::varint;
use crate::version::{Hlc, Version};

impl Elements {
    /// Whether some live elements are counted but not stored.
    pub(crate) fn is_summary(&self) -> bool {
        self.live.len() < self.live_counts.iter().sum()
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
