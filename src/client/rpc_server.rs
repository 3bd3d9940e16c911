//! Decodes and executes the [RPCs](super::rpc) that other nodes send on behalf of their clients, for example
//! to block on a key or to reload the ACL users.

use std::rc::Rc;
use std::time::Duration;

use gyre_cluster::node::NodeId;
use gyre_protocol::{Limits, OwnedArgs, Parsed, Parser, parse_i64};
use gyre_storage::{ElementKind, Hlc, KeyRef};
use tokio::sync::oneshot;

use crate::client::acknowledgments::Acknowledgments;
use crate::client::acl_refresh::refresh;
use crate::client::rpc::{
    CANCEL_WAIT, GET_USERS, HAS_COPY_PREFIX, IS_AWAITED, MERGE_TOPOLOGY, NOTIFY_IF_EXPIRED, REFRESH_RECEIPTS,
    REFRESH_USERS, WAIT_IN_QUEUE, wait_locally,
};
use crate::client::scripts::ScriptRequest;
use crate::client::state::Connections;
use crate::client::{monitoring, notifications};
use crate::worker::Worker;
use crate::worker::wait_queues::WaitCondition;

/// A client that blocks on a key, as with `BLPOP`, waits in a queue on the key's primary. When a client of
/// another node is woken, it keeps its place in that queue, so that later clients do not overtake it while it
/// retries its command. After the retry, the client's node cancels the wait. If no cancellation arrives, for
/// example because that node has crashed, the client loses its place after this time.
const WOKEN_WAITER_GRACE: Duration = Duration::from_millis(50);

/// A decoded RPC from another node. The constants in `rpc.rs` that name the RPCs describe their purposes.
pub(super) enum RpcRequest {
    Wait { waiter_id: u64, db: u8, key: Vec<u8>, condition: WaitCondition, waiting_since: Hlc },
    CancelWait { waiter_id: u64 },
    Script(ScriptRequest),
    RefreshUsers,
    GetUsers,
    IsAwaited { id: u64 },
    MergeTopology { topology: Vec<u8>, from: NodeId },
    RefreshReceipts { ledger_worker: u16, receipts: Acknowledgments },
    NotifyIfExpired { db: u8, key: Vec<u8> },
    Monitoring(OwnedArgs),
}

impl RpcRequest {
    /// Decodes a request that `rpc::call` has sent as a RESP command. Returns `None` if it is not a valid
    /// RPC.
    pub fn decode(bytes: &[u8]) -> Option<RpcRequest> {
        let mut parser = Parser::new();
        let Parsed::Request { .. } = parser.parse(bytes, &Limits::DEFAULT).ok()? else { return None };
        let args = parser.args(bytes);
        let number = |index| parse_i64(args.arg(index)).map(i64::cast_unsigned);
        let byte = |index| number(index).and_then(|number| u8::try_from(number).ok());
        match args.arg(0) {
            WAIT_IN_QUEUE => {
                let condition =
                    WaitCondition { kind: ElementKind::from_code(byte(4)?)?, last_seen_entry: number(6) };
                let (key, waiting_since) = (args.arg(1).to_vec(), Hlc(number(5)?));
                Some(RpcRequest::Wait { waiter_id: number(2)?, db: byte(3)?, key, condition, waiting_since })
            }
            CANCEL_WAIT => Some(RpcRequest::CancelWait { waiter_id: number(2)? }),
            ScriptRequest::RPC_NAME => ScriptRequest::decode(args).map(RpcRequest::Script),
            GET_USERS => Some(RpcRequest::GetUsers),
            REFRESH_USERS => Some(RpcRequest::RefreshUsers),
            IS_AWAITED => Some(RpcRequest::IsAwaited { id: number(1)? }),
            MERGE_TOPOLOGY => {
                Some(RpcRequest::MergeTopology { topology: args.arg(1).to_vec(), from: NodeId(number(2)?) })
            }
            REFRESH_RECEIPTS => {
                let (receipts, _) = Acknowledgments::decode(args.arg(1)).ok()?;
                Some(RpcRequest::RefreshReceipts { ledger_worker: number(2)?.try_into().ok()?, receipts })
            }
            NOTIFY_IF_EXPIRED => {
                Some(RpcRequest::NotifyIfExpired { db: byte(2)?, key: args.arg(1).to_vec() })
            }
            monitoring::MONITORING_RPC => Some(RpcRequest::Monitoring(args.to_owned())),
            _ => None,
        }
    }

    /// Executes the request, and returns the reply for the sender's `call`.
    pub(super) async fn run(self, worker: &Rc<Worker>, connections: &Rc<Connections>) -> Vec<u8> {
        let (wait_queues, shared) = (&worker.node().wait_queues, &connections.shared);
        match self {
            RpcRequest::Wait { waiter_id, db, key, condition, waiting_since } => {
                wait_on_behalf_of_remote_client(
                    Rc::clone(worker),
                    waiter_id,
                    db,
                    key,
                    condition,
                    waiting_since,
                )
                .await;
            }
            RpcRequest::CancelWait { waiter_id } => wait_queues.cancel_remote(waiter_id),
            RpcRequest::Script(request) => return request.serve(worker.node(), &shared.scripts),
            RpcRequest::RefreshUsers => _ = refresh(worker, &shared.users).await,
            RpcRequest::MergeTopology { topology, from } => worker.node().merge_topology(from, &topology),
            RpcRequest::IsAwaited { id } => {
                // Reply with one byte if this node still awaits the forwarded request, or else with none.
                return Vec::from_iter(shared.awaited_transactions.contains(id).then_some(1));
            }
            RpcRequest::GetUsers => {
                return shared
                    .users
                    .record()
                    .map_or_else(Vec::new, |copy| [HAS_COPY_PREFIX, copy.encoded()].concat());
            }
            RpcRequest::RefreshReceipts { ledger_worker, receipts } => {
                let mut reply = Vec::new();
                if let Some(refreshed) = receipts.refresh_on_worker(worker.node(), ledger_worker).await {
                    refreshed.encode(&mut reply);
                }
                return reply;
            }
            RpcRequest::NotifyIfExpired { db, key } => {
                Box::pin(notifications::notify_if_expired(worker, shared, db, key)).await;
            }
            RpcRequest::Monitoring(args) => {
                return Box::pin(monitoring::handle_request(worker, connections, args.args())).await;
            }
        }
        Vec::new()
    }
}

/// Waits in a key's queue on behalf of a client of another node. After this returns, the client keeps its
/// place in the queue until it cancels the wait or [`WOKEN_WAITER_GRACE`] has passed.
async fn wait_on_behalf_of_remote_client(
    worker: Rc<Worker>,
    waiter_id: u64,
    db: u8,
    key: Vec<u8>,
    condition: WaitCondition,
    waiting_since: Hlc,
) {
    let (canceled, (woken_sender, woken_receiver)) =
        (worker.node().wait_queues.register_remote(waiter_id), oneshot::channel::<()>());
    tokio::task::spawn_local(async move {
        let waiting = async {
            let _waiter = wait_locally(&worker, KeyRef::new(db, &key), condition, waiting_since).await;
            // This lets the enclosing function return. The task continues, to keep the client's place.
            drop(woken_sender);
            tokio::time::sleep(WOKEN_WAITER_GRACE).await;
        };
        tokio::select! {
            () = waiting => worker.node().wait_queues.cancel_remote(waiter_id),
            _ = canceled => {}
        }
    });
    let _ = woken_receiver.await;
}
