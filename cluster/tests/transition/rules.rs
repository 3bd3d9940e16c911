//! The transition relation of the model: the events that are enabled in each state.

use crate::state::{Event, Nodes, Read, State, Step, Weakening, Write};
use gyre_cluster::level::{Consistency, Quorum};

/// The model of one ring transition.
pub(crate) struct Model {
    old: Nodes,
    new: Nodes,
    /// Old owners that were declared dead. They are neither fenced nor used for anti-entropy, but still
    /// reply to coordinators that reach them.
    given_up: Nodes,
    weakening: Option<Weakening>,
    old_agree: Quorum,
    new_agree: Quorum,
    /// The old owners with which an owner must have completed anti-entropy.
    sources: Quorum,
}

impl Model {
    pub(crate) fn new(old: &str, new: &str, given_up: &str, weakening: Option<Weakening>) -> Model {
        let [old, new, given_up] = [old, new, given_up].map(Nodes::named);
        let majority = |owners: Nodes| Consistency::Quorum.needed(owners.count());
        // Any set of this many owners intersects every majority.
        let enough = old.count() - majority(old) + 1;
        let leaving = old.without(new | given_up);
        let sources = if weakening == Some(Weakening::OneSourceLess) {
            Quorum::of(old.0, enough - 1)
        } else {
            Quorum::of(old.0, enough).and(Quorum::of(leaving.0, leaving.count()))
        };
        let [old_agree, new_agree] = [old, new].map(|owners| Quorum::of(owners.0, majority(owners)));
        Model { old, new, given_up, weakening, old_agree, new_agree, sources }
    }

    fn lacks(&self, rule: Weakening) -> bool {
        self.weakening == Some(rule)
    }

    /// Appends every enabled event, with its successor state, to `next`.
    pub(crate) fn events(&self, now: &State, next: &mut Vec<(Event, State)>) {
        self.decide(now, next);
        self.compare(now, next);
        self.empty(now, next);
        self.write(now, next);
        self.read(now, next);
    }

    fn decide(&self, now: &State, next: &mut Vec<(Event, State)>) {
        let steps: &[Step] = match now.step {
            Step::Fill => &[Step::Bridge, Step::Cancelled],
            Step::Bridge if self.is_filled(now) => &[Step::Closed, Step::Cancelled],
            Step::Bridge => &[Step::Cancelled],
            Step::Closed | Step::Cancelled => &[],
        };
        next.extend(steps.iter().map(|step| (Event::Decide(*step), State { step: *step, ..*now })));
    }

    /// Whether every new owner has completed anti-entropy with enough old owners, counting itself. Owners
    /// that stay must do so only if the majority shrinks.
    fn is_filled(&self, now: &State) -> bool {
        let shrinks = self.new_agree.needed() < self.old_agree.needed();
        self.new.each().all(|node| {
            let must = if self.old.has(node) {
                shrinks && !self.lacks(Weakening::StayingNeedNotCompare)
            } else {
                !self.lacks(Weakening::FreshNeedNotCompare)
            };
            let itself = if now.fenced.has(node) { node } else { Nodes(0) };
            !must || self.sources.is_met_with((now.compared[node.index()] | itself).0)
        })
    }

    /// Fences, and anti-entropy with fenced nodes. Only the new owner receives rows, since extra copies could
    /// only mask faults.
    fn compare(&self, now: &State, next: &mut Vec<(Event, State)>) {
        if now.step != Step::Bridge {
            return;
        }
        let heard = self.old.without(self.given_up);
        let sources = if self.lacks(Weakening::NoFences) { heard } else { now.fenced };
        for node in heard.without(sources).each() {
            next.push((Event::Fence(node), State { fenced: now.fenced | node, ..*now }));
        }
        for node in self.new.each() {
            for with in sources.without(node).each() {
                let mut after = *now;
                after.compared[node.index()] = now.compared[node.index()] | with;
                if now.holding.has(with) {
                    after.holding = now.holding | node;
                }
                next.push((Event::Compare { node, with }, after));
            }
        }
    }

    /// Nodes that do not own the key after the transition delete it.
    fn empty(&self, now: &State, next: &mut Vec<(Event, State)>) {
        // No request relies on new owners before Close, so after a cancellation they can delete the key
        // without rejecting later requests.
        let (losing, refusing) = match now.step {
            Step::Fill | Step::Bridge => return,
            Step::Closed => (self.old.without(self.new), true),
            Step::Cancelled => (self.new.without(self.old), false),
        };
        for node in losing.each() {
            let emptied = if refusing { now.emptied | node } else { now.emptied };
            next.push((Event::Empty(node), State { emptied, holding: now.holding.without(node), ..*now }));
        }
    }

