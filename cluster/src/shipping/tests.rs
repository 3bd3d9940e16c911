//! Tests of the shipping queue and of its encoding.

use gyre_storage::{Hlc, KeyRef, Record, SpillSpace, Version};
use proptest::prelude::*;

use super::queue::EncodedWrite;
use super::{Delivery, Fragment, Reassembly, ShippedRows, ShippingQueue};
use crate::frame::FrameWriter;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::transaction::Dependencies;

const START: MonoMicros = MonoMicros(0);

fn write(number: u64, bytes: usize) -> EncodedWrite {
    let rows = &Record::from_register(Version { hlc: Hlc(number), node: 9 }, None, Some(&vec![0; bytes]));
    let (key, mut dependencies) = (KeyRef::new(0, b"key"), Dependencies::NONE);
    rows.for_each_row(key, |row| dependencies.add_inputs(rows, row));
    EncodedWrite::new(
        &[ShippedRows { key, rows, dependencies: &dependencies, bulk: None }],
        &SpillSpace::default(),
    )
}

fn push(queue: &ShippingQueue, number: u64, bytes: usize) -> bool {
    queue.push("west", &write(number, bytes), START, || 10 << 20)
}

/// Delivers all fragments, and returns the numbers of the writes.
fn drain(queue: &ShippingQueue) -> Vec<u64> {
    let (mut reassembly, mut numbers) = (Reassembly::default(), Vec::new());
    while let Some((ticket, bytes)) = queue.next_fragment("west", NodeId(1), START.plus_millis(50)) {
        assert!(!FrameWriter::needs_chunks(bytes.len() + 100));
        if let Some(writes) =
            reassembly.push(&Fragment::decode(&bytes).unwrap(), &SpillSpace::default()).unwrap()
        {
            numbers.extend(writes.iter().map(|parts| parts[0].rows.base().hlc.0));
            reassembly = Reassembly::default();
        }
        queue.finish(ticket, Delivery::Acknowledged, START);
    }
    assert!(queue.is_empty());
    numbers
}

#[test]
fn a_failed_batch_and_all_later_ones_are_resent_in_order() {
    let queue = ShippingQueue::new(3_500, true);
    let tickets = [1, 2, 3].map(|number| {
        assert!(push(&queue, number, 1_000));
        let (ticket, bytes) = queue.next_fragment("west", NodeId(1), START).unwrap();
        assert!(bytes.len() < 200, "the batch is compressed");
        ticket
    });
    assert!(!push(&queue, 4, 1_000), "the queue is bounded");
    for (ticket, delivery) in
        tickets.into_iter().zip([Delivery::Acknowledged, Delivery::Failed, Delivery::Acknowledged])
    {
        queue.finish(ticket, delivery, START);
    }
    assert!(queue.next_fragment("west", NodeId(1), START).is_none());
    assert_eq!(drain(&queue), [2, 3]);
}

#[test]
fn a_new_gateway_receives_all_unacknowledged_batches_in_order() {
    let queue = ShippingQueue::default();
    let tickets = [1, 2, 3].map(|number| {
        assert!(push(&queue, number, 10));
        queue.next_fragment("west", NodeId(2), START).unwrap().0
    });
    queue.finish(tickets[0], Delivery::Acknowledged, START);
    assert!(push(&queue, 4, 10));
    assert_eq!(drain(&queue), [2, 3, 4]);
}

#[test]
fn a_large_transfer_is_neither_repeated_nor_reordered_when_the_gateway_changes() {
    let queue = ShippingQueue::default();
    assert!(push(&queue, 1, 1 << 20));
    let sent = Vec::from_iter(std::iter::from_fn(|| queue.next_fragment("west", NodeId(2), START)));
    assert!(push(&queue, 2, 10));
    for (ticket, _) in sent {
        assert!(queue.next_fragment("west", NodeId(1), START).is_none());
        queue.finish(ticket, Delivery::Acknowledged, START);
    }
    assert_eq!(drain(&queue), [2]);
}

#[test]
fn a_write_larger_than_the_queue_is_spilled_and_restarts_after_a_lost_fragment() {
    let queue = ShippingQueue::new(1 << 20, false);
    assert!(push(&queue, 1, 6 << 20) && push(&queue, 2, 10) && push(&queue, 3, 500_000));
    assert!(!push(&queue, 4, 6 << 20), "the disk space is bounded");
    let sent = Vec::from_iter(std::iter::from_fn(|| queue.next_fragment("west", NodeId(1), START)));
    assert!(sent.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() < 3 << 20, "the window is bounded");
    for (index, (ticket, _)) in sent.into_iter().enumerate() {
        queue.finish(ticket, if index == 3 { Delivery::Failed } else { Delivery::Acknowledged }, START);
    }
    assert_eq!(drain(&queue), [1, 2, 3]);
    assert_eq!(queue.status("west", START).queued_bytes, 0);
}

#[test]
fn the_queue_leaves_half_of_the_spill_files_to_commands() {
    let queue = ShippingQueue::default();
    let write = write(1, 2 << 20);
    let fill = |name| (0..256).filter(|_| queue.push(name, &write, START, || u64::MAX)).count();
    assert_eq!(["west", "north", "south"].map(fill), [64, 64, 0]);
}

proptest! {
    #[test]
    fn a_corrupted_batch_never_panics(compresses: bool, index: prop::sample::Index, byte: u8) {
        let queue = ShippingQueue::new(3_500, compresses);
        push(&queue, 1, 10);
        let (_, mut bytes) = queue.next_fragment("west", NodeId(1), START).unwrap();
        *index.get_mut(&mut bytes) = byte;
        if let Ok(fragment) = Fragment::decode(&bytes) {
            let writes = Reassembly::default().push(&fragment, &SpillSpace::default());
            prop_assert!(writes.iter().flatten().flatten().all(|parts| !parts.is_empty()));
        }
    }
}
