//! Commands that are to be done as one, and where they run: on the node that leads the changes of their first key. So those that change the
//! same keys queue up in one place.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use gyre_cluster::coordinator::{LinkId, Shell as _};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::level::Level;
use gyre_cluster::message::{Levels, Message, RequestId};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_protocol::{Args, Limits, Parsed, Parser, Reply, Resp, Writer, integer};
use gyre_storage::{Hlc, KeyRef, Kind, Record, UnixMillis, Version};
use tokio::sync::oneshot;

use crate::client::acl::{Denied, User, users};
use crate::client::commands::{Arguments, CommandError, Context};
use crate::client::connections::Connections;
use crate::client::notifications;
use crate::client::scripts;
use crate::client::seeing;
use crate::client::table::{self, Command, Run};
use crate::client::transaction;
use crate::worker::Worker;
use crate::worker::clients::Asker;
use crate::worker::waits::Wanted;

/// Nobody says whether it was done.
const UNKNOWN_END: CommandError = CommandError::Cluster(Failure::Timeout { needed: 1, acked: 0 });

/// How often whoever waits for a long job hears that it goes on.
const SIGN_EVERY: Duration = Duration::from_millis(500);

/// So long a client is in line before it looks anew who leads the key: well below the time of a request.
const IN_LINE_FOR: Duration = Duration::from_secs(1);
/// And so long before it looks again if nobody does.
const LEADERLESS: Duration = Duration::from_millis(100);
/// Begins a request to be put in line.
const WAIT: &[u8] = b"wait";
/// Begins one to leave it.
const CALL_OFF: &[u8] = b"call-off";
/// The request to end all scripts. Whoever has ended one says so.
const KILL: &[u8] = b"kill";
/// The request to read the users.
const RENEW_USERS: &[u8] = b"renew-users";

/// Commands to be done as one.
#[derive(Clone, Debug, PartialEq)]
pub struct Job {
    pub db: u8,
    pub levels: Levels,
    /// The protocol of the reply.
    pub resp: Resp,
    /// Whether it is an EXEC, which answers an array.
    pub is_exec: bool,
    /// Whether others have held it up: it is done together with all of which that is so.
    pub is_contended: bool,
    /// The name of the user whose permissions are to be looked at, if they are.
    pub user: Option<Vec<u8>>,
    /// Keys that must be what they were.
    pub watched: Vec<Watched>,
    pub commands: Vec<Arguments>,
}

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
    was_there: bool,
}

impl Watched {
    /// `key` was `record` at `now`.
    pub fn new(db: u8, key: &[u8], record: &Record, now: UnixMillis) -> Watched {
        Watched { db, key: key.to_vec(), digest: record.digest(), was_there: record.is_live(now) }
    }

    /// Whether it has not been touched, nor has expired. `horizon`: by which its database was flushed last.
    fn is_same(&self, record: &Record, now: UnixMillis, horizon: Version) -> bool {
        if record.is_live(now) != self.was_there {
            return false;
        }
        // A flush, or the end of an earlier deletion's record, does nothing to a key that is not there.
        let is_void = !self.was_there && (record.is_absent() || record.base() == horizon);
        is_void || record.digest() == self.digest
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
        let (user, is_exec, is_contended) = (cx.user().map(|user| user.name.clone()), false, false);
        Job { db, levels, resp, is_exec, is_contended, user, watched: Vec::new(), commands: vec![command] }
    }

