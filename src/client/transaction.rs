//! Transactions as clients see them: EXEC, scripts, and every command that changes several keys.
//!
//! The commands run optimistically on this node's data, overlaid with the transaction's write set, which is
//! then committed. If a key has changed since it was read, they run again, so they must have no visible effect
//! before the commit. Pub/sub messages are buffered until then.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use gyre_cluster::channels::Kind;
use gyre_cluster::coordinator::Wanted;
use gyre_cluster::key::KeyBuf;
use gyre_cluster::level::{Consistency, Level};
use gyre_cluster::message::{Levels, RequestId};
use gyre_cluster::modify::Modify;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::receipt::Receipt;
use gyre_cluster::transaction::{Around, Draft};
use gyre_protocol::Reply;
use gyre_storage::{Extent, KeyRef, Record, TOUCHED_MAX, UnixMillis, Version};
use hashbrown::{HashMap, HashSet};
use tokio::sync::oneshot;

use crate::client::acl::users::has_users;
use crate::client::channels;
use crate::client::commands::gather::gather;
use crate::client::commands::{CommandError, Context};
use crate::client::errands;
use crate::client::footprint::Footprint;
use crate::client::jobs::{Changed, Job};

/// For so long a transaction is tried, at least, while others change its keys.
const TRIED_FOR: Duration = Duration::from_secs(2);
/// And at least so often.
const TRIES_MIN: usize = 4;
/// From this try on, reads go to all replicas. A replica that is behind on one key rejects the whole transaction, so the commit may
/// need a particular replica, and a quorum read does not repair a replica that it has not asked.
const TRY_READING_ALL: usize = 3;
/// After so many it is done together with others that hold each other up.
const TRIES_ALONE: usize = 1;
/// A transaction yields to the event loop at this interval.
const SLICE: Duration = Duration::from_millis(5);
/// No more jobs are done together.
const MEMBERS_MAX: usize = 256;

const KEEPS_CHANGING: CommandError =
    CommandError::text("UNAVAILABLE the transaction kept conflicting with concurrent writes to its keys: try again");

/// How reads and writes of an aborted transaction fail. The client receives the reason for the abort instead.
const ABORTED: Failure = Failure::Overloaded;

/// A transaction that runs.
pub struct Transaction {
    /// The time, which stands still.
    pub now: UnixMillis,
    pub draft: RefCell<Draft>,
    /// Whether it reads at the level of its client. Else what this node holds is enough: the others compare it.
    is_fresh: bool,
    /// Whether each read first tries to compare, and so to repair, all replicas.
    reads_all_replicas: bool,
    /// What it has seen does not do, and may be out of date.
    is_doubtful: Cell<bool>,
    /// A script of it was killed. None of what that has written may remain.
    is_killed: Cell<bool>,
    /// A key could not be read.
    failure: Cell<Option<Failure>>,
    /// The limit that it has exceeded. It then fails as a whole.
    aborted_by: RefCell<Option<CommandError>>,
    /// The memory of its read set, write set, replies and messages.
    pub footprint: Footprint,
    /// When it began, or last yielded.
    slice_started: Cell<Instant>,
    posts: RefCell<Vec<Post>>,
    /// That of the job that is running.
    changed: RefCell<Option<Changed>>,
}

/// A message to be published.
struct Post {
    kind: Kind,
    channel: Vec<u8>,
    message: Vec<u8>,
}

impl Transaction {
    fn new(now: UnixMillis, is_fresh: bool, tried: usize) -> Transaction {
        Transaction {
            now,
            draft: RefCell::default(),
            is_fresh,
            reads_all_replicas: is_fresh && tried >= TRY_READING_ALL,
            is_doubtful: Cell::new(false),
            is_killed: Cell::new(false),
            failure: Cell::new(None),
            aborted_by: RefCell::default(),
            footprint: Footprint::default(),
            slice_started: Cell::new(Instant::now()),
            posts: RefCell::default(),
            changed: RefCell::default(),
        }
    }

