//! A persistent (copy-on-write) order-statistic B-tree: a sorted sequence that is cheap to clone and supports
//! access by *rank*, which is an item's zero-based index in the sort order.
//!
//! In this file, a *node* is a node of the tree. Clones share all nodes. An update copies only the shared
//! nodes on the path from the root to the affected leaf. Each lookup or update takes logarithmic time.

use std::fmt::Debug;
use std::sync::Arc;

/// Maximum number of entries in a node, that is, of items in a leaf or of children in a branch. A node holds
/// one additional entry just before it is split, so a limit of 63 makes the capacity of its `Vec` a power of
/// two.
const NODE_ENTRIES_MAX: usize = 63;
/// The number of low bits that a search drops from the result of [`Key::interpolation_key`], so that
/// multiplying that result by the number of entries in a node cannot overflow.
const DROPPED_BITS: u32 = 8;
/// Adjacent nodes are merged if they have at most this many entries together.
const MERGED_ENTRIES_MAX: usize = NODE_ENTRIES_MAX / 2;

/// An item of a [`Sequence`].
pub(crate) trait Item: Clone {
    /// The sort key, which is unique within a sequence. Branches store only keys, and leaves store whole
    /// items.
    type Key: Key;

    fn key(&self) -> &Self::Key;
}

/// The sort key of an [`Item`].
pub(crate) trait Key: Ord + Clone + Debug {
    /// Maps the key to an integer, such that a greater key never gets a smaller integer. A search uses the
    /// integer to guess the key's index in a node. The more uniformly the integers are distributed, the fewer
    /// probes a search needs.
    fn interpolation_key(&self) -> u64;
}

/// A sequence of items, sorted by key.
#[derive(Clone, Debug)]
pub(crate) struct Sequence<T: Item> {
    /// `None` until the first insertion, so that an empty sequence needs no allocation. This matters because
    /// several sequences are created whenever a record is built.
    root: Option<Arc<Node<T>>>,
}

#[derive(Debug)]
enum Node<T: Item> {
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
struct Child<T: Item> {
    /// Number of items in the subtree.
    len: usize,
    /// The subtree's smallest key.
    first_key: T::Key,
    node: Arc<Node<T>>,
}

/// The state of a search for a key, on its way from the root to a leaf. Within each node, an interpolation
/// search (Peterson, 1957) picks the first probe, and an exponential search continues from there. Memory
/// accesses dominate the cost of a search, and this technique reads only a small part of each node.
struct Search<'k, T: Item> {
    key: &'k T::Key,
    interpolation_key: u64,
    /// The interpolation keys in the current node lie between `lower_bound` and `upper_bound`.
    lower_bound: u64,
    upper_bound: u64,
}

