//! `GYRE TOPOLOGY`: how the ring changes, and orders for it.

use std::collections::BTreeSet;

use gyre_cluster::control::Status;
use gyre_cluster::node::NodeId;
use gyre_cluster::topology::{Member, MemberState, Order, Step, Topology};
use gyre_cluster::transition::Progress;
use gyre_protocol::{Args, Reply};
use gyre_storage::Version;
use indicatif::HumanBytes;

use crate::client::commands::words::{is, number};
use crate::client::commands::{Answer, CommandError};
use crate::worker::node::Node;

/// `GYRE TOPOLOGY`: how it stands; `LEAVE [node [DEAD]]`, `SET node [VNODES n] [RACK name]`, `FACTOR n`, `CANCEL`,
/// `RECOVER node ...`: orders.
pub fn topology(node: &Node, args: Args<'_>) -> Answer {
    let words: Vec<&[u8]> = (2..args.len()).map(|index| args.arg(index)).collect();
    match words[..] {
        [] => Ok(status(node)),
        [word] if is(word, "CANCEL") => order(node, |topology, at| {
            topology.order_no_change(at);
            Ok(())
        }),
        [word] if is(word, "LEAVE") => leave(node, node.id.to_string().as_bytes(), false),
        [word, member] if is(word, "LEAVE") => leave(node, member, false),
        [word, member, dead] if is(word, "LEAVE") && is(dead, "DEAD") => leave(node, member, true),
        [word, factor] if is(word, "FACTOR") => order(node, |topology, at| {
            let factor = parsed(factor).ok_or("the replication factor must be from 1 to 7")?;
            let is_possible = topology.order_replication_factor(at, factor);
            is_possible.then_some(()).ok_or_else(|| "the replication factor must be from 1 to 7".into())
        }),
        [word, ref members @ ..] if is(word, "RECOVER") && !members.is_empty() => recover(node, members),
        [word, member, ref parts @ ..] if is(word, "SET") && !parts.is_empty() => set(node, member, parts),
        _ => Err(CommandError::SYNTAX),
    }
}

/// Has `member` hand on what it owns, and leave; or, if it is dead, others copy that from each other.
fn leave(node: &Node, member: &[u8], is_dead: bool) -> Answer {
    order(node, |topology, at| {
        let member = find(topology, member)?;
        let (id, address) = (member.id, member.client_addr.to_string());
        let is_up = id == node.id || node.peers.is_up(id);
        match (topology.state(id), is_up, is_dead) {
            (Some(MemberState::Left), _, _) => return Err(format!("{address} has already left the cluster")),
            (_, true, true) => {
                return Err(format!("{address} is not dead: it is responding. Decommission it instead"));
            }
            (_, false, false) => {
                return Err(format!("{address} is not responding. Start it, or remove it as a dead node"));
            }
            _ => {}
        }
        topology.order(id, at, Order::Leave { is_dead });
        let wanted = topology.wanted();
        let (left, factor) = (wanted.owners.len(), wanted.replication_factor);
        if left < usize::from(factor) && left < topology.plan.layout.owners.len() {
            return Err(format!(
                "{left} nodes would be left for {factor} replicas of each key: add a node first, or lower the replication factor"
            ));
        }
        Ok(())
    })
}

/// Goes on without `members`, which are lost, though they are so many that the others can decide nothing.
fn recover(node: &Node, members: &[&[u8]]) -> Answer {
    order(node, |topology, at| {
        let mut lost = BTreeSet::new();
        for name in members {
            let member = find(topology, name)?;
            let is_there = member.id == node.id || node.peers.is_up(member.id);
            if is_there && !topology.has_lost_disk(member.id) {
                return Err(format!("{} is not lost: it is responding", member.client_addr));
            }
            lost.insert(member.id);
        }
        let owners = &topology.plan.layout.owners;
        let left = owners.keys().filter(|id| !lost.contains(id)).count();
        if 2 * left > owners.len() {
            return Err(
                "a majority of the owners remains: remove the lost nodes one at a time instead, which loses no data".into(),
            );
        }
        topology.recover(&lost, at).then_some(()).ok_or_else(|| "no owner would be left".into())
    })
}

/// Gives `member` another weight or rack.
fn set(node: &Node, member: &[u8], parts: &[&[u8]]) -> Answer {
    order(node, |topology, at| {
        let id = find(topology, member)?.id;
        let wanted = topology.wanted();
        let share = wanted.owners.get(&id).ok_or("that node is leaving or has left the cluster")?;
        let (mut rack, mut vnodes) = (share.rack.clone(), share.vnodes);
        for pair in parts.chunks(2) {
            match *pair {
                [word, value] if is(word, "VNODES") => {
                    vnodes = parsed(value).ok_or("VNODES must be from 1 to 4096")?;
                }
                [word, value] if is(word, "RACK") => {
                    rack = Some(String::from_utf8_lossy(value).into_owned()).filter(|rack| !rack.is_empty());
                }
                _ => return Err("syntax error".into()),
            }
        }
        let is_possible = topology.order(id, at, Order::Own { rack, vnodes });
        is_possible.then_some(()).ok_or_else(|| "VNODES must be from 1 to 4096, and RACK a short name".into())
    })
}

