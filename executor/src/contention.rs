//! Determines which *contended* requests (those that have conflicted) must be serialized.
//!
//! A node normally runs all contended requests in one batch at a time. A slow batch must not delay requests for
//! other keys, so it is split into *independent groups*: the connected components of the graph in which two requests
//! are adjacent if they share a key.

use gyre_cluster::key::KeyBuf;
use hashbrown::{HashMap, HashSet};

use crate::request::{Request, UNDECLARED_KEYS_MAX};

/// The hashes of those `written_keys` that none of `requests` declares, up to [`UNDECLARED_KEYS_MAX`].
pub(crate) fn undeclared_key_hashes<'r>(
    requests: impl Iterator<Item = &'r Request>,
    written_keys: &[KeyBuf],
) -> Vec<u64> {
    let declared: HashSet<u64> = requests.flat_map(Request::keys).map(|key| key.hash64()).collect();
    let written = written_keys.iter().map(|key| key.key().hash64());
    written.filter(|hash| !declared.contains(hash)).take(UNDECLARED_KEYS_MAX).collect()
}

/// Takes the key hashes of each request, and returns for each request the index of the first request in its
/// independent group. Uses union-find (Galler and Fischer, 1964).
pub(crate) fn independent_groups(key_sets: impl Iterator<Item = impl Iterator<Item = u64>>) -> Vec<usize> {
    let (mut parents, mut first_index_by_key) = (Vec::new(), HashMap::new());
    for (index, key_hashes) in key_sets.enumerate() {
        parents.push(index);
        for hash in key_hashes {
            let other_index = *first_index_by_key.entry(hash).or_insert(index);
            let [a, b] = [index, other_index].map(|index| root_of(&parents, index));
            *parents.get_mut(a.max(b)).expect("a root is a request") = a.min(b);
        }
    }
    (0..parents.len()).map(|index| root_of(&parents, index)).collect()
}

fn root_of(parents: &[usize], mut index: usize) -> usize {
    while let Some(&parent) = parents.get(index).filter(|&&parent| parent != index) {
        index = parent;
    }
    index
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_in_one_group_if_a_chain_of_shared_keys_connects_them() {
        let key_sets: [&[u64]; 7] = [&[1], &[2, 2], &[3, 4], &[], &[4], &[3, 1], &[5, 2]];
        assert_eq!(
            independent_groups(key_sets.iter().map(|keys| keys.iter().copied())),
            [0, 1, 0, 3, 0, 0, 1]
        );
    }
}
