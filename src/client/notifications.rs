//! Publishes keyspace notifications. As in Redis, the letters of `notify-keyspace-events` enable classes of
//! events, such as `x` for `expired` and `e` for `evicted`.
//!
//! The [events of a command](gyre_commands::spec::events) are derived by comparing its keys before and after
//! it runs. A command that can cause an enabled event runs as a transaction, so that concurrent writes do not
//! affect that comparison. The node that runs the transaction publishes the events after the commit. The
//! `expired` event of a key is published by the key's primary, which deduplicates it with the store's
//! [`gyre_storage::ExpiryLog`].

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::pubsub::SubscriptionKind;
use gyre_commands::options::parse_database;
use gyre_commands::spec::events::{EventSpec, KEY_MISS, KeyTransition};
use gyre_commands::{CommandSpec, NamedFields};
use gyre_protocol::{Args, Reply};
use gyre_storage::{
    Cell, DueFields, ElementId, ExpiredKey, ExpiryCursor, KeyRef, Projection, Record, StorageError, Store,
    UnixMillis,
};
use tokio::sync::Notify;

use crate::client::channels::Publisher;
use crate::client::rpc;
use crate::client::shared::SharedState;
use crate::client::state::CommandContext;
use crate::config::NotificationFlags;
use crate::worker::Worker;
use crate::worker::disk::blocking;

/// The interval at which the store's index of expiry times is polled for keys that have just expired. It is
/// short enough to find an expired key before the expiry sweeper removes it.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The index of expiry times is polled only while keyspace notifications or client-side caching need to know
/// about expired keys. At all other times, the node checks at this interval whether polling has become
/// necessary.
const EXPIRY_POLL_INTERVAL_IDLE: Duration = Duration::from_secs(1);
/// How long before its expiry a key is [loaded into the row cache](cache_expiring_keys).
const EXPIRY_LOOKAHEAD_MS: u64 = 200;
/// How long the write of a hash field usually takes at most.
const FIELD_COMMIT_MS: u64 = 50;
/// The maximum number of expiry index entries that are read at a time.
const EXPIRED_BATCH_MAX: usize = 1_000;

/// Awaits `execution`, which runs `command` with `args`, and publishes the enabled events that it causes.
pub async fn run_and_notify(
    cx: &CommandContext,
    command: &CommandSpec,
    args: Args<'_>,
    execution: impl Future<Output = Reply>,
) -> Reply {
    let enabled = cx.node().config.load().notify_keyspace_events;
    let Some(spec) = command.enabled_events(enabled) else { return execution.await };
    // These futures are boxed so that they do not enlarge the task of every command.
    let keys = Box::pin(read_before(cx, spec, keys_of(cx, command, spec, args))).await;
    let fields = match keys.as_deref() {
        Some([hash]) if spec.class == 'h' && enabled.has_subkey_events() => {
            Box::pin(read_fields(cx, command, args, hash)).await
        }
        _ => NamedFields::default(),
    };
    let reply = execution.await;
    let Some(keys) = keys else { return reply };
    if !matches!(reply, Reply::Error(_)) {
        Box::pin(notify(cx, spec, args, &reply, keys, &fields)).await;
    } else if let Some(lookups) = command.lookups.filter(|_| enabled.contains(KEY_MISS)) {
        let misses =
            lookups.misses(args, &keys, cx.now()).map(|key| ((key.db, key.name), "keymiss", Vec::new()));
        Box::pin(publish_events(cx, enabled, misses)).await;
    }
    reply
}

/// Publishes `keymiss` for each of `keys` that does not exist, if that event is enabled.
pub async fn notify_misses(cx: &CommandContext, keys: &[&[u8]]) {
    let enabled = cx.node().config.load().notify_keyspace_events;
    if !enabled.is_enabled() || !enabled.contains(KEY_MISS) {
        return;
    }
    let mut events = Vec::new();
    for &key in keys {
        if cx.peek(cx.db(), key).await.is_some_and(|record| !record.is_live(cx.now())) {
            events.push(((cx.db(), key), "keymiss", Vec::new()));
        }
    }
    publish_events(cx, enabled, events).await;
}

