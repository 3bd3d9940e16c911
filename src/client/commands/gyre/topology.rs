//! `GYRE TOPOLOGY`: shows, starts and cancels ring transitions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use gyre_cluster::control::ControlStatus;
use gyre_cluster::gossip::Liveness;
use gyre_cluster::node::NodeId;
use gyre_cluster::topology::{Directive, Member, MemberState, Topology, TransitionPhase};
use gyre_cluster::transition::{TransitionProgress, check_layout, nodes_that_copy_data};
use gyre_commands::args::{is_keyword, number, parse_text};
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{Args, Reply};
use gyre_storage::Version;
use indicatif::HumanBytes;

use crate::config::table::rack_or_cluster_name;
use crate::worker::node::Node;

/// `GYRE TOPOLOGY`. Without arguments, reports the current transition. The subcommands `LEAVE [node [DEAD]]`,
/// `SET node [VNODES n] [RACK name]`, `FACTOR n` (which sets the replication factor), `CANCEL` and
/// `RECOVER node ...` change the topology.
pub fn topology(node: &Node, args: Args<'_>) -> CommandResult {
    let argv: Vec<&[u8]> = (2..args.len()).map(|index| args.arg(index)).collect();
    match argv[..] {
        [] => Ok(status(node)),
        [arg] if is_keyword(arg, "CANCEL") => update_topology(node, |topology, version| {
            topology.cancel_pending_changes(version);
            Ok(())
        }),
        [arg] if is_keyword(arg, "LEAVE") => leave(node, node.id.to_string().as_bytes(), false),
        [arg, member] if is_keyword(arg, "LEAVE") => leave(node, member, false),
        [arg, member, dead_keyword] if is_keyword(arg, "LEAVE") && is_keyword(dead_keyword, "DEAD") => {
            leave(node, member, true)
        }
        [arg, factor] if is_keyword(arg, "FACTOR") => set_factor(node, factor, None),
        [arg, factor, datacenter] if is_keyword(arg, "FACTOR") => set_factor(node, factor, Some(datacenter)),
        [arg, name] if is_keyword(arg, "LEAVE-DATACENTER") => remove_datacenter(node, name, false),
        [arg, name, dead] if is_keyword(arg, "LEAVE-DATACENTER") && is_keyword(dead, "DEAD") => {
            remove_datacenter(node, name, true)
        }
        [arg, ref members @ ..] if is_keyword(arg, "RECOVER") && !members.is_empty() => {
            recover(node, members)
        }
        [arg, member, ref options @ ..] if is_keyword(arg, "SET") && !options.is_empty() => {
            set_vnodes_or_rack(node, member, options)
        }
        _ => Err(CommandError::SYNTAX),
    }
}

/// Removes `member` from the cluster. A live member first transfers its data to the new owners. The data of a
/// dead member is copied from the remaining replicas.
fn leave(node: &Node, member: &[u8], is_dead: bool) -> CommandResult {
    update_topology(node, |topology, version| {
        let member = find_member(topology, member)?;
        let (id, address) = (member.id, member.client_addr.to_string());
        let is_up = id == node.id || node.peers.is_up(id);
        match (topology.member_state(id), is_up, is_dead) {
            (Some(MemberState::Left), _, _) => return Err(format!("{address} has already left the cluster")),
            (_, true, true) => {
                return Err(format!("{address} is not dead: it is responding. Decommission it instead"));
            }
            (_, false, false) => {
                return Err(format!("{address} is not responding. Start it, or remove it as a dead node"));
            }
            _ => {}
        }
        topology.set_directive(id, version, Directive::Leave { is_dead });
        let desired_layout = topology.desired_layout();
        if desired_layout.owners.is_empty() {
            return Err("the last node cannot leave the cluster".into());
        }
        if !topology.plan.layout.owners.contains_key(&id) {
            return Ok(());
        }
        check_layout(&topology.plan.layout, &desired_layout)
            .map_err(|reason| missing_majority_reason(node, topology).unwrap_or_else(|| reason.to_string()))
    })
}

/// Forces the cluster to continue without `members`, which are permanently lost. This is needed when the
/// remaining owners are not a majority, and so cannot decide a normal ring transition by Paxos.
fn recover(node: &Node, members: &[&[u8]]) -> CommandResult {
    update_topology(node, |topology, version| {
        let mut lost_ids = BTreeSet::new();
        for name in members {
            let member = find_member(topology, name)?;
            let is_up = member.id == node.id || node.peers.is_up(member.id);
            if is_up && !topology.has_lost_disk(member.id) {
                return Err(format!("{} is not lost: it is responding", member.client_addr));
            }
            lost_ids.insert(member.id);
        }
        let owners = &topology.plan.layout.owners;
        let owners_left = owners.keys().filter(|id| !lost_ids.contains(id)).count();
        if 2 * owners_left > owners.len() {
            if let Some(reason) = missing_majority_reason(node, topology) {
                return Err(format!("{reason}, naming all lost nodes"));
            }
            return Err(
                "a majority of the nodes on the ring remains: remove the lost nodes one at a time instead, which loses no data".into(),
            );
        }
        topology
            .force_recovery(&lost_ids, version)
            .then_some(())
            .ok_or_else(|| "no owner would be left".into())
    })
}

