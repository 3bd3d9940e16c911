//! Transaction requests and their routing. A transaction runs on the primary of its first key, so that
//! transactions that write the same keys queue up on one node.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use gyre_cluster::coordinator::{LinkId, Shell as _};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::level::Level;
use gyre_cluster::message::{Levels, Message, RequestId};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::receipt::Receipt;
use gyre_cluster::tracking::UNKNOWN_VERSION;
use gyre_commands::Flags;
use gyre_protocol::{Args, Limits, Parsed, Parser, Reply, Resp, Writer, parse_i64};
use gyre_storage::{Hlc, KeyRef, UnixMillis};
use tokio::sync::oneshot;

use crate::client::access::{acl_changed_error, may_select, users_not_loaded_reason};
use crate::client::acknowledgments::Acknowledgments;
use crate::client::acl::refresh::refresh;
use crate::client::acl::{CommandOrigin, UserId};
use crate::client::commands::{Arguments, CommandContext, CommandError};
use crate::client::connections::Connections;
use crate::client::footprint::Footprint;
use crate::client::forwarding::ForwardedBy;
use crate::client::handlers;
use crate::client::notifications;
use crate::client::rpc::RpcRequest;
use crate::client::scripts;
use crate::client::table::{self, CommandSpec, Traits};
use crate::client::transaction;
use crate::client::watch::WatchedKey;
use crate::config::KeyEvents;
use crate::worker::Worker;
use crate::worker::clients::RequestOrigin;

/// The error for a forwarded transaction whose outcome is unknown.
const OUTCOME_UNKNOWN: CommandError = CommandError::Cluster(Failure::Timeout { needed: 1, acked: 0 });

/// While a forwarded transaction runs, the node that forwarded it is told at this interval that the
/// transaction is still in progress.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// The memory overhead of an argument, summed over all copies that a transaction makes of it.
const ARGUMENT_OVERHEAD_BYTES: usize = 64;

/// Commands that must run atomically.
#[derive(Clone, Debug, PartialEq)]
pub struct TransactionRequest {
    /// A random ID that identifies the transaction on whichever node it runs.
    pub id: u64,
    /// `None` as long as the request has not left the client's node.
    pub forwarded_by: Option<ForwardedBy>,
    pub db: u8,
    pub levels: Levels,
    /// The RESP version in which the reply is encoded.
    pub resp: Resp,
    /// Whether the request is an `EXEC`, whose reply is an array.
    pub is_exec: bool,
    /// Whether the request has conflicted with other transactions. Such *contended* requests are queued in
    /// one group and committed together (see [`transaction::run`]).
    pub is_contended: bool,
    /// The ACL user that runs the commands; `None` if they need no authorization.
    pub user: Option<UserId>,
    /// Whether `user` must have the permission to select `db`.
    pub needs_select_permission: bool,
    /// The keys that must not have changed since WATCH.
    pub watched: Vec<WatchedKey>,
    pub commands: Vec<Arguments>,
    /// Collects the keys that the transaction changes. `None` unless the node that received the request has
    /// clients that use client-side caching. That node sends those clients their invalidations before it
    /// sends the reply, even if the transaction has run on another node.
    pub changed_keys: Option<ChangedKeys>,
}

/// The keys that a transaction has changed, each with its database.
pub type ChangedKeys = Rc<RefCell<BTreeSet<(u8, Vec<u8>)>>>;

/// The state that a connection collects for its next EXEC.
#[derive(Default)]
pub struct MultiQueue {
    /// The commands that were queued since MULTI.
    pub commands: Vec<Arguments>,
    /// Keys that must not change.
    pub watched: Vec<WatchedKey>,
    /// Charges `watched` to the node's memory budget.
    pub watched_memory: Footprint,
    /// The database and name of each key in `watched`, so that `WATCH` need not search that list.
    pub watched_names: BTreeSet<(u8, Vec<u8>)>,
}