/// Changes the document as `change` says, unless that says why not.
fn order(node: &Node, change: impl FnOnce(&mut Topology, Version) -> Result<(), String>) -> Answer {
    if !node.clock.is_settled() {
        return Err(CommandError::text("ERR this node has not compared its clock with its peers yet: try again"));
    }
    let at = Version { hlc: node.clock.stamp(node.now().wall), node: node.id.0 };
    let mut refusal = Some("the cluster has not formed yet".to_string());
    let installed = node.install(|present| {
        let mut topology = present?.clone();
        refusal = change(&mut topology, at).err();
        refusal.is_none().then_some(topology)
    });
    match (installed, refusal) {
        (_, Some(refusal)) => Err(CommandError::Text(format!("ERR {refusal}").into())),
        (Err(error), _) => Err(CommandError::Text(format!("ERR {error}").into())),
        (Ok(_), None) => Ok(Reply::Ok),
    }
}

/// The member whose id begins with `name`, or that has this address.
fn find<'a>(topology: &'a Topology, name: &[u8]) -> Result<&'a Member, String> {
    let name = String::from_utf8_lossy(name);
    let is_named = |member: &&Member| {
        let is_id = name.len() >= 4 && member.id.to_string().starts_with(&*name);
        is_id || [&member.client_addr, &member.peer_addr].iter().any(|addr| addr.to_string() == name)
    };
    let mut found = topology.members.values().filter(is_named);
    match (found.next(), found.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => Err(format!("no node has the ID or address {name}")),
        _ => Err(format!("several nodes match {name}: use a longer ID prefix")),
    }
}

fn parsed<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}

/// The change that is under way, in a line: its step, how far it is, and what it waits for.
pub fn change(node: &Node) -> Option<String> {
    let (topology, control) = (node.topology.load(), node.control.load());
    let topology = (**topology).as_ref()?;
    let waiting = control.obstacle.as_ref().map(ToString::to_string);
    let Some(step) = topology.plan.step() else { return waiting };
    let all = topology.members.keys().map(|&id| progress(node, &control, topology.plan.epoch, id));
    let all: Vec<Progress> = all.filter(|progress| !progress.is_filled()).collect();
    let percent = all.iter().map(Progress::percent).min().unwrap_or(100);
    let left = all.iter().filter_map(Progress::seconds_left).max();
    let left = left.map(|seconds| format!(", about {seconds} s left")).unwrap_or_default();
    let bytes = HumanBytes(all.iter().map(|progress| progress.bytes).sum());
    let waiting = waiting.map(|what| format!("; {what}")).unwrap_or_default();
    Some(format!("{}: {percent} %, {bytes} copied{left}{waiting}", step.name()))
}

/// How far the node `id` says that it is with the plan of `epoch`.
pub fn progress(node: &Node, control: &Status, epoch: u64, id: NodeId) -> Progress {
    let said = control.peer(id).and_then(|view| view.about.as_ref()).map(|about| about.progress);
    let said = if id == node.id { Some(control.progress) } else { said };
    said.filter(|said| said.epoch == epoch).unwrap_or_default()
}

/// The step of the change that is under way, what it waits for, and how far each node is.
fn status(node: &Node) -> Reply {
    let (topology, control) = (node.topology.load(), node.control.load());
    let Some(topology) = (**topology).as_ref() else {
        return Reply::map([("step", Reply::text("bootstrapping")), ("nodes", Reply::Array(Vec::new()))]);
    };
    let plan = &topology.plan;
    let step = plan.step().map_or("none", Step::name);
    let is_wanted = topology.wanted().is_same_ring(&plan.layout);
    let is_changing = plan.change.is_some() || (!is_wanted && control.obstacle.is_none());
    let nodes = topology.members.values().filter_map(|member| {
        let progress = progress(node, &control, plan.epoch, member.id);
        let state = topology.state(member.id)?;
        Some(Reply::map([
            ("id", Reply::text(member.id.to_string())),
            ("address", Reply::text(member.client_addr.to_string())),
            ("state", Reply::text(state.name())),
            ("percent", number(progress.percent().into())),
            ("bytes", number(progress.bytes)),
            ("bytes-per-second", number(progress.bytes / u64::from(progress.seconds.max(1)))),
            ("seconds-left", progress.seconds_left().map_or(Reply::Null, number)),
            ("fenced", Reply::Boolean(progress.fence.is_some())),
        ]))
    });
    Reply::map([
        ("epoch", number(plan.epoch)),
        ("step", Reply::text(step)),
        ("changing", Reply::Boolean(is_changing)),
        ("waiting", control.obstacle.as_ref().map_or(Reply::Null, |what| Reply::text(what.to_string()))),
        ("replication-factor", number(u64::from(plan.layout.replication_factor))),
        ("nodes", Reply::Array(nodes.collect())),
    ])
}
