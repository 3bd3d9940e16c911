//! A persistent (copy-on-write) order-statistic B-tree: a sorted sequence that is cheap to clone and supports
//! access by *rank*, which is an item's zero-based index in the sort order.
//!
//! In this module, a *node* is a node of the tree. Clones share all nodes. An update copies only the shared
//! nodes on the path from the root to the affected leaf. Each lookup or update takes logarithmic time.
//!
//! Any node but the root is either *resident* in memory, or *stored* in an immutable [page](super::page) that is
//! read on demand. As in LMDB, a modified node is written to a new page, so old clones remain valid.

mod cursor;
mod item;
mod node;
mod paging;
mod search;
#[cfg(test)]
mod tests;
mod update;
mod write_back;

use std::ops::{ControlFlow, Deref};
use std::sync::Arc;

use super::page::{PageId, PageSink, PageSource};
use crate::error::StorageError;
use crate::version::Hlc;
use crate::wire::{Malformed, Reader, put_length_prefixed};
pub(crate) use cursor::Cursor;
pub(crate) use item::{Codec, Item, Key};
pub(crate) use node::NODE_ENTRIES_MAX;
use node::{Child, LEAF_HEAP_BYTES_MAX, Link, Node};
use paging::{Paging, follow, required};
use search::Search;
use update::Update;
pub(crate) use write_back::WrittenNodes;

/// A sequence of items, sorted by key.
#[derive(Clone, Debug)]
pub(crate) struct Sequence<T: Item> {
    /// `None` until the first insertion, so that an empty sequence needs no allocation. This matters because
    /// several sequences are created whenever a record is built.
    root: Option<Arc<Node<T>>>,
    /// `None` unless the sequence belongs to a paged collection.
    paging: Option<Box<Paging<T>>>,
}

/// A node that a search has reached.
enum Visited<'a, T: Item> {
    Resident(&'a Node<T>),
    Stored(Arc<Node<T>>),
}

impl<T: Item> Deref for Visited<'_, T> {
    type Target = Node<T>;

    fn deref(&self) -> &Node<T> {
        match self {
            Visited::Resident(node) => node,
            Visited::Stored(node) => node,
        }
    }
}

impl<T: Item> Default for Sequence<T> {
    fn default() -> Sequence<T> {
        Sequence { root: None, paging: None }
    }
}

impl<T: Item> Sequence<T> {
    pub(crate) fn len(&self) -> usize {
        self.root.as_deref().map_or(0, Node::len)
    }

    /// The items, if they all fit in the root node. Otherwise the result is empty.
    pub(crate) fn root_items(&self) -> &[T] {
        self.root.as_deref().map_or(&[], Node::items)
    }

