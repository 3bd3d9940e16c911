//! Keyspace notifications. The events that a command causes are published by the node that executes the
//! command.
//!
//! Events are derived by reading each key before and after the command, so they describe actual changes,
//! regardless of what the command replies. If two commands change a key concurrently, the events of each
//! command may also reflect the change that the other command made. The `expired` event of a key is published
//! by the key's primary.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gyre_cluster::pubsub::SubscriptionKind;
use gyre_collections::stream;
use gyre_protocol::{Args, Reply, parse_i64};
use gyre_storage::{
    Cell, ElementId, ExpiryCursor, KeyRef, Projection, Record, StorageError, Store, UnixMillis,
};

use crate::client::channels;
use crate::client::commands::CommandContext;
use crate::client::commands::args::is;
use crate::client::shared::SharedState;
use crate::client::table::Command;
use crate::config::KeyEvents;
use crate::worker::Worker;
use crate::worker::tick::blocking;

/// The interval at which the store's index of expiry times is polled for keys that have just expired. It is
/// short enough to find an expired key before the expiry sweeper removes it.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The index of expiry times is polled only while keyspace notifications or client-side caching need to know
/// about expired keys. At all other times, the node checks at this interval whether polling has become
/// necessary.
const EXPIRY_POLL_INTERVAL_IDLE: Duration = Duration::from_secs(1);
/// The event for a new consumer in a stream's consumer group.
const CREATE_CONSUMER_EVENT: &str = "xgroup-createconsumer";
/// The maximum number of expiry index entries that are read at a time.
const EXPIRED_BATCH_MAX: usize = 1_000;

/// A key that a command may change, and the event to publish if it does.
#[derive(Debug, PartialEq, Eq)]
pub struct WrittenKey {
    db: u8,
    key: Vec<u8>,
    /// The class of the event, as a letter of `notify-keyspace-events`, such as `l` for lists.
    class: char,
    /// The name of the event that is published if the key changes.
    event: String,
}

/// The keys that `command` may change when it runs in database `db`.
pub fn written_keys(command: &Command, args: Args<'_>, db: u8) -> Vec<WrittenKey> {
    // Redis's key flags mark XREADGROUP as read-only, although it can create a consumer.
    let is_written = |(_, flags): &(usize, crate::client::table::FlagSet)| {
        !flags.contains("RO") || command.name == "xreadgroup"
    };
    let event_names = event_names_of(command, args);
    let keys = command.keys(args).filter(is_written).map(|(index, _)| args.arg(index).to_vec());
    let mut written_keys = Vec::new();
    for (key_index, key) in keys.enumerate() {
        let event = event_names.get(key_index).or(event_names.last()).cloned().unwrap_or_default();
        written_keys.push(WrittenKey { db, key, class: command.event_class(), event });
    }
    // MOVE and COPY take the destination database as an argument.
    let target_db = match command.name {
        "move" => Some(args.arg(2)),
        "copy" => args.iter().skip(3).skip_while(|arg| !is(arg, "DB")).nth(1),
        _ => None,
    };
    let target_db = target_db.and_then(parse_i64).and_then(|db| u8::try_from(db).ok());
    match (command.name, target_db, written_keys.first_mut()) {
        ("copy", Some(db), Some(destination)) => destination.db = db,
        ("move", Some(db), Some(source)) => {
            let destination =
                WrittenKey { db, key: source.key.clone(), class: source.class, event: "move_to".into() };
            written_keys.push(destination);
        }
        _ => {}
    }
    written_keys
}

