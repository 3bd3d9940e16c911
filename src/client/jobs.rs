//! Commands that are to be done as one, and where they run: on the node that leads the changes of their first key. So those that change the
//! same keys queue up in one place.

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
use gyre_cluster::tracking::UNKNOWN;
use gyre_protocol::{Args, Limits, Parsed, Parser, Reply, Resp, Writer, integer};
use gyre_storage::{Hlc, KeyRef, Record, UnixMillis, Version};
use tokio::sync::oneshot;

use crate::client::access::why_users_are_unknown;
use crate::client::acknowledgements::Acknowledgements;
use crate::client::acl::refresh::refresh;
use crate::client::acl::{Denied, Origin, UserId};
use crate::client::commands::{Arguments, CommandError, Context};
use crate::client::connections::Connections;
use crate::client::errands::Errand;
use crate::client::notifications;
use crate::client::scripts;
use crate::client::table::{self, Command, Run};
use crate::client::transaction;
use crate::worker::Worker;
use crate::worker::clients::Asker;

/// The error for a forwarded transaction whose outcome is unknown.
const UNKNOWN_END: CommandError = CommandError::Cluster(Failure::Timeout { needed: 1, acked: 0 });

/// The interval at which the sender of a long-running transaction is notified that it is still in progress.
const SIGN_EVERY: Duration = Duration::from_millis(500);

/// The memory that an argument takes besides its bytes, in all copies that a job makes of it.
const ARGUMENT_BYTES: usize = 64;

/// The clocks of nodes differ by less.
const CLOCKS_DIFFER_MS: u64 = 2_000;

/// Commands to be done as one.
#[derive(Clone, Debug, PartialEq)]
pub struct Job {
    /// Random. It identifies the job on whichever node it runs.
    pub id: u64,
    pub db: u8,
    pub levels: Levels,
    /// The protocol of the reply.
    pub resp: Resp,
    /// Whether it is an EXEC, which answers an array.
    pub is_exec: bool,
    /// Whether others have held it up: it is done together with all of which that is so.
    pub is_contended: bool,
    /// The user that runs it; `None` if it needs no authorization.
    pub user: Option<UserId>,
    /// Keys that must be what they were.
    pub watched: Vec<Watched>,
    pub commands: Vec<Arguments>,
    /// Kept while clients of the node that was asked keep copies: they hear of it before the reply, wherever it has run.
    pub changed: Option<Changed>,
}

/// The keys that a job has changed, each with its database.
pub type Changed = Rc<RefCell<BTreeSet<(u8, Vec<u8>)>>>;

/// What a connection keeps for its next EXEC.
#[derive(Default)]
pub struct Queue {
    /// Commands since MULTI.
    pub commands: Vec<Arguments>,
    /// Keys that must not change.
    pub watched: Vec<Watched>,
}

/// A key as it was when it was watched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watched {
    pub db: u8,
    pub key: Vec<u8>,
    digest: u64,
    /// A newer row is a change, though it may leave the digest as it was: an element has come and gone.
    newest: Hlc,
    was_there: bool,
}

impl Watched {
    /// `key` was `record` at `now`.
    pub fn new(db: u8, key: &[u8], record: &Record, now: UnixMillis) -> Watched {
        // Replicas with one digest may know different deletions. An old one that is not known here must not fail every EXEC.
        let newest =
            record.newest_version().hlc.max(Hlc::from_millis(now.0.saturating_sub(CLOCKS_DIFFER_MS)));
        Watched { db, key: key.to_vec(), digest: record.digest(), newest, was_there: record.is_live(now) }
    }

    /// Whether the key has neither changed nor expired, given the latest flush version of its database.
    fn is_same(&self, record: &Record, now: UnixMillis, horizon: Version) -> bool {
        if record.is_live(now) != self.was_there {
            return false;
        }
        // A flush, or the end of an earlier deletion's record, does nothing to a key that is not there.
        let is_void = !self.was_there && (record.is_absent() || record.newest_version() == horizon);
        is_void
            || record.digest() == self.digest
                && record.elements().is_none_or(|all| all.newest().hlc <= self.newest)
    }
}

/// The keys that `arguments` name.
pub fn keys_of(arguments: &Arguments) -> Vec<&[u8]> {
    let args = arguments.args();
    let keys = table::resolve(args).into_iter().flat_map(|command| command.keys(args));
    keys.map(|(index, _)| arguments.get(index)).collect()
}