    /// Lets the worker serve other clients, if this transaction has run for a [`SLICE`].
    pub async fn yield_if_due(&self) {
        if self.slice_started.get().elapsed() >= SLICE {
            tokio::task::yield_now().await;
            self.slice_started.set(Instant::now());
        }
    }

    /// What it sees of `key`.
    pub async fn read(&self, cx: &Context, key: KeyRef<'_>) -> Outcome {
        self.yield_if_due().await;
        if !self.has_at_hand(cx, key)
            && let Err(failure) = self.fetch(cx, key).await
        {
            return Outcome::Failed(failure);
        }
        Outcome::Record(self.draft.borrow().get(key).cloned().unwrap_or_default().detached())
    }

    /// Reads `keys`, which it is going to need. One after the other they would each wait: for memory, the disk, or another node.
    pub async fn read_all(
        &self,
        cx: &Context,
        keys: impl Iterator<Item = KeyRef<'_>>,
    ) -> Result<(), CommandError> {
        let (keys, mut far) = (Vec::from_iter(keys), Vec::new());
        for some in keys.chunks(TOUCHED_MAX) {
            cx.node().store.touch(some.iter().map(KeyRef::hash64));
            far.extend(some.iter().copied().filter(|key| !self.has_at_hand(cx, *key)));
        }
        if !far.is_empty() {
            let mut distinct = HashSet::new();
            far.retain(|key| distinct.insert(*key));
            gather(far, async |key| self.fetch(cx, key).await.map_err(CommandError::Cluster)).await?;
        }
        Ok(())
    }

    /// Whether `key` is in the read set, after trying to add it from the local store without blocking.
    fn has_at_hand(&self, cx: &Context, key: KeyRef<'_>) -> bool {
        if self.is_aborted() {
            return false;
        }
        if self.draft.borrow().get(key).is_some() {
            return true;
        }
        let node = cx.node();
        let is_enough = !self.is_fresh && node.rings.load().present.replicas(key.slot()).contains(&node.id);
        let record = is_enough.then(|| node.store.try_read(key.to(Extent::Whole)).ok().flatten()).flatten();
        record.is_some_and(|record| self.keep(cx, key, record).is_ok())
    }

    /// Adds `record` to the read set, or aborts if it does not fit.
    fn keep(&self, cx: &Context, key: KeyRef<'_>, record: Record) -> Result<(), Failure> {
        if let Err(error) = self.footprint.add_read(cx, key, &record) {
            self.abort(&error);
            return Err(ABORTED);
        }
        self.draft.borrow_mut().read(key, record);
        Ok(())
    }

    /// Reads `key` through the coordinator, and adds it to the read set.
    async fn fetch(&self, cx: &Context, key: KeyRef<'_>) -> Result<(), Failure> {
        if self.is_aborted() {
            return Err(ABORTED);
        }
        let level = if self.is_fresh { cx.levels().read } else { Consistency::One };
        let (key, level) = (key.to(Extent::Whole), Level { consistency: level, ..cx.levels().reading() });
        let read = |level| {
            cx.worker()
                .ask(move |core, shell, now, tag| core.read(shell, now, tag, key, Wanted::Record, level))
        };
        if self.reads_all_replicas {
            // It fails if a replica is down, and the commit does not need that replica then.
            let _ = read(Level::strict(Consistency::All)).await;
        }
        match read(level).await {
            Outcome::Record(record) => self.keep(cx, key, record)?,
            Outcome::Failed(failure) => self.failure.set(Some(failure)),
            other => unreachable!("unexpected outcome of a read: {other:?}"),
        }
        self.failure.get().map_or(Ok(()), Err)
    }

