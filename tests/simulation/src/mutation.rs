//! Deliberate bugs, each of which the checkers must find.
//!
//! All of them are made around the production cores, not in them: the shell acknowledges too early, answers from an old
//! snapshot, asks for a lower level than the client did, and so on. So the cores need no switch for them.

use std::collections::BTreeMap;
use std::str::FromStr;

use gyre_cluster::level::Consistency;
use gyre_cluster::modify::context::CausalContext;
use gyre_storage::siblings::Dot;
use gyre_storage::{Hlc, KeyRef, Record};

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mutation {
    /// A replica acknowledges a row while its batch is still on the way to the disk.
    AckBeforeApply,
    /// A read whose replicas disagree answers without having repaired those on other nodes.
    NoReadRepair,
    /// A replica shows the row that arrived last instead of the one of the greatest version.
    ArrivalOrder,
    /// A node does not take notice of the clocks that messages carry.
    ClockNotMerged,
    /// A node answers reads from what it first read, whatever was written since.
    StaleCache,
    /// One replica fewer than the level asks for is enough.
    QuorumOffByOne,
    /// A process that is killed takes the hints it keeps with it.
    HintLostInCrash,
    /// A hint is removed when its record is sent, not when that is acknowledged.
    HintDroppedEarly,
    /// A node stamps by its wall clock, whatever the others' say.
    OwnClockBelieved,
    /// A process that starts does not begin where its clock was.
    ClockMarkForgotten,
    /// The sweeper deletes what has expired by a tombstone that it stamps itself.
    SweptAnew,
    /// The trees of some slots miss everything.
    TreeMissesLeaf,
    /// A process that is killed takes the marks of dirty segments with it.
    DirtyMarkLost,
    /// A node that has lost its disk writes counter cells under a name it had before.
    ActorReused,
    /// The context that a client gets claims to have seen what was written a little later.
    ContextTooWide,
    /// A write with a context replaces nothing.
    ContextIgnored,
    /// An increment whose primary does not answer is sent to the next one.
    ForwardedTwice,
    /// A primary begins what was forwarded to it however late it comes.
    DeadlineIgnored,
    /// What is old enough is removed, whoever lacks it.
    PurgedByAge,
    /// Of what is removed only the tombstone goes, not the older rows.
    TombstonePurgedAlone,
    /// Replicas agree on horizons without those that are down.
    HorizonNotAgreed,
    /// A node whose data has lapsed comes back with it.
    LapsedKept,
    /// Replicas do not say that what they store is not the newest.
    OvertakenIgnored,
    /// A replica accepts the row of a read-modify-write whatever it holds.
    ApartIgnored,
    /// Who leads a read-modify-write stores its row before anybody has accepted it.
    LeaderFirst,
    /// Nobody hears that a read-modify-write has not seen what is stored behind it.
    ChangeUnmarked,
    /// Replicas accept what another leader has taken over.
    TakenOverAccepted,
    /// Who takes a read-modify-write over does it whether it has been done or not.
    TakenOverDone,
    /// Locks of keys keep nobody out.
    KeysUnlocked,
    /// Requests ask the old owners alone while the ring passes to the new ones.
    BridgeIgnored,
    /// Clients that keep copies do not hear of what a repair or a hint has brought.
    RepairUntold,
    /// Who leads a change of a collection does not wait until another replica accepts it.
    AcceptanceAssumed,
    /// Participants prepare a transaction whatever they hold.
    ValidationSkipped,
    /// The coordinator of a transaction applies it before any participant has prepared.
    CoordinatorFirst,
    /// Replicas serve reads without waiting for intents.
    ReadsDoNotWait,
    /// Intents and votes do not survive a restart.
    IntentLostInCrash,
    /// A participant drops its intent once the coordinator is given up.
    IntentDropped,
    /// A coordinator waits for a majority that a rejection has made impossible.
    RejectionIgnored,
    /// The keys of a failed coordinator stay blocked for five seconds.
    RecoveryDelayed,
    /// Replicas store an increment without comparing what it was made from.
    IncrementUnchecked,
    /// Participants do not notice increments that a transaction has not read.
    IncrementOverlooked,
    /// `WAIT` counts a replica that was sent the row of a read-modify-write, but has not acknowledged it.
    WaitOvercounts,
    /// `WAIT` counts a participant that has not applied a transaction yet.
    WaitCountsIntents,
}

