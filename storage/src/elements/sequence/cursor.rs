//! Iteration in constant memory.

use std::ops::Range;
use std::sync::Arc;

use super::item::Item;
use super::node::Node;
use super::paging::follow;
use super::{Sequence, child_at};
use crate::elements::page::count_scanned_leaf;

/// An iterator over copies of the items in a range of ranks. It owns a clone of the sequence, and keeps only its
/// current leaf in memory.
#[derive(Clone, Debug)]
pub(crate) struct Cursor<T: Item> {
    sequence: Sequence<T>,
    ranks: Range<usize>,
    /// The leaf that was visited last, and the rank of its first item.
    leaf: Option<(Arc<Node<T>>, usize)>,
}

impl<T: Item> Sequence<T> {
    /// Iterates over the items at `ranks`, which may extend beyond the end.
    pub(crate) fn scan(&self, ranks: Range<usize>) -> Cursor<T> {
        Cursor { sequence: self.clone(), ranks: ranks.start..ranks.end.min(self.len()), leaf: None }
    }

    /// Iterates over the items whose key is `first_key` or greater.
    pub(crate) fn scan_from(&self, first_key: &T::Key) -> Cursor<T> {
        self.scan(self.rank(first_key)..usize::MAX)
    }
}

impl<T: Item> Cursor<T> {
    fn item_at(&mut self, rank: usize) -> Option<T> {
        if let Some((leaf, first_rank)) = &self.leaf
            && let Some(item) = leaf.items().get(rank.wrapping_sub(*first_rank))
        {
            return Some(item.clone());
        }
        count_scanned_leaf(self.sequence.paging.is_some());
        let (mut node, mut index) = (self.sequence.root.clone()?, rank);
        while let Node::Branch(children) = &*node {
            node = follow(&child_at(&mut children.iter(), &mut index)?.link, self.sequence.paging.as_deref());
        }
        self.leaf.insert((node, rank - index)).0.items().get(index).cloned()
    }
}

impl<T: Item> Iterator for Cursor<T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        self.ranks.next().and_then(|rank| self.item_at(rank))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.ranks.size_hint()
    }
}

impl<T: Item> DoubleEndedIterator for Cursor<T> {
    fn next_back(&mut self) -> Option<T> {
        self.ranks.next_back().and_then(|rank| self.item_at(rank))
    }
}

impl<T: Item> ExactSizeIterator for Cursor<T> {}