/// Whether `command`, as `args` have it, changes several keys and is to do so as one. What may have to wait does that by itself.
pub fn is_one_of_many(command: &Command, args: Args<'_>) -> bool {
    command.flags.has("write")
        && !command.flags.has("blocking")
        && (command.name == "move" || command.keys(args).nth(1).is_some())
}

impl Job {
    /// A single command of the client of `cx`.
    pub fn of(cx: &Context, resp: Resp, command: Arguments) -> Job {
        let (db, levels) = (cx.db(), cx.levels());
        let (user, is_exec, is_contended) = (cx.user(), false, false);
        let changed = cx.node().are_keys_tracked().then(Changed::default);
        Job {
            id: rand::random(),
            db,
            levels,
            resp,
            is_exec,
            is_contended,
            user,
            watched: Vec::new(),
            commands: vec![command],
            changed,
        }
    }

    /// The first key that a command names.
    pub fn first_key(&self) -> Option<KeyRef<'_>> {
        self.commands.iter().find_map(|command| {
            let args = command.args();
            let (index, _) = table::resolve(args).ok()?.keys(args).next()?;
            Some(KeyRef::new(self.db, args.arg(index)))
        })
    }

    /// An estimate of the memory that its arguments take, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let arguments =
            self.commands.iter().map(|command| command.args().bytes() + ARGUMENT_BYTES * command.len());
        arguments.chain(self.watched.iter().map(|watched| watched.key.len() + ARGUMENT_BYTES)).sum()
    }

    /// Whether one of its commands runs a script or a function.
    pub fn runs_scripts(&self) -> bool {
        self.commands.iter().any(|command| table::lookup(command.get(0)).is_some_and(Command::runs_script))
    }

    /// Whether no command needs the connection of its client.
    fn may_leave(&self, cx: &Context) -> bool {
        !cx.is_kept()
            && self.commands.iter().all(|command| {
                let command = table::resolve(command.args());
                command.is_ok_and(|command| matches!(command.run, Run::Task(_)) && command.is_about_data())
            })
    }

    /// Does it where it belongs: on the node that leads its first key.
    pub async fn submit(self: &Rc<Self>, cx: &Context) -> Reply {
        let leader = self
            .first_key()
            .and_then(|first| cx.worker().look(|core| core.leader_of(first, self.levels.quorums)));
        let running = self.run_at(cx, leader.unwrap_or(cx.node().id));
        let reply = tokio::select! {
            biased;
            reply = running => reply,
            never = scripts::stop_when_abandoned(cx, self) => match never {},
        };
        if let Some(changed) = self.changed.as_deref().map(RefCell::take) {
            let keys = changed.iter().map(|(db, key)| KeyRef::new(*db, key));
            cx.tell(|copies| copies.changed_many(keys.map(|key| (key, UNKNOWN)))).await;
        }
        reply
    }

    /// Does it together with all others that are contended, where these meet: of the nodes that lead any of its `keys` on the first.
    pub async fn meet(&self, cx: &Context, keys: &[KeyBuf]) -> Reply {
        let place = cx.worker().look(|core| {
            let leaders = keys.iter().map(|key| core.leader_of(key.key(), self.levels.quorums));
            leaders.flatten().min()
        });
        let contended = Rc::new(Job { is_contended: true, ..self.clone() });
        contended.run_at(cx, place.unwrap_or(cx.node().id)).await
    }

    /// Does it on `node`, if it can be done elsewhere.
    async fn run_at(self: &Rc<Self>, cx: &Context, node: NodeId) -> Reply {
        if node == cx.node().id || !self.may_leave(cx) {
            return transaction::run(cx, self).await;
        }
        let commands = self.encode();
        cx.worker().room_for(commands.len()).await;
        let told =
            cx.worker().ask(|core, shell, now, tag| core.run_at(shell, now, tag, node, commands)).await;
        match told {
            Outcome::Told(mut answers) => match answers.pop() {
                Some((_, reply)) => self.decode_reply(cx, reply),
                None => unknown_end(cx),
            },
            Outcome::Failed(failure) => CommandError::Cluster(failure).into(),
            _ => CommandError::Cluster(Failure::NobodyLeads).into(),
        }
    }

    /// Does it on another worker of this node, if it can be done elsewhere.
    pub async fn run_on(&self, cx: &Context, worker: usize) -> Option<Reply> {
        if !self.may_leave(cx) {
            return None;
        }
        let (commands, (told, reply)) = (self.encode(), oneshot::channel());
        cx.node().on_worker(worker, move |worker| {
            worker.clients().run(worker, Asker::Worker(told), &commands);
        });
        Some(reply.await.map_or_else(|_| unknown_end(cx), |reply| self.decode_reply(cx, reply)))
    }

    /// Runs its commands as a part of a transaction.
    pub async fn run_once(&self, cx: &Context) -> Reply {
        for watched in &self.watched {
            let present = cx.look(watched.db, &watched.key).await;
            let horizon = cx.node().store.horizon(watched.db);
            if present.is_some_and(|present| !watched.is_same(&present, cx.now(), horizon)) {
                if let Some(transaction) = cx.transaction() {
                    transaction.doubt();
                }
                return Reply::NullArray;
            }
        }
        let mut replies = Vec::with_capacity(self.commands.len());
        for command in &self.commands {
            let origin = if self.is_exec { Origin::Multi } else { Origin::TopLevel };
            replies.push(match (cx.authorize(origin, command.args()), table::resolve(command.args())) {
                (Ok(()), Ok(row)) => call(cx, row, command).await,
                (Ok(()), Err(refusal)) => refusal,
                (Err(denial), _) if self.is_exec => no_longer_allowed(denial.denied),
                (Err(denial), _) => denial.into_error().into(),
            });
            if let (Some(transaction), Some(reply)) = (cx.transaction(), replies.last()) {
                if let Err(error) = transaction.footprint.add_value(cx, reply.memory_bytes()) {
                    return error.into();
                }
                transaction.yield_if_due().await;
            }
        }
        if self.is_exec { Reply::Array(replies) } else { replies.pop().unwrap_or(Reply::Null) }
    }

    /// As requests: one that says for whom it is, and the commands.
    fn encode(&self) -> Vec<u8> {
        let mut head = vec![
            self.db.to_string().into_bytes(),
            self.levels.reading().to_byte().to_string().into_bytes(),
            self.levels.writing().to_byte().to_string().into_bytes(),
            if self.resp == Resp::Three { b"3".to_vec() } else { b"2".to_vec() },
            u8::from(self.is_exec).to_string().into_bytes(),
            u8::from(self.is_contended).to_string().into_bytes(),
            self.user.map_or_else(Vec::new, |user| user.0.cast_signed().to_string().into_bytes()),
            u8::from(self.changed.is_some()).to_string().into_bytes(),
            self.id.cast_signed().to_string().into_bytes(),
        ];
        for Watched { db, key, digest, newest, was_there } in &self.watched {
            let numbers = [u64::from(*db), *digest, u64::from(*was_there), newest.0];
            head.push(key.clone());
            head.extend(numbers.map(|number| number.cast_signed().to_string().into_bytes()));
        }
        let mut out = Vec::new();
        put_request(&mut out, head.iter().map(Vec::as_slice));
        self.commands.iter().for_each(|command| put_request(&mut out, command.from(0)));
        out
    }

    /// What [`encode`](Job::encode) has made of it; `None` if these bytes are nothing of the kind.
    fn decode(bytes: &[u8]) -> Option<Job> {
        let (mut parser, mut rest, mut requests) = (Parser::new(), bytes, Vec::new());
        while !rest.is_empty() {
            let (request, after) = take_request(&mut parser, rest)?;
            requests.push(request);
            rest = after;
        }
        let mut requests = requests.into_iter();
        let head = requests.next()?;
        let byte = |index| u8::try_from(integer(head.get(index))?).ok();
        let (read, write) = (Level::from_byte(byte(1)?)?, Level::from_byte(byte(2)?)?);
        let levels = Levels { read: read.consistency, write: write.consistency, quorums: write.quorums };
        let resp = if byte(3)? == 3 { Resp::Three } else { Resp::Two };
        let mut watched = Vec::new();
        let number = |index| integer(head.get(index)).map(i64::cast_unsigned);
        let user = if head.get(6).is_empty() { None } else { Some(UserId(number(6)?)) };
        for at in (9..head.len()).step_by(5) {
            watched.push(Watched {
                db: byte(at + 1)?,
                key: head.get(at).to_vec(),
                digest: number(at + 2)?,
                was_there: number(at + 3)? == 1,
                newest: Hlc(number(at + 4)?),
            });
        }
        let (is_exec, is_contended, commands) = (byte(4)? == 1, byte(5)? == 1, requests.collect());
        let changed = (byte(7)? == 1).then(Changed::default);
        let (id, db) = (number(8)?, byte(0)?);
        Some(Job { id, db, levels, resp, is_exec, is_contended, user, watched, commands, changed })
    }

    /// Encodes the receipts of its writes, then the changed keys if the sender tracks them, then `reply`. The keys form a request: an empty
    /// argument, and each key after its database number.
    fn encode_reply(&self, cx: &Context, reply: &Reply, out: &mut Vec<u8>) {
        cx.take_receipts().encode(out);
        if let Some(changed) = &self.changed {
            let mut words = vec![Vec::new()];
            words.extend(changed.borrow().iter().map(|(db, key)| [&[*db], &key[..]].concat()));
            put_request(out, words.iter().map(Vec::as_slice));
        }
        reply.write(&mut Writer::new(out, self.resp));
    }

    /// Takes in what [`encode_reply`](Job::encode_reply) has made.
    fn decode_reply(&self, cx: &Context, mut bytes: Vec<u8>) -> Reply {
        let Ok((acknowledgements, rest)) = Acknowledgements::decode(&bytes) else { return unknown_end(cx) };
        cx.add_receipts(acknowledgements.receipts());
        bytes.drain(..bytes.len() - rest.len());
        let Some(changed) = &self.changed else { return raw(bytes) };
        let Some((words, reply)) = take_request(&mut Parser::new(), &bytes) else {
            return UNKNOWN_END.into();
        };
        changed.replace(
            words.from(0).filter_map(<[u8]>::split_first).map(|(db, key)| (*db, key.to_vec())).collect(),
        );
        raw(reply.to_vec())
    }
}

