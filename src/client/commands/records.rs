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
    distinct: Vec<Record>,
    /// For each key argument, the index of its record in `distinct_records`.
    indexes: Vec<usize>,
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
        let (mut names, mut known) = (Vec::new(), HashMap::with_capacity(keys.size_hint().0));
        let index_of = |key| {
            *known.entry(key).or_insert_with(|| {
                names.push(key);
                names.len() - 1
            })
        };
        let indexes = keys.map(index_of).collect();
        let distinct = gather(names, async |key| {
            let record = cx.read(cx.db(), key).await?;
            // A transaction already counts the memory of the records that it reads.
            if cx.transaction().is_none() {
                footprint.add_read(cx, KeyRef::new(cx.db(), key), &record)?;
            }
            Ok(record)
        });
        Ok(Records { distinct: distinct.await?, indexes })
    }

    /// The record for each key argument, in argument order. A key that was named twice appears twice.
    pub fn iter(&self) -> impl Iterator<Item = &Record> {
        self.indexes.iter().filter_map(|index| self.distinct.get(*index))
    }

    /// The records without duplicates: one per distinct key.
    pub fn distinct(&self) -> &[Record] {
        &self.distinct
    }

    /// The record of each distinct key, with the number of times that the key was named.
    pub fn into_counted(self) -> impl Iterator<Item = (Record, usize)> {
        let mut counts = vec![0; self.distinct.len()];
        for index in self.indexes {
            if let Some(count) = counts.get_mut(index) {
                *count += 1;
            }
        }
        self.distinct.into_iter().zip(counts)
    }
}
