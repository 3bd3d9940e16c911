//! Whether this node can serve every key: one word, and why. `gyre status`, `/healthz`, `INFO` and `/metrics` all tell this one.

use std::sync::atomic::Ordering;

use gyre_cluster::ring::Coverage;

use crate::worker::node::Node;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Word {
    /// Every slot has a majority of replicas that answer and take writes, as seen from here.
    #[default]
    Ok,
    /// The cluster has not formed yet.
    Forming,
    /// The node has started, but has not yet compared its clock with its peers or loaded the ACL users.
    Starting,
    /// Some slots lack such a majority.
    Unavailable,
    /// The node's own store accepts nothing any more.
    Failed,
}

impl Word {
    pub const ALL: [Word; 5] = [Word::Ok, Word::Forming, Word::Starting, Word::Unavailable, Word::Failed];

    /// The word as it is shown.
    pub const fn name(self) -> &'static str {
        match self {
            Word::Ok => "ok",
            Word::Forming => "bootstrapping",
            Word::Starting => "starting",
            Word::Unavailable => "unavailable",
            Word::Failed => "failed",
        }
    }
}

/// How well this node can serve.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    pub word: Word,
    /// Why, in a sentence without its full stop.
    pub reason: String,
    /// Why no node may stop now, if none may: some key could not be read or written at QUORUM then.
    pub must_stay: Option<String>,
    /// How the slots are served.
    pub coverage: Coverage,
}

/// What it is judged by.
#[derive(Default)]
struct Facts {
    /// What the formation of the cluster waits for, if it has not formed.
    awaited: Option<String>,
    /// What the store has failed with.
    failure: Option<String>,
    has_time: bool,
    /// The node has not loaded the ACL users yet.
    lacks_users: bool,
    coverage: Coverage,
    /// Members that are down or silent, by address.
    down: Vec<String>,
    /// Members whose disk is full, by address.
    full: Vec<String>,
    /// Members that do not answer for all that they keep, by address.
    incomplete: Vec<String>,
}

/// How well `node` can serve now.
pub fn of(node: &Node) -> Health {
    let topology = node.topology.load();
    let failure = node.store.poisoned().map(|error| error.to_string());
    let is_live = |id| match id == node.id {
        true => failure.is_none(),
        false => node.peers.is_up(id) && !node.is_silent(id),
    };
    let ring = node.ring();
    let members = (**topology).as_ref().map(|topology| topology.members.values());
    let members = members.into_iter().flatten().filter(|member| ring.contains(member.id));
    let mut facts = Facts {
        awaited: topology.is_none().then(|| node.control.load().awaited.clone()),
        has_time: node.clock.is_settled(),
        lacks_users: !node.has_users.load(Ordering::Relaxed),
        coverage: ring.coverage(|id| is_live(id) && !node.is_full(id)),
        ..Facts::default()
    };
    for member in members {
        if !is_live(member.id) {
            facts.down.push(member.client_addr.to_string());
        } else if node.is_full(member.id) {
            facts.full.push(member.client_addr.to_string());
        } else if node.is_incomplete(member.id) {
            facts.incomplete.push(member.client_addr.to_string());
        }
    }
    facts.failure = failure;
    judge(facts)
}

fn judge(facts: Facts) -> Health {
    let Facts { awaited, failure, has_time, lacks_users, coverage, down, full, incomplete } = facts;
    let all = coverage.assigned;
    let missing: String = [("down", down), ("disk full", full)]
        .into_iter()
        .filter(|(_, members)| !members.is_empty())
        .map(|(what, members)| format!("; {what}: {}", members.join(", ")))
        .collect();
    let (word, reason) = if let Some(failure) = failure {
        (Word::Failed, format!("the store has failed and rejects writes: {failure}"))
    } else if let Some(awaited) = awaited {
        (Word::Forming, format!("the cluster has not formed yet: {awaited}"))
    } else if !coverage.is_complete() {
        let without = all - coverage.ok;
        (Word::Unavailable, format!("{without} of {all} slots have no quorum{missing}"))
    } else if !has_time {
        (Word::Starting, "this node is still comparing its clock with its peers".into())
    } else if lacks_users {
        (Word::Starting, "this node is loading the ACL users from the other nodes".into())
    } else {
        (Word::Ok, format!("all slots have a quorum{missing}"))
    };
    let must_stay = if word != Word::Ok {
        Some(reason.clone())
    } else if !coverage.has_spare() {
        let needing = all - coverage.spare;
        Some(format!("{needing} of {all} slots need all of their live replicas for a quorum{missing}"))
    } else if !incomplete.is_empty() {
        Some(format!("these nodes may lack data until anti-entropy completes: {}", incomplete.join(", ")))
    } else {
        None
    };
    Health { word, reason, must_stay, coverage }
}

#[cfg(test)]
mod tests {
    use gyre_storage::SLOTS;

    use super::*;

    fn facts(ok: u32, spare: u32) -> Facts {
        let coverage = Coverage { assigned: u32::from(SLOTS), ok, spare, ..Coverage::default() };
        Facts { has_time: true, coverage, ..Facts::default() }
    }

    #[test]
    fn a_node_is_well_only_if_every_slot_has_a_quorum() {
        let all = u32::from(SLOTS);
        let health = judge(facts(all, all));
        assert_eq!((health.word, health.must_stay), (Word::Ok, None));
        let health = judge(Facts { down: vec!["a:1".into(), "b:2".into()], ..facts(84, 0) });
        assert_eq!(health.word, Word::Unavailable);
        assert_eq!(health.reason, "16300 of 16384 slots have no quorum; down: a:1, b:2");
        assert_eq!(health.must_stay, Some(health.reason));
        let health = judge(Facts { full: vec!["a:1".into()], ..facts(0, 0) });
        assert_eq!(health.reason, "16384 of 16384 slots have no quorum; disk full: a:1");
    }

    #[test]
    fn one_that_is_down_is_named_and_nobody_else_may_stop() {
        let all = u32::from(SLOTS);
        let health = judge(Facts { down: vec!["a:1".into()], ..facts(all, 0) });
        assert_eq!((health.word, health.reason.as_str()), (Word::Ok, "all slots have a quorum; down: a:1"));
        assert!(health.must_stay.unwrap().starts_with("16384 of 16384 slots need all"));
        let health = judge(Facts { incomplete: vec!["b:2".into()], ..facts(all, all) });
        assert!(health.word == Word::Ok && health.must_stay.unwrap().ends_with("completes: b:2"));
    }

    #[test]
    fn what_keeps_a_node_from_serving_is_told_before_anything_else() {
        let health = judge(Facts { failure: Some("no space".into()), ..facts(0, 0) });
        assert!(health.word == Word::Failed && health.reason.ends_with("no space"));
        let health = judge(Facts { awaited: Some("a seed".into()), ..Facts::default() });
        assert!(health.word == Word::Forming && health.reason.ends_with("a seed"));
        let health = judge(Facts { has_time: false, ..facts(u32::from(SLOTS), 0) });
        assert_eq!(health.word, Word::Starting);
    }
}
