//! Handlers for the local events of a node and its workers: timers that fire, and disk operations that
//! complete.

use gyre_cluster::control::ControlInput;
use gyre_cluster::message::{Reason, ScanRange};

use crate::environment::Env;
use crate::event::{NodeEvent, WorkerEvent};
use crate::node::Node;

impl Node {
    /// Handles a worker-local event.
    pub(crate) fn handle_worker_event(&mut self, env: &mut Env, worker: usize, event: WorkerEvent) {
        match event {
            WorkerEvent::Commit => self.commit(env, worker),
            WorkerEvent::EarlyAcknowledgment => self.acknowledge_early(env, worker),
            WorkerEvent::Timer(sender) => {
                // The task may have canceled the timer.
                let _ = sender.send(());
            }
            WorkerEvent::Tick { at } => {
                if let Some(process) = &mut self.process
                    && process.workers[worker].wakeup_at == Some(at)
                {
                    process.workers[worker].wakeup_at = None;
                    self.step(env, worker, |core, shell, now| core.tick(shell, now));
                }
            }
            WorkerEvent::RecordRead { completion, key, applied_chunk_count } => {
                self.step(env, worker, |core, shell, now| {
                    if shell.decline_large_read(completion, key.key()) {
                        return core.on_large_collection(shell, now, completion);
                    }
                    if core.is_applying_bulk_write(key.key())
                        || shell.store.applied_chunk_count(key.key()) != applied_chunk_count
                    {
                        return core.repeat_read(shell, now, completion, key.key());
                    }
                    let record = shell.read_store(completion, key.key());
                    core.on_local_record(shell, now, completion, record);
                });
            }
            WorkerEvent::StoreFailed { completion } => {
                self.step(env, worker, |core, shell, now| {
                    core.on_applied(shell, now, completion, Err(Reason::Storage));
                });
            }
            WorkerEvent::PageScanned { completion, range } => {
                self.step(env, worker, |core, shell, now| {
                    let ScanRange { db, from, end, keys_max, bytes_max } = range;
                    let (keys_max, bytes_max) = (keys_max as usize, bytes_max as usize);
                    let page = shell.store.live_keys(db, from, end, keys_max, bytes_max, now.wall).ok();
                    core.on_scanned(shell, now, completion, page);
                });
            }
            WorkerEvent::KeysCounted { completion, slots } => {
                self.step(env, worker, |core, shell, now| {
                    let counts = shell.store.count_keys(&slots, now.wall).ok();
                    core.on_counted(shell, now, completion, counts);
                });
            }
            WorkerEvent::FlushVersionStored { completion, databases, version } => {
                let result =
                    self.raise_flush_versions(env, databases, version).then_some(()).ok_or(Reason::Storage);
                self.step(env, worker, |core, shell, now| core.on_applied(shell, now, completion, result));
            }
            WorkerEvent::Locked { op, key_hash } => {
                self.step(env, worker, |core, shell, now| core.on_locked(shell, now, op, key_hash));
            }
        }
    }

    /// Handles a node-local event.
    pub(crate) fn handle_node_event(&mut self, env: &mut Env, event: NodeEvent) {
        match event {
            NodeEvent::Sync => {
                if let Some(process) = &self.process {
                    // The error can be ignored here: after a failed sync the store rejects all writes, and
                    // `World::check_disk` detects the failure.
                    let _ = process.store.sync();
                }
                self.schedule_sync(env);
            }
            NodeEvent::Compact => {
                if let Some(process) = &self.process
                    && process.store.sync().is_ok()
                {
                    // RocksDB compacts only files that are on stable storage, so the simulation syncs before
                    // it compacts.
                    let _ = process.store.compact();
                }
                self.schedule_compaction(env);
            }
            NodeEvent::Control { at } => self.wake_control(env, at),
            NodeEvent::Job { job, duration } => self.run_job(env, *job, duration),
            NodeEvent::Fenced { epoch } => self.step_control(env, ControlInput::Fenced { epoch }),
        }
    }
}