    /// The steps that a coordinator may believe to be current: any step so far. A canceled transition was
    /// never closed.
    fn known(now: &State) -> impl Iterator<Item = Step> {
        let latest = now.step;
        [Step::Fill, Step::Bridge, Step::Closed, Step::Cancelled]
            .into_iter()
            .filter(move |step| *step <= latest && (*step != Step::Closed || latest == Step::Closed))
    }

    /// Whether `node` replies to a coordinator whose latest known step is `view`.
    fn answers(&self, now: &State, node: Nodes, by: Step) -> bool {
        let emptied = now.emptied.has(node) && !self.lacks(Weakening::EmptiedAnswer);
        !(now.fenced.has(node) && by < Step::Bridge || emptied && by < Step::Closed)
    }

    /// The quorum for a request made under the step `view`. `old_suffice` enables a weakening.
    fn level(&self, by: Step, old_suffice: bool) -> Quorum {
        match by {
            Step::Bridge if !old_suffice => self.old_agree.and(self.new_agree),
            Step::Fill | Step::Bridge | Step::Cancelled => self.old_agree,
            Step::Closed => self.new_agree,
        }
    }

    fn write(&self, now: &State, next: &mut Vec<(Event, State)>) {
        let (by, acked) = match now.write {
            Write::Known => return,
            Write::Unsent => {
                next.extend(Model::known(now).map(|by| {
                    let write = Write::Running { by, acked: Nodes(0) };
                    (Event::BeginWrite { by }, State { write, ..*now })
                }));
                return;
            }
            Write::Running { by, acked } => (by, acked),
        };
        let to = match by {
            // In the streaming phase, writes are not sent to the new owners, but streaming may copy the row to them at any
            // time.
            Step::Fill | Step::Bridge => self.old | self.new,
            Step::Closed => self.new,
            Step::Cancelled => self.old,
        };
        for node in to.without(acked).each().filter(|node| self.answers(now, *node, by)) {
            let write = Write::Running { by, acked: acked | node };
            next.push((Event::Store(node), State { write, holding: now.holding | node, ..*now }));
        }
        if self.level(by, self.lacks(Weakening::BridgeWritesCountOld)).is_met_with(acked.0) {
            next.push((Event::Acknowledge, State { write: Write::Known, read: Read::Unsent, ..*now }));
        }
    }

    fn read(&self, now: &State, next: &mut Vec<(Event, State)>) {
        let (by, answered, holding, repaired) = match now.read {
            Read::Ended | Read::Missed => return,
            Read::Unsent => {
                next.extend(Model::known(now).map(|by| {
                    let [answered, holding, repaired] = [Nodes(0); 3];
                    let read = Read::Running { by, answered, holding, repaired };
                    (Event::BeginRead { by }, State { read, ..*now })
                }));
                return;
            }
            Read::Running { by, answered, holding, repaired } => (by, answered, holding, repaired),
        };
        let asks_old = self.lacks(Weakening::BridgeReadsAskOld);
        let level = self.level(by, asks_old || self.lacks(Weakening::BridgeReadsCountOld));
        if !level.is_met_with(answered.0) {
            let of = match by {
                Step::Bridge if !asks_old => self.old | self.new,
                Step::Fill | Step::Bridge | Step::Cancelled => self.old,
                Step::Closed => self.new,
            };
            for node in of.without(answered).each().filter(|node| self.answers(now, *node, by)) {
                let holding = if now.holding.has(node) { holding | node } else { holding };
                let read = Read::Running { by, answered: answered | node, holding, repaired };
                next.push((Event::Ask(node), State { read, ..*now }));
            }
        } else if holding == Nodes(0) {
            let read = if now.write == Write::Known { Read::Missed } else { Read::Ended };
            next.push((Event::ShowNothing, State { read, ..*now }));
        } else {
            // Read repair: the read returns the row only once a quorum holds it, so that later reads cannot
            // go back in time.
            let lacking = answered.without(holding | repaired);
            for node in lacking.each().filter(|node| self.answers(now, *node, by)) {
                let read = Read::Running { by, answered, holding, repaired: repaired | node };
                next.push((Event::Repair(node), State { read, holding: now.holding | node, ..*now }));
            }
            if level.is_met_with((holding | repaired).0) {
                let read = if now.write == Write::Known { Read::Ended } else { Read::Unsent };
                next.push((Event::Show, State { write: Write::Known, read, ..*now }));
            }
        }
    }
}