    /// Descends from the root to a leaf. `select` chooses one of the children of each branch.
    #[inline]
    fn find_leaf(&self, mut select: impl FnMut(&[Child<T>]) -> Option<&Child<T>>) -> Option<Visited<'_, T>> {
        let mut node = self.root.as_deref()?;
        let link = loop {
            let Node::Branch(children) = node else { return Some(Visited::Resident(node)) };
            match &select(children)?.link {
                Link::Resident(child) => node = child,
                stored @ Link::Stored(_) => break stored,
            }
        };
        let mut node = follow(link, self.paging.as_deref());
        while let Node::Branch(children) = &*node {
            node = follow(&select(children)?.link, self.paging.as_deref());
        }
        Some(Visited::Stored(node))
    }

    #[inline]
    fn item_in<'a>(&'a self, leaf: Visited<'a, T>, index: usize) -> Option<&'a T> {
        match leaf {
            Visited::Resident(leaf) => leaf.items().get(index),
            Visited::Stored(leaf) => Some(required(self.paging.as_ref()).pin_item(leaf.items().get(index)?)),
        }
    }

    /// The item with `key`.
    pub(crate) fn get(&self, key: &T::Key) -> Option<&T> {
        self.locate(key).and_then(|(leaf, index)| self.item_in(leaf, index))
    }

    /// Applies `read` to the item with `key`. Unlike [`Sequence::get`], keeps nothing in memory afterward.
    pub(crate) fn with_item<R>(&self, key: &T::Key, read: impl FnOnce(&T) -> R) -> Option<R> {
        self.locate(key).and_then(|(leaf, index)| leaf.items().get(index).map(read))
    }

    /// The leaf that has the item with `key`, and the item's index in it.
    #[inline]
    fn locate(&self, key: &T::Key) -> Option<(Visited<'_, T>, usize)> {
        let mut search = Search::new(key);
        let leaf = self.find_leaf(|children| children.get(search.select_child(children)))?;
        let (index, is_found) = search.find_item(leaf.items());
        is_found.then_some((leaf, index))
    }

    /// The number of items whose key is less than `key`.
    pub(crate) fn rank(&self, key: &T::Key) -> usize {
        self.partition_point(|item_key| item_key < key)
    }

    /// Number of leading items whose key satisfies `is_before`, which must be true for all keys up to some
    /// point and false for all later keys.
    pub(crate) fn partition_point(&self, is_before: impl Fn(&T::Key) -> bool) -> usize {
        let mut skipped = 0;
        let leaf = self.find_leaf(|children| {
            let index = children.partition_point(|child| is_before(&child.separator)).checked_sub(1)?;
            skipped += children.iter().take(index).map(|child| child.len).sum::<usize>();
            children.get(index)
        });
        skipped + leaf.map_or(0, |leaf| leaf.items().partition_point(|item| is_before(item.key())))
    }

    /// The item at zero-based `rank`.
    pub(crate) fn nth(&self, mut rank: usize) -> Option<&T> {
        let leaf = self.find_leaf(|children| child_at(&mut children.iter(), &mut rank))?;
        self.item_in(leaf, rank)
    }

    /// Iterates over the items, starting at `rank`. The visited pages stay in memory until this clone of the
    /// sequence is modified or dropped, so a long iteration must use [`Sequence::scan`].
    pub(crate) fn iter_from(&self, mut rank: usize) -> Iter<'_, T> {
        let mut iter = Iter { paging: self.paging.as_deref(), leaf: [].iter(), ancestors: Vec::new() };
        let mut next_node = self.root.as_deref();
        while let Some(node @ Node::Branch(_)) = next_node {
            let mut later_children = node.children().iter();
            next_node = child_at(&mut later_children, &mut rank).map(|child| iter.enter(child));
            iter.ancestors.push(later_children);
        }
        iter.leaf = next_node.and_then(|leaf| leaf.items().get(rank..)).unwrap_or_default().iter();
        iter
    }

    /// Visits, in order, the items whose timestamp is `since` or later, and whose key follows `after`. Reads only the
    /// pages that have such items, and keeps none of them in memory.
    pub(crate) fn for_each_since(
        &self,
        since: Hlc,
        after: &T::Key,
        visit: &mut dyn FnMut(&T) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        self.root.iter().try_for_each(|root| self.visit_subtree(root, since, after, visit))
    }

    fn visit_subtree(
        &self,
        node: &Node<T>,
        since: Hlc,
        after: &T::Key,
        visit: &mut dyn FnMut(&T) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        node.items()
            .iter()
            .filter(|item| item.timestamp() >= since && item.key() > after)
            .try_for_each(&mut *visit)?;
        let is_older = |child: &Child<T>| matches!(child.link, Link::Stored(page) if page.newest < since);
        let first_index =
            node.children().partition_point(|child| child.separator <= *after).saturating_sub(1);
        let mut children = node.children().iter().skip(first_index).filter(|child| !is_older(child));
        children.try_for_each(|child| {
            self.visit_subtree(&follow(&child.link, self.paging.as_deref()), since, after, visit)
        })
    }

    /// The highest timestamp of any item. Reads no page.
    pub(crate) fn newest_timestamp(&self) -> Hlc {
        self.root.as_deref().map_or(Hlc::ZERO, Node::newest)
    }

    /// Inserts `item`. Returns the previous item with the same key, if there was one.
    pub(crate) fn put(&mut self, item: T) -> Option<T> {
        let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));
        Update::new(self.paging.as_deref_mut()).put(root, item)
    }

    /// Removes the item with `key`. Avoid calling this for a key that does not exist, because the shared
    /// nodes on the search path are copied even if nothing is removed.
    pub(crate) fn remove(&mut self, key: &T::Key) -> Option<T> {
        Update::new(self.paging.as_deref_mut()).remove(self.root.as_mut()?, key)
    }

    /// Decodes the output of [`PagedTree::write_back`], all of whose pages have numbers below `number_end`.
    pub(crate) fn decode_root(
        reader: &mut Reader<'_>,
        source: &Arc<dyn PageSource>,
        number_end: u64,
    ) -> Result<Sequence<T>, Malformed> {
        let is_leaf = reader.bool()?;
        let root = Node::decode(PageId::new(number_end, is_leaf), reader.length_prefixed()?)?;
        let paging = Paging::new(Arc::clone(source), !is_leaf, root.bytes());
        Ok(Sequence {
            root: (root.entry_count() > 0).then(|| Arc::new(root)),
            paging: Some(Box::new(paging)),
        })
    }
}