/// Redis's event names for the keys that `command` writes, in order. The last name also applies to any
/// further keys.
fn event_names_of(command: &Command, args: Args<'_>) -> Vec<String> {
    let event_for_side =
        |arg: &[u8], left: &str, right: &str| if is(arg, "LEFT") { left } else { right }.to_string();
    let arg_after_keys = || args.arg(command.keys(args).last().map_or(0, |(index, _)| index + 1));
    let event = match command.name {
        "bitop" | "getset" | "mset" | "msetnx" | "psetex" | "setex" | "setnx" | "vc.set" => "set",
        "incr" | "decr" | "decrby" => "incrby",
        "bitfield" => "setbit",
        "pfmerge" => "pfadd",
        "copy" => "copy_to",
        "move" => "move_from",
        "expireat" | "pexpire" | "pexpireat" | "getex" => "expire",
        "geoadd" => "zadd",
        "georadius" | "georadiusbymember" => "georadiusstore",
        "hmset" | "hsetnx" => "hset",
        "lpushx" => "lpush",
        "rpushx" => "rpush",
        "sort" => "sortstore",
        "zincrby" => "zincr",
        "zmpop" if is(arg_after_keys(), "MAX") => "zpopmax",
        "zmpop" => "zpopmin",
        "lmpop" if is(arg_after_keys(), "LEFT") => "lpop",
        "lmpop" => "rpop",
        "lmove" => {
            return vec![
                event_for_side(args.arg(3), "lpop", "rpop"),
                event_for_side(args.arg(4), "lpush", "rpush"),
            ];
        }
        "rename" | "renamenx" => return vec!["rename_from".into(), "rename_to".into()],
        "rpoplpush" => return vec!["rpop".into(), "lpush".into()],
        "smove" => return vec!["srem".into(), "sadd".into()],
        "xautoclaim" | "xclaim" | "xreadgroup" => CREATE_CONSUMER_EVENT,
        subcommand_name if subcommand_name.starts_with("xgroup|") => {
            return vec![subcommand_name.replace('|', "-")];
        }
        command_name => command_name,
    };
    vec![event.into()]
}

impl WrittenKey {
    /// The class and name of each event that the change from `before` to `after` causes, in order.
    fn events(&self, before: &Record, after: &Record, now: UnixMillis) -> Vec<(char, &str)> {
        let (existed, exists) = (before.is_live(now), after.is_live(now));
        if before.digest() == after.digest() || !existed && !exists {
            return Vec::new();
        }
        let command_event = (self.class, self.event.as_str());
        // As in Redis, XACK publishes no event, and commands that read or claim entries publish one only if
        // they create a consumer.
        let consumer_count = |record: &Record| record.elements().map_or(0, stream::consumer_count);
        if self.event == "xack"
            || self.event == CREATE_CONSUMER_EVENT && consumer_count(after) <= consumer_count(before)
        {
            return Vec::new();
        }
        let expiry = after.expiry(now);
        // If a command deletes a collection by removing its last element, the command's own event is
        // published before `del`. A command such as SINTERSTORE, which replaces the whole key, causes only
        // `del`.
        let changes_elements = matches!(self.class, 'h' | 'l' | 's' | 'z') && !self.event.ends_with("store");
        let mut events = Vec::new();
        if !existed {
            events.push(('n', "new"));
        }
        match self.event.as_str() {
            "expire" if exists && expiry.is_none() => events.push(('g', "persist")),
            "rename_from" | "move_from" => events.push(command_event),
            _ if exists => events.push(command_event),
            _ if changes_elements => events.extend([command_event, ('g', "del")]),
            _ => events.push(('g', "del")),
        }
        let entry_count = |record: &Record| record.elements().map_or(0, stream::length);
        if self.event == "xadd" && entry_count(after) <= entry_count(before) {
            events.push((self.class, "xtrim"));
        }
        if self.event == "set" && expiry.is_some() && expiry != before.expiry(now) {
            events.push(('g', "expire"));
        }
        events
    }
}

/// Runs `command`, which may change `written_keys`, and publishes the resulting events.
pub async fn run_and_notify(
    cx: &CommandContext,
    written_keys: Vec<WrittenKey>,
    command: impl Future<Output = Reply>,
) -> Reply {
    let enabled_events = cx.node().config.load().notify_keyspace_events;
    let mut before = Vec::new();
    for WrittenKey { db, key, .. } in &written_keys {
        before.push(cx.peek(*db, key).await);
    }
    let reply = command.await;
    for (written_key, before) in written_keys.iter().zip(before) {
        // No event is published for a key that cannot be read.
        let (Some(before), Some(after)) = (before, cx.peek(written_key.db, &written_key.key).await) else {
            continue;
        };
        for (class, event) in written_key.events(&before, &after, cx.now()) {
            if enabled_events.contains(class) {
                for (channel, message) in
                    event_messages(enabled_events, (written_key.db, &written_key.key), event)
                {
                    match cx.transaction() {
                        Some(transaction) => {
                            transaction.queue_message(cx, SubscriptionKind::Channel, &channel, &message);
                        }
                        None => publish_event(cx.worker(), cx.shared(), &channel, &message).await,
                    }
                }
            }
        }
    }
    reply
}