/// The database and name of each key that `command` accesses, and whether its absence causes `keymiss`.
fn keys_of<'a>(
    cx: &CommandContext,
    command: &CommandSpec,
    spec: &EventSpec,
    args: Args<'a>,
) -> Vec<(u8, &'a [u8], bool)> {
    let key = |(index, flags)| (cx.db(), args.arg(index), command.reports_miss(flags));
    let mut keys = Vec::from_iter(command.keys_with_access(args).map(key));
    // `MOVE` and `COPY ... DB` write their last key in another database.
    let target_db =
        (spec.target_db)(args).and_then(|db| parse_database(db, cx.node().config.load().databases).ok());
    keys.extend(target_db.zip(keys.last().copied()).map(|(db, (_, name, _))| (db, name, false)));
    keys
}

/// Reads `keys` before a command runs. Returns `None` if a read fails.
async fn read_before<'a>(
    cx: &CommandContext,
    spec: &EventSpec,
    keys: Vec<(u8, &'a [u8], bool)>,
) -> Option<Vec<KeyTransition<'a>>> {
    if let Some(transaction) = cx.transaction() {
        transaction.preload(cx, keys.iter().map(|&(db, name, _)| KeyRef::new(db, name))).await;
    }
    let (mut changes, mut seen) = (Vec::with_capacity(keys.len()), BTreeSet::new());
    for (db, name, reports_miss) in keys {
        let (before, is_repeated) = (cx.peek(db, name).await?, !seen.insert((db, name)));
        if before.expired_at(cx.now()).is_some() {
            request_expired_event(cx, KeyRef::new(db, name)).await;
        }
        // Some events depend on a count that `peek` may omit, so it takes a separate query.
        let count_before = match spec.count {
            Some(query) => Some(Box::pin(cx.peek_count(KeyRef::new(db, name), &before, query)).await?),
            None => None,
        };
        changes.push(KeyTransition {
            db,
            name,
            is_repeated,
            reports_miss,
            before,
            after: Record::ABSENT,
            count_before,
            count_after: count_before,
        });
    }
    Some(changes)
}

/// Reads the state of the fields that `args` name, before the command runs.
async fn read_fields<'a>(
    cx: &CommandContext,
    command: &CommandSpec,
    args: Args<'a>,
    hash: &KeyTransition<'_>,
) -> NamedFields<'a> {
    let mut fields = NamedFields::of(command, args);
    let (key, count) = (KeyRef::new(hash.db, hash.name), fields.names.len().to_string());
    let list = [&[&b"FIELDS"[..], count.as_bytes()], &fields.names[..]].concat();
    if !fields.writes_all
        && let Some(Reply::Array(ttls)) =
            cx.peek_with(key, &hash.before, &NamedFields::TTL_QUERY, &list).await
    {
        fields.ttls = ttls;
    }
    fields
}

/// Makes the primary of `key` publish the key's `expired` event now, so that it precedes the events of the
/// command that has found the key expired.
async fn request_expired_event(cx: &CommandContext, key: KeyRef<'_>) {
    if !cx.node().config.load().notify_keyspace_events.contains('x') {
        return;
    }
    match primary_of(cx.worker(), key).filter(|primary| *primary != cx.node().id) {
        Some(primary) => {
            rpc::call(cx.worker(), primary, &[rpc::NOTIFY_IF_EXPIRED, key.key], [key.db.into()]).await;
        }
        None => notify_if_expired(cx.worker(), cx.shared(), key.db, key.key.to_vec()).await,
    }
}

/// Publishes the `expired` event of `key` without waiting for the next poll, if the local record has expired.
pub async fn notify_if_expired(worker: &Rc<Worker>, shared: &Arc<SharedState>, db: u8, key: Vec<u8>) {
    let (store, now) = (Arc::clone(&worker.node().store), worker.now().wall);
    let expired = blocking(move || {
        let expiry = read_without_elements(&store, db, &key).ok()?.expired_at(now)?;
        Some(ExpiredKey { expiry, db, key })
    });
    if let Some(expired) = expired.await {
        let mut publisher = Publisher::new(worker, shared);
        publish_expired(worker, &mut publisher, &expired).await;
        publisher.confirm().await;
    }
}