/// If too few owners are up to agree on a ring change, says so, and what the operator can do.
fn missing_majority_reason(node: &Node, topology: &Topology) -> Option<String> {
    let owners = &topology.plan.layout.owners;
    let up_count = owners.keys().filter(|&&id| id == node.id || node.peers.is_up(id)).count();
    (2 * up_count <= owners.len()).then(|| {
        format!(
            "a ring change needs a majority of the nodes, but this node reaches only {up_count} of {}: start \
             the others or, if they are permanently lost, use `gyre topology recover`",
            owners.len()
        )
    })
}

/// If the removal of a dead node is waiting for the failure detector, says so.
fn unconfirmed_failure_reason(control: &ControlStatus, topology: &Topology) -> Option<String> {
    let member = topology.current_members().find(|member| {
        matches!(topology.directives.get(member.id), Some(Directive::Leave { is_dead: true }))
            && control.peer(member.id).is_some_and(|view| view.liveness == Liveness::Up)
    })?;
    Some(format!("the failure detector has not yet confirmed that {} is down", member.client_addr))
}

/// Changes the number of virtual nodes or the rack of `member`.
fn set_vnodes_or_rack(node: &Node, member: &[u8], options: &[&[u8]]) -> CommandResult {
    update_topology(node, |topology, version| {
        let id = find_member(topology, member)?.id;
        let desired_layout = topology.desired_layout();
        let owner_share =
            desired_layout.owners.get(&id).ok_or("that node is leaving or has left the cluster")?;
        let (mut rack, mut vnodes) = (owner_share.rack.clone(), owner_share.vnodes);
        for pair in options.chunks(2) {
            match *pair {
                [arg, value] if is_keyword(arg, "VNODES") => {
                    vnodes = parse_text(value).ok_or("VNODES must be from 1 to 4096")?;
                }
                [arg, value] if is_keyword(arg, "RACK") => {
                    let name = str::from_utf8(value).ok().and_then(rack_or_cluster_name);
                    rack = Some(name.ok_or("RACK must be a name without spaces, 64 bytes at most")?)
                        .filter(|rack| !rack.is_empty());
                }
                _ => return Err("syntax error".into()),
            }
        }
        let is_valid = topology.set_directive(id, version, Directive::OwnShare { rack, vnodes });
        is_valid.then_some(()).ok_or_else(|| "VNODES must be from 1 to 4096".into())
    })
}

/// Changes the topology by calling `update` with a copy of the topology and a new version with which to tag
/// the changes. If `update` returns an error, nothing changes and the client receives that error.
fn update_topology(
    node: &Node,
    update: impl FnOnce(&mut Topology, Version) -> Result<(), String>,
) -> CommandResult {
    if !node.clock.is_trusted() {
        return Err(CommandError::text(
            "ERR this node has not compared its clock with its peers yet: try again",
        ));
    }
    let version = Version { hlc: node.clock.stamp(node.now().wall), node: node.id.0 };
    let mut rejection = Some("the cluster is still bootstrapping".to_string());
    let install_result = node.install_topology(|current| {
        let mut topology = current?.clone();
        rejection = update(&mut topology, version).err();
        rejection.is_none().then_some(topology)
    });
    match (install_result, rejection) {
        (_, Some(rejection)) => Err(CommandError::Text(format!("ERR {rejection}").into())),
        (Err(error), _) => Err(CommandError::Text(format!("ERR {error}").into())),
        (Ok(_), None) => Ok(Reply::Ok),
    }
}

/// Finds the member whose client or peer address is `name`, or whose ID begins with `name`. An ID prefix must
/// have at least four digits. A current member takes precedence over former members, whose address it may reuse.
fn find_member<'a>(topology: &'a Topology, name: &[u8]) -> Result<&'a Member, String> {
    let name = String::from_utf8_lossy(name);
    let matches_name = |member: &&Member| {
        let matches_id = name.len() >= 4 && member.id.to_string().starts_with(&*name);
        matches_id || [&member.client_addr, &member.peer_addr].iter().any(|addr| addr.to_string() == name)
    };
    let mut matching_members = topology.current_members().filter(matches_name);
    match (matching_members.next(), matching_members.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => topology
            .members
            .values()
            .find(matches_name)
            .ok_or_else(|| format!("no node has the ID or address {name}")),
        (Some(first), Some(second)) => Err(format!(
            "several nodes match {name}, including {} and {}: specify a node ID",
            first.id, second.id
        )),
    }
}

