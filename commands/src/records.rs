//! Reads the records for a command that names many keys. Each key is read only once, and only one copy of its
//! record is kept in memory, even if the command names the key several times.

use gyre_storage::Record;
use hashbrown::HashMap;

use crate::error::CommandError;
use crate::footprint::Footprint;
use crate::keyspace::DynKeyspace;

/// The records of a command's keys. A large collection on another node is represented by its
/// [summary](Record::is_summary).
pub(crate) struct Records {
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
    pub(crate) async fn read<'a>(
        cx: &dyn DynKeyspace,
        keys: impl Iterator<Item = &'a [u8]>,
        footprint: &Footprint,
    ) -> Result<Records, CommandError> {
        let (mut distinct_keys, mut index_by_key) =
            (Vec::with_capacity(keys.size_hint().0), HashMap::with_capacity(keys.size_hint().0));
        let index_of = |key| {
            *index_by_key.entry(key).or_insert_with(|| {
                distinct_keys.push(key);
                distinct_keys.len() - 1
            })
        };
        let record_indexes = keys.map(index_of).collect();
        let distinct_records = cx.read_many(&distinct_keys, footprint).await?;
        Ok(Records { distinct_records, record_indexes })
    }

    /// The record for each key argument, in argument order. A key that was named twice appears twice.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Record> {
        self.record_indexes.iter().map(|index| self.distinct_records.get(*index).expect("each key was read"))
    }

    /// The records without duplicates: one per distinct key.
    pub(crate) fn distinct_records(&self) -> &[Record] {
        &self.distinct_records
    }

    /// The record of each distinct key, with the number of times that the key was named.
    pub(crate) fn into_records_with_counts(self) -> impl Iterator<Item = (Record, usize)> {
        let mut counts = vec![0; self.distinct_records.len()];
        for index in self.record_indexes {
            if let Some(count) = counts.get_mut(index) {
                *count += 1;
            }
        }
        self.distinct_records.into_iter().zip(counts)
    }
}
