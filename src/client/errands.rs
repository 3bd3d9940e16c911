//! What a node asks another for on behalf of its clients that is no [job](super::jobs): to wait in line for a key, to end scripts, to read the users.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, join_all};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::LedgerId;
use gyre_protocol::{Limits, Parsed, Parser, integer};
use gyre_storage::{Hlc, KeyRef, Kind, Record};
use tokio::sync::oneshot;

use crate::client::acknowledgements::Acknowledgements;
use crate::client::acl::refresh::{PeerCopy, refresh};
use crate::client::commands::{Arguments, Context};
use crate::client::connections::Connections;
use crate::client::jobs::put_request;
use crate::client::scripts::ScriptRequest;
use crate::client::seeing;
use crate::worker::Worker;
use crate::worker::node::Node;
use crate::worker::waits::{InLine, Wanted};

/// How long a client waits in a key's queue before it looks up the key's primary again. Well below the
/// request timeout.
const IN_LINE_FOR: Duration = Duration::from_secs(1);
/// The delay before the next attempt if the primary does not respond.
const LEADERLESS: Duration = Duration::from_millis(100);
/// So long a client of another node keeps its place once it is woken, if nothing is heard of it: that node may be gone.
const KEPT_FOR: Duration = Duration::from_millis(50);
/// Begins a request to be put in line.
const WAIT: &[u8] = b"wait";
/// Begins one to leave it.
const CALL_OFF: &[u8] = b"call-off";
/// The request to read the users.
const RENEW_USERS: &[u8] = b"renew-users";
/// Requests a node's copy of the users. The reply is [`HAS_COPY`] followed by the record, or empty.
const COPY_USERS: &[u8] = b"copy-users";
const HAS_COPY: &[u8] = b"+";
/// Requests the current counts of the receipts that follow, from the worker whose number follows them.
const REFRESH_RECEIPTS: &[u8] = b"refresh-receipts";

/// A place in a line, on this node or on another one. It is left when this is dropped.
pub type Place<'a> = Either<InLine<'a>, Guest<'a>>;

/// Waits in the queue on the primary of `key` until the key may have what is `wanted`. Always returns after a
/// limited time, because the primary may have changed.
pub async fn wait_for<'a>(cx: &'a Context, db: u8, key: &'a [u8], wanted: Wanted, since: Hlc) -> Place<'a> {
    let (here, placed) = (cx.node(), KeyRef::new(db, key));
    let leader = cx.worker().look(|core| core.leader_of(placed, cx.levels().quorums));
    let Some(leader) = leader.filter(|leader| *leader != here.id) else {
        return Either::Left(wait_here(cx.worker(), placed, wanted, since).await);
    };
    let guest = Guest { worker: cx.worker(), leader, key: placed, number: rand::random() };
    let numbers = [guest.number, u64::from(db), wanted.kind as u64, since.0];
    if tell(cx.worker(), leader, &[WAIT, key], numbers.into_iter().chain(wanted.unlike)).await.is_none() {
        // It is not there, and the next one is not known yet.
        tokio::time::sleep(LEADERLESS).await;
    }
    Either::Right(guest)
}

/// A client of this node that waits in a queue on another node.
pub struct Guest<'a> {
    worker: &'a Rc<Worker>,
    leader: NodeId,
    key: KeyRef<'a>,
    number: u64,
}

impl Drop for Guest<'_> {
    fn drop(&mut self) {
        let (worker, leader, number) = (Rc::clone(self.worker), self.leader, self.number);
        let (db, key) = (self.key.db, self.key.key.to_vec());
        tokio::task::spawn_local(async move {
            tell(&worker, leader, &[CALL_OFF, &key], [number, db.into()]).await
        });
    }
}

/// Tells `node` a request of `words` and `numbers`. `None`: it does not answer.
pub async fn tell(
    worker: &Rc<Worker>,
    node: NodeId,
    words: &[&[u8]],
    numbers: impl IntoIterator<Item = u64>,
) -> Option<Vec<u8>> {
    let numbers = numbers.into_iter().map(|number| number.cast_signed().to_string().into_bytes());
    let words: Vec<Vec<u8>> = words.iter().map(|word| word.to_vec()).chain(numbers).collect();
    let mut out = Vec::new();
    put_request(&mut out, words.iter().map(Vec::as_slice));
    match worker.ask(|core, shell, now, tag| core.run_at(shell, now, tag, node, out)).await {
        Outcome::Told(mut answers) => answers.pop().map(|(_, answer)| answer),
        _ => None,
    }
}

/// Has all nodes that are up go by users that have changed.
pub async fn renew_users_everywhere(cx: &Context) {
    // A node that does not respond picks up the change with its periodic refresh, within a second.
    tokio::join!(refresh(cx.worker(), &cx.shared().users), ask_peers(cx.worker(), &[RENEW_USERS]));
}

/// Asks every other member for its copy of the users.
pub async fn users_of_peers(worker: &Rc<Worker>) -> Vec<PeerCopy> {
    let decode = |reply: Option<Vec<u8>>| match reply.as_deref().map(|reply| reply.strip_prefix(HAS_COPY)) {
        Some(Some(record)) => Record::decode(record).map_or(PeerCopy::NoReply, PeerCopy::Known),
        Some(None) => PeerCopy::Unknown,
        None => PeerCopy::NoReply,
    };
    ask_peers(worker, &[COPY_USERS]).await.into_iter().map(decode).collect()
}

