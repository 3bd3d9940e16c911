//! The life cycle of client operations: submission, execution on a node, completion, checking, and client
//! timeout.

use gyre_cluster::coordinator::{Coordinator, ReadMode, Tag};
use gyre_cluster::level::QuorumMode;
use gyre_cluster::message::Levels;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::rmw::context::CausalContext;
use gyre_cluster::rmw::{ExpiryChange, Rmw, STRING_BYTES_MAX, SetCondition, put_command};
use gyre_cluster::time::Now;
use gyre_storage::{KeyRef, UnixMillis, Version};

use crate::checkers::LowerBound;
use crate::checkers::journal::marker;
use crate::control;
use crate::event::Event;
use crate::history::{Action, KeyKind, Operation, OperationStatus};
use crate::keyspace::KEYSPACE_TAG;
use crate::node::node_id;
use crate::planted_bug::PlantedBug;
use crate::queue::{MS, Micros, SECOND};
use crate::shell::SimShell;
use crate::transactions::is_transaction_tag;
use crate::workload::{self, PlannedOperation};
use crate::world::World;

/// The maximum duration of an operation on a node that is not paused. The value is the timeout of one request
/// that is forwarded to a primary, plus a margin. A read-modify-write is allowed twice this duration, because
/// it may be forwarded to a second node after a failover, or after the primary has rejected it.
pub(crate) const OPERATION_TIME_MAX: Micros = 2_600 * MS;
/// The timeout for the reads, scans and key counts that the simulation itself runs in its final checks. It
/// is long because a scan visits the ranges of the ring one after another.
const FINAL_CHECK_TIMEOUT: Micros = 60 * SECOND;

impl World {
    /// Submits a client's next operation or batch of operations, unless the client is still waiting for an
    /// outcome.
    pub(crate) fn run_client_step(&mut self, client: usize) {
        if self.plan.transactions.is_some() {
            return self.submit_transaction(client);
        }
        if self.are_clients_stopped || !self.clients[client].pending_tags.is_empty() {
            return;
        }
        let mut batch = std::mem::take(&mut self.clients[client].queued_operations);
        if batch.is_empty() {
            batch = workload::next_step(&mut self.env.random, &self.plan);
        }
        for mut planned_operation in batch {
            if self.checkers.has_reached_limit(planned_operation.key, planned_operation.action) {
                planned_operation.action = Action::Get;
            }
            let (node, worker) = (self.clients[client].node, self.clients[client].worker);
            let tag = self.submit_operation(Some(client), node, worker, planned_operation);
            self.clients[client].pending_tags.push(tag);
            self.env.queue.after(self.plan.client_timeout, Event::ClientTimeout { tag });
        }
    }

    /// Sends an operation to a node. Returns the operation's tag, which is its unique number.
    pub(crate) fn submit_operation(
        &mut self,
        client: Option<usize>,
        node: usize,
        worker: usize,
        planned_operation: PlannedOperation,
    ) -> Tag {
        let tag = self.history.next_tag();
        self.history.add(Operation {
            tag,
            client,
            node,
            worker,
            key: planned_operation.key,
            action: planned_operation.action,
            levels: planned_operation.levels,
            started_at: None,
            ended_at: None,
            status: OperationStatus::Pending,
            expiry_ms: None,
            version: None,
            counter_value: None,
            lower_bound: LowerBound::default(),
            version_to_supersede: Version::ZERO,
            flush_version: Version::ZERO,
            sibling_bound: None,
            element_bound: None,
            has_strict_quorum: false,
            is_affected_by_data_loss: false,
            is_abandoned: false,
            was_executed_again: false,
        });
        let delay = self.env.random.within(20..300);
        self.env.queue.after(delay, Event::Invoke { node, tag });
        tag
    }

    /// Starts an operation that has reached its node.
    pub(crate) fn invoke(&mut self, node: usize, tag: Tag) {
        if is_transaction_tag(tag) {
            return self.begin_transaction(node, tag);
        }
        let now = self.env.queue.now();
        if self.nodes[node].process.is_none() {
            // The connection is refused: nothing was sent.
            return self.end_without_reply(tag, OperationStatus::Unavailable);
        }
        let wall_time = self.nodes[node].now(now).wall;
        let operation = self.history.get_mut(tag);
        operation.started_at = Some(now);
        operation.expiry_ms = match operation.action {
            Action::Set { ttl_ms } | Action::GetExpire { ttl_ms } | Action::SetSibling { ttl_ms, .. } => {
                ttl_ms.map(|ttl| wall_time.0 + ttl)
            }
            _ => None,
        };
        self.checkers.begin(operation);
        let (operation, key) = (operation.clone(), self.plan.keys[operation.key].clone());
        self.begin_cached_read(&operation);
        self.env.receipts.begin(tag, key.key_ref().hash64(), now);
        let padding_bytes =
            if self.env.random.chance(50) { self.env.random.below(3_000) as usize } else { 0 };
        // Values of `KeyKind::String` keys get no padding, because the checker for these keys computes a
        // value's length from the operation tags that the value contains.
        let padding_bytes = if key.kind == KeyKind::String { 0 } else { padding_bytes };
        let value = [marker(tag.0).into_bytes(), vec![b'.'; padding_bytes]].concat();
        let context_from = match operation.action {
            Action::SetSibling { context_from, .. } => context_from,
            Action::DeleteSiblings { context_from } => Some(context_from),
            _ => None,
        };
        let context = context_from
            .and_then(|context_from| self.causal_contexts.get(&context_from.0))
            .cloned()
            .unwrap_or_default();
        let version = self.nodes[node].step(&mut self.env, operation.worker, |core, shell, now| {
            start_operation(core, shell, now, &operation, key.key_ref(), (&value, &context))
        });
        if let Some(Some(version)) = version {
            self.history.get_mut(tag).version = Some(version);
        }
    }

