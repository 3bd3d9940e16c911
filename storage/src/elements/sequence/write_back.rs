//! Writes the resident nodes of a tree to pages, and then replaces them by links to those pages.
//!
//! The two steps are separate so that the tree can be modified while a clone of it is written. A node that is
//! shared with that clone cannot change, so its address identifies its content.

use std::collections::HashMap;
use std::sync::Arc;

use super::item::Item;
use super::node::{Child, Link, Node};
use crate::elements::page::{PageRef, PageSink};
use crate::error::StorageError;

/// The pages to which nodes were written, by the address of the node. It is valid while those nodes exist.
#[derive(Debug, Default)]
pub(crate) struct WrittenNodes(HashMap<usize, PageRef>);

/// Writes the resident descendants of `node` to `sink`, children first. Returns the equivalent of `node` that has
/// only stored children. `buffer` is scratch space.
pub(super) fn write_descendants<T: Item>(
    node: &Arc<Node<T>>,
    sink: &mut dyn PageSink,
    written: &mut WrittenNodes,
    buffer: &mut Vec<u8>,
) -> Result<Arc<Node<T>>, StorageError> {
    let Node::Branch(children) = &**node else { return Ok(Arc::clone(node)) };
    let mut children = children.clone();
    for child in &mut children {
        let Link::Resident(resident) = &child.link else { continue };
        let stored = write_descendants(resident, sink, written, buffer)?;
        buffer.clear();
        stored.encode(buffer);
        let page =
            PageRef { newest: stored.newest(), id: sink.write(stored.into_page(), child.is_leaf(), buffer)? };
        written.0.insert(Arc::as_ptr(resident).addr(), page);
        child.link = Link::Stored(page);
    }
    Ok(Arc::new(Node::Branch(children)))
}

/// Replaces the descendants of `node` that are in `written` by links to their pages.
pub(super) fn release_descendants<T: Item>(node: &mut Arc<Node<T>>, written: &WrittenNodes) {
    if node.children().is_empty() {
        return;
    }
    let Node::Branch(children) = Arc::make_mut(node) else { return };
    for Child { link, .. } in children {
        let Link::Resident(resident) = link else { continue };
        match written.0.get(&Arc::as_ptr(resident).addr()) {
            Some(page) => *link = Link::Stored(*page),
            None => release_descendants(resident, written),
        }
    }
}

/// The memory that `node` and its resident descendants take.
pub(super) fn resident_bytes<T: Item>(node: &Node<T>) -> usize {
    let of_child =
        |child: &Child<T>| if let Link::Resident(node) = &child.link { resident_bytes(node) } else { 0 };
    node.bytes() + node.children().iter().map(of_child).sum::<usize>()
}