impl<'k, T: Item> Search<'k, T> {
    fn new(key: &'k T::Key) -> Search<'k, T> {
        Search { key, interpolation_key: key.interpolation_key(), lower_bound: 0, upper_bound: u64::MAX }
    }

    /// The partition point: the first index below `len` for which `is_before` is false, or `len` if there is
    /// none. `is_before` must be true for all indexes before that one, and false for all later ones.
    fn partition_point(&self, len: usize, is_before: impl Fn(usize) -> bool) -> usize {
        let (key_offset, range) = (
            self.interpolation_key.saturating_sub(self.lower_bound),
            self.upper_bound.saturating_sub(self.lower_bound),
        );
        // `len` is less than 2^`DROPPED_BITS`, so the product cannot overflow.
        let guess = (key_offset >> DROPPED_BITS) * len as u64 / ((range >> DROPPED_BITS) + 1);
        let (mut low, mut high, mut step) = (0, len, 1);
        let mut index = usize::try_from(guess).unwrap_or(len).min(len.saturating_sub(1));
        while low < high {
            // Once the steps have passed the partition point, this becomes a binary search.
            if is_before(index) {
                low = index + 1;
                index = (index + step).min(low.midpoint(high));
            } else {
                high = index;
                index = index.saturating_sub(step).max(low.midpoint(high));
            }
            step *= 2;
        }
        low
    }

    /// Returns the index of the leaf's first item whose key is not less than the search key, and whether the
    /// two keys are equal.
    fn find_item(&self, items: &[T]) -> (usize, bool) {
        let index = self
            .partition_point(items.len(), |index| items.get(index).is_some_and(|item| item.key() < self.key));
        (index, items.get(index).is_some_and(|item| item.key() == self.key))
    }

    /// Returns the index of the child that would contain the search key. Narrows the search bounds to that
    /// child.
    fn select_child(&mut self, children: &[Child<T>]) -> usize {
        let is_before =
            |index| children.get(index).is_some_and(|child: &Child<T>| child.first_key <= *self.key);
        let next_index = self.partition_point(children.len(), is_before);
        let index = next_index.saturating_sub(1);
        if let Some(child) = children.get(index) {
            self.lower_bound = child.first_key.interpolation_key();
        }
        if let Some(next_child) = children.get(next_index) {
            self.upper_bound = next_child.first_key.interpolation_key();
        }
        index
    }
}

impl<T: Item> Default for Sequence<T> {
    fn default() -> Sequence<T> {
        Sequence { root: None }
    }
}

impl<T: Item> Sequence<T> {
    pub(crate) fn len(&self) -> usize {
        self.root.as_deref().map_or(0, Node::len)
    }

    /// The items, if they all fit in the root node. Otherwise the result is empty.
    pub(crate) fn root_items(&self) -> &[T] {
        if let Some(Node::Leaf(items)) = self.root.as_deref() { items } else { &[] }
    }

    /// The item with `key`.
    pub(crate) fn get(&self, key: &T::Key) -> Option<&T> {
        let (mut node, mut search) = (self.root.as_deref()?, Search::new(key));
        loop {
            match node {
                Node::Leaf(items) => {
                    let (index, is_found) = search.find_item(items);
                    return items.get(index).filter(|_| is_found);
                }
                Node::Branch(children) => node = &children.get(search.select_child(children))?.node,
            }
        }
    }

    /// The number of items whose key is less than `key`.
    pub(crate) fn rank(&self, key: &T::Key) -> usize {
        self.partition_point(|item_key| item_key < key)
    }

    /// Number of leading items whose key satisfies `is_before`, which must be true for all keys up to some
    /// point and false for all later keys.
    pub(crate) fn partition_point(&self, is_before: impl Fn(&T::Key) -> bool) -> usize {
        let (Some(mut node), mut skipped) = (self.root.as_deref(), 0) else { return 0 };
        loop {
            match node {
                Node::Leaf(items) => return skipped + items.partition_point(|item| is_before(item.key())),
                Node::Branch(children) => {
                    let child_index =
                        children.partition_point(|child| is_before(&child.first_key)).saturating_sub(1);
                    skipped += children.iter().take(child_index).map(|child| child.len).sum::<usize>();
                    let Some(child) = children.get(child_index) else { return skipped };
                    node = &child.node;
                }
            }
        }
    }

    /// The item at zero-based `rank`.
    pub(crate) fn nth(&self, rank: usize) -> Option<&T> {
        let (mut node, mut remaining) = (self.root.as_deref()?, rank);
        loop {
            match node {
                Node::Leaf(items) => return items.get(remaining),
                Node::Branch(children) => {
                    let contains_rank = |child: &&Child<T>| {
                        let is_skipped = remaining >= child.len;
                        remaining -= if is_skipped { child.len } else { 0 };
                        !is_skipped
                    };
                    node = &children.iter().find(contains_rank)?.node;
                }
            }
        }
    }

