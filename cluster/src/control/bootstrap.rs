//! Cluster bootstrap: drives [`Bootstrap`] until the node belongs to a cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Control, ControlContext, ControlEffect, ControlEvent, ControlOptions, NEVER, load_meta, send};
use crate::bootstrap::{
    Bootstrap, BootstrapEffect, BootstrapEvent, BootstrapMessage, BootstrapOptions, Promise, WaitReason,
};
use crate::message::Message;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::wire::Malformed;

/// Tick interval of the bootstrap state machine.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// As long as the reason why bootstrap is waiting does not change, that reason is logged again at this
/// interval.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Name of the metadata record that holds this node's [`Promise`]. When this node accepts another node's
/// proposal to create a cluster, it promises not to take part in creating any other cluster.
const META_PROMISE: &str = "forming-promise";

/// A change in the state of the connection to a seed.
#[derive(Clone, Debug)]
pub enum SeedEvent {
    /// The link is open, and the seed has this node ID.
    Linked(NodeId),
    /// The link has closed.
    LinkClosed,
    /// The seed is the local node.
    IsSelf,
    /// The attempt to connect to the seed failed with this error.
    Failed(String),
}

/// Bootstrap state, kept until the node belongs to a cluster.
pub(super) struct BootstrapState {
    core: Bootstrap,
    /// The last error that occurred when connecting to each seed, keyed by the seed's index in the configured
    /// list of seeds.
    seed_errors: BTreeMap<usize, String>,
    /// The last logged reason for waiting, and when it was logged.
    last_logged: (String, MonoMicros),
}

impl Control {
    /// Starts bootstrap on a node that belongs to no cluster. The node will either create a cluster or join
    /// one.
    pub(super) fn start_bootstrap(&mut self, context: &ControlContext, options: BootstrapOptions) {
        let promise =
            match load_meta(&self.store, META_PROMISE, |bytes| bytes.map(Promise::decode).transpose()) {
                Ok(promise) => promise,
                Err(error) => {
                    let reason = format!("cannot read the persisted bootstrap promise: {error}");
                    return self.effects.push(ControlEffect::Exit(reason));
                }
            };
        let (now, mut core_effects) = (context.now.mono, Vec::new());
        let core = Bootstrap::start(options, promise, now, &mut core_effects);
        self.bootstrap =
            Some(BootstrapState { core, seed_errors: BTreeMap::new(), last_logged: (String::new(), now) });
        self.apply_bootstrap_effects(core_effects);
    }

    /// Passes a timer tick to the bootstrap state machine, and logs what bootstrap is waiting for. Returns
    /// the time at which the next tick is due.
    pub(super) fn run_bootstrap(&mut self, context: &ControlContext) -> MonoMicros {
        self.step_bootstrap(context, BootstrapEvent::Tick);
        let now = context.now.mono;
        let Some(state) = self.bootstrap.as_mut().filter(|state| !state.core.is_done()) else {
            return NEVER;
        };
        let wait_reason = state.wait_reason(now, &self.options);
        if wait_reason != state.last_logged.0 || now.since(state.last_logged.1) >= LOG_REPEAT_INTERVAL {
            state.last_logged = (wait_reason.clone(), now);
            self.effects.push(ControlEffect::Log(ControlEvent::BootstrapWaiting(wait_reason)));
        }
        now + TICK_INTERVAL
    }

    /// What bootstrap is waiting for. Empty once this node belongs to a cluster.
    pub fn bootstrap_wait_reason(&self) -> &str {
        self.bootstrap.as_ref().map_or("", |state| &state.last_logged.0)
    }

    /// Handles a change in the connection to a seed.
    pub(super) fn on_seed_event(
        &mut self,
        context: &ControlContext,
        seed_index: usize,
        seed_event: SeedEvent,
    ) {
        let event = match seed_event {
            SeedEvent::Linked(node) => BootstrapEvent::SeedResolved { seed_index, node },
            SeedEvent::LinkClosed => BootstrapEvent::SeedLost { seed_index },
            SeedEvent::IsSelf => BootstrapEvent::SeedIsSelf { seed_index },
            SeedEvent::Failed(error) => {
                if let Some(state) = &mut self.bootstrap {
                    state.seed_errors.insert(seed_index, error);
                }
                return;
            }
        };
        self.step_bootstrap(context, event);
    }

    /// Handles a bootstrap message.
    pub(super) fn on_bootstrap_message(
        &mut self,
        context: &ControlContext,
        from: NodeId,
        bytes: &[u8],
    ) -> Result<(), Malformed> {
        let message = BootstrapMessage::decode(bytes)?;
        self.step_bootstrap(context, BootstrapEvent::Message { from, message });
        Ok(())
    }

    fn step_bootstrap(&mut self, context: &ControlContext, event: BootstrapEvent) {
        let mut core_effects = Vec::new();
        if let Some(state) = &mut self.bootstrap {
            state.core.step(context.now.mono, event, &mut core_effects);
        }
        self.apply_bootstrap_effects(core_effects);
    }

    fn apply_bootstrap_effects(&mut self, core_effects: Vec<BootstrapEffect>) {
        for effect in core_effects {
            self.effects.push(match effect {
                // The promise must be persisted before the messages in the remaining effects are sent,
                // because one of them tells the proposer about the promise. The write blocks the control
                // plane on disk I/O, but happens only a few times in a node's lifetime.
                BootstrapEffect::SavePromise(promise) => {
                    let Err(error) = self.store.meta_put(META_PROMISE, &promise.encode()) else { continue };
                    let reason = format!("cannot persist the bootstrap promise: {error}");
                    return self.effects.push(ControlEffect::Exit(reason));
                }
                BootstrapEffect::Send { to, message } => {
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    send(to, &Message::Bootstrap { bytes: &bytes })
                }
                BootstrapEffect::Dial { node, addr } => ControlEffect::Dial { node, addr },
                BootstrapEffect::Join { topology, incarnation, has_lost_disk } => {
                    let topology = Box::new(topology);
                    ControlEffect::Join { topology, rejoin_incarnation: has_lost_disk.then_some(incarnation) }
                }
                BootstrapEffect::Rejected(error) => ControlEffect::Rejected(error),
            });
        }
    }
}

impl BootstrapState {
    /// Describes why bootstrap is waiting. If the reason is that a seed from this node's own configuration is
    /// unreachable, appends that seed's last connection error.
    fn wait_reason(&self, now: MonoMicros, options: &ControlOptions) -> String {
        let wait_reason = self.core.wait_reason(now);
        let error = match &wait_reason {
            WaitReason::UnreachableSeed { addr, listed_by } if *listed_by == options.node => {
                let seed = options.seeds.iter().position(|seed| seed == addr);
                seed.and_then(|seed| self.seed_errors.get(&seed))
            }
            _ => None,
        };
        error.map_or_else(|| wait_reason.to_string(), |error| format!("{wait_reason}: {error}"))
    }
}