/// Whether `command` with `args` must be wrapped in a transaction: it writes several keys, consists of several
/// steps, or can cause one of the `enabled` [keyspace events](notifications). For a blocking command, the
/// result applies to each attempt, which writes one key at a time however many keys the command names.
pub fn needs_transaction(command: &CommandSpec, args: Args<'_>, enabled: KeyEvents) -> bool {
    command.has(Traits::MULTI_STEP)
        || command.flags.contains(Flags::WRITE)
            && !command.flags.contains(Flags::BLOCKING)
            && command.keys(args).nth(1).is_some()
        || command.enabled_events(enabled).is_some() && !command.flags.contains(Flags::NO_MULTI)
}

impl TransactionRequest {
    /// Creates a request for a single command from the client of `cx`.
    pub fn for_command(cx: &CommandContext, resp: Resp, command: Arguments) -> TransactionRequest {
        let (db, levels) = (cx.db(), cx.levels());
        let (user, is_exec, is_contended) = (cx.user(), false, false);
        let changed_keys = cx.node().are_keys_tracked().then(ChangedKeys::default);
        TransactionRequest {
            id: rand::random(),
            forwarded_by: None,
            db,
            levels,
            resp,
            is_exec,
            is_contended,
            user,
            needs_select_permission: cx
                .connection()
                .is_some_and(|connection| connection.session.borrow().settings.needs_select_permission()),
            watched: Vec::new(),
            commands: vec![command],
            changed_keys,
        }
    }