    /// Iterates over the items, starting at `rank`.
    pub(crate) fn iter_from(&self, rank: usize) -> Iter<'_, T> {
        let (mut remaining, mut ancestors) = (rank, Vec::new());
        let Some(mut node) = self.root.as_deref() else { return Iter { leaf: [].iter(), ancestors } };
        loop {
            match node {
                Node::Leaf(items) => {
                    return Iter { leaf: items.get(remaining..).unwrap_or_default().iter(), ancestors };
                }
                Node::Branch(children) => {
                    let mut later_children = children.iter();
                    let child = loop {
                        match later_children.next() {
                            Some(child) if remaining >= child.len => remaining -= child.len,
                            Some(child) => break child,
                            None => return Iter { leaf: [].iter(), ancestors },
                        }
                    };
                    ancestors.push(later_children);
                    node = &child.node;
                }
            }
        }
    }

    /// Inserts `item`. Returns the previous item with the same key, if there was one.
    pub(crate) fn put(&mut self, item: T) -> Option<T> {
        let key = item.key().clone();
        let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));
        let (previous, right_half) = Arc::make_mut(root).put(item, Search::new(&key));
        if let Some(right_half) = right_half {
            let left = Child::from_node(Arc::clone(root));
            *root = Arc::new(Node::Branch(left.into_iter().chain([right_half]).collect()));
        }
        previous
    }

    /// Removes the item with `key`. Avoid calling this for a key that does not exist, because the shared
    /// nodes on the search path are copied even if nothing is removed.
    pub(crate) fn remove(&mut self, key: &T::Key) -> Option<T> {
        let root = Arc::make_mut(self.root.as_mut()?);
        let removed = root.remove(Search::new(key));
        if let Node::Branch(children) = root
            && let [only_child] = &children[..]
        {
            self.root = Some(Arc::clone(&only_child.node));
        }
        removed
    }
}

impl<T: Item> FromIterator<T> for Sequence<T> {
    /// Builds a sequence from items that are already sorted. This is much faster than inserting them one by
    /// one.
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Sequence<T> {
        let mut items = items.into_iter().peekable();
        let mut level = Vec::new();
        while items.peek().is_some() {
            level.extend(Child::from_node(Arc::new(Node::Leaf(
                items.by_ref().take(NODE_ENTRIES_MAX).collect(),
            ))));
        }
        while level.len() > 1 {
            let mut children = level.into_iter().peekable();
            level = Vec::new();
            while children.peek().is_some() {
                level.extend(Child::from_node(Arc::new(Node::Branch(
                    children.by_ref().take(NODE_ENTRIES_MAX).collect(),
                ))));
            }
        }
        Sequence { root: level.pop().map(|root| root.node) }
    }
}

impl<T: Item> Child<T> {
    /// Creates the entry by which a branch refers to `node`. Returns `None` if `node` is empty.
    fn from_node(node: Arc<Node<T>>) -> Option<Child<T>> {
        Some(Child { len: node.len(), first_key: node.first_key()?.clone(), node })
    }
}

impl<T: Item> Node<T> {
    fn len(&self) -> usize {
        match self {
            Node::Leaf(items) => items.len(),
            Node::Branch(children) => children.iter().map(|child| child.len).sum(),
        }
    }

    /// The key of the first item.
    fn first_key(&self) -> Option<&T::Key> {
        match self {
            Node::Leaf(items) => items.first().map(T::key),
            Node::Branch(children) => children.first().map(|child| &child.first_key),
        }
    }

