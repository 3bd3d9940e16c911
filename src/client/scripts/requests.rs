//! The RPCs with which nodes share the texts of scripts, and find or stop running scripts.

use std::rc::Rc;

use futures_util::future::join_all;
use gyre_cluster::node::NodeId;
use gyre_protocol::{Args, parse_i64};
use gyre_scripting::{ScriptSource, Sha};
use gyre_storage::Hlc;

use crate::client::rpc;
use crate::client::script_state::Scripts;
use crate::client::script_state::cache::Provenance;
use crate::client::state::CommandContext;
use crate::worker::Worker;
use crate::worker::node::Node;

/// A request to another node. The reply is empty, except where a variant's documentation describes one.
#[derive(Debug, PartialEq)]
pub enum ScriptRequest {
    /// Asks the receiver to cache a script from EVAL. `flushed_at` is the time of the latest SCRIPT FLUSH
    /// that the sender has recorded.
    Cache { source: ScriptSource, flushed_at: Hlc },
    /// Asks for the text of a cached script. The reply is empty if the receiver has not cached the script.
    /// `flushed_at` has the same meaning as in `Cache`.
    Fetch { sha: Sha, flushed_at: Hlc },
    /// Kills all running scripts. The reply is one byte if any script was running, and empty otherwise.
    KillAll,
    /// Kills the scripts of an abandoned transaction, which is one whose client has disconnected. A script is
    /// killed only if it has run for at least
    /// [`SLOW_AFTER`](crate::client::script_state::running::SLOW_AFTER).
    KillAbandoned { request_id: u64 },
    /// Asks for the [longest-running](crate::client::script_state::running::RunningScripts::longest_running)
    /// script. The reply is the number of milliseconds since the script started, as 8 big-endian bytes,
    /// followed by the script's name.
    LongestRunning,
}

impl ScriptRequest {
    /// The first argument of every encoded `ScriptRequest`, which distinguishes it from other RPCs.
    pub const RPC_NAME: &[u8] = b"script";

    /// Sends the request to `node`. Returns `None` if the node is down or does not reply.
    pub async fn send(&self, worker: &Rc<Worker>, node: NodeId) -> Option<Vec<u8>> {
        let sha_hex;
        let (kind, payload, number): (&[u8], &[u8], _) = match self {
            Self::Cache { source, flushed_at } => (b"cache", source.text(), flushed_at.0),
            Self::Fetch { sha, flushed_at } => {
                sha_hex = sha.to_string();
                (b"fetch", sha_hex.as_bytes(), flushed_at.0)
            }
            Self::KillAll => (b"kill-all", b"", 0),
            Self::KillAbandoned { request_id } => (b"kill-abandoned", b"", *request_id),
            Self::LongestRunning => (b"longest", b"", 0),
        };
        rpc::call(worker, node, &[Self::RPC_NAME, kind, payload], [number]).await
    }

    /// Decodes a request that [`ScriptRequest::send`] has sent. Returns `None` if it is malformed.
    pub fn decode(args: Args<'_>) -> Option<ScriptRequest> {
        let (payload, number) = (args.arg(2), parse_i64(args.arg(3))?.cast_unsigned());
        match args.arg(1) {
            b"cache" => Some(Self::Cache { source: ScriptSource::new(payload), flushed_at: Hlc(number) }),
            b"fetch" => Some(Self::Fetch { sha: Sha::parse(payload)?, flushed_at: Hlc(number) }),
            b"kill-all" => Some(Self::KillAll),
            b"kill-abandoned" => Some(Self::KillAbandoned { request_id: number }),
            b"longest" => Some(Self::LongestRunning),
            _ => None,
        }
    }

    /// Executes the request on this node, and returns the reply.
    pub fn serve(&self, node: &Node, scripts: &Scripts) -> Vec<u8> {
        match self {
            Self::Cache { source, flushed_at } => {
                scripts.cache(node).insert(source, Provenance::Eval, *flushed_at);
                Vec::new()
            }
            Self::Fetch { sha, flushed_at } => {
                let mut cache = scripts.cache(node);
                cache.apply_flush(*flushed_at);
                cache.get(*sha).map_or_else(Vec::new, |source| source.text().to_vec())
            }
            Self::KillAll => Vec::from_iter(scripts.running.kill_all().then_some(1)),
            Self::KillAbandoned { request_id } => {
                scripts.running.kill_abandoned(*request_id);
                Vec::new()
            }
            Self::LongestRunning => {
                scripts.running.longest_running().map_or_else(Vec::new, |(elapsed, name)| {
                    let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
                    [&elapsed_ms.to_be_bytes(), name.as_bytes()].concat()
                })
            }
        }
    }

    /// Executes the request on this node and on all other nodes that are up. Returns the replies that are not
    /// empty.
    pub async fn broadcast(&self, cx: &CommandContext) -> Vec<Vec<u8>> {
        let local_reply = self.serve(cx.node(), &cx.shared().scripts);
        let peer_requests = rpc::peers(cx.node()).into_iter().map(|node| self.send(cx.worker(), node));
        join_all(peer_requests)
            .await
            .into_iter()
            .flatten()
            .chain([local_reply])
            .filter(|reply| !reply.is_empty())
            .collect()
    }
}
