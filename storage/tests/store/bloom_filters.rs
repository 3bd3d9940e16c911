//! The Bloom filters of SST files stay selective however the keys are named.

use crate::common::{Disk, commit, set};
use gyre_storage::KeyRef;

#[test]
fn absent_keys_are_ruled_out_although_they_share_a_hash_tag_with_many_others() {
    const TAGGED_KEY_COUNT: usize = 30_000;
    let (disk, key) = (Disk::rocks(), |number| format!("{{tag}}{number}").into_bytes());
    // Without a row cache, there is no key filter either.
    let store = disk.open_with(|options| options.row_cache_bytes = 0).unwrap();
    for numbers in Vec::from_iter(0..TAGGED_KEY_COUNT).chunks(1_000) {
        let keys = Vec::from_iter(numbers.iter().copied().map(key));
        commit(&store, &Vec::from_iter(keys.iter().map(|key| set(key, 1, &[0; 500]))));
    }
    store.flush_memtables().unwrap();
    // A read from memory fails if it needs a data block.
    let needs_block = |number: &usize| store.try_read(KeyRef::new(0, &key(*number))).unwrap().is_none();
    let block_read_count = (TAGGED_KEY_COUNT..TAGGED_KEY_COUNT + 2_000).filter(needs_block).count();
    assert!(block_read_count < 20, "{block_read_count} of 2,000 reads have needed a data block");
    assert!(needs_block(&0));
}
