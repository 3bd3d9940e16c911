//! Cluster bootstrap: drives [`Forming`] until the node belongs to a cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Control, Effect, Here, NEVER, News, Options, send, stored};
use crate::forming::{self, Event, Forming, FormingMessage, FormingOptions, Promise, Waiting};
use crate::message::Message;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::wire::Malformed;

/// Tick interval of the bootstrap state machine.
const TICK: Duration = Duration::from_millis(100);
/// Interval between repeated log messages while bootstrap waits for the same reason.
const REMIND: Duration = Duration::from_secs(10);
const META_PROMISE: &str = "forming-promise";

/// A change in the state of the connection to a seed.
#[derive(Clone, Debug)]
pub enum SeedNews {
    /// The link is open; holds the seed's node id.
    Linked(NodeId),
    /// The link has closed.
    Lost,
    /// The seed is the local node.
    IsSelf,
    /// Connecting failed with this error.
    Failed(String),
}

/// Bootstrap state, kept until the node belongs to a cluster.
pub(super) struct Formation {
    core: Forming,
    /// The last connection error of each seed, by its index in the settings.
    seed_errors: BTreeMap<usize, String>,
    /// The last logged reason for waiting, and when it was logged.
    said: (String, MonoMicros),
}

impl Control {
    /// Starts bootstrap on a node that belongs to no cluster. It either creates a cluster or joins one.
    pub(super) fn begin_forming(&mut self, here: &Here, options: FormingOptions, effects: &mut Vec<Effect>) {
        let promise = match stored(&self.store, META_PROMISE, |bytes| bytes.map(Promise::decode).transpose())
        {
            Ok(promise) => promise,
            Err(error) => {
                let what = format!("cannot read the persisted bootstrap promise: {error}");
                return effects.push(Effect::GiveUp(what));
            }
        };
        let (now, mut wanted) = (here.now.mono, Vec::new());
        let core = Forming::start(options, promise, now, &mut wanted);
        self.formation = Some(Formation { core, seed_errors: BTreeMap::new(), said: (String::new(), now) });
        self.follow(wanted, effects);
    }

    /// Ticks the bootstrap state machine.
    pub(super) fn form(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        self.step_forming(here, Event::Tick, effects);
        let now = here.now.mono;
        let Some(formation) = self.formation.as_mut().filter(|formation| !formation.core.is_done()) else {
            return NEVER;
        };
        let waiting = formation.waiting(now, &self.options);
        if waiting != formation.said.0 || now.since(formation.said.1) >= REMIND {
            formation.said = (waiting.clone(), now);
            effects.push(Effect::News(News::NotFormed(waiting)));
        }
        now + TICK
    }

    /// The reason that bootstrap is waiting; empty once the cluster exists.
    pub fn awaited(&self) -> &str {
        self.formation.as_ref().map_or("", |formation| &formation.said.0)
    }

    /// Handles a change in the connection to a seed.
    pub(super) fn hear_of_seed(
        &mut self,
        here: &Here,
        seed: usize,
        news: SeedNews,
        effects: &mut Vec<Effect>,
    ) {
        let event = match news {
            SeedNews::Linked(node) => Event::SeedResolved { seed, node },
            SeedNews::Lost => Event::SeedLost { seed },
            SeedNews::IsSelf => Event::SeedIsSelf { seed },
            SeedNews::Failed(why) => {
                if let Some(formation) = &mut self.formation {
                    formation.seed_errors.insert(seed, why);
                }
                return;
            }
        };
        self.step_forming(here, event, effects);
    }

    /// Handles a bootstrap message.
    pub(super) fn hear_forming(
        &mut self,
        here: &Here,
        from: NodeId,
        bytes: &[u8],
        effects: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        let message = FormingMessage::decode(bytes)?;
        self.step_forming(here, Event::Message { from, message }, effects);
        Ok(())
    }

    fn step_forming(&mut self, here: &Here, event: Event, effects: &mut Vec<Effect>) {
        let mut wanted = Vec::new();
        if let Some(formation) = &mut self.formation {
            formation.core.step(here.now.mono, event, &mut wanted);
        }
        self.follow(wanted, effects);
    }

    fn follow(&mut self, wanted: Vec<forming::Effect>, effects: &mut Vec<Effect>) {
        for effect in wanted {
            effects.push(match effect {
                // The promise must be persisted before the following messages are sent. This blocks, but
                // happens only a few times in a node's lifetime.
                forming::Effect::SavePromise(promise) => {
                    let Err(error) = self.store.meta_put(META_PROMISE, &promise.encode()) else { continue };
                    let what = format!("cannot persist the bootstrap promise: {error}");
                    return effects.push(Effect::GiveUp(what));
                }
                forming::Effect::Send { to, message } => {
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    send(to, &Message::Forming { bytes: &bytes })
                }
                forming::Effect::Dial { node, addr } => Effect::Dial { node, addr },
                forming::Effect::Join { topology, incarnation, has_lost_its_disk } => {
                    let topology = Box::new(topology);
                    Effect::Join { topology, lost_as: has_lost_its_disk.then_some(incarnation) }
                }
                forming::Effect::Refused(refusal) => {
                    Effect::GiveUp(format!("this node cannot join the cluster: {refusal}"))
                }
            });
        }
    }
}

impl Formation {
    /// Describes why bootstrap is waiting. For one of this node's own seeds, appends the connection error.
    fn waiting(&self, now: MonoMicros, options: &Options) -> String {
        let waiting = self.core.waiting(now);
        let why = match &waiting {
            Waiting::Seed { addr, named_by } if *named_by == options.node => {
                let seed = options.seeds.iter().position(|seed| seed == addr);
                seed.and_then(|seed| self.seed_errors.get(&seed))
            }
            _ => None,
        };
        why.map_or_else(|| waiting.to_string(), |why| format!("{waiting}: {why}"))
    }
}