    /// Changes `key`, as it sees it.
    pub async fn modify(&self, cx: &Context, key: KeyRef<'_>, modify: &Modify<'_>) -> Outcome {
        self.yield_if_due().await;
        if !self.has_at_hand(cx, key)
            && let Err(failure) = self.fetch(cx, key).await
        {
            return Outcome::Failed(failure);
        }
        let node = cx.node();
        let stamp = |seen: Version| node.clock.stamp_after(node.now(), node.id.0, seen);
        let (actor, pusher) = (node.actor.current(), cx.worker().look(|core| core.pusher(key)));
        let around = Around { now: self.now, actor, pusher, stamp: &stamp };
        let draft = &mut *self.draft.borrow_mut();
        let before = draft.written_bytes();
        let changed = draft.modify(key, modify, &around);
        self.footprint.remove_values(before.saturating_sub(draft.written_bytes()));
        if self.footprint.add_value(cx, draft.written_bytes().saturating_sub(before)).is_err() {
            return Outcome::Failed(ABORTED);
        }
        if let Err(error) = changed
            && error.is_over_limit()
        {
            self.abort(&error.into());
        }
        changed.map_or_else(Outcome::Refused, Outcome::Modified)
    }

    /// Fails the transaction as a whole with `error`, unless an earlier error has done so.
    pub fn abort(&self, error: &CommandError) {
        self.aborted_by.borrow_mut().get_or_insert_with(|| error.clone());
    }

    /// The error that it was [aborted](Transaction::abort) with.
    pub fn aborted_by(&self) -> Option<CommandError> {
        self.aborted_by.borrow().clone()
    }

    fn is_aborted(&self) -> bool {
        self.aborted_by.borrow().is_some()
    }

    /// The job that is running has changed `key`.
    pub fn note_changed(&self, key: KeyRef<'_>) {
        if let Some(changed) = &*self.changed.borrow() {
            changed.borrow_mut().insert((key.db, key.key.to_vec()));
        }
    }

    /// What it has seen is not what its client wants. If it may be out of date it runs again.
    pub fn doubt(&self) {
        self.is_doubtful.set(!self.is_fresh);
    }

    /// A script of it was killed: all others run again.
    pub fn kill(&self) {
        self.is_killed.set(true);
    }

    /// Publishes `message` after the commit, or aborts if it does not fit in memory. `cx` belongs to this transaction.
    pub fn post(&self, cx: &Context, kind: Kind, channel: &[u8], message: &[u8]) {
        if self.footprint.add_value(cx, size_of::<Post>() + channel.len() + message.len()).is_ok() {
            self.posts.borrow_mut().push(Post { kind, channel: channel.to_vec(), message: message.to_vec() });
        }
    }
}

/// Jobs that wait for one of the same [group](GroupKey). They are done together with the next.
pub type Groups = RefCell<HashMap<GroupKey, Vec<Member>>>;

/// What jobs have in common that are done together: their levels, and the hash of their first key. Those that are contended have none.
pub type GroupKey = (Levels, Option<u64>);

/// A job on its way, for a client that waits.
pub struct Member {
    cx: Context,
    job: Rc<Job>,
    told: Option<oneshot::Sender<Reply>>,
    /// What it is answered, if it does nothing any more.
    killed: Option<Reply>,
    /// Its arguments count against the memory budget while it waits for another group.
    queued: Cell<Footprint>,
}

/// Does `job` on this node: its reply is true once all that it has written is where it belongs.
///
/// Group commit: requests with the same first key that arrive meanwhile run one after the other on the same
/// write set, and commit together. A busy queue therefore costs one round trip per group, not per request.
/// Requests that have different first keys but have conflicted are grouped in the same way.
pub async fn run(cx: &Context, job: &Rc<Job>) -> Reply {
    let (groups, member) = (&cx.connections().groups, Member::new(cx, job));
    let first = job.first_key().map(|key| key.hash64()).filter(|_| !job.is_contended);
    if first.is_none() && !job.is_contended {
        return together(&mut vec![member], |_| ()).await.pop().unwrap_or(Reply::Null);
    }
    let (first, own_worker) = ((job.levels, first), cx.worker().index);
    let worker = *cx.shared().groups.lock().entry(first).or_insert(own_worker);
    if worker != own_worker
        && let Some(reply) = job.run_on(cx, worker).await
    {
        return reply;
    }
    let (told, reply) = oneshot::channel();
    let is_led = groups.borrow().contains_key(&first);
    if is_led {
        let queued = Footprint::default();
        if let Err(error) = queued.add_value(cx, job.memory_bytes()) {
            return error.into();
        }
        let member = Member { told: Some(told), queued: Cell::new(queued), ..member };
        groups.borrow_mut().entry(first).or_default().push(member);
        return reply.await.unwrap_or(Reply::Null);
    }
    groups.borrow_mut().insert(first, Vec::new());
    let own = lead(groups, first, vec![member]).await;
    if let Some(next) = next_of(cx, first) {
        let cx = cx.copy();
        tokio::task::spawn_local(async move {
            let mut next = Some(next);
            while let Some(members) = next {
                lead(&cx.connections().groups, first, members).await;
                next = next_of(&cx, first);
            }
        });
    }
    own
}

