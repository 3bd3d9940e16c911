//! Three ways to monitor the whole cluster from any node: the [`overview`] combines a [`report`] from each
//! node, `GYRE ALL` runs a diagnostic command on each node, and [`monitor`] streams the commands that all
//! nodes receive.
//!
//! The node that receives the request queries all other nodes over the existing peer links. Monitoring data
//! is collected only when a client asks for it.

pub mod monitor;
pub mod overview;
pub mod report;

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use gyre_cluster::topology::Member;
use gyre_commands::{CommandError, CommandResult, Traits, table};
use gyre_protocol::{Args, OwnedArgs, Reply, Resp, Writer, parse_i64};

use crate::client::acl::{CommandOrigin, Denial};
use crate::client::context::RunCommand;
use crate::client::rpc;
use crate::client::state::{CommandContext, Connections};
use crate::worker::Worker;

/// The first argument of every monitoring RPC. The second argument is the request type: one of the
/// constants below.
pub const MONITORING_RPC: &[u8] = b"monitoring";
/// Requests the node's [`report`].
const REPORT_REQUEST: &[u8] = b"report";
/// Requests the size of the node's data, as a decimal number.
const SIZE_REQUEST: &[u8] = b"size";
/// Asks the node to run a command for `GYRE ALL`. The remaining arguments are the RESP version in which to
/// encode the reply, followed by the command and its arguments.
const COMMAND_REQUEST: &[u8] = b"command";
/// Requests the output lines that the node has buffered for a `MONITOR` client. The next argument is that
/// client's monitor ID, a random number that identifies the client to all nodes.
const LINES_REQUEST: &[u8] = b"lines";

/// How long to wait for a node's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// `GYRE ALL command …`: runs the command on every node, and returns a map from node addresses to replies.
pub async fn run_on_all_nodes(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let inner_args = args.args().from(2);
    let command = match table::resolve(inner_args) {
        Ok(command) => command,
        Err(error) => return Ok(error),
    };
    if !command.has(Traits::NODE_DIAGNOSTIC) {
        return Err(CommandError::text("ERR GYRE ALL takes only SLOWLOG, LATENCY, CLIENT LIST or ACL LOG"));
    }
    cx.authorize(CommandOrigin::TopLevel, inner_args).map_err(Denial::into_error)?;
    let resp =
        if cx.with_immediate_context(|cx| cx.settings.resp) == Some(Resp::Three) { b"3" } else { b"2" };
    let request: Vec<&[u8]> =
        [MONITORING_RPC, COMMAND_REQUEST, resp].into_iter().chain(args.from(2)).collect();
    let responses = query_all_nodes(cx, &request).await.into_iter().map(|(member, response)| {
        (Reply::text(member.client_addr.to_string()), response.map_or(Reply::Null, Reply::Raw))
    });
    Ok(Reply::Map(responses.collect()))
}

/// `GYRE SIZES`: a map from node IDs to data sizes. The size is null if the node has not responded.
pub async fn sizes(cx: &CommandContext) -> CommandResult {
    let responses = query_all_nodes(cx, &[MONITORING_RPC, SIZE_REQUEST]).await.into_iter();
    let size = |response: Option<Vec<u8>>| {
        response.as_deref().and_then(parse_i64).map_or(Reply::Null, Reply::Integer)
    };
    Ok(Reply::Map(
        responses.map(|(member, response)| (Reply::text(member.id.to_string()), size(response))).collect(),
    ))
}

/// Sends `request` to all members, including this node. Returns the members sorted by address, each with its
/// response. The response is `None` if the member has not responded in time.
async fn query_all_nodes(cx: &CommandContext, request: &[&[u8]]) -> Vec<(Member, Option<Vec<u8>>)> {
    query_members(cx, request, |_| true).await
}

/// Like [`query_all_nodes`], for the members that `is_included` selects.
async fn query_members(
    cx: &CommandContext,
    request: &[&[u8]],
    is_included: impl Fn(&Member) -> bool,
) -> Vec<(Member, Option<Vec<u8>>)> {
    let local_node = cx.node();
    let mut members = match (**local_node.topology.load()).as_ref() {
        Some(topology) => topology.current_members().cloned().collect(),
        None => vec![local_node.local_member()],
    };
    members.sort_by_cached_key(|member| member.client_addr.to_string());
    let query = async |member: Member| {
        let response = if member.id == local_node.id {
            let request: OwnedArgs = request.iter().collect();
            Some(handle_request(cx.worker(), cx.connections(), request.args()).await)
        } else if local_node.peers.is_up(member.id) {
            let response = rpc::call(cx.worker(), member.id, request, []);
            tokio::time::timeout(RESPONSE_TIMEOUT, response).await.ok().flatten()
        } else {
            None
        };
        (member, response.filter(|response| !response.is_empty()))
    };
    join_all(members.into_iter().filter(is_included).map(query)).await
}

/// This node's response to a request from [`query_all_nodes`]. The response is empty if the request type is
/// unknown.
pub async fn handle_request(
    worker: &Rc<Worker>,
    connections: &Rc<Connections>,
    request: Args<'_>,
) -> Vec<u8> {
    let cx = CommandContext::without_connection(
        Rc::clone(worker),
        Rc::clone(connections),
        0,
        worker.config().levels(),
    );
    match request.arg(1) {
        REPORT_REQUEST => serde_json::to_vec(&report::NodeReport::collect(&cx).await).unwrap_or_default(),
        SIZE_REQUEST => cx.node().store.stats().engine.data_bytes().to_string().into_bytes(),
        LINES_REQUEST => cx.shared().monitors.take_lines(request.arg(2), cx.node()),
        COMMAND_REQUEST => {
            let resp = if request.arg(2) == b"3" { Resp::Three } else { Resp::Two };
            let (command, mut out) = (request.from(3).to_owned(), Vec::new());
            let reply = match table::resolve(command.args()) {
                Ok(table_entry) => cx.run_command(table_entry, &command).await,
                Err(error) => error,
            };
            reply.write(&mut Writer::new(&mut out, resp));
            out
        }
        _ => Vec::new(),
    }
}