/// Has the owner of `ledger` refresh `receipts`. `None` if it does not reply.
pub async fn refresh_receipts(
    worker: &Rc<Worker>,
    ledger: LedgerId,
    receipts: &Acknowledgements,
) -> Option<Acknowledgements> {
    if ledger.node == worker.node().id {
        return receipts.refresh_on(worker.node(), ledger.worker).await;
    }
    let mut bytes = Vec::new();
    receipts.encode(&mut bytes);
    let reply = tell(worker, ledger.node, &[REFRESH_RECEIPTS, &bytes], [ledger.worker.into()]).await?;
    Acknowledgements::decode(&reply).ok().map(|(refreshed, _)| refreshed)
}

/// The other members of the cluster.
pub fn peers(node: &Node) -> Vec<NodeId> {
    let topology = node.topology.load();
    let members = topology.iter().flat_map(|topology| topology.present());
    members.map(|member| member.id).filter(|id| *id != node.id).collect()
}

/// Sends `request` to every other member, and returns their replies: `None` for one that is down or does not reply.
pub async fn ask_peers(worker: &Rc<Worker>, request: &[&[u8]]) -> Vec<Option<Vec<u8>>> {
    join_all(peers(worker.node()).into_iter().map(|node| tell(worker, node, request, []))).await
}

async fn wait_here<'a>(worker: &'a Worker, key: KeyRef<'_>, wanted: Wanted, since: Hlc) -> InLine<'a> {
    let node = worker.node();
    let mut place = node.waits.join(&node.store, worker.now().wall, key, wanted, since);
    let _ = tokio::time::timeout(IN_LINE_FOR, &mut place.woken).await;
    place
}

/// Waits in line for a client of another node. Its place is kept beyond the answer, until it is called off.
async fn host(worker: Rc<Worker>, guest: u64, db: u8, key: Vec<u8>, wanted: Wanted, since: Hlc) {
    let (called_off, (wake, woken)) = (worker.node().waits.host(guest), oneshot::channel::<()>());
    tokio::task::spawn_local(async move {
        let stay = async {
            let _place = wait_here(&worker, KeyRef::new(db, &key), wanted, since).await;
            drop(wake);
            tokio::time::sleep(KEPT_FOR).await;
        };
        tokio::select! {
            () = stay => worker.node().waits.call_off(guest),
            _ = called_off => {}
        }
    });
    let _ = woken.await;
}

/// What a node asks another for that is no job.
pub(super) enum Errand {
    Wait { guest: u64, db: u8, key: Vec<u8>, wanted: Wanted, since: Hlc },
    CallOff { guest: u64 },
    Script(ScriptRequest),
    RenewUsers,
    CopyUsers,
    RefreshReceipts { owner: u16, receipts: Acknowledgements },
    See(Arguments),
}

impl Errand {
    /// What [`tell`] has put there; `None` if these bytes are nothing of the kind.
    pub(super) fn decode(bytes: &[u8]) -> Option<Errand> {
        let mut parser = Parser::new();
        let Parsed::Request { .. } = parser.parse(bytes, &Limits::DEFAULT).ok()? else { return None };
        let args = parser.args(bytes);
        let number = |index| integer(args.arg(index)).map(i64::cast_unsigned);
        let byte = |index| number(index).and_then(|number| u8::try_from(number).ok());
        match args.arg(0) {
            WAIT => {
                let wanted = Wanted { kind: Kind::of_code(byte(4)?)?, unlike: number(6) };
                let (key, since) = (args.arg(1).to_vec(), Hlc(number(5)?));
                Some(Errand::Wait { guest: number(2)?, db: byte(3)?, key, wanted, since })
            }
            CALL_OFF => Some(Errand::CallOff { guest: number(2)? }),
            ScriptRequest::NAME => ScriptRequest::decode(args).map(Errand::Script),
            COPY_USERS => Some(Errand::CopyUsers),
            RENEW_USERS => Some(Errand::RenewUsers),
            REFRESH_RECEIPTS => {
                let (receipts, _) = Acknowledgements::decode(args.arg(1)).ok()?;
                Some(Errand::RefreshReceipts { owner: number(2)?.try_into().ok()?, receipts })
            }
            seeing::SEE => Some(Errand::See(args.to_owned())),
            _ => None,
        }
    }

    /// Does it. Answers what [`tell`] gives.
    pub(super) async fn run(self, worker: &Rc<Worker>, connections: &Rc<Connections>) -> Vec<u8> {
        let (waits, shared) = (&worker.node().waits, &connections.shared);
        match self {
            Errand::Wait { guest, db, key, wanted, since } => {
                host(Rc::clone(worker), guest, db, key, wanted, since).await;
            }
            Errand::CallOff { guest } => waits.call_off(guest),
            Errand::Script(request) => return request.serve(worker.node(), &shared.scripts),
            Errand::RenewUsers => _ = refresh(worker, &shared.users).await,
            Errand::CopyUsers => {
                return shared
                    .users
                    .record()
                    .map_or_else(Vec::new, |copy| [HAS_COPY, copy.encoded()].concat());
            }
            Errand::RefreshReceipts { owner, receipts } => {
                let mut reply = Vec::new();
                if let Some(refreshed) = receipts.refresh_on(worker.node(), owner).await {
                    refreshed.encode(&mut reply);
                }
                return reply;
            }
            Errand::See(words) => return Box::pin(seeing::answer(worker, connections, words.args())).await,
        }
        Vec::new()
    }
}