impl Mutation {
    /// All of them.
    pub const ALL: [Mutation; 43] = [
        Mutation::AckBeforeApply,
        Mutation::NoReadRepair,
        Mutation::ArrivalOrder,
        Mutation::ClockNotMerged,
        Mutation::StaleCache,
        Mutation::QuorumOffByOne,
        Mutation::HintLostInCrash,
        Mutation::HintDroppedEarly,
        Mutation::OwnClockBelieved,
        Mutation::ClockMarkForgotten,
        Mutation::SweptAnew,
        Mutation::TreeMissesLeaf,
        Mutation::DirtyMarkLost,
        Mutation::ActorReused,
        Mutation::ContextTooWide,
        Mutation::ContextIgnored,
        Mutation::ForwardedTwice,
        Mutation::DeadlineIgnored,
        Mutation::PurgedByAge,
        Mutation::TombstonePurgedAlone,
        Mutation::HorizonNotAgreed,
        Mutation::LapsedKept,
        Mutation::OvertakenIgnored,
        Mutation::ApartIgnored,
        Mutation::LeaderFirst,
        Mutation::ChangeUnmarked,
        Mutation::TakenOverAccepted,
        Mutation::TakenOverDone,
        Mutation::KeysUnlocked,
        Mutation::BridgeIgnored,
        Mutation::RepairUntold,
        Mutation::AcceptanceAssumed,
        Mutation::ValidationSkipped,
        Mutation::CoordinatorFirst,
        Mutation::ReadsDoNotWait,
        Mutation::IntentLostInCrash,
        Mutation::IntentDropped,
        Mutation::RejectionIgnored,
        Mutation::RecoveryDelayed,
        Mutation::IncrementUnchecked,
        Mutation::IncrementOverlooked,
        Mutation::WaitOvercounts,
        Mutation::WaitCountsIntents,
    ];

    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Mutation::AckBeforeApply => "ack-before-apply",
            Mutation::NoReadRepair => "no-read-repair",
            Mutation::ArrivalOrder => "arrival-order",
            Mutation::ClockNotMerged => "clock-not-merged",
            Mutation::StaleCache => "stale-cache",
            Mutation::QuorumOffByOne => "quorum-off-by-one",
            Mutation::HintLostInCrash => "hint-lost-in-crash",
            Mutation::HintDroppedEarly => "hint-dropped-early",
            Mutation::OwnClockBelieved => "own-clock-believed",
            Mutation::ClockMarkForgotten => "clock-mark-forgotten",
            Mutation::SweptAnew => "swept-anew",
            Mutation::TreeMissesLeaf => "tree-misses-leaf",
            Mutation::DirtyMarkLost => "dirty-mark-lost",
            Mutation::ActorReused => "actor-reused",
            Mutation::ContextTooWide => "context-too-wide",
            Mutation::ContextIgnored => "context-ignored",
            Mutation::ForwardedTwice => "forwarded-twice",
            Mutation::DeadlineIgnored => "deadline-ignored",
            Mutation::PurgedByAge => "purged-by-age",
            Mutation::TombstonePurgedAlone => "tombstone-purged-alone",
            Mutation::HorizonNotAgreed => "horizon-not-agreed",
            Mutation::LapsedKept => "lapsed-kept",
            Mutation::OvertakenIgnored => "overtaken-ignored",
            Mutation::ApartIgnored => "apart-ignored",
            Mutation::LeaderFirst => "leader-first",
            Mutation::ChangeUnmarked => "change-unmarked",
            Mutation::TakenOverAccepted => "taken-over-accepted",
            Mutation::TakenOverDone => "taken-over-done",
            Mutation::KeysUnlocked => "keys-unlocked",
            Mutation::BridgeIgnored => "bridge-ignored",
            Mutation::RepairUntold => "repair-untold",
            Mutation::AcceptanceAssumed => "acceptance-assumed",
            Mutation::ValidationSkipped => "validation-skipped",
            Mutation::CoordinatorFirst => "coordinator-first",
            Mutation::ReadsDoNotWait => "reads-do-not-wait",
            Mutation::IntentLostInCrash => "intent-lost-in-crash",
            Mutation::IntentDropped => "intent-dropped",
            Mutation::RejectionIgnored => "rejection-ignored",
            Mutation::RecoveryDelayed => "recovery-delayed",
            Mutation::IncrementUnchecked => "increment-unchecked",
            Mutation::IncrementOverlooked => "increment-overlooked",
            Mutation::WaitOvercounts => "wait-overcounts",
            Mutation::WaitCountsIntents => "wait-counts-intents",
        }
    }

    /// The context that a client has of a read which gave `context`.
    pub(crate) fn distort_context(mutation: Option<Mutation>, context: CausalContext) -> CausalContext {
        const WIDER: u64 = Hlc::from_millis(500).0;
        match mutation {
            Some(Mutation::ContextIgnored) => CausalContext::default(),
            Some(Mutation::ContextTooWide) => {
                let mut wider = context.clone();
                for dot in context.seen.iter() {
                    wider.seen.see(Dot { event: dot.event.saturating_add(WIDER), ..dot });
                }
                wider
            }
            _ => context,
        }
    }

    /// The level that is asked for where a client wants `level`.
    pub(crate) fn distort(mutation: Option<Mutation>, level: Consistency) -> Consistency {
        match (mutation, level) {
            (Some(Mutation::QuorumOffByOne), Consistency::All) => Consistency::Quorum,
            (Some(Mutation::QuorumOffByOne), Consistency::Quorum) => Consistency::One,
            _ => level,
        }
    }
}

