//! A worker's table of connections. When a connection asks the worker's coordinator to start an operation,
//! such as a read or a write, it attaches a *tag* to the operation. The tag consists of the connection's
//! index in this table and the command's sequence number on that connection. The coordinator returns the tag
//! with the operation's result (its *outcome*), so that the worker can deliver the result to the right
//! command.
//!
//! An outcome may arrive after its connection has closed and another connection has reused the index. The new
//! connection therefore continues the sequence numbers of the old one, so that a late outcome never matches a
//! command of the new connection.

use std::rc::Rc;

use slab::Slab;

/// Connections (of type `T`) by index. For each index, the table also stores the sequence number that the
/// next connection with that index will use for its first command.
pub struct ConnectionTable<T> {
    entries: Slab<Rc<T>>,
    first_sequences: Vec<u32>,
}

impl<T> Default for ConnectionTable<T> {
    fn default() -> Self {
        ConnectionTable { entries: Slab::new(), first_sequences: Vec::new() }
    }
}

impl<T> ConnectionTable<T> {
    /// Adds the entry that `build` returns. `build` receives a free index, and the sequence number for the
    /// new connection's first command.
    pub fn add(&mut self, build: impl FnOnce(u32, u32) -> T) -> Rc<T> {
        let entry = self.entries.vacant_entry();
        let index = entry.key();
        if index >= self.first_sequences.len() {
            self.first_sequences.resize(index + 1, 0);
        }
        let first_sequence = self.first_sequences.get(index).copied().unwrap_or_default();
        Rc::clone(entry.insert(Rc::new(build(u32::try_from(index).unwrap_or(u32::MAX), first_sequence))))
    }

    pub fn get(&self, index: u32) -> Option<Rc<T>> {
        self.entries.get(index as usize).map(Rc::clone)
    }

    /// Frees `index` if `connection` is still the entry at that index. The next connection at that index will
    /// use `next_sequence` as the sequence number of its first command.
    pub fn remove(&mut self, index: u32, connection: &T, next_sequence: u32) {
        let index = index as usize;
        if self.entries.get(index).is_some_and(|current| std::ptr::eq(&**current, connection)) {
            self.entries.remove(index);
            if let Some(first_sequence) = self.first_sequences.get_mut(index) {
                *first_sequence = next_sequence;
            }
        }
    }

    pub fn all(&self) -> Vec<Rc<T>> {
        self.entries.iter().map(|(_, connection)| Rc::clone(connection)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_an_entry_again_does_not_remove_the_entry_that_has_reused_its_index() {
        let mut table = ConnectionTable::default();
        let first = table.add(|index, _| (index, "first"));
        table.remove(0, &first, 7);
        let second = table.add(|index, _| (index, "second"));
        assert_eq!(second.0, 0, "the second entry reuses the index of the first");
        table.remove(0, &first, 9);
        assert!(table.get(0).is_some_and(|current| Rc::ptr_eq(&current, &second)));
    }

    #[test]
    fn sequence_numbers_continue_when_an_index_is_reused() {
        let mut table = ConnectionTable::default();
        let first = table.add(|_, sequence| sequence);
        let second = table.add(|_, sequence| sequence);
        table.remove(0, &first, 300);
        assert_eq!((*first, *second, *table.add(|_, sequence| sequence)), (0, 0, 300));
    }
}