    /// The first key in the request's commands; `None` if no command names a key.
    pub fn first_key(&self) -> Option<KeyRef<'_>> {
        self.commands.iter().find_map(|command| {
            let args = command.args();
            let (index, _) = table::resolve(args).ok()?.keys(args).next()?;
            Some(KeyRef::new(self.db, args.arg(index)))
        })
    }

    /// An estimate of the memory that the request's arguments and watched keys take, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let arguments = self
            .commands
            .iter()
            .map(|command| command.args().bytes() + ARGUMENT_OVERHEAD_BYTES * command.len());
        arguments.chain(self.watched.iter().map(|watched| watched.key.len() + ARGUMENT_OVERHEAD_BYTES)).sum()
    }

    /// Whether one of the request's commands runs a script or a function.
    pub fn runs_scripts(&self) -> bool {
        self.commands
            .iter()
            .any(|command| table::lookup(command.get(0)).is_some_and(CommandSpec::runs_script))
    }

    /// Whether the request can run on another node or worker. It cannot if a command needs the client's
    /// connection, or if the client caches what the commands read.
    fn is_forwardable(&self, cx: &CommandContext) -> bool {
        !cx.is_result_cached()
            && self.commands.iter().all(|command| {
                let command = table::resolve(command.args());
                command.is_ok_and(|command| handlers::runs_as_task(command) && command.is_data_command())
            })
    }

    /// Runs the request on the primary of its first key, and returns its reply.
    pub async fn submit(self: &Rc<Self>, cx: &CommandContext) -> Reply {
        let primary = self
            .first_key()
            .and_then(|first| cx.worker().inspect(|core| core.primary_of(first, self.levels.quorum_mode)));
        let reply_future = self.run_on_node(cx, primary.unwrap_or(cx.node().id));
        let reply = tokio::select! {
            biased;
            reply = reply_future => reply,
            never = scripts::stop_when_abandoned(cx, self) => match never {},
        };
        if let Some(changed_keys) = self.changed_keys.as_deref().map(RefCell::take) {
            let keys = changed_keys.iter().map(|(db, key)| KeyRef::new(*db, key));
            cx.invalidate(|tracking_table| tracking_table.on_writes(keys.map(|key| (key, UNKNOWN_VERSION))))
                .await;
        }
        reply
    }

    /// Runs the request in the group of contended requests. To make conflicting requests likely to reach the
    /// same node, each request goes to the node with the lowest ID among the primaries of its `keys`.
    pub async fn run_contended(&self, cx: &CommandContext, keys: &[KeyBuf]) -> Reply {
        let target = cx.worker().inspect(|core| {
            let primaries = keys.iter().map(|key| core.primary_of(key.key(), self.levels.quorum_mode));
            primaries.flatten().min()
        });
        let contended_request = Rc::new(TransactionRequest { is_contended: true, ..self.clone() });
        contended_request.run_on_node(cx, target.unwrap_or(cx.node().id)).await
    }

    /// Runs the request on `node`, or locally if it cannot be forwarded.
    async fn run_on_node(self: &Rc<Self>, cx: &CommandContext, node: NodeId) -> Reply {
        if node == cx.node().id || !self.is_forwardable(cx) {
            return transaction::run(cx, self).await;
        }
        let _awaited = self.forwarded_by.is_none().then(|| cx.shared().awaited_transactions.insert(self.id));
        let encoded =
            self.encode(self.forwarded_by.or(Some(ForwardedBy { node: cx.node().id, at: cx.now() })));
        cx.worker().wait_for_send_capacity(encoded.len()).await;
        let outcome = cx
            .worker()
            .execute(|core, shell, now, tag| core.run_transaction_on(shell, now, tag, node, encoded))
            .await;
        match outcome {
            Outcome::RpcReplies(mut responses) => match responses.pop() {
                Some((_, reply)) => self.decode_reply(cx, reply),
                None => outcome_unknown(cx),
            },
            Outcome::Failed(failure) => CommandError::Cluster(failure).into(),
            _ => CommandError::Cluster(Failure::NoPrimary).into(),
        }
    }

    /// Runs the request on another worker of this node. Returns `None` if it cannot be forwarded.
    pub async fn run_on_worker(&self, cx: &CommandContext, worker: usize) -> Option<Reply> {
        if !self.is_forwardable(cx) {
            return None;
        }
        let (encoded, (sender, reply)) = (self.encode(self.forwarded_by), oneshot::channel());
        cx.node().on_worker(worker, move |worker| {
            worker.clients().run_transaction(worker, RequestOrigin::Worker(sender), &encoded);
        });
        Some(reply.await.map_or_else(|_| outcome_unknown(cx), |reply| self.decode_reply(cx, reply)))
    }

    /// Checks the watched keys and runs the commands once, in the transaction of `cx`.
    pub async fn run_once(&self, cx: &CommandContext) -> Reply {
        if self.needs_select_permission
            && cx.restricted_user().is_some_and(|user| !may_select(&user, self.db))
        {
            return Reply::error("NOPERM the user may no longer use the selected database");
        }
        for watched in &self.watched {
            let record = cx.peek(watched.db, &watched.key).await;
            let flush_version = cx.node().store.flush_version(watched.db);
            if record.is_some_and(|record| !watched.is_unchanged(&record, cx.now(), flush_version)) {
                if let Some(transaction) = cx.transaction() {
                    transaction.retry_if_stale();
                }
                return Reply::NullArray;
            }
        }
        let mut replies = Vec::with_capacity(self.commands.len());
        for command in &self.commands {
            let origin = if self.is_exec { CommandOrigin::Multi } else { CommandOrigin::TopLevel };
            replies.push(match (cx.authorize(origin, command.args()), table::resolve(command.args())) {
                (Ok(()), Ok(table_entry)) => run_command(cx, table_entry, command).await,
                (Ok(()), Err(error)) => error,
                (Err(denial), _) if self.is_exec => acl_changed_error(denial.denied_part),
                (Err(denial), _) => denial.into_error().into(),
            });
            if let (Some(transaction), Some(reply)) = (cx.transaction(), replies.last()) {
                if let Err(error) = transaction.footprint.add_value(cx, reply.memory_bytes()) {
                    return error.into();
                }
                if let Some(error) = self.is_exec.then(|| transaction.stop_error(cx, reply)).flatten() {
                    return error;
                }
                transaction.yield_if_due().await;
            }
        }
        if self.is_exec { Reply::Array(replies) } else { replies.pop().unwrap_or(Reply::Null) }
    }

    /// Encodes the request as RESP arrays: a header with the settings and watched keys, followed by the
    /// commands.
    fn encode(&self, forwarded_by: Option<ForwardedBy>) -> Vec<u8> {
        let mut header = vec![
            self.db.to_string().into_bytes(),
            self.levels.read_level().to_byte().to_string().into_bytes(),
            self.levels.write_level().to_byte().to_string().into_bytes(),
            if self.resp == Resp::Three { b"3".to_vec() } else { b"2".to_vec() },
            u8::from(self.is_exec).to_string().into_bytes(),
            u8::from(self.is_contended).to_string().into_bytes(),
            self.user.map_or_else(Vec::new, |user| user.0.cast_signed().to_string().into_bytes()),
            u8::from(self.changed_keys.is_some()).to_string().into_bytes(),
            self.id.cast_signed().to_string().into_bytes(),
            u8::from(self.needs_select_permission).to_string().into_bytes(),
            forwarded_by.map_or_else(Vec::new, |by| by.node.0.cast_signed().to_string().into_bytes()),
            forwarded_by.map_or_else(Vec::new, |by| by.at.0.cast_signed().to_string().into_bytes()),
        ];
        for WatchedKey { db, key, digest, change_threshold, existed } in &self.watched {
            let numbers = [u64::from(*db), *digest, u64::from(*existed), change_threshold.0];
            header.push(key.clone());
            header.extend(numbers.map(|number| number.cast_signed().to_string().into_bytes()));
        }
        let mut out = Vec::new();
        encode_request(&mut out, header.iter().map(Vec::as_slice));
        self.commands.iter().for_each(|command| encode_request(&mut out, command.from(0)));
        out
    }

    /// Decodes the output of [`encode`](TransactionRequest::encode). Returns `None` if it is malformed.
    fn decode(bytes: &[u8]) -> Option<TransactionRequest> {
        let (mut parser, mut unparsed, mut requests) = (Parser::new(), bytes, Vec::new());
        while !unparsed.is_empty() {
            let (request, after_request) = split_request(&mut parser, unparsed)?;
            requests.push(request);
            unparsed = after_request;
        }
        let mut requests = requests.into_iter();
        let header = requests.next()?;
        let byte = |index| u8::try_from(parse_i64(header.get(index))?).ok();
        let (read, write) = (Level::from_byte(byte(1)?)?, Level::from_byte(byte(2)?)?);
        let levels =
            Levels { read: read.consistency, write: write.consistency, quorum_mode: write.quorum_mode };
        let resp = if byte(3)? == 3 { Resp::Three } else { Resp::Two };
        let mut watched = Vec::new();
        let number = |index| parse_i64(header.get(index)).map(i64::cast_unsigned);
        let user = if header.get(6).is_empty() { None } else { Some(UserId(number(6)?)) };
        for offset in (12..header.len()).step_by(5) {
            watched.push(WatchedKey {
                db: byte(offset + 1)?,
                key: header.get(offset).to_vec(),
                digest: number(offset + 2)?,
                existed: number(offset + 3)? == 1,
                change_threshold: Hlc(number(offset + 4)?),
            });
        }
        let (is_exec, is_contended, commands) = (byte(4)? == 1, byte(5)? == 1, requests.collect());
        let changed_keys = (byte(7)? == 1).then(ChangedKeys::default);
        let (id, db) = (number(8)?, byte(0)?);
        Some(TransactionRequest {
            id,
            forwarded_by: number(10)
                .zip(number(11))
                .map(|(node, at)| ForwardedBy { node: NodeId(node), at: UnixMillis(at) }),
            db,
            levels,
            resp,
            is_exec,
            is_contended,
            user,
            needs_select_permission: byte(9)? == 1,
            watched,
            commands,
            changed_keys,
        })
    }

    /// Encodes the response to a forwarded request. It has three parts: the *receipts*, which tell `WAIT` how
    /// many replicas have acknowledged the writes; the changed keys, if the sender has asked for them; and
    /// `reply`. The keys form a RESP array, in which each key is prefixed with its database number. The array
    /// starts with an empty string, so that it has an element even if no key has changed.
    fn encode_reply(&self, cx: &CommandContext, reply: &Reply, out: &mut Vec<u8>) {
        cx.take_receipts().encode(out);
        if let Some(changed_keys) = &self.changed_keys {
            let mut args = vec![Vec::new()];
            args.extend(changed_keys.borrow().iter().map(|(db, key)| [&[*db], &key[..]].concat()));
            encode_request(out, args.iter().map(Vec::as_slice));
        }
        reply.write(&mut Writer::new(out, self.resp));
    }

    /// Decodes the output of [`encode_reply`](TransactionRequest::encode_reply), and records its receipts and
    /// changed keys.
    fn decode_reply(&self, cx: &CommandContext, mut bytes: Vec<u8>) -> Reply {
        let Ok((acknowledgments, remaining)) = Acknowledgments::decode(&bytes) else {
            return outcome_unknown(cx);
        };
        cx.add_receipts(acknowledgments.receipts());
        bytes.drain(..bytes.len() - remaining.len());
        let Some(changed_keys) = &self.changed_keys else { return wrap_encoded_reply(bytes) };
        let Some((args, reply)) = split_request(&mut Parser::new(), &bytes) else {
            return OUTCOME_UNKNOWN.into();
        };
        changed_keys.replace(
            args.from(0).filter_map(<[u8]>::split_first).map(|(db, key)| (*db, key.to_vec())).collect(),
        );
        wrap_encoded_reply(reply.to_vec())
    }
}