impl FromStr for Mutation {
    type Err = String;

    fn from_str(name: &str) -> Result<Mutation, String> {
        let names = || Mutation::ALL.map(Mutation::name).join(", ");
        Mutation::ALL
            .into_iter()
            .find(|mutation| mutation.name() == name)
            .ok_or_else(|| format!("no mutation is called {name}; there are {}", names()))
    }
}

/// A node's store as a mutation shows it.
pub(crate) enum Distortion {
    /// As it is.
    None,
    /// What arrived last, by key.
    Arrived(BTreeMap<Vec<u8>, Record>),
    /// What was read first, by key.
    Stale(BTreeMap<Vec<u8>, Record>),
    /// As it is, but for the last values of keys, by key, which purging leaves behind.
    Kept(BTreeMap<Vec<u8>, Record>),
}

impl Distortion {
    pub(crate) fn new(mutation: Option<Mutation>) -> Distortion {
        match mutation {
            Some(Mutation::ArrivalOrder) => Distortion::Arrived(BTreeMap::new()),
            Some(Mutation::StaleCache) => Distortion::Stale(BTreeMap::new()),
            Some(Mutation::TombstonePurgedAlone) => Distortion::Kept(BTreeMap::new()),
            _ => Distortion::None,
        }
    }

    /// Whether [`Distortion::committed`] looks at rows.
    pub(crate) fn wants_rows(&self) -> bool {
        matches!(self, Distortion::Arrived(_) | Distortion::Kept(_))
    }

    /// Rows were committed.
    pub(crate) fn committed(&mut self, rows: Vec<(Vec<u8>, Record)>) {
        match self {
            Distortion::Arrived(arrived) => arrived.extend(rows),
            Distortion::Kept(kept) => {
                let is_value = |record: &Record| {
                    record.register().is_some_and(|r| r.value.is_some() && r.expiry.is_none())
                };
                kept.extend(rows.into_iter().filter(|(_, record)| is_value(record)));
            }
            _ => {}
        }
    }

    /// What a read of `key` shows where the store has `record`.
    pub(crate) fn read(&mut self, key: KeyRef<'_>, record: Record) -> Record {
        match self {
            Distortion::None | Distortion::Kept(_) => record,
            Distortion::Arrived(arrived) => arrived.get(key.key).cloned().unwrap_or(record),
            Distortion::Stale(snapshots) => snapshots.entry(key.key.to_vec()).or_insert(record).clone(),
        }
    }
}

impl Mutation {
    /// Whether it is of purging, and shows only where that goes on.
    pub const fn is_of_purging(self) -> bool {
        matches!(
            self,
            Mutation::PurgedByAge
                | Mutation::TombstonePurgedAlone
                | Mutation::HorizonNotAgreed
                | Mutation::LapsedKept
        )
    }

    /// Whether it shows only while the ring changes.
    #[must_use]
    pub const fn is_of_the_ring(self) -> bool {
        matches!(self, Mutation::BridgeIgnored)
    }

    /// Whether it shows only in transactions.
    #[must_use]
    pub const fn is_of_transactions(self) -> bool {
        matches!(
            self,
            Mutation::ValidationSkipped
                | Mutation::CoordinatorFirst
                | Mutation::WaitCountsIntents
                | Mutation::ReadsDoNotWait
                | Mutation::IntentLostInCrash
                | Mutation::IntentDropped
                | Mutation::RejectionIgnored
                | Mutation::RecoveryDelayed
                | Mutation::IncrementUnchecked
                | Mutation::IncrementOverlooked
        )
    }

    /// Whether it shows only to clients that keep copies.
    #[must_use]
    pub const fn is_of_copies(self) -> bool {
        matches!(self, Mutation::RepairUntold)
    }
}