/// Whether a ring transition is in progress, or is about to start.
fn is_changing(control: &ControlStatus, topology: &Topology) -> bool {
    topology.plan.transition.is_some()
        || control.transition_blocked_reason.is_none()
            && !topology.desired_layout().is_same_ring(&topology.plan.layout)
}

/// What a requested ring transition is waiting for.
fn wait_reason(node: &Node, control: &ControlStatus, topology: &Topology) -> Option<String> {
    let mut reasons = Vec::from_iter(
        missing_majority_reason(node, topology)
            .or_else(|| unconfirmed_failure_reason(control, topology))
            .filter(|_| is_changing(control, topology))
            .or_else(|| control.transition_blocked_reason.as_ref().map(ToString::to_string)),
    );
    if topology.plan.transition.is_some() {
        let targets = nodes_that_copy_data(&node.rings.load().joint);
        reasons.extend(topology.current_members().filter_map(|Member { id, client_addr, .. }| {
            let problem = match (*id == node.id || node.peers.is_up(*id), node.is_disk_full(*id)) {
                (false, _) => "is down",
                (true, true) if targets.contains(id) => "cannot receive data, because its disk is full",
                (true, true) => "streams with a full disk",
                (true, false) => return None,
            };
            Some(format!("{client_addr} {problem}"))
        }));
    }
    (!reasons.is_empty()).then(|| reasons.join("; "))
}

/// Logs what a ring transition is waiting for, whenever that changes. Never returns.
pub async fn log_wait_reasons(node: Arc<Node>) {
    const INTERVAL: Duration = Duration::from_secs(5);
    let mut logged_reason = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let reason = (**node.topology.load())
            .as_ref()
            .and_then(|topology| wait_reason(&node, &node.control_status.load(), topology));
        if reason.is_some() && reason != logged_reason {
            tracing::info!(reason, "the ring transition is waiting");
        }
        logged_reason = reason;
    }
}

/// A one-line description of the current ring transition: its step, its progress, and what it is waiting for.
/// If a transition has been requested but cannot start, returns the reason instead. Returns `None` if no
/// transition is in progress or blocked.
pub fn describe_transition(node: &Node) -> Option<String> {
    let (topology, control) = (node.topology.load(), node.control_status.load());
    let topology = (**topology).as_ref()?;
    let blocked_reason_text = wait_reason(node, &control, topology);
    let Some(step) = topology.plan.phase() else { return blocked_reason_text };
    let node_progress = topology.members.keys().map(|&id| progress(node, &control, topology.plan.epoch, id));
    let node_progress: Vec<TransitionProgress> =
        node_progress.filter(|progress| !progress.is_complete()).collect();
    let percent = node_progress.iter().map(TransitionProgress::percent).min().unwrap_or(100);
    let time_left = node_progress.iter().filter_map(TransitionProgress::seconds_left).max();
    let time_left = time_left.map(|seconds| format!(", about {seconds} s left")).unwrap_or_default();
    let bytes = HumanBytes(node_progress.iter().map(|progress| progress.bytes_received).sum());
    let blocked_reason_text =
        blocked_reason_text.map(|blocked_reason| format!("; {blocked_reason}")).unwrap_or_default();
    Some(format!("{}: {percent} %, {bytes} copied{time_left}{blocked_reason_text}", step.name()))
}

/// The progress that node `id` has reported for the transition step whose sequence number is `epoch`.
pub fn progress(node: &Node, control: &ControlStatus, epoch: u64, id: NodeId) -> TransitionProgress {
    let reported_progress =
        control.peer(id).and_then(|view| view.node_state.as_ref()).map(|peer_state| peer_state.progress);
    let reported_progress = if id == node.id { Some(control.transition_progress) } else { reported_progress };
    reported_progress.filter(|reported_progress| reported_progress.epoch == epoch).unwrap_or_default()
}