/// Publishes an `expired` event, if this node is the key's primary and has not published the event yet.
async fn publish_expired(worker: &Rc<Worker>, publisher: &mut Publisher<'_>, expired: &ExpiredKey) {
    let (node, enabled) = (worker.node(), worker.config().notify_keyspace_events);
    if enabled.contains('x')
        && primary_of(worker, KeyRef::new(expired.db, &expired.key)) == Some(node.id)
        && node.store.expiry_log().claim(expired)
    {
        publish_event(publisher, enabled, (expired.db, &expired.key), "expired", &[]).await;
    }
}

/// Reads `keys` again after a command has succeeded, and publishes its events.
async fn notify(
    cx: &CommandContext,
    spec: &EventSpec,
    args: Args<'_>,
    reply: &Reply,
    mut keys: Vec<KeyTransition<'_>>,
    fields: &NamedFields<'_>,
) {
    for key in &mut keys {
        let Some(after) = cx.peek(key.db, key.name).await else { return };
        if let Some(query) = spec.count.filter(|_| after.digest() != key.before.digest()) {
            key.count_after = Box::pin(cx.peek_count(KeyRef::new(key.db, key.name), &after, query)).await;
        }
        key.after = after;
    }
    let enabled = cx.node().config.load().notify_keyspace_events;
    let events =
        spec.events(args, reply, &keys, cx.now()).into_iter().filter(|event| enabled.contains(event.class));
    let events = events.map(|event| {
        let fields = if event.class == 'h' { fields.changed_by(event.name, reply) } else { Vec::new() };
        ((event.key.db, event.key.name), event.name, fields)
    });
    publish_events(cx, enabled, events).await;
}

