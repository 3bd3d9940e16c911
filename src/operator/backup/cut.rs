//! Takes checkpoints on all nodes that form one consistent cut (`docs/decisions/backups.md`).

use std::thread;
use std::time::{Duration, Instant};

use redis::{Connection, FromRedisValue, ToRedisArgs};
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use super::manifest::{Manifest, NodeFiles};
use super::{BackupError, down_owners, in_parallel};
use crate::operator::import::sink;
use crate::operator::status::{CliError, NodeClient, field, json};

const ATTEMPTS_MAX: u32 = 10;
/// The time between attempts, in which clients can write, grows by this much with each attempt.
const BACKOFF_STEP: Duration = Duration::from_millis(500);
/// How long an attempt waits for running transactions, and how often it checks them.
const DRAIN_DURATION_MAX: Duration = Duration::from_secs(1);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The connection that owns a node's checkpoint.
pub(super) struct NodeSession {
    pub(super) client: NodeClient,
    connection: Connection,
}

impl NodeSession {
    /// Sends `GYRE BACKUP args`.
    pub(super) fn call<T: FromRedisValue>(&mut self, args: impl ToRedisArgs) -> Result<T, CliError> {
        redis::cmd("GYRE")
            .arg("BACKUP")
            .arg(args)
            .query(&mut self.connection)
            .map_err(|error| self.client.error(&error))
    }
}

/// Takes a checkpoint on every node that is up. Returns the manifest, and a session for each of its nodes.
pub(super) fn create_checkpoints(client: &NodeClient) -> Result<(Vec<NodeSession>, Manifest), BackupError> {
    for attempt in 0..ATTEMPTS_MAX {
        thread::sleep(BACKOFF_STEP * attempt);
        let (ring, status) = (client.query_json(&["GYRE", "RING"])?, client.query_json(&["GYRE", "STATUS"])?);
        let mut sessions = in_parallel(client.live_nodes()?, |client| {
            Ok(NodeSession { connection: sink::connect(&client)?, client })
        })?;
        call_all::<()>(&mut sessions, "FLUSH")?;
        let nodes = checkpoint_during_pause(&mut sessions);
        let has_pause_lasted = call_all::<bool>(&mut sessions, "RESUME");
        if let Some(nodes) = nodes?
            && !has_pause_lasted?.contains(&false)
            && client.query_json(&["GYRE", "STATUS"])?.get("epoch") == ring.get("epoch")
        {
            return Ok((sessions, manifest(nodes, &ring, &status)?));
        }
    }
    Err(BackupError::NoConsistentCut)
}

/// Pauses writes, and takes the checkpoints. Returns `None` if a transaction may have overlapped them.
fn checkpoint_during_pause(sessions: &mut [NodeSession]) -> Result<Option<Vec<NodeFiles>>, BackupError> {
    if call_all::<bool>(sessions, "PAUSE")?.contains(&false) {
        return Ok(None);
    }
    let (started_at, mut counts) = (Instant::now(), Vec::<Option<u64>>::new());
    while std::mem::replace(&mut counts, call_all(sessions, "TRANSACTIONS")?) != counts
        || counts.contains(&None)
    {
        if started_at.elapsed() > DRAIN_DURATION_MAX {
            return Ok(None);
        }
        thread::sleep(DRAIN_POLL_INTERVAL);
    }
    let nodes = in_parallel(&mut *sessions, |session| decode(json(&session.call(None::<&str>)?)))?;
    Ok((call_all::<Option<u64>>(sessions, "TRANSACTIONS")? == counts).then_some(nodes))
}

fn call_all<T: FromRedisValue + Send>(
    sessions: &mut [NodeSession],
    step: &str,
) -> Result<Vec<T>, BackupError> {
    in_parallel(sessions, |session| Ok(session.call(step)?))
}

fn manifest(nodes: Vec<NodeFiles>, ring: &Json, status: &Json) -> Result<Manifest, BackupError> {
    let mut downtime_seconds = 0;
    for node in down_owners(status) {
        eprintln!(
            "gyre: {} is down: writes that reached only that node are not in this backup",
            field(node, "address")
        );
        downtime_seconds = downtime_seconds.max(node["down-seconds"].as_u64().unwrap_or_default());
    }
    let taken_at_ms = nodes.iter().map(|node| node.taken_at_ms).min().unwrap_or_default();
    let deletions_until_ms = taken_at_ms.saturating_sub(downtime_seconds.saturating_mul(1_000));
    let manifest = Manifest {
        cluster_id: field(ring, "cluster-id"),
        taken_at_ms,
        deletions_until_ms,
        nodes,
        ranges: decode(ring["ranges"].clone())?,
    };
    manifest.check_replicas().map(|()| manifest)
}

fn decode<T: DeserializeOwned>(reply: Json) -> Result<T, BackupError> {
    serde_json::from_value(reply)
        .map_err(|error| BackupError::Corrupt { name: "a node's reply".into(), reason: error.to_string() })
}