    /// Passes the outcome of each finished operation to the part of the simulation that started it.
    pub(crate) fn deliver_outcomes(&mut self) {
        for key in std::mem::take(&mut self.env.keys_with_dropped_siblings) {
            self.checkers.record_sibling_merge(key);
        }
        while let Some((tag, outcome)) = self.env.finished_operations.pop() {
            match control::control_plane_node_of(tag) {
                Some(node) => self.nodes[node].finish_replay(&mut self.env, tag, outcome),
                None if self.pending_flushes.contains_key(&tag.0) => self.finish_flush(tag, &outcome),
                None if is_transaction_tag(tag) => self.handle_transaction_outcome(tag, outcome),
                None if tag == KEYSPACE_TAG => drop(self.internal_outcomes.insert(tag.0, outcome)),
                None => self.complete_operation(tag, outcome),
            }
        }
    }

    fn complete_operation(&mut self, tag: Tag, outcome: Outcome) {
        let now = self.env.queue.now();
        let operation = self.history.get_mut(tag);
        if operation.started_at.is_none() || operation.status != OperationStatus::Pending {
            let message = format!("an operation ended a second time, with {outcome:?}\n{operation}");
            return self.record_if_violation(Err(message));
        }
        // This planted bug (a deliberate defect that tests the checkers) sends an increment a second time if
        // the first attempt has timed out.
        if self.env.bug == Some(PlantedBug::ForwardedTwice)
            && let (Action::Increment { delta }, Outcome::Failed(Failure::Timeout { .. })) =
                (operation.action, &outcome)
            && !std::mem::replace(&mut operation.was_executed_again, true)
        {
            let (node, worker, levels, key) =
                (operation.node, operation.worker, operation.levels, operation.key);
            let key = self.plan.keys[key].clone();
            self.nodes[node].step(&mut self.env, worker, |core, shell, now| {
                core.read_modify_write(shell, now, tag, key.key_ref(), &Rmw::Add { delta }, levels);
            });
            return;
        }
        operation.ended_at = Some(now);
        let (node, key) = (operation.node, operation.key);
        self.last_checked_key = key;
        let wall_time = self.nodes[node].now(now).wall;
        let verdict = self.checkers.end(operation, &outcome, &self.env, wall_time);
        let operation = operation.clone();
        self.history.mark_ended(tag);
        self.count_operation(&operation);
        if operation.status == OperationStatus::TimedOut {
            self.env.journal.record_timeout(tag.0, now);
        }
        self.env.queue.hash_word(tag.0 << 8 | operation.status as u64);
        if let (OperationStatus::Done, Some(version)) = (operation.status, operation.version) {
            self.env.journal.record_acknowledged(node, key, version);
        }
        if let (Action::GetSiblings, Outcome::Record(record)) = (operation.action, &outcome) {
            let mut context = Vec::new();
            PlantedBug::distort_context(self.env.bug, CausalContext::of(record)).encode(&mut context);
            self.causal_contexts.insert(tag.0, context);
        }
        if let Outcome::Record(record) = &outcome {
            self.env.journal.record_returned(self.plan.keys[key].key_ref(), record, node);
        }
        self.record_if_violation(verdict);
        let verdict = self.update_cache_entries(&operation, &outcome);
        self.record_if_violation(verdict);
        let verdict = self.check_timing(&operation).and_then(|()| self.check_availability(&operation));
        self.record_if_violation(verdict);
        match operation.client {
            Some(client) => self.notify_client(client, &operation),
            None => drop(self.internal_outcomes.insert(tag.0, outcome)),
        }
    }