/// The operations that a paged collection applies to each of its trees, whatever the type of their items.
pub(crate) trait PagedTree {
    /// Whether the tree may refer to pages.
    fn has_pages(&self) -> bool;

    /// An estimate of the memory that the resident nodes take; 0 unless the tree has a page source.
    fn resident_bytes(&self) -> usize;

    /// The tree's page source, if it has one.
    fn source(&self) -> Option<&Arc<dyn PageSource>>;

    /// Makes `source` the tree's page source, if it has none. Releases the pinned pages.
    fn attach(&mut self, source: &Arc<dyn PageSource>);

    /// Rebuilds the tree in memory, from nodes that are about as small as `limits` says.
    fn repack(&mut self, limits: NodeLimits);

    /// Writes all resident nodes but the root to `sink`, and adds them to `written`. Appends the encoded root to
    /// `out`, and the pages that the root refers to to `top_pages`.
    fn write_back(
        &self,
        sink: &mut dyn PageSink,
        written: &mut WrittenNodes,
        out: &mut Vec<u8>,
        top_pages: &mut Vec<PageId>,
    ) -> Result<(), StorageError>;

    /// Replaces the nodes in `written` by links to their pages, which `source` provides from now on.
    fn release(&mut self, written: &WrittenNodes, source: &Arc<dyn PageSource>);
}

impl<T: Item> PagedTree for Sequence<T> {
    fn has_pages(&self) -> bool {
        self.paging.as_ref().is_some_and(|paging| paging.has_pages)
    }

    fn resident_bytes(&self) -> usize {
        self.paging.as_ref().map_or(0, |paging| paging.resident_bytes)
    }

    fn source(&self) -> Option<&Arc<dyn PageSource>> {
        self.paging.as_ref().map(|paging| &paging.source)
    }

    fn attach(&mut self, source: &Arc<dyn PageSource>) {
        let resident_bytes = || self.root.as_deref().map_or(0, write_back::resident_bytes);
        let new_paging = || Box::new(Paging::new(Arc::clone(source), false, resident_bytes()));
        self.paging.get_or_insert_with(new_paging).release_pins();
    }

    fn repack(&mut self, limits: NodeLimits) {
        *self = Sequence::from_sorted(self.scan(0..usize::MAX), limits);
    }

    fn write_back(
        &self,
        sink: &mut dyn PageSink,
        written: &mut WrittenNodes,
        out: &mut Vec<u8>,
        top_pages: &mut Vec<PageId>,
    ) -> Result<(), StorageError> {
        let (root, mut buffer) =
            (self.root.clone().unwrap_or_else(|| Arc::new(Node::Leaf(Vec::new()))), Vec::new());
        let root = write_back::write_descendants(&root, sink, written, &mut buffer)?;
        top_pages.extend(root.child_pages());
        buffer.clear();
        root.encode(&mut buffer);
        out.push(u8::from(root.children().is_empty()));
        put_length_prefixed(out, &buffer);
        Ok(())
    }