/// The reply for a forwarded transaction that got no valid response. The transaction may have written rows
/// that no replica is known to hold, so a later `WAIT` on this connection reports 0 replicas.
fn outcome_unknown(cx: &CommandContext) -> Reply {
    cx.add_receipts([Receipt::UNKNOWN]);
    OUTCOME_UNKNOWN.into()
}

/// Parses the request at the start of `bytes`, and returns it with the remaining bytes.
fn split_request<'a>(parser: &mut Parser, bytes: &'a [u8]) -> Option<(Arguments, &'a [u8])> {
    let limits = Limits { bulk_bytes_max: usize::MAX, ..Limits::DEFAULT };
    let Parsed::Request { consumed } = parser.parse(bytes, &limits).ok()? else { return None };
    Some((parser.args(bytes).to_owned(), bytes.get(consumed..)?))
}

pub(super) fn encode_request<'a>(out: &mut Vec<u8>, args: impl ExactSizeIterator<Item = &'a [u8]>) {
    let writer = &mut Writer::new(out, Resp::Two);
    writer.array(args.len());
    args.for_each(|arg| writer.bulk(arg));
}

/// Wraps a reply that another node has already encoded.
fn wrap_encoded_reply(bytes: Vec<u8>) -> Reply {
    match bytes.strip_prefix(b"-") {
        // Errors are decoded, so that the metrics count them as errors.
        Some(error) => Reply::Error(String::from_utf8_lossy(error.trim_ascii_end()).into_owned().into()),
        None if matches!(&bytes[..], b"_\r\n" | b"$-1\r\n") => Reply::Null,
        None if bytes == b"*-1\r\n" => Reply::NullArray,
        None => Reply::Raw(bytes),
    }
}

