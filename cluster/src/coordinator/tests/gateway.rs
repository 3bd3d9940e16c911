//! Tests of how a gateway commits the writes of another datacenter.

use gyre_storage::{KeyRef, Record, SpillSpace};

use super::{Harness, PEER_REQUEST_ID, value};
use crate::message::Message;
use crate::node::NodeId;
use crate::shipping::{EncodedWrite, ShippedRows, ShippingQueue};
use crate::transaction::Dependencies;

impl Harness {
    /// Delivers one batch that has a write for each of `timestamps`. Each write depends on the preceding timestamp.
    fn receive_dependent_writes(&mut self, timestamps: impl Iterator<Item = u64>) {
        let (queue, key) = (ShippingQueue::default(), KeyRef::new(0, self.key.as_bytes()));
        for timestamp in timestamps {
            let (rows, mut dependencies) = (&value(timestamp, b"new"), Dependencies::NONE);
            rows.for_each_row(key, |row| dependencies.add_inputs(&value(timestamp - 1, b"old"), row));
            let parts = [ShippedRows { key, rows, dependencies: &dependencies, bulk: None }];
            assert!(queue.push(
                "west",
                &EncodedWrite::new(&parts, &SpillSpace::default()),
                self.now.mono,
                || 0
            ));
        }
        let (_, bytes) = queue.next_fragment("west", NodeId(1), self.now.mono).unwrap();
        self.receive_from(1, Message::Ship { request: PEER_REQUEST_ID, bytes: &bytes });
    }

    fn stored_timestamp(&self) -> u64 {
        self.shell.record.as_ref().map(Record::newest_version).unwrap().hlc.0
    }
}

/// The gateway receives the writes with even timestamps. The test acts as the gateway for the others, and commits each
/// of them two ticks after its dependency.
#[test]
fn a_backlog_that_alternates_with_another_gateway_takes_few_ticks_for_each_write() {
    const WRITE_COUNT: u64 = 500;
    let mut harness = Harness::with_nodes(1, |_| true);
    harness.receive_dependent_writes((1..=WRITE_COUNT).map(|index| 2 * index));
    let mut tick_count = 0;
    let mut tick = |harness: &mut Harness| {
        harness.advance_ms(1);
        harness.commit_batch();
        tick_count += 1;
        assert!(tick_count < 5 * WRITE_COUNT, "stuck at timestamp {}", harness.stored_timestamp());
    };
    for timestamp in (0..WRITE_COUNT).map(|index| 2 * index) {
        (0..2).for_each(|_| tick(&mut harness));
        assert_eq!(harness.stored_timestamp(), timestamp, "a write waits for its dependency");
        harness.shell.record = Some(value(timestamp + 1, b"old"));
        while harness.stored_timestamp() == timestamp + 1 {
            tick(&mut harness);
        }
    }
    tick(&mut harness);
    assert_eq!(harness.responses().last(), Some(&Message::Applied { request: PEER_REQUEST_ID }));
}