/// The reply to a job whose node has not replied. The job may have written, so `WAIT` can no longer count any replica.
fn unknown_end(cx: &Context) -> Reply {
    cx.add_receipts([Receipt::UNKNOWN]);
    UNKNOWN_END.into()
}

/// The reply to a command whose user may have been allowed it when it was queued.
fn no_longer_allowed(denied: Denied) -> Reply {
    let reason = match denied {
        Denied::Command => "no permission to execute the command or subcommand",
        Denied::Key(_) => "no permission to touch the specified keys",
        Denied::Channel(_) => "no permission to access one of the channels used as arguments",
    };
    let text = "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This \
                command is no longer allowed for the following reason:";
    Reply::Error(format!("{text} {reason}").into())
}

/// The request that `bytes` begin with, and what follows it.
fn take_request<'a>(parser: &mut Parser, bytes: &'a [u8]) -> Option<(Arguments, &'a [u8])> {
    let limits = Limits { bulk_bytes_max: usize::MAX, ..Limits::DEFAULT };
    let Parsed::Request { consumed } = parser.parse(bytes, &limits).ok()? else { return None };
    Some((parser.args(bytes).to_owned(), bytes.get(consumed..)?))
}

pub(super) fn put_request<'a>(out: &mut Vec<u8>, words: impl ExactSizeIterator<Item = &'a [u8]>) {
    let writer = &mut Writer::new(out, Resp::Two);
    writer.array(words.len());
    words.for_each(|word| writer.bulk(word));
}