    /// Inserts `item` into this subtree. Returns the previous item with the same key, if there was one, and
    /// the right half of this node, if the node was split.
    fn put(&mut self, item: T, mut search: Search<'_, T>) -> (Option<T>, Option<Child<T>>) {
        let right_half = match self {
            Node::Leaf(items) => {
                let (index, is_found) = search.find_item(items);
                if is_found && let Some(previous) = items.get_mut(index) {
                    return (Some(std::mem::replace(previous, item)), None);
                }
                if items.len() >= MERGED_ENTRIES_MAX.max(items.capacity()) {
                    // Reserve exactly the maximum size of a node. If the `Vec` grew by doubling, its capacity
                    // could exceed that size.
                    items.reserve_exact(NODE_ENTRIES_MAX + 1 - items.len());
                }
                items.insert(index, item);
                (items.len() > NODE_ENTRIES_MAX)
                    .then(|| Node::Leaf(items.split_off(split_index(index, items.len()))))
            }
            Node::Branch(children) => {
                let index = search.select_child(children);
                let Some(child) = children.get_mut(index) else { return (None, None) };
                if *search.key < child.first_key {
                    child.first_key = search.key.clone();
                }
                let (previous, split_off_child) = Arc::make_mut(&mut child.node).put(item, search);
                child.len += usize::from(previous.is_none());
                let Some(split_off_child) = split_off_child else { return (previous, None) };
                child.len -= split_off_child.len;
                children.insert(index + 1, split_off_child);
                (children.len() > NODE_ENTRIES_MAX)
                    .then(|| Node::Branch(children.split_off(split_index(index + 1, children.len()))))
            }
        };
        (None, right_half.and_then(|right_half| Child::from_node(Arc::new(right_half))))
    }

    fn remove(&mut self, mut search: Search<'_, T>) -> Option<T> {
        match self {
            Node::Leaf(items) => {
                let (index, is_found) = search.find_item(items);
                is_found.then(|| items.remove(index))
            }
            Node::Branch(children) => {
                let (key, index) = (search.key, search.select_child(children));
                let child = children.get_mut(index)?;
                let removed = Arc::make_mut(&mut child.node).remove(search)?;
                child.len -= 1;
                match child.node.first_key() {
                    Some(first_key) if child.first_key == *key => child.first_key = first_key.clone(),
                    Some(_) => {}
                    None => drop(children.remove(index)),
                }
                merge_with_neighbor(children, index);
                Some(removed)
            }
        }
    }
}

/// Returns the index at which to split a node that has grown too long (to `len` entries) through an insertion
/// at `insertion_index`. If the insertion was at either end, only the new entry is split off, so that a
/// series of appends or prepends leaves full nodes rather than half-empty ones.
fn split_index(insertion_index: usize, len: usize) -> usize {
    match insertion_index {
        0 => 1,
        _ if insertion_index + 1 >= len => NODE_ENTRIES_MAX,
        _ => len / 2,
    }
}

/// Merges the child at `index` with a neighbor if the two have at most [`MERGED_ENTRIES_MAX`] entries
/// together.
fn merge_with_neighbor<T: Item>(children: &mut Vec<Child<T>>, index: usize) {
    let left_index = index.saturating_sub(1);
    let Some([left, right]) = children.get(left_index..left_index + 2) else { return };
    let merged = match (&*left.node, &*right.node) {
        (Node::Leaf(left), Node::Leaf(right)) if left.len() + right.len() <= MERGED_ENTRIES_MAX => {
            Node::Leaf([&left[..], right].concat())
        }
        (Node::Branch(left), Node::Branch(right)) if left.len() + right.len() <= MERGED_ENTRIES_MAX => {
            Node::Branch([&left[..], right].concat())
        }
        _ => return,
    };
    if let Some(merged) = Child::from_node(Arc::new(merged)) {
        children.splice(left_index..left_index + 2, [merged]);
    }
}

