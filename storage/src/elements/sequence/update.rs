//! Insertion and removal. Both copy the shared or stored nodes on the path from the root to the affected leaf.

use std::sync::Arc;

use super::item::{Item, Key};
use super::node::{Child, LEAF_HEAP_BYTES_MAX, Link, NODE_ENTRIES_MAX, Node, heap_bytes, key_bytes};
use super::paging::{Paging, follow, required};
use super::search::Search;

/// A branch with long keys is split early, like a leaf with long items, but only if it has more children than this.
const BRANCH_CHILDREN_MIN: usize = 7;

/// One update of a tree.
pub(super) struct Update<'p, T: Item> {
    paging: Option<&'p mut Paging<T>>,
    entries_max: usize,
}

impl<'p, T: Item> Update<'p, T> {
    pub(super) fn new(mut paging: Option<&'p mut Paging<T>>) -> Update<'p, T> {
        let entries_max = paging.as_mut().map_or(NODE_ENTRIES_MAX, |paging| {
            paging.release_pins();
            paging.source.entries_max()
        });
        Update { paging, entries_max }
    }

    /// Inserts `item`, and returns the previous item with the same key.
    pub(super) fn put(mut self, root: &mut Arc<Node<T>>, item: T) -> Option<T> {
        // Leaves are half empty in the worst case.
        self.add_resident_bytes(2 * size_of::<T>() + item.heap_bytes());
        let key = item.key().clone();
        let (previous, right_half) = self.put_below(Arc::make_mut(root), item, Search::new(&key));
        if let Some(right_half) = right_half {
            let left = Child::from_node(Arc::clone(root), None);
            *root = Arc::new(Node::Branch(left.into_iter().chain([right_half]).collect()));
        }
        previous
    }

    /// Removes and returns the item with `key`.
    pub(super) fn remove(mut self, root: &mut Arc<Node<T>>, key: &T::Key) -> Option<T> {
        let removed = self.remove_below(Arc::make_mut(root), Search::new(key));
        while let [only_child] = root.children() {
            *root = follow(&only_child.link, self.paging.as_deref());
        }
        removed
    }

    fn add_resident_bytes(&mut self, bytes: usize) {
        self.paging.iter_mut().for_each(|paging| paging.resident_bytes += bytes);
    }

    /// Makes the node that `link` refers to resident and unshared.
    fn make_mut<'l>(&mut self, link: &'l mut Link<T>) -> &'l mut Node<T> {
        if let Link::Stored(page) = link {
            let node = required(self.paging.as_ref()).load(page.id);
            self.add_resident_bytes(node.bytes());
            *link = Link::Resident(node);
        }
        let Link::Resident(node) = link else { unreachable!("the node was loaded above") };
        Arc::make_mut(node)
    }

    /// Inserts `item` into the subtree of `node`. Returns the previous item with the same key, if there was one,
    /// and the right half of `node`, if it was split.
    fn put_below(
        &mut self,
        node: &mut Node<T>,
        item: T,
        mut search: Search<'_, T>,
    ) -> (Option<T>, Option<Child<T>>) {
        let (previous, right_half) = match node {
            Node::Leaf(items) => {
                let (index, is_found) = search.find_item(items);
                let is_long = item.heap_bytes() > LEAF_HEAP_BYTES_MAX / NODE_ENTRIES_MAX;
                let previous = put_in_leaf(items, index, is_found, item);
                let is_too_large = items.len() > self.entries_max
                    || is_long && items.len() > 1 && heap_bytes(items) > LEAF_HEAP_BYTES_MAX;
                (previous, is_too_large.then(|| Node::Leaf(split(items, index))))
            }
            Node::Branch(children) => {
                let index = search.select_child(children);
                let child = children.get_mut(index).expect("a branch has children");
                if *search.key < child.separator {
                    // No subtree precedes this one.
                    child.separator = search.key.separator_after(None);
                }
                let node = self.make_mut(&mut child.link);
                let (previous, split_off_child) = self.put_below(node, item, search);
                child.len += usize::from(previous.is_none());
                let Some(split_off_child) = split_off_child else { return (previous, None) };
                child.len -= split_off_child.len;
                children.insert(index + 1, split_off_child);
                let is_too_large = children.len() > self.entries_max
                    || children.len() > BRANCH_CHILDREN_MIN && key_bytes(children) > LEAF_HEAP_BYTES_MAX;
                (previous, is_too_large.then(|| Node::Branch(split(children, index + 1))))
            }
        };
        (previous, right_half.and_then(|right_half| Child::from_node(Arc::new(right_half), Some(node))))
    }

    fn remove_below(&mut self, node: &mut Node<T>, mut search: Search<'_, T>) -> Option<T> {
        match node {
            Node::Leaf(items) => {
                let (index, is_found) = search.find_item(items);
                is_found.then(|| items.remove(index))
            }
            Node::Branch(children) => {
                let (key, index) = (search.key, search.select_child(children));
                let child = children.get_mut(index)?;
                let node = self.make_mut(&mut child.link);
                let removed = self.remove_below(node, search)?;
                child.len -= 1;
                let may_merge = node.entry_count() <= self.merged_entries_max();
                match (node.items().first(), node.children().first()) {
                    (Some(first), _) if child.separator == *key => {
                        child.separator = first.key().separator_after(Some(key));
                    }
                    (_, Some(first)) if child.separator != first.separator => {
                        child.separator = first.separator.clone();
                    }
                    (None, None) => drop(children.remove(index)),
                    _ => {}
                }
                if may_merge {
                    self.merge_with_neighbor(children, index);
                }
                Some(removed)
            }
        }
    }

    /// Adjacent nodes are merged if they have at most this many entries together.
    fn merged_entries_max(&self) -> usize {
        self.entries_max / 2
    }

    /// Merges the child at `index` with a neighbor, if the result is small enough.
    fn merge_with_neighbor(&mut self, children: &mut Vec<Child<T>>, index: usize) {
        let (left_index, entries_max) = (index.saturating_sub(1), self.merged_entries_max());
        let Some([left, right]) = children.get(left_index..left_index + 2) else { return };
        // The size of a leaf is known without reading it.
        if left.is_leaf() && left.len + right.len > entries_max {
            return;
        }
        let separator = left.separator.clone();
        let [left, right] = [left, right].map(|child| follow(&child.link, self.paging.as_deref()));
        if left.entry_count() + right.entry_count() > entries_max
            || heap_bytes(left.items()) + heap_bytes(right.items()) > LEAF_HEAP_BYTES_MAX
            || left.entry_count() + right.entry_count() > BRANCH_CHILDREN_MIN / 2
                && key_bytes(left.children()) + key_bytes(right.children()) > LEAF_HEAP_BYTES_MAX
        {
            return;
        }
        let merged = match *left {
            Node::Leaf(_) => Node::Leaf([left.items(), right.items()].concat()),
            Node::Branch(_) => Node::Branch([left.children(), right.children()].concat()),
        };
        self.add_resident_bytes(merged.bytes());
        let child = Child { len: merged.len(), separator, link: Link::Resident(Arc::new(merged)) };
        children.splice(left_index..left_index + 2, [child]);
    }
}

/// Inserts `item` at `index`, or replaces and returns the item there if `is_found`.
fn put_in_leaf<T>(items: &mut Vec<T>, index: usize, is_found: bool, item: T) -> Option<T> {
    if is_found && let Some(previous) = items.get_mut(index) {
        return Some(std::mem::replace(previous, item));
    }
    if items.len() >= (NODE_ENTRIES_MAX / 2).max(items.capacity()) {
        // Reserve exactly the maximum size of a node. If the `Vec` grew by doubling, its capacity could exceed
        // that size.
        items.reserve_exact((NODE_ENTRIES_MAX + 1).saturating_sub(items.len()));
    }
    items.insert(index, item);
    None
}

/// Splits a node that has grown too large through an insertion at `insertion_index`, and returns the right part.
/// If the insertion was at either end, only the new entry is split off, so that a series of appends or prepends
/// leaves full nodes rather than half-empty ones.
fn split<E>(entries: &mut Vec<E>, insertion_index: usize) -> Vec<E> {
    entries.split_off(match insertion_index {
        0 => 1,
        _ if insertion_index + 1 == entries.len() => insertion_index,
        _ => entries.len() / 2,
    })
}
