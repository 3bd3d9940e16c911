//! The read set of a command that names many keys. A key is read and held once, however often it is named.

use gyre_storage::{KeyRef, Record};
use hashbrown::HashMap;

use crate::client::commands::gather::gather;
use crate::client::commands::{CommandContext, CommandError};
use crate::client::footprint::Footprint;

/// The records of a command's keys.
pub struct Records {
    /// In order of first appearance.
    distinct: Vec<Record>,
    /// For each argument, its index in `distinct`.
    indexes: Vec<usize>,
}

impl Records {
    /// Reads `keys` in the connection's database, and counts their records in `footprint`.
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
            // A transaction already counts the memory of its read set.
            if cx.transaction().is_none() {
                footprint.add_read(cx, KeyRef::new(cx.db(), key), &record)?;
            }
            Ok(record)
        });
        Ok(Records { distinct: distinct.await?, indexes })
    }

    /// The record of each argument.
    pub fn iter(&self) -> impl Iterator<Item = &Record> {
        self.indexes.iter().filter_map(|index| self.distinct.get(*index))
    }

    /// Each key's record once.
    pub fn distinct(&self) -> &[Record] {
        &self.distinct
    }

    /// Each key's record once, with the number of times that the key was named.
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
