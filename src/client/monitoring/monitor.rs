//! `MONITOR`: streams the commands that the clients of all nodes send.
//!
//! A *monitor* is a client that has sent `MONITOR`, and its output has one *line* per command. The node to
//! which the monitor is connected polls every node for new lines. Each poll includes a random *monitor ID*. A
//! node starts to buffer lines for a monitor when it first sees that ID, and stops when the polls stop.
//! Monitors therefore need not register or unregister, even when nodes join or restart. The lines are not
//! sent by pub/sub, because any client that may subscribe to `*` could then read the commands.

use std::time::Duration;

use gyre_commands::CommandResult;
use gyre_protocol::{OwnedArgs, Reply};

use super::{LINES_REQUEST, MONITORING_RPC, query_members};
use crate::client::acl::CommandOrigin;
use crate::client::state::CommandContext;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `MONITOR`. Replies once all live nodes of this datacenter have started to buffer lines for this monitor. The
/// other datacenters are polled separately, so that they do not delay the local lines.
pub async fn monitor(cx: &CommandContext) -> CommandResult {
    let monitor_id = rand::random();
    let current_id = cx.with_immediate_context(|cx| {
        let current_id = *cx.settings.monitor_id.get_or_insert(monitor_id);
        cx.client.publish_settings(cx.settings);
        current_id
    });
    if current_id == Some(monitor_id) {
        fetch_lines(cx, monitor_id, false).await;
        for is_remote in [false, true] {
            tokio::task::spawn_local(stream_lines(cx.clone(), monitor_id, is_remote));
        }
    }
    Ok(Reply::Ok)
}

/// Sends new lines to the monitor until it disconnects, sends RESET, or loses the permission to run MONITOR.
async fn stream_lines(cx: CommandContext, monitor_id: u64, is_remote: bool) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let lines = fetch_lines(&cx, monitor_id, is_remote).await;
        let connection = cx
            .connection()
            .filter(|candidate| candidate.session.borrow().settings.monitor_id == Some(monitor_id));
        let Some(connection) = connection else { return };
        let request: OwnedArgs = ["monitor"].into_iter().collect();
        let user = connection.session.borrow().settings.user.id;
        if cx.clone().with_user(Some(user)).authorize(CommandOrigin::TopLevel, request.args()).is_err() {
            return connection.close();
        }
        if !lines.is_empty() {
            connection.session.borrow_mut().pipeline.write_immediate(|out| out.extend(lines));
            connection.flush(cx.worker());
        }
    }
}

/// Polls the local or the remote nodes for their buffered lines, and returns them sorted by timestamp.
async fn fetch_lines(cx: &CommandContext, monitor_id: u64, is_remote: bool) -> Vec<u8> {
    let responses =
        query_members(cx, &[MONITORING_RPC, LINES_REQUEST, &monitor_id.to_le_bytes()], |member| {
            cx.node().is_remote(member.id) == is_remote
        })
        .await;
    let responses = responses.iter().filter_map(|(_, lines)| lines.as_ref());
    let mut lines: Vec<&[u8]> =
        responses.flat_map(|lines| lines.split_inclusive(|byte| *byte == b'\n')).collect();
    lines.sort_by_key(|line| line.split(|byte| *byte == b' ').next());
    lines.concat()
}