    /// The first key that a command names.
    pub fn first_key(&self) -> Option<KeyRef<'_>> {
        self.commands.iter().find_map(|command| {
            let args = command.args();
            let (index, _) = table::resolve(args).ok()?.keys(args).next()?;
            Some(KeyRef::new(self.db, args.arg(index)))
        })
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
        self.run_at(cx, leader.unwrap_or(cx.node().id)).await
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
                Some((_, reply)) => raw(reply),
                None => UNKNOWN_END.into(),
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
        Some(reply.await.map_or(UNKNOWN_END.into(), raw))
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
            let checked = if self.is_exec { cx.check("multi", command.args()) } else { Ok(()) };
            replies.push(match checked {
                Ok(()) => call(cx, command).await,
                Err((denied, _)) => no_longer_allowed(denied),
            });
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
            // A name may be empty.
            self.user.as_ref().map_or_else(Vec::new, |name| [b"=", name.as_slice()].concat()),
        ];
        for Watched { db, key, digest, was_there } in &self.watched {
            let numbers = [u64::from(*db), *digest, u64::from(*was_there)];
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
        let limits = Limits { bulk_bytes_max: usize::MAX, ..Limits::DEFAULT };
        while !rest.is_empty() {
            let Parsed::Request { consumed } = parser.parse(rest, &limits).ok()? else { return None };
            requests.push(parser.args(rest).to_owned());
            rest = rest.get(consumed..)?;
        }
        let mut requests = requests.into_iter();
        let head = requests.next()?;
        let byte = |index| u8::try_from(integer(head.get(index))?).ok();
        let (read, write) = (Level::from_byte(byte(1)?)?, Level::from_byte(byte(2)?)?);
        let levels = Levels { read: read.consistency, write: write.consistency, quorums: write.quorums };
        let resp = if byte(3)? == 3 { Resp::Three } else { Resp::Two };
        let mut watched = Vec::new();
        let user = head.get(6).strip_prefix(b"=").map(<[u8]>::to_vec);
        for at in (7..head.len()).step_by(4) {
            let number = |index| integer(head.get(index)).map(i64::cast_unsigned);
            watched.push(Watched {
                db: byte(at + 1)?,
                key: head.get(at).to_vec(),
                digest: number(at + 2)?,
                was_there: number(at + 3)? == 1,
            });
        }
        let (is_exec, is_contended, commands) = (byte(4)? == 1, byte(5)? == 1, requests.collect());
        Some(Job { db: byte(0)?, levels, resp, is_exec, is_contended, user, watched, commands })
    }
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

/// Waits in line until `key` may have what is `wanted`, where its changes are led. Answers after a while in any case: who leads may have changed.
pub async fn wait_for(cx: &Context, db: u8, key: &[u8], wanted: Wanted, since: Hlc) {
    let (here, placed) = (cx.node(), KeyRef::new(db, key));
    let leader = cx.worker().look(|core| core.leader_of(placed, cx.levels().quorums));
    let Some(leader) = leader.filter(|leader| *leader != here.id) else {
        return wait_here(cx.worker(), db, key, wanted, since).await;
    };
    let mut guest =
        Guest { worker: cx.worker(), leader, place: (db, key), number: rand::random(), is_served: false };
    let numbers = [guest.number, u64::from(db), wanted.kind as u64, since.0];
    let told = tell(cx.worker(), leader, &[WAIT, key], numbers.into_iter().chain(wanted.unlike)).await;
    guest.is_served = told.is_some();
    if told.is_none() {
        // It is not there, and the next one is not known yet.
        tokio::time::sleep(LEADERLESS).await;
    }
}

/// Somebody in line on another node.
struct Guest<'a> {
    worker: &'a Rc<Worker>,
    leader: NodeId,
    place: (u8, &'a [u8]),
    number: u64,
    is_served: bool,
}