/// The step of the current ring transition, what it is waiting for, and the progress of each node.
fn status(node: &Node) -> Reply {
    let (topology, control) = (node.topology.load(), node.control_status.load());
    let Some(topology) = (**topology).as_ref() else {
        return Reply::map([("step", Reply::text("bootstrapping")), ("nodes", Reply::Array(Vec::new()))]);
    };
    let plan = &topology.plan;
    let step = plan.phase().map_or("none", TransitionPhase::name);
    let desired_layout = topology.desired_layout();

    // Anti-entropy is sure to complete only if all replicas are up.
    let is_restoring = topology.current_members().any(|member| node.has_incomplete_slots(member.id))
        && topology.current_members().all(|member| member.id == node.id || node.peers.is_up(member.id));
    let nodes = topology.members.values().filter_map(|member| {
        let progress = progress(node, &control, plan.epoch, member.id);
        let state = topology.member_state(member.id)?;
        Some(Reply::map([
            ("id", Reply::text(member.id.to_string())),
            ("address", Reply::text(member.client_addr.to_string())),
            ("datacenter", Reply::text(member.datacenter.clone())),
            ("state", Reply::text(state.name())),
            ("up", Reply::Boolean(member.id == node.id || node.peers.is_up(member.id))),
            ("percent", number(progress.percent().into())),
            ("bytes", number(progress.bytes_received)),
            (
                "bytes-per-second",
                number(progress.bytes_received / u64::from(progress.elapsed_seconds.max(1))),
            ),
            ("seconds-left", progress.seconds_left().map_or(Reply::Null, number)),
            ("fenced", Reply::Boolean(progress.fenced_at.is_some())),
        ]))
    });
    Reply::map([
        ("epoch", number(plan.epoch)),
        ("step", Reply::text(step)),
        ("changing", Reply::Boolean(is_changing(&control, topology))),
        ("restoring", Reply::Boolean(is_restoring)),
        ("waiting", wait_reason(node, &control, topology).map_or(Reply::Null, Reply::text)),
        ("replication-factor", number(u64::from(plan.layout.replication_factor))),
        ("requested-replication-factor", number(u64::from(desired_layout.replication_factor))),
        ("nodes", Reply::Array(nodes.collect())),
    ])
}

/// `GYRE TOPOLOGY FACTOR factor [datacenter]`.
fn set_factor(node: &Node, factor: &[u8], datacenter: Option<&[u8]>) -> CommandResult {
    update_topology(node, |topology, version| {
        let factor = parse_text(factor).unwrap_or(0);
        let is_valid = match datacenter.map(String::from_utf8_lossy) {
            Some(name) => find_datacenter(topology, &name)
                .map(|_| topology.set_datacenter_factor(&name, version, factor))?,
            None => topology.set_replication_factor(version, factor),
        };
        is_valid.then_some(()).ok_or("the replication factor must be from 1 to 7")?;
        check_layout(&topology.plan.layout, &topology.desired_layout()).map_err(|reason| reason.to_string())
    })
}

/// `GYRE TOPOLOGY LEAVE-DATACENTER name [DEAD]`. Forces a recovery if a lost datacenter leaves no majority.
fn remove_datacenter(node: &Node, name: &[u8], is_dead: bool) -> CommandResult {
    update_topology(node, |topology, version| {
        let members = find_datacenter(topology, &String::from_utf8_lossy(name))?;
        let is_up = |id: NodeId| id == node.id || node.peers.is_up(id);
        if let Some(Member { client_addr, .. }) = topology
            .current_members()
            .find(|member| members.contains(&member.id) && is_up(member.id) == is_dead)
        {
            return Err(match is_dead {
                true => format!(
                    "the datacenter is not lost: {client_addr} is responding. Decommission it instead"
                ),
                false => format!(
                    "{client_addr} is not responding. Start it, or stop the whole datacenter and remove it as lost"
                ),
            });
        }
        let (owners, desired) = (&topology.plan.layout.owners, topology.desired_layout());
        let others = || owners.keys().filter(|id| !members.contains(id));
        if !others().any(|id| desired.owners.contains_key(id)) {
            return Err(
                "the last datacenter cannot leave the cluster: the others, if any, are joining or leaving"
                    .into(),
            );
        }
        if is_dead && 2 * others().count() <= owners.len() {
            _ = topology.force_recovery(&members, version);
        }
        members
            .into_iter()
            .for_each(|id| _ = topology.set_directive(id, version, Directive::Leave { is_dead }));
        Ok(())
    })
}

/// The members of the datacenter `name`.
fn find_datacenter(topology: &Topology, name: &str) -> Result<BTreeSet<NodeId>, String> {
    let members = BTreeSet::from_iter(
        topology.current_members().filter(|member| member.datacenter == name).map(|member| member.id),
    );
    let known = || {
        Vec::from_iter(BTreeSet::from_iter(topology.current_members().map(|member| &member.datacenter[..])))
            .join(", ")
    };
    if members.is_empty() {
        Err(format!("unknown datacenter {name:?}: the cluster has {}", known()))
    } else {
        Ok(members)
    }
}