/// Runs one command of a transaction.
pub async fn run_command(cx: &CommandContext, command: &'static CommandSpec, arguments: &Arguments) -> Reply {
    if let Some(error) = cx.transaction().and_then(|transaction| transaction.abort_error()) {
        return error.into();
    }
    let args = arguments.args();
    let reply_future = async {
        handlers::run(cx, command, arguments).await.unwrap_or_else(|error| {
            // The client takes `UNAVAILABLE` to mean that nothing was written, so nothing may commit.
            if let (CommandError::Cluster(_), Some(transaction)) = (&error, cx.transaction()) {
                transaction.abort(&error);
            }
            error.into()
        })
    };
    notifications::run_and_notify(cx, command, args, std::pin::pin!(reply_future)).await
}

impl Connections {
    /// Runs the transaction or [`RpcRequest`] in `bytes`, and sends the reply to `origin`, which is the peer
    /// or worker that forwarded it.
    pub(super) fn run_forwarded_request(
        self: Rc<Self>,
        worker: &Rc<Worker>,
        origin: RequestOrigin,
        bytes: &[u8],
    ) {
        let (worker, rpc) = (Rc::clone(worker), RpcRequest::decode(bytes));
        let txn = if rpc.is_none() { TransactionRequest::decode(bytes) } else { None };
        tokio::task::spawn_local(async move {
            let mut out = Vec::new();
            if let Some(rpc) = rpc {
                out = rpc.run(&worker, &self).await;
            }
            if let Some(txn) = txn {
                let cx = CommandContext::without_connection(Rc::clone(&worker), self, txn.db, txn.levels)
                    .with_user(txn.user);
                let txn = Rc::new(txn);
                let reply = match origin {
                    RequestOrigin::Peer { link, request } => {
                        with_keepalives(&worker, (link, request), run_forwarded(&cx, &txn)).await
                    }
                    RequestOrigin::Worker(_) => transaction::run(&cx, &txn).await,
                };
                txn.encode_reply(&cx, &reply, &mut out);
            }
            match origin {
                RequestOrigin::Peer { link, request } => {
                    worker.step(|tick| tick.shell.respond(link, &Message::RpcReply { request, bytes: &out }));
                }
                // The client may have disconnected.
                RequestOrigin::Worker(sender) => drop(sender.send(out)),
            }
        });
    }
}