    fn release(&mut self, written: &WrittenNodes, source: &Arc<dyn PageSource>) {
        self.root.iter_mut().for_each(|root| write_back::release_descendants(root, written));
        let has_pages = self.root.as_ref().is_some_and(|root| !root.children().is_empty());
        let resident_bytes = self.root.as_deref().map_or(0, write_back::resident_bytes);
        self.paging = Some(Box::new(Paging::new(Arc::clone(source), has_pages, resident_bytes)));
    }
}

/// Advances `children` past the child that contains the item at `rank`, and makes `rank` relative to that child.
fn child_at<'a, T: Item>(
    children: &mut std::slice::Iter<'a, Child<T>>,
    rank: &mut usize,
) -> Option<&'a Child<T>> {
    children.find(|child| {
        let is_skipped = *rank >= child.len;
        *rank -= if is_skipped { child.len } else { 0 };
        !is_skipped
    })
}

/// The size at which a node is full while a tree is built.
#[derive(Clone, Copy)]
pub(crate) struct NodeLimits {
    /// At least 2.
    pub(super) entries_max: usize,
    pub(super) leaf_heap_bytes_max: usize,
}

impl<T: Item> FromIterator<T> for Sequence<T> {
    /// Builds a sequence from items that are already sorted. This is much faster than inserting them one by
    /// one.
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Sequence<T> {
        let limits = NodeLimits { entries_max: NODE_ENTRIES_MAX, leaf_heap_bytes_max: LEAF_HEAP_BYTES_MAX };
        Sequence::from_sorted(items.into_iter(), limits)
    }
}

impl<T: Item> Sequence<T> {
    fn from_sorted(items: impl Iterator<Item = T>, limits: NodeLimits) -> Sequence<T> {
        let NodeLimits { entries_max, leaf_heap_bytes_max } = limits;
        let (mut items, mut level) = (items.peekable(), Vec::new());
        let mut previous_leaf = None;
        while items.peek().is_some() {
            let (mut leaf, mut heap_bytes) = (Vec::with_capacity(items.size_hint().0.min(entries_max)), 0);
            while let Some(item) =
                items.next_if(|_| leaf.len() < entries_max && heap_bytes < leaf_heap_bytes_max)
            {
                heap_bytes += item.heap_bytes();
                leaf.push(item);
            }
            let leaf = Arc::new(Node::Leaf(leaf));
            level.extend(Child::from_node(Arc::clone(&leaf), previous_leaf.replace(leaf).as_deref()));
        }
        while level.len() > 1 {
            let mut children = level.into_iter().peekable();
            level = Vec::new();
            while children.peek().is_some() {
                let branch = Node::Branch(children.by_ref().take(entries_max).collect());
                level.extend(Child::from_node(Arc::new(branch), None));
            }
        }
        Sequence { root: level.pop().map(|root| follow(&root.link, None)), paging: None }
    }
}

/// An in-order iterator.
#[derive(Clone, Debug)]
pub(crate) struct Iter<'a, T: Item> {
    paging: Option<&'a Paging<T>>,
    leaf: std::slice::Iter<'a, T>,
    /// For each ancestor of the current leaf, the children that have not been visited yet.
    ancestors: Vec<std::slice::Iter<'a, Child<T>>>,
}

impl<'a, T: Item> Iter<'a, T> {
    fn enter(&self, child: &'a Child<T>) -> &'a Node<T> {
        match &child.link {
            Link::Resident(node) => node,
            Link::Stored(page) => required(self.paging).pin_node(page.id),
        }
    }
}

impl<'a, T: Item> Iterator for Iter<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        loop {
            if let Some(item) = self.leaf.next() {
                return Some(item);
            }
            let Some(child) = self.ancestors.last_mut()?.next() else {
                self.ancestors.pop();
                continue;
            };
            match self.enter(child) {
                Node::Leaf(items) => self.leaf = items.iter(),
                Node::Branch(children) => self.ancestors.push(children.iter()),
            }
        }
    }
}