/// A reply that another node has written.
fn raw(bytes: Vec<u8>) -> Reply {
    match bytes.strip_prefix(b"-") {
        // So that it counts as one.
        Some(error) => Reply::Error(String::from_utf8_lossy(error.trim_ascii_end()).into_owned().into()),
        None if matches!(&bytes[..], b"_\r\n" | b"$-1\r\n") => Reply::Null,
        None if bytes == b"*-1\r\n" => Reply::NullArray,
        None => Reply::Raw(bytes),
    }
}

/// Runs one command of a transaction.
pub async fn call(cx: &Context, command: &'static Command, arguments: &Arguments) -> Reply {
    if let Some(error) = cx.transaction().and_then(|transaction| transaction.aborted_by()) {
        return error.into();
    }
    let args = arguments.args();
    let running = async {
        match command.run {
            Run::Task(run) => run(cx, arguments).await.unwrap_or_else(Reply::from),
            Run::AtOnce(run) => {
                cx.at_once(|cx| run(cx, args).unwrap_or_else(Reply::from)).unwrap_or(Reply::Null)
            }
            Run::Subcommands => table::wrong_arity(command),
        }
    };
    let is_told = cx.node().config.load().notify_keyspace_events.are_any() && command.flags.has("write");
    if is_told {
        let written = notifications::written(command, args, cx.db());
        Box::pin(notifications::observe(cx, written, running)).await
    } else {
        running.await
    }
}

