//! Sends [long replies](gyre_commands::LongReply) in pieces, so that they need not fit in memory.
//!
//! A replica of the key reads it at the client's consistency level, and keeps a *cursor* into that snapshot. The
//! client's node requests the next piece once the socket has accepted the previous one. RESP cannot report an error
//! in the middle of a reply, so the connection is closed if the replica fails after the first piece.
//!
//! Other commands than range queries, and transactions, open their cursor when they run, and return a
//! [`Reply::Deferred`] that identifies it.
//!
//! ```text
//! request   read-range open  (db, level, RESP version) command key argument …
//!           read-range next  cursor (RESP version)
//!           read-range close cursor
//! response  piece | cursor u64 LE, which is 0 after the last piece
//! ```

use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;

use gyre_cluster::coordinator::ReadMode;
use gyre_cluster::level::Level;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_commands::rmw::key_view;
use gyre_commands::table::find_collection_command;
use gyre_commands::{
    CollectionCommand, CommandError, CommandResult, LongReply, QueryReply, has_deferred_part,
};
use gyre_protocol::{Reply, Resp};
use gyre_storage::{KeyRef, with_page_reads};

use crate::client::context::outcome_error;
use crate::client::pipeline::PendingCommand;
use crate::client::rpc;
use crate::client::shared::reply_cursors::{CURSOR_IDLE_TIME_MAX, ReplyCursors};
use crate::client::state::{CommandContext, Connection, ReplyPosition};
use crate::worker::Worker;
use crate::worker::disk::blocking;

/// The name of the RPC.
pub const READ_RANGE: &[u8] = b"read-range";
const OPEN: &[u8] = b"open";
const NEXT: &[u8] = b"next";
const CLOSE: &[u8] = b"close";

/// The error for a command whose reply is no longer available. A transaction has committed nevertheless.
const LOST: CommandError = CommandError::Cluster(Failure::Timeout { needed: 1, acked: 0 });

/// The bounds of the exponential backoff with which a reply waits for its client.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(32);

/// A read-only command on one collection.
pub struct Query<'a> {
    pub command: CollectionCommand,
    pub key: &'a [u8],
    pub args: &'a [&'a [u8]],
}

/// Runs `query`, and sends its reply to the client. Returns an empty reply, with which the caller must complete the
/// command, or an error if nothing was sent.
pub async fn send_reply(cx: &CommandContext, position: ReplyPosition, query: Query<'_>) -> CommandResult {
    let (key, level) = (KeyRef::new(cx.db(), query.key), cx.levels().read_level());
    let primary = cx
        .worker()
        .inspect(|core| core.primary_of(key, level.quorum_mode).filter(|_| !core.reads_locally(key)));
    let replica = primary.unwrap_or(cx.node().id);
    let open = async |is_resp3| {
        let options = [key.db, level.to_byte(), is_resp3];
        call(
            cx,
            replica,
            &[&[READ_RANGE, OPEN, &options, query.command.name.as_bytes(), key.key], query.args].concat(),
        )
        .await
    };
    send_pieces(cx, position, replica, open).await
}

/// Opens a cursor for `reply`, and returns the [`Reply::Deferred`] that identifies it.
pub fn defer(cx: &CommandContext, reply: LongReply) -> Reply {
    let cursors = &cx.shared().reply_cursors;
    let id = if let Some(attempt) = cx.transaction() {
        let (id, guard) = cursors.insert_uncommitted(reply);
        attempt.state.reply_cursors.borrow_mut().push(guard);
        id
    } else {
        cursors.insert(reply)
    };
    Reply::Deferred { node: cx.node().id.0, cursor: id.get() }
}

/// Returns `reply`, or defers it if one of its items is deferred.
pub fn assemble(cx: &CommandContext, reply: Reply) -> Reply {
    if !has_deferred_part(&reply) {
        return reply;
    }
    let take = |cursor| {
        let reply = NonZeroU64::new(cursor).and_then(|id| cx.shared().reply_cursors.take(id));
        reply.unwrap_or_else(|| Reply::from(LOST).into())
    };
    defer(cx, LongReply::assemble(reply, &take))
}

/// Sends the reply that `reply` stands for, if it is deferred. Returns the reply with which the caller must complete
/// the command with the number `sequence`.
pub async fn send_if_deferred(cx: &CommandContext, sequence: u32, reply: Reply) -> Reply {
    let Reply::Deferred { node, cursor } = reply else { return reply };
    let (node, cursor) = (NodeId(node), cursor.to_le_bytes());
    let position =
        cx.reply_position.unwrap_or(ReplyPosition { connection_index: cx.connection_index, sequence });
    let send = async {
        let first_piece = async |is_resp3| call(cx, node, &[READ_RANGE, NEXT, &cursor, &[is_resp3]]).await;
        let result = send_pieces(cx, position, node, first_piece).await;
        // The cursor is still open if the client has disconnected or has turned replies off.
        call(cx, node, &[READ_RANGE, CLOSE, &cursor]).await;
        result.unwrap_or_else(Reply::from)
    };
    Box::pin(send).await
}