    /// Checks that the operation has ended in time (invariant 10 in `docs/simulation.md`), and that it has
    /// succeeded if it started after the cluster had recovered (invariant 12).
    fn check_timing(&self, operation: &Operation) -> Result<(), String> {
        let (Some(started_at), Some(ended_at)) = (operation.started_at, operation.ended_at) else {
            return Ok(());
        };
        let time_max = OPERATION_TIME_MAX * if operation.action.is_rmw() { 2 } else { 1 };
        if ended_at - started_at > time_max && self.resumed_at[operation.node] < started_at {
            return Err(format!("an operation exceeded its time limit\n{operation}"));
        }
        let has_failed = !matches!(operation.status, OperationStatus::Done | OperationStatus::NoEffect);
        if has_failed && self.recovered_at.is_some_and(|at| started_at >= at) {
            return Err(format!("an operation failed after the cluster had recovered\n{operation}"));
        }
        Ok(())
    }

    /// Checks invariant 12 in `docs/simulation.md`: a read or blind write with a sloppy quorum is rejected
    /// only if its coordinator knows of fewer live nodes than the consistency level requires.
    fn check_availability(&self, operation: &Operation) -> Result<(), String> {
        let is_sloppy_read_or_blind_write =
            operation.levels.quorum_mode == QuorumMode::Sloppy && !operation.action.is_rmw();
        if operation.status != OperationStatus::Unavailable
            || !is_sloppy_read_or_blind_write
            || self.plan.has_ring_changes
        {
            return Ok(());
        }
        let Some(process) = &self.nodes[operation.node].process else { return Ok(()) };
        if !process.hlc.is_trusted() {
            return Ok(());
        }
        let replicas = &self.checkers.key(operation.key).replicas;
        let core = &process.workers[operation.worker].core.borrow();
        let (peers, own_id) = (core.live_peers().iter().copied(), node_id(operation.node));
        let own_id = (process.store.poison_error().is_none()).then_some(own_id);
        // A node with a full disk still serves reads of the keys that it replicates, but does not act as a
        // fallback.
        let can_serve = |node: &NodeId| {
            let is_replica = replicas.iter().any(|&replica| node_id(replica) == *node);
            core.accepts_writes(*node) || operation.action.is_read() && is_replica
        };
        let live_count = peers.chain(own_id).filter(can_serve).count();
        if !operation.action.is_read()
            && replicas.iter().any(|&replica| !core.accepts_writes(node_id(replica)))
        {
            // If a replica's disk is full, its fallback does not count toward the quorum, so the rejection
            // may be correct.
            return Ok(());
        }
        let replicas = replicas.len();
        let level = if operation.action.is_read() { operation.levels.read } else { operation.levels.write };
        let level = PlantedBug::distort_level(self.env.bug, level);
        if live_count >= level.needed(replicas) {
            return Err(format!(
                "an operation was rejected although its coordinator knew of {live_count} live nodes\n{operation}"
            ));
        }
        Ok(())
    }

    /// Ends an operation whose node has stopped.
    pub(crate) fn end_as_lost(&mut self, tag: Tag) {
        self.end_without_reply(tag, OperationStatus::Lost);
    }

    fn end_without_reply(&mut self, tag: Tag, status: OperationStatus) {
        let operation = self.history.get_mut(tag);
        operation.status = status;
        operation.ended_at = Some(self.env.queue.now());
        let operation = operation.clone();
        self.history.mark_ended(tag);
        self.count_operation(&operation);
        if let Some(client) = operation.client {
            self.notify_client(client, &operation);
        }
    }

    fn count_operation(&mut self, operation: &Operation) {
        self.report.count_operation(operation);
        if matches!(operation.status, OperationStatus::Unavailable | OperationStatus::Overloaded) {
            self.report.rejections_by_cause.count_rejection(operation, &self.nodes[operation.node]);
        }
    }

    fn notify_client(&mut self, client: usize, operation: &Operation) {
        if operation.is_abandoned {
            return;
        }
        let Operation { key, action, levels, .. } = *operation;
        let planned_operation = PlannedOperation { key, action, levels };
        let nodes = self.plan.node_count;
        self.clients[client].handle_outcome(
            &mut self.env.random,
            nodes,
            operation.tag,
            planned_operation,
            operation.status,
        );
        self.schedule_next_step(client);
    }

    fn schedule_next_step(&mut self, client: usize) {
        if self.clients[client].pending_tags.is_empty() {
            let skips_think_time = std::mem::take(&mut self.clients[client].skips_think_time);
            let think_time = workload::pick_think_time(&mut self.env.random, &self.plan) + MS;
            let delay = if skips_think_time { self.env.random.below(MS) } else { think_time };
            self.env.queue.after(delay, Event::ClientStep { client });
        }
    }

    /// Handles a client's timeout for operation `tag`.
    pub(crate) fn handle_client_timeout(&mut self, tag: Tag) {
        let operation = self.history.get_mut(tag);
        let Some(client) = operation.client else { return };
        if self.clients[client].give_up(&mut self.env.random, self.plan.node_count, tag) {
            operation.is_abandoned = true;
            self.report.abandoned += 1;
            self.schedule_next_step(client);
        }
    }

