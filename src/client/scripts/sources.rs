//! Makes the text of a script available to every node.
//!
//! SCRIPT LOAD stores a script in the cluster, as a key of [`SCRIPTS_DB`]. EVAL writes nothing to disk: the
//! node that runs the script only caches it. That node also sends the script to the caches of a few other
//! nodes, so that the script survives the loss of one node. Those are the nodes that would be the script's
//! replicas if SCRIPT LOAD had stored it. EVALSHA looks for a script in the local cache, then in
//! [`SCRIPTS_DB`], and then in the caches of all other nodes.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use gyre_commands::CommandError;
use gyre_scripting::{ScriptSource, Sha};
use gyre_storage::{Hlc, KeyRef, ValueView};

use super::{ScriptRequest, check_syntax};
use crate::client::access::MAX_DATA_EXCEEDED;
use crate::client::databases::SCRIPTS_DB;
use crate::client::rpc;
use crate::client::script_state::cache::Provenance;
use crate::client::state::CommandContext;

/// Compiles and caches a script that a client has sent with EVAL, so that EVALSHA finds it from now on.
///
/// # Errors
/// Fails if the script does not compile. In that case, nothing is cached.
pub async fn cache_eval_script(cx: &CommandContext, text: &[u8]) -> Result<ScriptSource, CommandError> {
    let flushed_at = match lookup_in_cache(cx, Sha::of(text)) {
        Ok(source) => return Ok(source),
        Err(flushed_at) => flushed_at,
    };
    let source = ScriptSource::new(text);
    Box::pin(check_syntax(cx, &source)).await?;
    cx.shared().scripts.cache(cx.node()).insert(&source, Provenance::Eval, flushed_at);
    let request = Rc::new(ScriptRequest::Cache { source: source.clone(), flushed_at });
    let slot = KeyRef::new(SCRIPTS_DB, source.sha().to_string().as_bytes()).slot();
    for &node in cx.node().ring().replicas(slot).iter().filter(|node| **node != cx.node().id) {
        let (worker, request) = (Rc::clone(cx.worker()), Rc::clone(&request));
        tokio::task::spawn_local(async move { request.send(&worker, node).await });
    }
    Ok(source)
}

/// Implements SCRIPT LOAD: stores the script `text` in the cluster, where it stays until the next SCRIPT
/// FLUSH.
///
/// # Errors
/// Fails if the script does not compile, if the script is new and the node exceeds `max-data`, or if the
/// write fails.
pub async fn load(cx: &CommandContext, text: &[u8]) -> Result<ScriptSource, CommandError> {
    let source = ScriptSource::new(text);
    check_syntax(cx, &source).await?;
    // A node that exceeds `max-data` rejects only scripts that are not stored yet. Clients load their scripts
    // again after every reconnect, and those repeated loads must succeed.
    if cx.node().is_over_max_data.load(Ordering::Relaxed) && read_stored(cx, source.sha()).await?.is_none() {
        return Err(CommandError::text(MAX_DATA_EXCEEDED));
    }
    let flushed_at = cx.shared().scripts.cache(cx.node()).flushed_at();
    cx.outside_transaction().write(SCRIPTS_DB, source.sha().to_string().as_bytes(), Some(text), None).await?;
    cx.shared().scripts.cache(cx.node()).insert(&source, Provenance::ScriptLoad, flushed_at);
    Ok(source)
}

/// The script with the hexadecimal SHA-1 `sha_hex`; `None` if no live node has it.
///
/// # Errors
/// Fails if the read from [`SCRIPTS_DB`] fails and no node has the script in its cache.
pub async fn find(cx: &CommandContext, sha_hex: &[u8]) -> Result<Option<ScriptSource>, CommandError> {
    let Some(sha) = Sha::parse(sha_hex) else { return Ok(None) };
    match lookup_in_cache(cx, sha) {
        Ok(source) => Ok(Some(source)),
        Err(flushed_at) => Box::pin(fetch(cx, sha, flushed_at)).await,
    }
}

/// Looks up a script in this node's cache. On a miss, the `Err` holds the time of the latest SCRIPT FLUSH,
/// which the caller needs in order to insert the script into the cache later.
fn lookup_in_cache(cx: &CommandContext, sha: Sha) -> Result<ScriptSource, Hlc> {
    let mut cache = cx.shared().scripts.cache(cx.node());
    cache.get(sha).ok_or(cache.flushed_at())
}

/// Looks for a script in [`SCRIPTS_DB`] and then in the caches of the other nodes. If the script is found, it
/// is added to this node's cache.
async fn fetch(cx: &CommandContext, sha: Sha, flushed_at: Hlc) -> Result<Option<ScriptSource>, CommandError> {
    let (source, provenance) = match read_stored(cx, sha).await {
        Ok(Some(source)) => (source, Provenance::ScriptLoad),
        missing_or_error => match fetch_from_peers(cx, sha, flushed_at).await {
            Some(source) => (source, Provenance::Eval),
            None => return missing_or_error,
        },
    };
    cx.shared().scripts.cache(cx.node()).insert(&source, provenance, flushed_at);
    Ok(Some(source))
}

async fn read_stored(cx: &CommandContext, sha: Sha) -> Result<Option<ScriptSource>, CommandError> {
    let cx = cx.outside_transaction();
    let record = cx.read(SCRIPTS_DB, sha.to_string().as_bytes()).await?;
    Ok(record.view(cx.now()).and_then(ValueView::text).map(|text| ScriptSource::new(&*text)))
}

async fn fetch_from_peers(cx: &CommandContext, sha: Sha, flushed_at: Hlc) -> Option<ScriptSource> {
    let request = ScriptRequest::Fetch { sha, flushed_at };
    let peers = rpc::peers(cx.node()).into_iter();
    let mut replies: FuturesUnordered<_> = peers.map(|node| request.send(cx.worker(), node)).collect();
    while let Some(reply) = replies.next().await {
        if let Some(text) = reply.filter(|text| Sha::of(text) == sha) {
            return Some(ScriptSource::new(text));
        }
    }
    None
}
