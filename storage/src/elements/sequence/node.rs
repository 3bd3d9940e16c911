//! The nodes of a tree, and their encoding as pages. Counts and timestamps are varints.
//!
//! ```text
//! leaf    item …
//! branch  list of page IDs | for each of them: item count, newest timestamp, separator
//! ```

use std::sync::Arc;

use super::item::{Codec, Item, Key};
use crate::elements::page::{Page, PageId, PageRef};
use crate::varint;
use crate::version::Hlc;
use crate::wire::{Malformed, Reader};

/// Maximum number of entries in a node, that is, of items in a leaf or of children in a branch. A node holds
/// one additional entry just before it is split, so a limit of 63 makes the capacity of its `Vec` a power of
/// two.
pub(crate) const NODE_ENTRIES_MAX: usize = 63;

/// A leaf is split if its items refer to more memory than this, so that reading one item from disk does not
/// read many long ones.
pub(super) const LEAF_HEAP_BYTES_MAX: usize = 16 << 10;

#[derive(Debug)]
pub(super) enum Node<T: Item> {
    Leaf(Vec<T>),
    Branch(Vec<Child<T>>),
}

/// A node is cloned in order to be modified. The copy of a leaf has room for one more item, so that an
/// insertion need not copy the items a second time.
impl<T: Item> Clone for Node<T> {
    fn clone(&self) -> Node<T> {
        match self {
            Node::Leaf(items) => {
                let mut copy = Vec::with_capacity(items.len() + 1);
                copy.extend_from_slice(items);
                Node::Leaf(copy)
            }
            Node::Branch(children) => Node::Branch(children.clone()),
        }
    }
}

/// An entry of a branch, which refers to one subtree.
#[derive(Clone, Debug)]
pub(super) struct Child<T: Item> {
    /// Number of items in the subtree.
    pub(super) len: usize,
    /// At most the subtree's smallest key, and greater than all keys before the subtree. A branch has the same
    /// separator as its first child.
    pub(super) separator: T::Key,
    pub(super) link: Link<T>,
}

/// The location of a node. All descendants of a stored node are stored too.
#[derive(Clone, Debug)]
pub(super) enum Link<T: Item> {
    Resident(Arc<Node<T>>),
    Stored(PageRef),
}

impl<T: Item> Child<T> {
    /// Creates the entry by which a branch refers to `node`, whose left neighbor is `previous`. Returns `None` if
    /// `node` is empty.
    pub(super) fn from_node(node: Arc<Node<T>>, previous: Option<&Node<T>>) -> Option<Child<T>> {
        let separator = match &*node {
            Node::Leaf(items) => items
                .first()?
                .key()
                .separator_after(previous.and_then(|leaf| leaf.items().last()).map(T::key)),
            Node::Branch(children) => children.first()?.separator.clone(),
        };
        Some(Child { len: node.len(), separator, link: Link::Resident(node) })
    }

    pub(super) fn is_leaf(&self) -> bool {
        match &self.link {
            Link::Resident(node) => matches!(**node, Node::Leaf(_)),
            Link::Stored(page) => page.id.is_leaf(),
        }
    }

    fn page(&self) -> PageRef {
        let Link::Stored(page) = self.link else { unreachable!("children are stored before their parent") };
        page
    }
}

impl<T: Item> Node<T> {
    /// Number of items in the subtree.
    pub(super) fn len(&self) -> usize {
        match self {
            Node::Leaf(items) => items.len(),
            Node::Branch(children) => children.iter().map(|child| child.len).sum(),
        }
    }

    /// The items of a leaf; empty for a branch.
    pub(super) fn items(&self) -> &[T] {
        if let Node::Leaf(items) = self { items } else { &[] }
    }

    /// The children of a branch; empty for a leaf.
    pub(super) fn children(&self) -> &[Child<T>] {
        if let Node::Branch(children) = self { children } else { &[] }
    }

    pub(super) fn entry_count(&self) -> usize {
        self.items().len() + self.children().len()
    }

    /// The highest timestamp in the subtree. Reads no page.
    pub(super) fn newest(&self) -> Hlc {
        let of_child = |child: &Child<T>| match &child.link {
            Link::Resident(node) => node.newest(),
            Link::Stored(page) => page.newest,
        };
        let timestamps = self.items().iter().map(T::timestamp).chain(self.children().iter().map(of_child));
        timestamps.max().unwrap_or(Hlc::ZERO)
    }

    /// The memory that this node takes, without its descendants.
    pub(super) fn bytes(&self) -> usize {
        let entry_bytes = match self {
            Node::Leaf(items) => items.capacity() * size_of::<T>() + heap_bytes(items),
            Node::Branch(children) => children.capacity() * size_of::<Child<T>>() + key_bytes(children),
        };
        size_of::<Node<T>>() + entry_bytes
    }

    /// The pages that a branch refers to. All its children must be stored.
    pub(super) fn child_pages(&self) -> impl ExactSizeIterator<Item = PageId> {
        self.children().iter().map(|child| child.page().id)
    }

    /// Appends the encoding of a leaf, or of a branch whose children are all stored.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let Node::Branch(children) = self else {
            return self.items().iter().for_each(|item| item.encode(out));
        };
        PageId::put_list(self.child_pages(), out);
        for child in children {
            varint::put(out, child.len as u64);
            varint::put(out, child.page().newest.0);
            child.separator.encode(out);
        }
    }

    /// Decodes a node that has the ID `id`.
    pub(super) fn decode(id: PageId, bytes: &[u8]) -> Result<Node<T>, Malformed> {
        let reader = &mut Reader::new(bytes);
        if id.is_leaf() {
            let mut items = Vec::with_capacity(NODE_ENTRIES_MAX + 1);
            while !reader.is_empty() {
                items.push(T::decode(reader)?);
            }
            items.shrink_to_fit();
            return Ok(Node::Leaf(items));
        }
        let ids = PageId::read_list(reader, id.number())?;
        let mut children = Vec::with_capacity(ids.len());
        for id in ids {
            // The limit keeps the sums of counts from overflowing.
            let len = usize::try_from(reader.varint()?).ok().filter(|len| *len < 1 << 48).ok_or(Malformed)?;
            let link = Link::Stored(PageRef { id, newest: Hlc(reader.varint()?) });
            children.push(Child { len, separator: T::Key::decode(reader)?, link });
        }
        reader.expect_end().map(|()| Node::Branch(children))
    }

    pub(super) fn into_page(self: Arc<Self>) -> Page {
        Page { bytes: self.bytes(), node: self }
    }
}

/// The memory that `items` refer to.
pub(super) fn heap_bytes<T: Item>(items: &[T]) -> usize {
    items.iter().map(T::heap_bytes).sum()
}

/// The memory that the keys of `children` refer to.
pub(super) fn key_bytes<T: Item>(children: &[Child<T>]) -> usize {
    children.iter().map(|child| child.separator.heap_bytes()).sum()
}