/// Sends the result of `first_piece`, which receives the encoded RESP version, and then the other pieces from `replica`.
async fn send_pieces(
    cx: &CommandContext,
    position: ReplyPosition,
    replica: NodeId,
    first_piece: impl AsyncFnOnce(u8) -> Option<(Vec<u8>, u64)>,
) -> CommandResult {
    let done = Ok(Reply::Raw(Vec::new()));
    let Some(connection) = cx.connections().get(position.connection_index) else { return done };
    let wait = || wait_for_socket(cx, &connection, position.sequence);
    let Some(PendingCommand { resp, is_suppressed: false, .. }) = wait().await else { return done };
    let is_resp3 = u8::from(resp == Resp::Three);
    let (mut piece, mut cursor) = first_piece(is_resp3).await.ok_or(LOST)?;
    while let Ok(Some(_)) = tokio::time::timeout(CURSOR_IDLE_TIME_MAX, wait()).await {
        cx.connections().with_session(cx.worker(), connection.index, |session, _| {
            session.pipeline.write_piece(&piece, cursor == 0);
        });
        drop(piece);
        if cursor == 0 {
            return done;
        }
        let Some(next) = call(cx, replica, &[READ_RANGE, NEXT, &cursor.to_le_bytes(), &[is_resp3]]).await
        else {
            break;
        };
        (piece, cursor) = next;
    }
    if !connection.is_closed() {
        let client = connection.session.borrow().settings.id;
        tracing::warn!(
            client,
            "closing a client in the middle of a long reply: it is not reading, or the replica has failed"
        );
        connection.close();
    }
    call(cx, replica, &[READ_RANGE, CLOSE, &cursor.to_le_bytes()]).await;
    done
}

/// Waits until the command with the number `sequence` may write a piece. Returns `None` if its connection is closed.
async fn wait_for_socket(
    cx: &CommandContext,
    connection: &Connection,
    sequence: u32,
) -> Option<PendingCommand> {
    let mut interval = POLL_INTERVAL_MIN;
    while !connection.is_closed() {
        {
            let pipeline = &mut connection.session.borrow_mut().pipeline;
            let (command, _) = pipeline.pending(sequence)?;
            if pipeline.accepts_piece(sequence) {
                return Some(command);
            }
            pipeline.stop_holding_output();
        }
        cx.connections().queue_for_flush(connection);
        cx.worker().schedule_tick_end();
        tokio::time::sleep(interval).await;
        interval = POLL_INTERVAL_MAX.min(2 * interval);
    }
    None
}

/// Sends `request` to `replica`, which may be this node. Returns the piece and the cursor.
async fn call(cx: &CommandContext, replica: NodeId, request: &[&[u8]]) -> Option<(Vec<u8>, u64)> {
    let mut response = if replica == cx.node().id {
        serve(cx.worker(), &cx.shared().reply_cursors, request).await?
    } else {
        rpc::call(cx.worker(), replica, request, []).await?
    };
    let (piece, &cursor) = response.split_last_chunk()?;
    response.truncate(piece.len());
    Some((response, u64::from_le_bytes(cursor)))
}

/// Returns the response to `request`; `None` if the request is malformed, if its cursor has expired, or if a page
/// is unreadable.
pub async fn serve(worker: &Rc<Worker>, cursors: &ReplyCursors, request: &[&[u8]]) -> Option<Vec<u8>> {
    let take = |id: &[u8]| cursors.take(NonZeroU64::new(u64::from_le_bytes(id.try_into().ok()?))?);
    let (mut response, rest) = match *request {
        [READ_RANGE, OPEN, &[db, level, is_resp3], name, key, ref args @ ..] => {
            let query = Query { command: find_collection_command(name)?, key, args };
            let reply = run_query(worker, db, Level::from_byte(level)?, query).await;
            match reply.unwrap_or_else(|error| QueryReply::Whole(error.into())) {
                QueryReply::Long(reply) => next_piece(cursors, (*reply).into(), is_resp3).await?,
                QueryReply::Whole(reply) => next_piece(cursors, reply.into(), is_resp3).await?,
            }
        }
        [READ_RANGE, NEXT, id, &[is_resp3]] => next_piece(cursors, take(id)?, is_resp3).await?,
        [READ_RANGE, CLOSE, id] => take(id).map(|_| (Vec::new(), None))?,
        _ => return None,
    };
    response.extend(rest.map_or(0, |rest| cursors.insert(rest).get()).to_le_bytes());
    Some(response)
}

async fn run_query(
    worker: &Rc<Worker>,
    db: u8,
    level: Level,
    query: Query<'_>,
) -> Result<QueryReply, CommandError> {
    let (key, started_at) = (KeyRef::new(db, query.key), worker.now().wall);
    let read =
        worker.execute(|core, shell, now, tag| core.read(shell, now, tag, key, ReadMode::Record, level));
    let view = match read.await {
        Outcome::Record(record) => key_view(&record, started_at, rand::random()),
        other => return Err(outcome_error(other)),
    };
    let (command, args) = (query.command, Vec::from_iter(query.args.iter().map(|arg| arg.to_vec())));
    let space = worker.node().store.spill_space().clone();
    blocking(move || {
        with_page_reads(|| command.query(view, Some(&space), &Vec::from_iter(args.iter().map(Vec::as_slice))))
    })
    .await?
}

async fn next_piece(
    cursors: &ReplyCursors,
    mut reply: LongReply,
    is_resp3: u8,
) -> Option<(Vec<u8>, Option<LongReply>)> {
    let (bytes_max, _in_progress) = cursors.begin_piece();
    let read = move || {
        let (mut piece, resp) = (Vec::new(), if is_resp3 == 0 { Resp::Two } else { Resp::Three });
        let is_last = with_page_reads(|| reply.write_piece(&mut piece, resp, bytes_max)).ok()?;
        Some((piece, (!is_last).then_some(reply)))
    };
    blocking(read).await
}