/// An in-order iterator.
#[derive(Clone, Debug)]
pub(crate) struct Iter<'a, T: Item> {
    leaf: std::slice::Iter<'a, T>,
    /// For each ancestor of the current leaf, the children that have not been visited yet.
    ancestors: Vec<std::slice::Iter<'a, Child<T>>>,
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
            match &*child.node {
                Node::Leaf(items) => self.leaf = items.iter(),
                Node::Branch(children) => self.ancestors.push(children.iter()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    impl Item for (usize, usize) {
        type Key = usize;

        fn key(&self) -> &usize {
            &self.0
        }
    }

    impl Key for usize {
        /// Deliberately not uniform, so that the search's first guess is often wrong.
        fn interpolation_key(&self) -> u64 {
            (*self as u64).pow(3)
        }
    }

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Put(usize),
        Append,
        Remove(prop::sample::Index),
        Snapshot,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            4 => (0usize..9_000).prop_map(Step::Put),
            3 => Just(Step::Append),
            4 => any::<prop::sample::Index>().prop_map(Step::Remove),
            1 => Just(Step::Snapshot),
        ];
        prop::collection::vec(step, 0..900)
    }

    fn assert_matches_model(sequence: &Sequence<(usize, usize)>, model: &BTreeMap<usize, usize>) {
        let items: Vec<(usize, usize)> = model.iter().map(|(key, value)| (*key, *value)).collect();
        assert_eq!(sequence.len(), items.len());
        assert!(sequence.iter_from(0).eq(&items));
        let middle = items.len() / 2;
        assert!(sequence.iter_from(middle).eq(&items[middle..]));
        assert_eq!((sequence.nth(middle), sequence.nth(items.len())), (items.get(middle), None));
        for (rank, item) in items.iter().enumerate() {
            assert_eq!((sequence.get(&item.0), sequence.rank(&item.0)), (Some(item), rank));
        }
    }

    #[test]
    fn a_search_needs_logarithmically_many_probes_even_if_its_guess_is_wrong() {
        for (key, target) in (0..=NODE_ENTRIES_MAX).flat_map(|target| [(0, target), (2_600_000, target)]) {
            let probes = std::cell::Cell::new(0);
            let found = Search::<(usize, usize)>::new(&key).partition_point(NODE_ENTRIES_MAX, |index| {
                probes.update(|count| count + 1);
                index < target
            });
            assert_eq!(found, target);
            assert!(probes.get() <= 2 * NODE_ENTRIES_MAX.ilog2() + 2, "{probes:?} probes for {target}");
        }
    }

    proptest! {
        #[test]
        fn a_sequence_behaves_like_an_ordered_map_and_clones_are_unaffected_by_updates(
            initial_len in 0usize..3_000, steps in steps(), probes: Vec<u16>
        ) {
            let mut model: BTreeMap<usize, usize> = (0..initial_len).map(|number| (number * 3, 0)).collect();
            let mut sequence: Sequence<(usize, usize)> = model.iter().map(|(key, value)| (*key, *value)).collect();
            let mut snapshots = Vec::new();
            for (number, step) in steps.into_iter().enumerate() {
                let next_key = model.last_key_value().map_or(0, |(key, _)| key + 1);
                match step {
                    Step::Put(key) => {
                        let previous = model.insert(key, number);
                        assert_eq!(sequence.put((key, number)), previous.map(|previous| (key, previous)));
                    }
                    Step::Append => {
                        model.insert(next_key, number);
                        assert_eq!(sequence.put((next_key, number)), None);
                    }
                    Step::Remove(key_index) if !model.is_empty() => {
                        let key = *model.keys().nth(key_index.index(model.len())).unwrap();
                        assert_eq!(sequence.remove(&key), model.remove(&key).map(|value| (key, value)));
                    }
                    Step::Remove(_) => assert_eq!(sequence.remove(&0), None),
                    Step::Snapshot => snapshots.push((sequence.clone(), model.clone())),
                }
            }
            for key in probes.into_iter().map(usize::from) {
                let lookup_result = (sequence.get(&key).copied(), sequence.rank(&key));
                assert_eq!(lookup_result, (model.get(&key).map(|value| (key, *value)), model.range(..key).count()));
            }
            snapshots.push((sequence, model));
            snapshots.iter().for_each(|(sequence, model)| assert_matches_model(sequence, model));
        }
    }
}
