//! Tests of the shipping queue and of its encoding.

use gyre_storage::{Hlc, KeyRef, Record, Version};
use proptest::prelude::*;

use super::{ShippingQueue, decode_batch, encode_write};
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::transaction::Dependencies;

const START: MonoMicros = MonoMicros(0);

fn write(number: u64) -> Vec<u8> {
    let rows = Record::from_register(Version { hlc: Hlc(number), node: 9 }, None, Some(&[0; 1_000]));
    let (key, mut dependencies) = (KeyRef::new(0, b"key"), Dependencies::NONE);
    rows.for_each_row(key, |row| dependencies.add_inputs(&rows, row));
    encode_write(&[(key, &rows, &dependencies)]).unwrap()
}

#[test]
fn a_failed_batch_and_all_later_ones_are_resent_in_order() {
    let queue = ShippingQueue::new(3_500, true);
    let attempts = [1, 2, 3].map(|number| {
        assert!(queue.push("west", &write(number), START));
        assert!(
            number == 1 || queue.next_batch("west", NodeId(2), START).is_none(),
            "no batch overtakes another"
        );
        queue.next_batch("west", NodeId(1), START).unwrap().0
    });
    assert!(!queue.push("west", &write(4), START), "the queue is bounded");
    attempts
        .into_iter()
        .zip([true, false, true])
        .for_each(|(attempt, is_delivered)| queue.finish(attempt, is_delivered, START));
    assert_eq!(queue.next_batch("west", NodeId(1), START), None);
    for number in [2, 3] {
        let (attempt, bytes) = queue.next_batch("west", NodeId(1), START.plus_millis(50)).unwrap();
        assert!(bytes.len() < 200, "the batch is compressed");
        assert_eq!(decode_batch(&bytes).unwrap()[0][0].rows.base().hlc, Hlc(number));
        queue.finish(attempt, true, START);
    }
    assert!(queue.is_empty());
}

proptest! {
    #[test]
    fn a_corrupted_batch_never_panics(compresses: bool, index: prop::sample::Index, byte: u8) {
        let mut bytes = super::batch::encode_batch(&write(1), compresses);
        let index = index.index(bytes.len().min(50));
        bytes[index] = byte;
        prop_assert!(decode_batch(&bytes).iter().flatten().all(|parts| !parts.is_empty()));
    }
}
