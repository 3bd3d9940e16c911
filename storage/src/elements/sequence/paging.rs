//! The state that a tree needs in order to follow links to stored nodes.

use std::fmt;
use std::sync::Arc;

use elsa::sync::FrozenVec;

use super::item::Item;
use super::node::{Link, Node};
use crate::elements::page::{self, PageId, PageSource};

/// The connection of one clone of a tree to its pages.
pub(super) struct Paging<T: Item> {
    pub(super) source: Arc<dyn PageSource>,
    /// Whether the tree has referred to a page since it was created.
    pub(super) has_pages: bool,
    /// An estimate of the memory that the resident nodes take.
    pub(super) resident_bytes: usize,
    /// *Pinned* nodes and items keep references into stored nodes valid while the page cache evicts those nodes.
    /// They are released when this clone is modified or dropped.
    pinned_nodes: FrozenVec<Arc<Node<T>>>,
    pinned_items: FrozenVec<Box<T>>,
}

impl<T: Item> Paging<T> {
    pub(super) fn new(source: Arc<dyn PageSource>, has_pages: bool, resident_bytes: usize) -> Paging<T> {
        Paging {
            source,
            has_pages,
            resident_bytes,
            pinned_nodes: FrozenVec::new(),
            pinned_items: FrozenVec::new(),
        }
    }

    /// The node in the page `id`. May unwind: see [`page`].
    pub(super) fn load(&self, id: PageId) -> Arc<Node<T>> {
        let decode = |bytes: &[u8]| Ok(Arc::new(Node::<T>::decode(id, bytes)?).into_page());
        page::load(&*self.source, id, &decode).node.downcast().expect("a page belongs to one tree")
    }

    pub(super) fn pin_node(&self, id: PageId) -> &Node<T> {
        self.pinned_nodes.push_get(self.load(id))
    }

    /// Pins a copy of `item`, so that a point lookup does not keep a whole page in memory.
    pub(super) fn pin_item(&self, item: &T) -> &T {
        self.pinned_items.push_get(Box::new(item.clone()))
    }

    pub(super) fn release_pins(&mut self) {
        self.pinned_nodes.as_mut().clear();
        self.pinned_items.as_mut().clear();
    }
}

impl<T: Item> Clone for Paging<T> {
    fn clone(&self) -> Paging<T> {
        Paging::new(Arc::clone(&self.source), self.has_pages, self.resident_bytes)
    }
}

impl<T: Item> fmt::Debug for Paging<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Paging").field("source", &self.source).finish_non_exhaustive()
    }
}

/// The paging state of a tree in which a stored node was found.
pub(super) fn required<P>(paging: Option<P>) -> P {
    paging.expect("a tree with stored nodes has a page source")
}

/// The node that `link` refers to.
pub(super) fn follow<T: Item>(link: &Link<T>, paging: Option<&Paging<T>>) -> Arc<Node<T>> {
    match link {
        Link::Resident(node) => Arc::clone(node),
        Link::Stored(page) => required(paging).load(page.id),
    }
}
