//! Handlers for the local events of a node and its workers: timers and disk completions.

use gyre_cluster::control::Input;
use gyre_cluster::message::{Reason, ScanRange};

use crate::event::{Local, NodeLocal};
use crate::node::Node;
use crate::surroundings::Env;

impl Node {
    /// Handles a worker-local event.
    pub(crate) fn local(&mut self, env: &mut Env, worker: usize, local: Local) {
        match local {
            Local::Commit => self.commit(env, worker),
            Local::EarlyAcknowledgement => self.acknowledge_early(env, worker),
            Local::Tick { at } => {
                if let Some(process) = &mut self.process
                    && process.workers[worker].alarm_at == Some(at)
                {
                    process.workers[worker].alarm_at = None;
                    self.step(env, worker, |core, shell, now| core.tick(shell, now));
                }
            }
            Local::Record { ticket, key } => {
                self.step(env, worker, |core, shell, now| {
                    if shell.is_too_large(key.key()) {
                        return core.too_large(shell, now, ticket);
                    }
                    let record = shell.read_store(key.key());
                    core.local_record(shell, now, ticket, record);
                });
            }
            Local::Page { ticket, range } => {
                self.step(env, worker, |core, shell, now| {
                    let ScanRange { db, from, end, keys_max, bytes_max } = range;
                    let (keys_max, bytes_max) = (keys_max as usize, bytes_max as usize);
                    let page = shell.store.live_keys(db, from, end, keys_max, bytes_max, now.wall).ok();
                    core.scanned(shell, now, ticket, page);
                });
            }
            Local::Count { ticket, slots } => {
                self.step(env, worker, |core, shell, now| {
                    let counts = shell.store.count_keys(&slots, now.wall).ok();
                    core.counted(shell, now, ticket, counts);
                });
            }
            Local::Horizon { ticket, databases, version } => {
                let stored =
                    self.raise_horizons(env, databases, version).then_some(()).ok_or(Reason::Storage);
                self.step(env, worker, |core, shell, now| core.applied(shell, now, ticket, stored));
            }
            Local::Locked { op, key_hash } => {
                self.step(env, worker, |core, shell, now| core.locked(shell, now, op, key_hash));
            }
        }
    }

    /// Handles a node-local event.
    pub(crate) fn node_local(&mut self, env: &mut Env, local: NodeLocal) {
        match local {
            NodeLocal::Sync => {
                if let Some(process) = &self.process {
                    // A failure poisons the store, which the world detects.
                    let _ = process.store.sync();
                }
                self.schedule_sync(env);
            }
            NodeLocal::Compact => {
                if let Some(process) = &self.process
                    && process.store.sync().is_ok()
                {
                    // RocksDB compacts only files that are on stable storage, so the simulation syncs before
                    // it compacts.
                    let _ = process.store.compact();
                }
                self.schedule_compaction(env);
            }
            NodeLocal::Control { at } => self.wake_control(env, at),
            NodeLocal::Job { job, took } => self.work(env, *job, took),
            NodeLocal::Fenced { epoch } => self.control(env, Input::Fenced { epoch }),
        }
    }
}
