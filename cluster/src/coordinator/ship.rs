//! The sending side of [log shipping](crate::shipping).

use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{Body, Cell, Record, Row};

use super::Coordinator;
use super::context::{Context, CoordinatorState};
use super::operation::{AnyOperation, Origin};
use super::replicas::Replicas;
use super::rmw_buf::NO_KEY;
use super::rpc::ShipOp;
use super::shell::Shell;
use crate::node::NodeId;
use crate::ring::Ring;
use crate::shipping::{EncodedWrite, ShippedRows};
use crate::time::{MonoMicros, Now};
use crate::transaction::{BulkPart, Dependencies, TransactionPart};

/// The interval between two batches. It limits how often a gateway locks a hot key.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// This many nodes share a gateway, which can commit their interdependent transactions together.
const SENDERS_PER_GATEWAY: usize = 4;

/// Outside a transaction, a longer string is left to anti-entropy, which copies it less often. A row is always atomic.
const STRING_BYTES_MAX: usize = 16 << 20;

impl Context<'_> {
    /// Whether a write to `replicas` leaves out other datacenters.
    pub(super) fn must_ship(&self, replicas: &Replicas) -> bool {
        self.env.has_datacenters() && !replicas.is_global()
    }

    /// The dependencies of `row`, which was computed from `record` and is being written to `replicas`.
    #[inline]
    pub(super) fn dependencies(&self, replicas: &Replicas, record: &Record, row: &Row<'_>) -> Dependencies {
        let mut dependencies = Dependencies::NONE;
        if self.must_ship(replicas) {
            dependencies.add_inputs(record, row);
        }
        dependencies
    }

    /// Queues `row`, which is being written to `replicas`, for the other datacenters. Returns whether there are any.
    #[inline]
    pub(super) fn ship_row(&self, replicas: &Replicas, row: &Row<'_>, dependencies: &Dependencies) -> bool {
        if !self.must_ship(replicas) {
            return false;
        }
        if matches!((row.cell, row.body), (Cell::Register, Body::Value(value)) if value.len() > STRING_BYTES_MAX)
        {
            self.env.record_shipping_gap(self.now);
        } else {
            self.ship(&[ShippedRows {
                key: row.key,
                rows: &Record::from_row(row),
                dependencies,
                bulk: None,
            }]);
        }
        true
    }

    /// Queues the rows of a committed transaction. `chunks` is empty, or has an element for each part. Returns whether
    /// all queues had capacity.
    pub(super) fn ship_transaction(
        &self,
        parts: &[TransactionPart],
        chunks: &[Option<Box<BulkPart>>],
    ) -> bool {
        let written = parts.iter().enumerate().filter(|(_, part)| part.is_write());
        self.ship(&Vec::from_iter(written.map(|(index, part)| ShippedRows {
            key: part.key(),
            rows: &part.rows,
            dependencies: &part.dependencies,
            bulk: chunks.get(index).and_then(Option::as_deref).filter(|bulk| !bulk.unstaged.is_empty()),
        })))
    }

    fn ship(&self, parts: &[ShippedRows<'_>]) -> bool {
        let (config, mut is_queued) = (&self.env.config, true);
        let write = EncodedWrite::new(parts, &config.spill_space);
        for remote in
            self.env.global_ring.datacenters().iter().filter(|other| other.name != config.datacenter)
        {
            is_queued &= config
                .shipping_queue
                .push(&remote.name, &write, self.now.mono, || self.shell.spare_disk_bytes());
        }
        if !is_queued {
            self.env.record_shipping_gap(self.now);
        }
        is_queued
    }
}

impl CoordinatorState {
    /// Leaves a write that has just been stored to anti-entropy.
    pub(super) fn record_shipping_gap(&self, now: Now) {
        if self.has_datacenters() {
            self.config.shipping_queue.record_gap(self.clock.mark(now.wall));
        }
    }

    fn choose_gateway(&self, remote: &Ring) -> Option<NodeId> {
        let first =
            self.ring.members().partition_point(|node| *node < self.config.node) / SENDERS_PER_GATEWAY;
        remote
            .members()
            .iter()
            .copied()
            .cycle()
            .skip(first)
            .take(remote.members().len())
            .find(|node| self.accepts_writes(*node))
    }
}

impl Coordinator {
    pub(super) fn next_shipment(&self) -> Option<MonoMicros> {
        (self.env.config.is_shipper && self.env.has_datacenters()).then(|| self.shipped_at + BATCH_INTERVAL)
    }

    pub(super) fn ship_batches(&mut self, shell: &mut dyn Shell, now: Now) {
        if self.next_shipment().is_none_or(|at| now.mono < at) {
            return;
        }
        self.shipped_at = now.mono;
        for datacenter in Arc::clone(&self.env.global_ring).datacenters() {
            while self.overload_error().is_none()
                && let Some(gateway) = self.env.choose_gateway(&datacenter.ring)
                && let Some((ticket, bytes)) =
                    self.env.config.shipping_queue.next_fragment(&datacenter.name, gateway, now.mono)
            {
                let ship = ShipOp::new(gateway, ticket, bytes);
                self.start_operation(shell, now, Origin::Background, NO_KEY, AnyOperation::Ship(ship));
            }
        }
    }
}
