//! Reads the records for a command that names many keys. Each key is read only once, and only one copy of its
//! record is kept in memory, even if the command names the key several times.

use gyre_storage::{KeyRef, Record};
use hashbrown::HashMap;

use crate::client::commands::gather::gather;
use crate::client::commands::{CommandContext, CommandError};
use crate::client::footprint::Footprint;

/// The records of a command's keys.
pub struct Records {
    /// One record per key, in the order in which the keys are first named.
    distinct_records: Vec<Record>,
    /// For each key argument, the index of its record in `distinct_records`.
    record_indexes: Vec<usize>,
}

impl Records {
    /// Reads `keys` in the connection's database, and adds the memory of their records to `footprint`, the
    /// command's share of the memory budget.
    ///
    /// # Errors
    /// A read failed, or the records exceed the memory budget.
    pub async fn read<'a>(
        cx: &CommandContext,
        keys: impl Iterator<Item = &'a [u8]>,
        footprint: &Footprint,
    ) -> Result<Records, CommandError> {
        let (mut distinct_keys, mut index_by_key) = (Vec::new(), HashMap::with_capacity(keys.size_hint().0));
        let index_of = |key| {
            *index_by_key.entry(key).or_insert_with(|| {
                distinct_keys.push(key);
                distinct_keys.len() - 1
            })
        };
        let record_indexes = keys.map(index_of).collect();
        let distinct_records = gather(distinct_keys, async |key| {
            let record = cx.read(cx.db(), key).await?;
            // A transaction already counts the memory of the records that it reads.
            if cx.transaction().is_none() {
                footprint.add_read(cx, KeyRef::new(cx.db(), key), &record)?;
            }
            Ok(record)
        });
        Ok(Records { distinct_records: distinct_records.await?, record_indexes })
    }

    /// The record for each key argument, in argument order. A key that was named twice appears twice.
    pub fn iter(&self) -> impl Iterator<Item = &Record> {
        self.record_indexes.iter().filter_map(|index| self.distinct_records.get(*index))
    }

    /// The records without duplicates: one per distinct key.
    pub fn distinct_records(&self) -> &[Record] {
        &self.distinct_records
    }

    /// The record of each distinct key, with the number of times that the key was named.
    pub fn into_records_with_counts(self) -> impl Iterator<Item = (Record, usize)> {
        let mut counts = vec![0; self.distinct_records.len()];
        for index in self.record_indexes {
            if let Some(count) = counts.get_mut(index) {
                *count += 1;
            }
        }
        self.distinct_records.into_iter().zip(counts)
    }
}