impl Drop for Guest<'_> {
    fn drop(&mut self) {
        if !self.is_served {
            let (worker, leader, number) = (Rc::clone(self.worker), self.leader, self.number);
            let (db, key) = (self.place.0, self.place.1.to_vec());
            tokio::task::spawn_local(async move {
                tell(&worker, leader, &[CALL_OFF, &key], [number, db.into()]).await;
            });
        }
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

/// Ends the scripts that run on any node. Answers whether there was one.
pub async fn kill_everywhere(cx: &Context) -> bool {
    let is_here = scripts::kill(&cx.shared().scripts);
    let answers = tell_others(cx, KILL).await;
    is_here || answers.into_iter().flatten().any(|answer| !answer.is_empty())
}

/// Has all nodes that are up go by users that have changed.
pub async fn renew_users_everywhere(cx: &Context) {
    // Whoever does not answer looks by itself within a second.
    tokio::join!(users::renew(cx.worker(), cx.shared()), tell_others(cx, RENEW_USERS));
}

/// Tells all other nodes that are up `word`, and waits for their answers.
async fn tell_others(cx: &Context, word: &[u8]) -> Vec<Option<Vec<u8>>> {
    let (here, ring) = (cx.node(), cx.node().ring());
    let others = ring.members().iter().copied().filter(|id| *id != here.id && here.peers.is_up(*id));
    join_all(others.map(async |node| tell(cx.worker(), node, &[word], []).await)).await
}

async fn wait_here(worker: &Rc<Worker>, db: u8, key: &[u8], wanted: Wanted, since: Hlc) {
    let node = worker.node();
    let waiting = node.waits.wait(&node.store, worker.now().wall, KeyRef::new(db, key), wanted, since);
    let _ = tokio::time::timeout(IN_LINE_FOR, waiting).await;
}

/// What a node asks another for that is no job.
enum Errand {
    Wait { guest: u64, db: u8, key: Vec<u8>, wanted: Wanted, since: Hlc },
    CallOff { guest: u64, db: u8, key: Vec<u8> },
    Kill,
    RenewUsers,
    See(Arguments),
}

impl Errand {
    /// What [`tell`] has put there; `None` if these bytes are nothing of the kind.
    fn decode(bytes: &[u8]) -> Option<Errand> {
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
            CALL_OFF => Some(Errand::CallOff { guest: number(2)?, db: byte(3)?, key: args.arg(1).to_vec() }),
            KILL => Some(Errand::Kill),
            RENEW_USERS => Some(Errand::RenewUsers),
            seeing::SEE => Some(Errand::See(args.to_owned())),
            _ => None,
        }
    }

    /// Does it. Answers what [`tell`] gives.
    async fn run(self, worker: &Rc<Worker>, connections: &Rc<Connections>) -> Vec<u8> {
        let (waits, shared) = (&worker.node().waits, &connections.shared);
        match self {
            Errand::Wait { guest, db, key, wanted, since } => {
                waits.wait_for_guest(guest, wait_here(worker, db, &key, wanted, since)).await;
            }
            Errand::CallOff { guest, db, key } => {
                waits.call_off(guest, &worker.node().store, worker.now().wall, KeyRef::new(db, &key));
            }
            Errand::Kill if scripts::kill(&shared.scripts) => return b"killed".to_vec(),
            Errand::Kill => {}
            Errand::RenewUsers => _ = users::renew(worker, shared).await,
            Errand::See(words) => return Box::pin(seeing::answer(worker, connections, words.args())).await,
        }
        Vec::new()
    }
}

fn put_request<'a>(out: &mut Vec<u8>, words: impl ExactSizeIterator<Item = &'a [u8]>) {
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
pub async fn call(cx: &Context, arguments: &Arguments) -> Reply {
    let args = arguments.args();
    let command = match table::resolve(args) {
        Ok(command) => command,
        Err(refusal) => return refusal,
    };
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
                // He may have been deleted meanwhile.
                let user = job
                    .user
                    .as_ref()
                    .map(|name| self.shared.users.get(name).unwrap_or_else(|| User::new(name).into()));
                let cx = Context::alone(Rc::clone(&worker), self, job.db, job.levels).of_user(user);
                let (resp, job) = (job.resp, Rc::new(job));
                let reply = match asker {
                    Asker::Peer { link, request } => {
                        with_signs(&worker, (link, request), transaction::run(&cx, &job)).await
                    }
                    Asker::Worker(_) => transaction::run(&cx, &job).await,
                };
                reply.write(&mut Writer::new(&mut out, resp));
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
            db: 255,
            levels,
            resp: Resp::Three,
            is_exec: true,
            is_contended: true,
            user: Some(Vec::new()),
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