impl Connections {
    /// Runs commands for a client of `asker`.
    pub(super) fn run_for(self: Rc<Self>, worker: &Rc<Worker>, asker: Asker, bytes: &[u8]) {
        let (worker, errand) = (Rc::clone(worker), Errand::decode(bytes));
        let job = if errand.is_none() { Job::decode(bytes) } else { None };
        tokio::task::spawn_local(async move {
            let mut out = Vec::new();
            if let Some(errand) = errand {
                out = errand.run(&worker, &self).await;
            }
            if let Some(job) = job {
                let cx = Context::alone(Rc::clone(&worker), self, job.db, job.levels).of_user(job.user);
                let job = Rc::new(job);
                let reply = match asker {
                    Asker::Peer { link, request } => {
                        with_signs(&worker, (link, request), run_forwarded(&cx, &job)).await
                    }
                    Asker::Worker(_) => transaction::run(&cx, &job).await,
                };
                job.encode_reply(&cx, &reply, &mut out);
            }
            match asker {
                Asker::Peer { link, request } => {
                    worker.step(|turn| turn.shell.respond(link, &Message::Told { request, bytes: &out }));
                }
                // Its client may be gone.
                Asker::Worker(told) => drop(told.send(out)),
            }
        });
    }
}

/// Runs a job from another node, which may know the job's user before this node does.
async fn run_forwarded(cx: &Context, job: &Rc<Job>) -> Reply {
    let users = &cx.shared().users;
    if job.user.is_some_and(|user| !users.contains(user)) && !Box::pin(refresh(cx.worker(), users)).await {
        return Reply::error(format!("UNAVAILABLE {}", why_users_are_unknown(cx.node())));
    }
    transaction::run(cx, job).await
}

/// Waits for `job`, and says now and then that it goes on.
async fn with_signs(
    worker: &Rc<Worker>,
    (link, request): (LinkId, RequestId),
    job: impl Future<Output = Reply>,
) -> Reply {
    let mut job = std::pin::pin!(job);
    loop {
        match tokio::time::timeout(SIGN_EVERY, &mut job).await {
            Ok(reply) => return reply,
            Err(_) => worker.step(|turn| turn.shell.respond(link, &Message::Underway { request })),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gyre_cluster::level::{Consistency, Quorums};

    #[test]
    fn a_job_survives_the_way_to_its_leader() {
        let version = Version { hlc: Hlc(1), node: u64::MAX };
        let record = Record::of_register(version, None, Some(b"v"));
        let now = UnixMillis(1);
        let levels = Levels { read: Consistency::One, write: Consistency::All, quorums: Quorums::Strict };
        let mut job = Job {
            id: u64::MAX,
            db: 255,
            levels,
            resp: Resp::Three,
            is_exec: true,
            is_contended: true,
            user: Some(UserId(u64::MAX)),
            changed: Some(Changed::default()),
            watched: vec![
                Watched::new(3, b"a\r\n", &record, now),
                Watched::new(0, b"", &Record::ABSENT, now),
            ],
            commands: vec![["SET", "k", ""].into_iter().collect(), ["GET", "k"].into_iter().collect()],
        };
        assert_eq!(Job::decode(&job.encode()), Some(job.clone()));
        (job.watched, job.commands, job.is_exec, job.user) = (Vec::new(), Vec::new(), false, None);
        assert_eq!(Job::decode(&job.encode()), Some(job.clone()));
        let bytes = job.encode();
        for cut in 0..bytes.len() {
            assert_eq!(Job::decode(&bytes[..cut]), None, "{cut}");
        }
    }

    #[test]
    fn a_watched_key_must_be_what_it_was_and_must_not_have_expired() {
        let version = Version { hlc: Hlc(1), node: 1 };
        let record = Record::of_register(version, Some(UnixMillis(10)), Some(b"v"));
        let is_same =
            |watched: &Watched, record: &Record, now| watched.is_same(record, UnixMillis(now), Version::ZERO);
        let watched = Watched::new(0, b"k", &record, UnixMillis(9));
        assert!(is_same(&watched, &record, 9) && !is_same(&watched, &record, 10));
        assert!(!is_same(&watched, &Record::ABSENT, 9));
        assert!(is_same(&Watched::new(0, b"k", &record, UnixMillis(10)), &record, 11));
    }

    #[test]
    fn a_key_that_is_not_there_is_not_touched_by_a_flush() {
        let (version, now) = (Version { hlc: Hlc(1), node: 1 }, UnixMillis(9));
        let deleted = Record::of_register(version, None, None);
        let watched = Watched::new(0, b"k", &deleted, now);
        assert!(watched.is_same(&Record::ABSENT, now, Version::ZERO));
        let horizon = Version { hlc: Hlc(2), node: 1 };
        assert!(watched.is_same(&deleted.under_horizon(horizon), now, horizon));
        assert!(!Watched::new(0, b"k", &Record::ABSENT, now).is_same(&deleted, now, horizon));
    }
}
