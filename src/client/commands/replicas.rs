//! `GYRE REPLICAS key`: the state of a key on each replica, and whether the replicas agree.

use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::ReplicaState;
use gyre_cluster::topology::Topology;
use gyre_commands::CommandResult;
use gyre_commands::args::number;
use gyre_commands::value::value_bytes;
use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{KeyRef, Record, UnixMillis};

use crate::client::state::CommandContext;

/// `GYRE REPLICAS key`: replies with the key's slot, whether its replicas agree, and a map of fields for each
/// replica, starting with the primary. The command only reads, and triggers no read repair.
pub async fn replicas(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let key = args.get(2);
    let states = cx.replica_states(cx.db(), key).await?;
    let topology = cx.node().topology.load();
    let replicas = states.iter().map(|(id, state)| {
        let is_up = cx.node().peers.is_up(*id);
        Reply::map(
            node_fields(*id, (**topology).as_ref(), is_up).into_iter().chain(state_fields(state, cx.now())),
        )
    });
    Ok(Reply::map([
        ("key", Reply::bulk(key)),
        ("slot", Reply::Integer(KeyRef::new(cx.db(), key).slot().into())),
        ("agree", Reply::Boolean(replicas_agree(&states))),
        ("replicas", Reply::Array(replicas.collect())),
    ]))
}

pub fn node_fields(id: NodeId, topology: Option<&Topology>, is_up: bool) -> [(&'static str, Reply); 3] {
    let member = topology.and_then(|topology| topology.members.get(&id));
    let address = member.map(|member| member.client_addr.to_string()).unwrap_or_default();
    [("id", Reply::text(id.to_string())), ("address", Reply::text(address)), ("up", Reply::Boolean(is_up))]
}

/// The fields that describe the key on one replica: the key's state, its newest version, its digest, the size
/// of its value in bytes, its expiry time in Unix milliseconds, the number of its counter cells, and the
/// number of its siblings (a plain string counts as one sibling). Fields that do not apply are null.
fn state_fields(state: &ReplicaState, now: UnixMillis) -> [(&'static str, Reply); 7] {
    let names = ["state", "version", "digest", "bytes", "expires-at-ms", "counter-cells", "siblings"];
    let values = match state {
        ReplicaState::Unresponsive => [Reply::text("unresponsive"), NULL, NULL, NULL, NULL, NULL, NULL],
        ReplicaState::Paged { head, digest } => {
            let expiry = head.expiry(now).map_or(NULL, |at| number(at.0));
            [
                Reply::text(state_name(head, now)),
                NULL,
                Reply::text(format!("{digest:016x}")),
                NULL,
                expiry,
                NULL,
                NULL,
            ]
        }
        ReplicaState::Record(record) if record.is_absent() => {
            [Reply::text("absent"), NULL, NULL, NULL, NULL, NULL, NULL]
        }
        ReplicaState::Record(record) => [
            Reply::text(state_name(record, now)),
            // The same format as in the log: milliseconds, logical counter, and the ID of the coordinator
            // that assigned the version.
            Reply::text(format!("{:?}", record.newest_version())),
            Reply::text(format!("{:016x}", record.digest())),
            if record.is_live(now) { Reply::count(value_bytes(record, now)) } else { NULL },
            record.expiry(now).map_or(NULL, |at| number(at.0)),
            Reply::count(record.counters().count()),
            Reply::count(record.siblings(now).len()),
        ],
    };
    let mut values = values.into_iter();
    names.map(|name| (name, values.next().unwrap_or(NULL)))
}

const NULL: Reply = Reply::Null;

fn state_name(record: &Record, now: UnixMillis) -> &'static str {
    match () {
        () if record.is_live(now) => "live",
        () if record.has_expired(now) => "expired",
        () => "deleted",
    }
}

/// Whether all replicas responded with the same record.
fn replicas_agree(states: &[(NodeId, ReplicaState)]) -> bool {
    let digest = |state: &ReplicaState| match state {
        ReplicaState::Record(record) => Some((record.is_absent(), record.digest())),
        ReplicaState::Paged { digest, .. } => Some((false, *digest)),
        ReplicaState::Unresponsive => None,
    };
    let first = states.first().and_then(|(_, state)| digest(state));
    first.is_some() && states.iter().all(|(_, state)| digest(state) == first)
}

#[cfg(test)]
mod tests {
    use gyre_storage::{Hlc, Version};

    use super::*;

    const NOW: UnixMillis = UnixMillis(10_000);

    fn replica_with(millis: u64, expiry: Option<u64>, value: Option<&[u8]>) -> ReplicaState {
        let version = Version { hlc: Hlc::from_millis(millis), node: 7 };
        ReplicaState::Record(Record::from_register(version, expiry.map(UnixMillis), value))
    }

    /// The values of the fields for `state`, in order.
    fn values(state: &ReplicaState) -> Vec<Reply> {
        state_fields(state, NOW).into_iter().map(|(_, value)| value).collect()
    }

    #[test]
    fn the_fields_of_a_live_key_include_its_version_size_and_expiry() {
        let values = values(&replica_with(5, Some(20_000), Some(b"value")));
        assert_eq!(values[..2], [Reply::text("live"), Reply::text("5.0@0000000000000007")]);
        assert_eq!(values[3..], [5, 20_000, 0, 1].map(Reply::Integer));
    }

    #[test]
    fn the_state_field_shows_why_a_replica_returned_no_live_value() {
        let states = [
            (replica_with(5, None, None), "deleted"),
            (replica_with(5, Some(9_999), Some(b"v")), "expired"),
            (ReplicaState::Record(Record::ABSENT), "absent"),
            (ReplicaState::Unresponsive, "unresponsive"),
        ];
        for (state, expected) in states {
            let values = values(&state);
            assert_eq!((&values[0], &values[3]), (&Reply::text(expected), &Reply::Null));
        }
    }

    #[test]
    fn replicas_agree_when_all_return_the_same_record() {
        let states_agree = |states: &[ReplicaState]| {
            replicas_agree(&states.iter().map(|state| (NodeId(1), state.clone())).collect::<Vec<_>>())
        };
        let absent = ReplicaState::Record(Record::ABSENT);
        assert!(states_agree(&[replica_with(5, None, Some(b"v")), replica_with(5, None, Some(b"v"))]));
        assert!(states_agree(&[absent.clone(), absent.clone()]));
        assert!(!states_agree(&[replica_with(5, None, Some(b"v")), replica_with(6, None, Some(b"v"))]));
        assert!(!states_agree(&[replica_with(5, None, Some(b"v")), absent]));
        assert!(!states_agree(&[replica_with(5, None, Some(b"v")), ReplicaState::Unresponsive]));
        assert!(!states_agree(&[ReplicaState::Unresponsive, ReplicaState::Unresponsive]));
    }
}