    /// Runs the simulation until operation `tag`, which belongs to the final checks and not to a client, has
    /// ended. Returns its outcome.
    pub(crate) fn wait_for_outcome(&mut self, tag: Tag) -> Result<Outcome, String> {
        let deadline = self.env.queue.now() + FINAL_CHECK_TIMEOUT;
        while !self.internal_outcomes.contains_key(&tag.0) && self.env.queue.now() < deadline {
            self.run_until(self.env.queue.now() + MS)?;
        }
        self.internal_outcomes.remove(&tag.0).ok_or_else(|| format!("operation #{} never ended", tag.0))
    }
}

/// Starts an operation. Returns the version of its row, if one was assigned immediately.
fn start_operation(
    core: &mut Coordinator,
    shell: &mut SimShell<'_>,
    now: Now,
    operation: &Operation,
    key: KeyRef<'_>,
    (value, context): (&[u8], &[u8]),
) -> Option<Version> {
    let bug: Option<PlantedBug> = shell.env.bug;
    let levels = Levels {
        read: PlantedBug::distort_level(bug, operation.levels.read),
        write: PlantedBug::distort_level(bug, operation.levels.write),
        quorum_mode: operation.levels.quorum_mode,
    };
    let tag = operation.tag;
    let expiry = operation.expiry_ms.map(UnixMillis);
    let marker_of = |writer: Tag| marker(writer.0).into_bytes();
    let mut commands = Vec::new();
    let rmw = match operation.action {
        Action::Get | Action::GetSiblings => {
            core.read(shell, now, tag, key, ReadMode::Record, levels.read_level());
            return None;
        }
        Action::Set { .. } => {
            core.write(shell, now, tag, key, Some(value), expiry, levels.write_level())?;
            return shell.last_version;
        }
        Action::Delete => {
            core.write(shell, now, tag, key, None, None, levels.write_level())?;
            return shell.last_version;
        }
        Action::Release { holder } => {
            let expected = marker_of(holder);
            core.read_modify_write(shell, now, tag, key, &Rmw::DeleteIfEqual { value: &expected }, levels);
            return None;
        }
        Action::Increment { delta } => Rmw::Add { delta },
        Action::Append => Rmw::Append { value, bytes_max: STRING_BYTES_MAX },
        Action::Acquire => {
            // Strip the padding (the trailing dots). `Action::Release` compares the lock's stored value with
            // an unpadded value, and deletes the lock only if the two are equal.
            let value = value.split(|&byte| byte == b'.').next().unwrap_or(value);
            let (condition, expiry) = (SetCondition::Nx, ExpiryChange::Clear);
            core.read_modify_write(
                shell,
                now,
                tag,
                key,
                &Rmw::Set { value, encoding: None, condition, expiry, get: false },
                levels,
            );
            return None;
        }
        Action::AddMember if shell.env.has_expiring_fields => {
            // The member outlives the run. The sweeper deletes the other field, in a race with later additions.
            for (ttl_ms, name) in [(&b"999999999"[..], &marker_of(tag)[..]), (b"50", b"")] {
                put_command(
                    &mut commands,
                    b"hsetex",
                    [b"PX", ttl_ms, b"FIELDS", b"1", name, b""].into_iter(),
                );
            }
            Rmw::Collection { commands: &commands }
        }
        Action::AddMember => {
            put_command(&mut commands, b"sadd", [&marker_of(tag)[..]].into_iter());
            Rmw::Collection { commands: &commands }
        }
        Action::RemoveMember { added_by } => {
            put_command(
                &mut commands,
                if shell.env.has_expiring_fields { b"hdel" } else { b"srem" },
                [&marker_of(added_by)[..]].into_iter(),
            );
            Rmw::Collection { commands: &commands }
        }
        Action::Push { is_left } => {
            put_command(&mut commands, if is_left { b"lpush" } else { b"rpush" }, [value].into_iter());
            Rmw::Collection { commands: &commands }
        }
        Action::Pop { is_left } => {
            put_command(&mut commands, if is_left { b"lpop" } else { b"rpop" }, [].into_iter());
            Rmw::Collection { commands: &commands }
        }
        Action::GetDelete => Rmw::GetDelete,
        Action::SetSibling { .. } => Rmw::SetSibling { context, value, expiry },
        Action::DeleteSiblings { .. } => Rmw::DeleteSiblings { context },
        Action::GetExpire { .. } => {
            Rmw::GetExpire { expiry: expiry.map_or(ExpiryChange::Clear, ExpiryChange::At) }
        }
    };
    core.read_modify_write(shell, now, tag, key, &rmw, levels);
    None
}