/// Publishes the `events` of a command, each of which is a key (with its database), an event name and the
/// changed fields. In a transaction, they are published after the commit.
async fn publish_events<'a>(
    cx: &CommandContext,
    enabled: NotificationFlags,
    events: impl IntoIterator<Item = ((u8, &'a [u8]), &'static str, Vec<&'a [u8]>)>,
) {
    let mut publisher = Publisher::new(cx.worker(), cx.shared());
    for (key, event, fields) in events {
        let Some(transaction) = cx.transaction() else {
            publish_event(&mut publisher, enabled, key, event, &fields).await;
            continue;
        };
        for (channel, message) in enabled.messages(key, event, &fields) {
            transaction.state.queue_message(cx, SubscriptionKind::Channel, &channel, &message);
        }
    }
    publisher.confirm().await;
}

/// Publishes the messages that announce `event` for `key`.
async fn publish_event(
    publisher: &mut Publisher<'_>,
    enabled: NotificationFlags,
    key: (u8, &[u8]),
    event: &str,
    fields: &[&[u8]],
) {
    for (channel, message) in enabled.messages(key, event, fields) {
        // Notifications are delivered at most once, so a failure is not retried.
        let _ = publisher.publish((SubscriptionKind::Channel, &channel), &message).await;
    }
}

/// Polls for expired keys for as long as the node runs, and publishes their `expired` events. Also adds the
/// expired keys to the store's change log (its list of recently changed keys), so that clients that have
/// those keys in their client-side caches receive invalidations.
pub async fn notify_expired(worker: Rc<Worker>, shared: Arc<SharedState>, topology_changed: Rc<Notify>) {
    let mut publisher = Publisher::new(&worker, &shared);
    let mut checked_until = worker.now().wall;
    let (expiry_log, mut watermark) = (worker.node().store.expiry_log(), checked_until);
    loop {
        let enabled_events = worker.config().notify_keyspace_events;
        let publishes_events = enabled_events.is_enabled() && enabled_events.contains('x');
        expiry_log.set_watermark(publishes_events.then_some(watermark));
        let needs_polling = publishes_events || worker.node().store.is_change_log_polled();
        let interval = if needs_polling { EXPIRY_POLL_INTERVAL } else { EXPIRY_POLL_INTERVAL_IDLE };
        // Wake up early if `CONFIG SET` may have enabled the events, so that the first ones are not missed.
        let _ = tokio::time::timeout(interval, topology_changed.notified()).await;
        let now = worker.now().wall;
        let since = std::mem::replace(&mut checked_until, now);
        // The log treats expiries up to the watermark as already published. The watermark lags by one poll,
        // because a commit logs an overwritten key only after the write has become visible.
        watermark = if publishes_events { since } else { now };
        let mut resume_from = Some(ExpiryCursor::at(since));
        if !needs_polling && !worker.node().store.is_change_log_polled() {
            continue;
        }
        while let Some(cursor) = resume_from {
            let store = Arc::clone(&worker.node().store);
            // A storage error just ends this poll. It is not logged here, because other parts of the node
            // report storage errors.
            let (keys, next_cursor) =
                blocking(move || expired_keys(&store, cursor, now)).await.unwrap_or_default();
            resume_from = next_cursor;
            for expired in keys {
                worker.node().store.record_expired(KeyRef::new(expired.db, &expired.key));
                publish_expired(&worker, &mut publisher, &expired).await;
            }
        }
        // The poll above misses keys that were overwritten just after they expired.
        for expired in expiry_log.take_overwritten() {
            // A write whose timestamp is ahead of the local clock may have replaced a key that was still
            // live.
            if expired.expiry <= worker.now().wall {
                publish_expired(&worker, &mut publisher, &expired).await;
            }
        }
        if publishes_events {
            let store = Arc::clone(&worker.node().store);
            let _ = blocking(move || cache_expiring_keys(&store, since, now)).await;
        }
    }
}

/// Loads into the row cache one batch of the keys that have come within [`EXPIRY_LOOKAHEAD_MS`] of their
/// expiry between `since` and `now`. A commit detects that it overwrites an expired key only if the key is
/// cached.
fn cache_expiring_keys(store: &Store, since: UnixMillis, now: UnixMillis) -> Result<(), StorageError> {
    let [from, until] = [since, now].map(|time| UnixMillis(time.0 + EXPIRY_LOOKAHEAD_MS));
    let (entries, _) = store.due_entries_after(ExpiryCursor::at(from), until, EXPIRED_BATCH_MAX)?;
    entries.iter().try_for_each(|entry| read_without_elements(store, entry.db, &entry.key).map(drop))
}

fn read_without_elements(store: &Store, db: u8, key: &[u8]) -> Result<Record, StorageError> {
    store.read(KeyRef::new(db, key).with_projection(Projection::NO_ELEMENTS))
}

/// Publishes the `evicted` event for `key`.
pub fn notify_evicted(worker: &Rc<Worker>, shared: &Arc<SharedState>, db: u8, key: &[u8]) {
    let enabled_events = worker.config().notify_keyspace_events;
    if enabled_events.contains('e') {
        let (worker, shared, key) = (Rc::clone(worker), Arc::clone(shared), key.to_vec());
        tokio::task::spawn_local(async move {
            publish_event(&mut Publisher::new(&worker, &shared), enabled_events, (db, &key), "evicted", &[])
                .await;
        });
    }
}

/// Reads the next batch of entries after `cursor` from the store's index of expiry times. Returns the keys
/// among them that have expired by `now` and, if there may be more such keys, the cursor from which to
/// continue.
fn expired_keys(
    store: &Store,
    cursor: ExpiryCursor,
    now: UnixMillis,
) -> Result<(BTreeSet<ExpiredKey>, Option<ExpiryCursor>), StorageError> {
    let (mut expired_keys, (entries, next_cursor)) =
        (BTreeSet::new(), store.due_entries_after(cursor, now, EXPIRED_BATCH_MAX)?);
    for entry in entries {
        let record = read_without_elements(store, entry.db, &entry.key)?;
        // The index entry is obsolete if the key was overwritten or deleted after this expiry time was set.
        let current_version = match entry.cell {
            Cell::Register => record.register().map(|register| register.version),
            Cell::Element { id: ElementId::EXPIRY } => {
                record.elements().and_then(|elements| elements.version_of(ElementId::EXPIRY))
            }
            _ => None,
        };
        if current_version == Some(entry.version) && !record.is_live(now) {
            let expiry = record.expired_at(now).unwrap_or(entry.expiry);
            expired_keys.insert(ExpiredKey { expiry, db: entry.db, key: entry.key });
        }
    }
    Ok((expired_keys, next_cursor))
}

/// The primary of `key`: its first live replica.
fn primary_of(worker: &Rc<Worker>, key: KeyRef<'_>) -> Option<NodeId> {
    let (ring, local_id) = (worker.node().local_ring(), worker.node().id);
    worker.step(|tick| {
        let is_live = |node: &&_| **node == local_id || tick.core.live_peers().contains(*node);
        ring.replicas(key.slot()).iter().find(is_live).copied()
    })
}

/// Deletes hash fields as soon as they expire, because `EXISTS` sees a hash until its last field is deleted. The expiry
/// sweeper retries what fails here. Never returns.
pub async fn expire_fields(worker: Rc<Worker>, shared: Arc<SharedState>) {
    let mut checked_until = worker.now().wall;
    loop {
        tokio::time::sleep(EXPIRY_POLL_INTERVAL).await;
        let now = worker.now().wall;
        // A field with a very short TTL can be committed after its expiry time, so the intervals overlap.
        let since = UnixMillis(std::mem::replace(&mut checked_until, now).0.saturating_sub(FIELD_COMMIT_MS));
        // A lagging datacenter may have extended a TTL.
        if worker.node().control_status.load().datacenters.iter().any(|other| other.lag.as_secs() > 0) {
            continue;
        }
        let mut next_cursor = worker.node().store.has_seen_expiring_fields().then(|| ExpiryCursor::at(since));
        while let Some(cursor) = next_cursor.take() {
            let store = Arc::clone(&worker.node().store);
            let batch = blocking(move || {
                let (entries, next) = store.due_entries_after(cursor, now, EXPIRED_BATCH_MAX)?;
                store.find_expired_fields(&entries, |_| {}).map(|hashes| (hashes, next))
            });
            let Ok((mut hashes, next)) = batch.await else { break };
            hashes.retain(|hash| {
                primary_of(&worker, KeyRef::new(hash.db, &hash.key)) == Some(worker.node().id)
            });
            join_all(
                hashes
                    .into_iter()
                    .map(|hash| delete_expired_fields(Rc::clone(&worker), Arc::clone(&shared), hash)),
            )
            .await;
            next_cursor = next;
        }
    }
}

/// Deletes those of `fields` that a quorum confirms as expired, and publishes `hexpired`.
pub async fn delete_expired_fields(worker: Rc<Worker>, shared: Arc<SharedState>, fields: DueFields) {
    let outcome =
        worker.execute(|core, shell, now, tag| core.delete_expired_fields(shell, now, tag, &fields));
    let Outcome::RmwDone(reply) = outcome.await else { return };
    let Reply::Array(items) = reply.into() else { return };
    let names = Vec::from_iter(
        items.iter().filter_map(|item| if let Reply::Bulk(name) = item { Some(&name[..]) } else { None }),
    );
    let deletion = (items.last() == Some(&Reply::Boolean(true))).then_some(('g', "del", &[][..]));
    let (enabled, publisher) =
        (worker.config().notify_keyspace_events, &mut Publisher::new(&worker, &shared));
    for (class, event, names) in [('h', "hexpired", &names[..])].into_iter().chain(deletion) {
        if enabled.contains(class) {
            publish_event(publisher, enabled, (fields.db, &fields.key), event, names).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;
    use gyre_storage::{Body, Hlc, Row, Version};

    use super::*;
    use gyre_commands::table::resolve;

    fn record(timestamp: u64, value: Option<&[u8]>, expiry: Option<u64>) -> Record {
        Record::from_register(Version { hlc: Hlc(timestamp), node: 1 }, expiry.map(UnixMillis), value)
    }

    #[test]
    fn events_are_derived_from_the_records_before_and_after_the_command() {
        let (absent, first_value, second_value) =
            (Record::ABSENT, record(1, Some(b"1"), None), record(2, Some(b"2"), None));
        let (deleted, expiring) = (record(3, None, None), record(4, Some(b"1"), Some(900)));
        for (line, before, after, expected) in [
            ("SET k 1", &absent, &first_value, "n:new $:set "),
            ("SET k 2", &first_value, &second_value, "$:set "),
            ("SET k 1 PX 800", &first_value, &expiring, "$:set g:expire "),
            ("SET k 1 NX", &first_value, &first_value, ""),
            ("SET k 1 PXAT 1", &absent, &deleted, ""),
            ("SETBIT k 0 0", &first_value, &first_value, ""),
            ("SETBIT k 6 1", &first_value, &record(2, Some(b"3"), None), "$:setbit "),
            ("DECR k", &second_value, &first_value, "$:incrby "),
            ("SREM k a", &first_value, &deleted, "s:srem g:del "),
            ("SINTERSTORE k k", &first_value, &deleted, "g:del "),
            ("DEL k", &first_value, &deleted, "g:del "),
            ("PEXPIRE k 800", &first_value, &expiring, "g:expire "),
            ("GETEX k PERSIST", &expiring, &first_value, "g:persist "),
            ("EXPIRE k 0", &first_value, &deleted, "g:del "),
            ("ZMPOP 1 min MAX", &first_value, &second_value, "z:zpopmax "),
            ("BLMPOP 0 1 left RIGHT", &first_value, &second_value, "l:rpop "),
            ("ZADD k 1 incr", &first_value, &second_value, "z:zadd "),
            ("ZADD k XX INCR 1 a", &first_value, &second_value, "z:zincr "),
        ] {
            let args: OwnedArgs = line.split(' ').collect();
            let spec = resolve(args.args())
                .unwrap()
                .enabled_events(NotificationFlags::parse("AE").unwrap())
                .unwrap();
            let keys = [KeyTransition {
                count_before: None,
                count_after: None,
                db: 0,
                name: b"k",
                is_repeated: false,
                reports_miss: false,
                before: before.clone(),
                after: after.clone(),
            }];
            let events = spec.events(args.args(), &Reply::Ok, &keys, UnixMillis(100));
            let text: String =
                events.iter().map(|event| format!("{}:{} ", event.class, event.name)).collect();
            assert_eq!(text, expected, "{line}");
        }
    }

    #[test]
    fn an_expired_key_is_reported_once_and_a_key_overwritten_or_deleted_before_its_expiry_is_not_reported() {
        let store = Store::in_memory();
        let write = |key: &[u8], timestamp, value: Option<&'static [u8]>, expiry: Option<u64>| {
            let body = value.map_or(Body::Tombstone, Body::Value);
            let (key, version) = (KeyRef::new(0, key), Version { hlc: Hlc(timestamp), node: 1 });
            let mut batch = store.batch();
            batch.push(&Row { key, cell: Cell::Register, version, expiry: expiry.map(UnixMillis), body });
            store.commit(&mut batch).unwrap();
        };
        for key in [&b"a"[..], b"b", b"c"] {
            write(key, 1, Some(b"v"), Some(500));
        }
        write(b"b", 2, Some(b"v"), None);
        write(b"c", 2, None, None);
        let expired_keys = |since, now| {
            expired_keys(&store, ExpiryCursor::at(UnixMillis(since)), UnixMillis(now)).unwrap().0
        };
        assert_eq!(expired_keys(400, 499), BTreeSet::new());
        assert_eq!(
            expired_keys(499, 600),
            BTreeSet::from([ExpiredKey { expiry: UnixMillis(500), db: 0, key: b"a".to_vec() }])
        );
        assert_eq!(expired_keys(600, 700), BTreeSet::new());
    }
}