/// The channel and payload of each message that announces `event`. The letters `K` and `E` of
/// `notify-keyspace-events` enable the keyspace channel and the keyevent channel, respectively.
fn event_messages(enabled: KeyEvents, (db, key): (u8, &[u8]), event: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
    let keyspace_channel = [format!("__keyspace@{db}__:").as_bytes(), key].concat();
    let keyevent_channel = format!("__keyevent@{db}__:{event}").into_bytes();
    let messages = [('K', keyspace_channel, event.as_bytes()), ('E', keyevent_channel, key)].into_iter();
    let enabled = messages.filter(|(letter, ..)| enabled.contains(*letter));
    enabled.map(|(_, channel, message)| (channel, message.to_vec())).collect()
}

async fn publish_event(worker: &Rc<Worker>, shared: &Arc<SharedState>, channel: &[u8], message: &[u8]) {
    // Notifications are delivered at most once, so a failure is not retried.
    let _ = channels::publish(worker, shared, (SubscriptionKind::Channel, channel), message).await;
}

/// Polls for expired keys for as long as the node runs, and publishes their `expired` events. Also adds the
/// expired keys to the store's change log (its list of recently changed keys), so that clients that have
/// those keys in their client-side caches receive invalidations.
pub async fn notify_expired(worker: Rc<Worker>, shared: Arc<SharedState>) {
    let mut checked_until = worker.now().wall;
    loop {
        let enabled_events = worker.config().notify_keyspace_events;
        let publishes_events = enabled_events.is_enabled() && enabled_events.contains('x');
        let needs_polling = publishes_events || worker.node().store.is_change_log_polled();
        tokio::time::sleep(if needs_polling { EXPIRY_POLL_INTERVAL } else { EXPIRY_POLL_INTERVAL_IDLE })
            .await;
        let now = worker.now().wall;
        let mut resume_from = Some(ExpiryCursor::at(std::mem::replace(&mut checked_until, now)));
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
            for (db, key) in keys {
                worker.node().store.record_expired(KeyRef::new(db, &key));
                if publishes_events && is_primary(&worker, KeyRef::new(db, &key)) {
                    for (channel, message) in event_messages(enabled_events, (db, &key), "expired") {
                        publish_event(&worker, &shared, &channel, &message).await;
                    }
                }
            }
        }
    }
}

/// Publishes the `evicted` event for `key`.
pub fn notify_evicted(worker: &Rc<Worker>, shared: &Arc<SharedState>, db: u8, key: &[u8]) {
    let enabled_events = worker.config().notify_keyspace_events;
    if enabled_events.contains('e') {
        for (channel, message) in event_messages(enabled_events, (db, key), "evicted") {
            let (worker, shared) = (Rc::clone(worker), Arc::clone(shared));
            tokio::task::spawn_local(
                async move { publish_event(&worker, &shared, &channel, &message).await },
            );
        }
    }
}

/// Keys, each with its database.
type KeySet = BTreeSet<(u8, Vec<u8>)>;

/// Reads the next batch of entries after `cursor` from the store's index of expiry times. Returns the keys
/// among them that have expired by `now` and, if there may be more such keys, the cursor from which to
/// continue.
fn expired_keys(
    store: &Store,
    cursor: ExpiryCursor,
    now: UnixMillis,
) -> Result<(KeySet, Option<ExpiryCursor>), StorageError> {
    let (mut expired_keys, (entries, next_cursor)) =
        (KeySet::new(), store.due_entries_after(cursor, now, EXPIRED_BATCH_MAX)?);
    for entry in entries {
        let record =
            store.read(KeyRef::new(entry.db, &entry.key).with_projection(Projection::NO_ELEMENTS))?;
        // The index entry is obsolete if the key was overwritten or deleted after this expiry time was set.
        let current_version = match entry.cell {
            Cell::Register => record.register().map(|register| register.version),
            Cell::Element { id: ElementId::EXPIRY } => {
                record.elements().and_then(|elements| elements.version_of(ElementId::EXPIRY))
            }
            _ => None,
        };
        if current_version == Some(entry.version) && !record.is_live(now) {
            expired_keys.insert((entry.db, entry.key));
        }
    }
    Ok((expired_keys, next_cursor))
}