/// Runs a transaction that another node has forwarded. If this node does not know the transaction's ACL user,
/// it first reloads the ACL users, because the user may have been created only just now.
async fn run_forwarded(cx: &CommandContext, txn: &Rc<TransactionRequest>) -> Reply {
    let users = &cx.shared().users;
    if txn.user.is_some_and(|user| !users.contains(user)) && !Box::pin(refresh(cx.worker(), users)).await {
        return Reply::error(format!("UNAVAILABLE {}", users_not_loaded_reason(cx.node())));
    }
    transaction::run(cx, txn).await
}

/// Waits for `txn`, and periodically notifies the node that forwarded it that the transaction is still in
/// progress.
async fn with_keepalives(
    worker: &Rc<Worker>,
    (link, request): (LinkId, RequestId),
    txn: impl Future<Output = Reply>,
) -> Reply {
    let mut txn = std::pin::pin!(txn);
    loop {
        match tokio::time::timeout(KEEPALIVE_INTERVAL, &mut txn).await {
            Ok(reply) => return reply,
            Err(_) => worker.step(|tick| tick.shell.respond(link, &Message::InProgress { request })),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gyre_cluster::level::{Consistency, QuorumMode};
    use gyre_storage::{Record, Version};

    #[test]
    fn a_transaction_request_round_trips_through_encoding() {
        let version = Version { hlc: Hlc(1), node: u64::MAX };
        let record = Record::from_register(version, None, Some(b"v"));
        let now = UnixMillis(1);
        let levels =
            Levels { read: Consistency::One, write: Consistency::All, quorum_mode: QuorumMode::Strict };
        let mut txn = TransactionRequest {
            id: u64::MAX,
            forwarded_by: Some(ForwardedBy { node: NodeId(u64::MAX), at: now }),
            db: 255,
            levels,
            resp: Resp::Three,
            is_exec: true,
            is_contended: true,
            user: Some(UserId(u64::MAX)),
            needs_select_permission: true,
            changed_keys: Some(ChangedKeys::default()),
            watched: vec![
                WatchedKey::new(3, b"a\r\n", &record, now),
                WatchedKey::new(0, b"", &Record::ABSENT, now),
            ],
            commands: vec![["SET", "k", ""].into_iter().collect(), ["GET", "k"].into_iter().collect()],
        };
        assert_eq!(TransactionRequest::decode(&txn.encode(txn.forwarded_by)), Some(txn.clone()));
        (txn.watched, txn.commands, txn.is_exec, txn.user) = (Vec::new(), Vec::new(), false, None);
        assert_eq!(TransactionRequest::decode(&txn.encode(txn.forwarded_by)), Some(txn.clone()));
        let bytes = txn.encode(txn.forwarded_by);
        for length in 0..bytes.len() {
            assert_eq!(TransactionRequest::decode(&bytes[..length]), None, "{length}");
        }
    }
}