/// Those that wait for the job before them. Without any there is no group any more.
fn next_of(cx: &Context, first: GroupKey) -> Option<Vec<Member>> {
    let mut groups = cx.connections().groups.borrow_mut();
    let next = std::mem::take(groups.get_mut(&first)?);
    if next.is_empty() {
        groups.remove(&first);
        let mut places = cx.shared().groups.lock();
        if places.get(&first) == Some(&cx.worker().index) {
            places.remove(&first);
        }
    }
    Some(next).filter(|next| !next.is_empty())
}

/// Does all `members`, and those that come meanwhile. Answers the reply of the first.
async fn lead(groups: &Groups, first: GroupKey, mut members: Vec<Member>) -> Reply {
    let replies = together(&mut members, |members| {
        if members.len() < MEMBERS_MAX
            && let Some(waiting) = groups.borrow_mut().get_mut(&first)
        {
            members.append(waiting);
        }
    });
    let mut replies = replies.await.into_iter();
    let own = replies.next().unwrap_or(Reply::Null);
    let mut members = members.into_iter();
    if let Some(told) = members.next().and_then(|member| member.told) {
        let _ = told.send(own);
        members.zip(replies).for_each(|(member, reply)| member.tell(reply));
        return Reply::Null;
    }
    members.zip(replies).for_each(|(member, reply)| member.tell(reply));
    own
}

impl Member {
    fn new(cx: &Context, job: &Rc<Job>) -> Member {
        Member { cx: cx.copy(), job: Rc::clone(job), told: None, killed: None, queued: Cell::default() }
    }

    async fn run(&self, transaction: &Rc<Transaction>) -> Reply {
        drop(self.queued.take());
        // What an earlier run has changed does not count.
        transaction.changed.replace(self.job.changed.clone().inspect(|changed| changed.borrow_mut().clear()));
        match &self.killed {
            Some(reply) => reply.clone(),
            None => self.job.run_once(&self.cx.within(Rc::clone(transaction), self.job.id)).await,
        }
    }

    /// Does it with all others that are contended.
    async fn meet(&self, keys: &[KeyBuf]) -> Reply {
        match &self.killed {
            Some(reply) => reply.clone(),
            None => Box::pin(self.job.meet(&self.cx, keys)).await,
        }
    }

    fn tell(self, reply: Reply) {
        if let Some(told) = self.told {
            // The client may have disconnected.
            let _ = told.send(reply);
        }
    }
}