/// Whether this node is the primary of `key`: its first live replica.
fn is_primary(worker: &Rc<Worker>, key: KeyRef<'_>) -> bool {
    let (ring, local_id) = (worker.node().ring(), worker.node().id);
    let first_live_replica = worker.step(|tick| {
        let is_live = |node: &&_| **node == local_id || tick.core.live_peers().contains(*node);
        ring.replicas(key.slot()).iter().find(is_live).copied()
    });
    first_live_replica == Some(local_id)
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;
    use gyre_storage::{Body, Hlc, Row, Version};

    use super::*;
    use crate::client::table::resolve;

    fn written_keys_for(line: &str) -> Vec<(u8, String, char, String)> {
        let args: OwnedArgs = line.split(' ').collect();
        let written_keys = written_keys(resolve(args.args()).unwrap(), args.args(), 3);
        written_keys
            .into_iter()
            .map(|key| (key.db, String::from_utf8(key.key).unwrap(), key.class, key.event))
            .collect()
    }

    #[test]
    fn each_command_has_the_same_written_keys_and_event_names_as_in_redis() {
        for (line, expected) in [
            ("SET a 1", &[(3, "a", '$', "set")][..]),
            ("MSET a 1 b 2", &[(3, "a", '$', "set"), (3, "b", '$', "set")]),
            ("DECR a", &[(3, "a", '$', "incrby")]),
            ("DEL a b", &[(3, "a", 'g', "del"), (3, "b", 'g', "del")]),
            ("RENAME a b", &[(3, "a", 'g', "rename_from"), (3, "b", 'g', "rename_to")]),
            ("MOVE a 5", &[(3, "a", 'g', "move_from"), (5, "a", 'g', "move_to")]),
            ("COPY a b DB 6", &[(6, "b", 'g', "copy_to")]),
            ("COPY a b", &[(3, "b", 'g', "copy_to")]),
            ("LMOVE a b LEFT RIGHT", &[(3, "a", 'l', "lpop"), (3, "b", 'l', "rpush")]),
            ("SMOVE a b x", &[(3, "a", 's', "srem"), (3, "b", 's', "sadd")]),
            ("SINTERSTORE a b c", &[(3, "a", 's', "sinterstore")]),
            ("SORT a STORE b", &[(3, "b", 'l', "sortstore")]),
            ("GEOADD a 1 1 x", &[(3, "a", 'z', "zadd")]),
            ("ZMPOP 2 a b MAX", &[(3, "a", 'z', "zpopmax"), (3, "b", 'z', "zpopmax")]),
            ("ZMPOP 1 max MIN", &[(3, "max", 'z', "zpopmin")]),
            ("LMPOP 1 left RIGHT", &[(3, "left", 'l', "rpop")]),
            ("COPY db b DB 6", &[(6, "b", 'g', "copy_to")]),
            ("HSET a f v", &[(3, "a", 'h', "hset")]),
        ] {
            let expected: Vec<_> = expected
                .iter()
                .map(|&(db, key, class, event)| (db, key.into(), class, event.into()))
                .collect();
            assert_eq!(written_keys_for(line), expected, "{line}");
        }
    }

    fn record(timestamp: u64, value: Option<&[u8]>, expiry: Option<u64>) -> Record {
        Record::from_register(Version { hlc: Hlc(timestamp), node: 1 }, expiry.map(UnixMillis), value)
    }

    #[test]
    fn events_are_derived_from_the_records_before_and_after_the_command() {
        let (absent, first_value, second_value) =
            (Record::ABSENT, record(1, Some(b"1"), None), record(2, Some(b"2"), None));
        let (deleted, expiring) = (record(3, None, None), record(4, Some(b"1"), Some(900)));
        let events = |class, event: &str, before: &Record, after: &Record| -> String {
            let written_key = WrittenKey { db: 0, key: Vec::new(), class, event: event.into() };
            let events = written_key.events(before, after, UnixMillis(100));
            events.iter().map(|(class, event)| format!("{class}:{event} ")).collect()
        };
        for (class, event, before, after, expected) in [
            ('$', "set", &absent, &first_value, "n:new $:set "),
            ('$', "set", &first_value, &second_value, "$:set "),
            ('$', "set", &first_value, &expiring, "$:set g:expire "),
            ('$', "set", &first_value, &first_value, ""),
            ('$', "set", &absent, &deleted, ""),
            ('s', "srem", &first_value, &deleted, "s:srem g:del "),
            ('s', "sinterstore", &first_value, &deleted, "g:del "),
            ('g', "del", &first_value, &deleted, "g:del "),
            ('g', "expire", &first_value, &expiring, "g:expire "),
            ('g', "expire", &expiring, &first_value, "g:persist "),
            ('g', "expire", &first_value, &deleted, "g:del "),
            ('g', "rename_from", &first_value, &deleted, "g:rename_from "),
        ] {
            assert_eq!(events(class, event, before, after), expected, "{class} {event}");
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
        assert_eq!(expired_keys(499, 600), BTreeSet::from([(0, b"a".to_vec())]));
        assert_eq!(expired_keys(600, 700), BTreeSet::new());
    }
}
