//! Decodes and executes the [RPCs](super::rpc) that other nodes send on behalf of their clients, for example
//! to block on a key or to reload the ACL users.

use std::rc::Rc;
use std::time::Duration;

use gyre_cluster::node::NodeId;
use gyre_protocol::{Args, Limits, OwnedArgs, Parsed, Parser, parse_i64};
use gyre_storage::{ElementKind, HiddenRowQuery, Hlc, KeyRef};
use tokio::sync::oneshot;

use crate::client::acknowledgments::Acknowledgments;
use crate::client::acl_refresh::refresh;
use crate::client::rpc::{
    CANCEL_WAIT, GET_TOPOLOGY, GET_USERS, HAS_COPY_PREFIX, HAS_HIDDEN_ROW, IS_AWAITED, MERGE_TOPOLOGY,
    NOTIFY_IF_EXPIRED, REFRESH_RECEIPTS, REFRESH_USERS, WAIT_FOR_SUBSCRIPTIONS, WAIT_IN_QUEUE,
    has_local_hidden_row, wait_locally,
};
use crate::client::scripts::ScriptRequest;
use crate::client::state::Connections;
use crate::client::{long_replies, monitoring, notifications};
use crate::worker::Worker;
use crate::worker::wait_queues::WaitCondition;

/// A client that blocks on a key, as with `BLPOP`, waits in a queue on the key's primary. When a client of
/// another node is woken, it keeps its place in that queue, so that later clients do not overtake it while it
/// retries its command. After the retry, the client's node cancels the wait. If no cancellation arrives, for
/// example because that node has crashed, the client loses its place after this time.
const WOKEN_WAITER_GRACE: Duration = Duration::from_millis(50);

/// An RPC from another node. The constants in `rpc.rs` that name the RPCs describe their purposes.
pub(super) struct RpcRequest(OwnedArgs);

impl RpcRequest {
    /// Decodes a request that `rpc::call` has sent as a RESP command. Returns `None` if it is not a valid
    /// RESP command.
    pub fn decode(bytes: &[u8]) -> Option<RpcRequest> {
        let mut parser = Parser::new();
        let Parsed::Request { .. } = parser.parse(bytes, &Limits::DEFAULT).ok()? else { return None };
        Some(RpcRequest(parser.args(bytes).to_owned()))
    }

    /// Executes the request, and returns the reply for the sender's `call`. An unknown or malformed RPC has
    /// no effect, and its reply is empty.
    pub(super) async fn run(self, worker: &Rc<Worker>, connections: &Rc<Connections>) -> Vec<u8> {
        serve(worker, connections, self.0.args()).await.unwrap_or_default()
    }
}

/// Executes the RPC that `args` names. Returns `None` if it is invalid, or if its result is unavailable.
async fn serve(worker: &Rc<Worker>, connections: &Rc<Connections>, args: Args<'_>) -> Option<Vec<u8>> {
    let (node, shared) = (worker.node(), &connections.shared);
    let number = |index| parse_i64(args.arg(index)).map(i64::cast_unsigned);
    let byte = |index| number(index).and_then(|number| u8::try_from(number).ok());
    let mut reply = Vec::new();
    match args.arg(0) {
        WAIT_IN_QUEUE => {
            let (key, waiter_id, db) = (args.arg(1).to_vec(), number(2)?, byte(3)?);
            let (kind, since) = (ElementKind::from_code(byte(4)?)?, Hlc(number(5)?));
            let condition = WaitCondition { kind, last_seen_entry: number(6) };
            let wait =
                wait_on_behalf_of_remote_client(Rc::clone(worker), waiter_id, db, key, condition, since);
            reply.extend(wait.await.then_some(1));
        }
        CANCEL_WAIT => node.wait_queues.cancel_remote(number(2)?),
        ScriptRequest::RPC_NAME => reply = ScriptRequest::decode(args)?.serve(node, &shared.scripts),
        GET_USERS => reply = [HAS_COPY_PREFIX, shared.users.record()?.encoded()].concat(),
        REFRESH_USERS => _ = refresh(worker, &shared.users).await,
        // Reply with one byte if this node still awaits the forwarded request, or else with none.
        IS_AWAITED => reply.extend(shared.awaited_transactions.contains(number(1)?).then_some(1)),
        GET_TOPOLOGY => reply = (**node.topology.load()).as_ref()?.encode(),
        MERGE_TOPOLOGY => node.merge_topology(NodeId(number(2)?), args.arg(1)),
        REFRESH_RECEIPTS => {
            let (receipts, _) = Acknowledgments::decode(args.arg(1)).ok()?;
            let ledger_worker = number(2)?.try_into().ok()?;
            receipts.refresh_on_worker(node, ledger_worker).await?.encode(&mut reply);
        }
        NOTIFY_IF_EXPIRED => {
            Box::pin(notifications::notify_if_expired(worker, shared, byte(2)?, args.arg(1).to_vec())).await;
        }
        WAIT_FOR_SUBSCRIPTIONS => {
            Box::pin(shared.queued_subscriptions.wait_for_unread_input(node, node.now().mono)).await;
            shared.queued_subscriptions.wait_for_confirmations(node).await;
        }
        HAS_HIDDEN_ROW => {
            let query = HiddenRowQuery { after: Hlc(number(3)?), ignores_deletions: byte(4)? != 0 };
            let has_row = has_local_hidden_row(node, byte(2)?, args.arg(1).to_vec(), query);
            reply.extend(has_row.await.then_some(1));
        }
        long_replies::READ_RANGE => {
            reply =
                Box::pin(long_replies::serve(worker, &shared.reply_cursors, &Vec::from_iter(args.iter())))
                    .await?;
        }
        monitoring::MONITORING_RPC => {
            reply = Box::pin(monitoring::handle_request(worker, connections, args)).await;
        }
        _ => return None,
    }
    Some(reply)
}

/// Waits in a key's queue on behalf of a client of another node. After this returns, the client keeps its
/// place in the queue until it cancels the wait or [`WOKEN_WAITER_GRACE`] has passed. Returns whether the
/// client was woken.
async fn wait_on_behalf_of_remote_client(
    worker: Rc<Worker>,
    waiter_id: u64,
    db: u8,
    key: Vec<u8>,
    condition: WaitCondition,
    waiting_since: Hlc,
) -> bool {
    let (canceled, (woken_sender, woken_receiver)) =
        (worker.node().wait_queues.register_remote(waiter_id), oneshot::channel());
    tokio::task::spawn_local(async move {
        let waiting = async {
            let (is_woken, _waiter) =
                wait_locally(&worker, KeyRef::new(db, &key), condition, waiting_since).await;
            // This lets the enclosing function return. The task continues, to keep the client's place.
            let _ = woken_sender.send(is_woken);
            tokio::time::sleep(WOKEN_WAITER_GRACE).await;
        };
        tokio::select! {
            () = waiting => worker.node().wait_queues.cancel_remote(waiter_id),
            _ = canceled => {}
        }
    });
    woken_receiver.await.unwrap_or(false)
}