/// Does all `members` as one transaction, with those that `join` adds while they run. Answers the reply of each.
async fn together(members: &mut Vec<Member>, join: impl Fn(&mut Vec<Member>)) -> Vec<Reply> {
    let Some(cx) = members.first().map(|first| first.cx.copy()) else { return Vec::new() };
    let (begun, mut held, mut is_fresh) = (cx.worker().now().mono, None, false);
    let mut written: Vec<KeyBuf> = Vec::new();
    for tried in 1.. {
        let transaction = Rc::new(Transaction::new(cx.now(), is_fresh, tried));
        if is_fresh {
            // It will most likely need the same again. A failure is kept, and seen below.
            let _ = transaction.read_all(&cx, written.iter().map(KeyBuf::key)).await;
        }
        let mut replies = Vec::new();
        while let Some(member) = members.get(replies.len()) {
            replies.push(member.run(&transaction).await);
            if transaction.is_killed.get() || transaction.is_aborted() {
                break;
            }
            if replies.len() == members.len() {
                join(members);
            }
        }
        if transaction.is_killed.get() {
            if let Some(member) = members.get_mut(replies.len().saturating_sub(1)) {
                member.killed = replies.pop();
            }
            continue;
        }
        if let Some(error) = transaction.aborted_by().or(transaction.failure.get().map(CommandError::Cluster))
        {
            // The members need this memory to run alone.
            drop((transaction, replies));
            give_back(&cx, held).await;
            return apart(members, error.into()).await;
        }
        if transaction.is_doubtful.get() {
            // Fresh reads wait for other transactions, which may need these locks.
            give_back(&cx, held.take()).await;
            is_fresh = true;
            continue;
        }
        let draft = transaction.draft.take();
        written = draft.written().map(|(key, ..)| key.clone()).collect();
        let (outcome, receipt) = commit(&cx, draft, is_fresh, held).await;
        members.iter().for_each(|member| member.cx.add_receipts(receipt));
        match outcome {
            Outcome::Committed => {
                if written.iter().any(|key| has_users(key.key().db, key.key().key)) {
                    errands::renew_users_everywhere(&cx).await;
                }
                for Post { kind, channel, message } in transaction.posts.take() {
                    // It is told at most once.
                    let _ = channels::publish(cx.worker(), cx.shared(), (kind, &channel), &message).await;
                }
                return replies;
            }
            Outcome::Stale { held: by, is_behind } => {
                (held, is_fresh) = (Some(by), is_behind);
                if tried == TRIES_ALONE && members.iter().all(|member| !member.job.is_contended) {
                    drop((transaction, replies));
                    give_back(&cx, held).await;
                    return join_all(members.iter().map(|member| member.meet(&written))).await;
                }
            }
            Outcome::Failed(failure @ (Failure::Timeout { .. } | Failure::Overloaded)) => {
                return vec![CommandError::Cluster(failure).into(); members.len()];
            }
            Outcome::Failed(failure) => {
                drop((transaction, replies));
                return apart(members, CommandError::Cluster(failure).into()).await;
            }
            _ => break,
        }
        if tried >= TRIES_MIN && cx.worker().now().mono.since(begun) > TRIED_FOR {
            break;
        }
    }
    give_back(&cx, held).await;
    vec![KEEPS_CHANGING.into(); members.len()]
}

/// Nothing was done, because of `failure`. That may concern only one of the `members`: each tries alone.
async fn apart(members: &[Member], failure: Reply) -> Vec<Reply> {
    if members.len() == 1 {
        return vec![failure];
    }
    let mut replies = Vec::new();
    for member in members {
        let mut alone =
            vec![Member { killed: member.killed.clone(), ..Member::new(&member.cx, &member.job) }];
        let reply = Box::pin(together(&mut alone, |_| ())).await;
        // The reply is held until all members have run. It is final, so exhausting the budget only fails later members.
        let footprint = Footprint::default();
        let _ = footprint.add_value(&member.cx, reply.iter().map(Reply::memory_bytes).sum());
        replies.push((reply, footprint));
    }
    replies.into_iter().flat_map(|(reply, _)| reply).collect()
}

async fn commit(
    cx: &Context,
    draft: Draft,
    is_fresh: bool,
    held: Option<RequestId>,
) -> (Outcome, Option<Receipt>) {
    let parts = draft.into_parts();
    if parts.is_empty() && held.is_none() {
        return (Outcome::Committed, None);
    }
    let levels = cx.levels();
    cx.worker()
        .ask(|core, shell, now, tag| core.commit(shell, now, tag, parts, levels, is_fresh, held))
        .with_receipt()
        .await
}

/// Unlocks what an earlier try has locked.
async fn give_back(cx: &Context, held: Option<RequestId>) {
    if held.is_some() {
        commit(cx, Draft::default(), true, held).await;
    }
}
