//! Derives the keyspace events of a command from its arguments and from its keys before and after it has run.
//!
//! Each entry of the command table declares its events as an [`EventSpec`], usually with one call of an
//! [`EventLog`] method. Names, classes and order are those of Redis 8.8, which `compat/key_events.py` checks.
//! A *class* is a letter of `notify-keyspace-events`, such as `l` for lists.

use gyre_protocol::{Args, Reply};
use gyre_storage::{Elements, Record, UnixMillis};

use super::event_classes::NotificationFlags;
use crate::collection::CollectionCommand;

/// The class of events that apply to any type, such as `del`.
const GENERIC: char = 'g';
/// The class of the event `new`.
const NEW_KEY: char = 'n';
/// The class of the event `keymiss`.
pub const KEY_MISS: char = 'm';

/// The events that a command causes.
#[derive(Clone, Copy)]
pub struct EventSpec {
    /// The class of the events that are specific to the command.
    pub class: char,
    describe: fn(&mut EventLog<'_>),
    /// For a command that can write to another database (`MOVE`, `COPY`), returns the argument that holds the
    /// number of that database, if any. It applies to the command's last key.
    pub target_db: for<'a> fn(Args<'a>) -> Option<&'a [u8]>,
    /// A query for a count on which the events depend, such as the number of a stream's consumers. The query
    /// is needed because the key's record may be only a [summary](Record::is_summary), which omits the
    /// elements.
    pub count: Option<&'static CollectionCommand>,
}

impl EventSpec {
    /// The events of a command that changes nothing.
    pub(super) const READ_ONLY: EventSpec = EventSpec::new(KEY_MISS, |_| {});

    /// `describe` adds the events of a successful command to the log. They have the given `class`, except for
    /// `new` and the generic events.
    pub const fn new(class: char, describe: fn(&mut EventLog<'_>)) -> EventSpec {
        EventSpec { class, describe, target_db: |_| None, count: None }
    }

    /// Whether the command can cause an event that is `enabled`.
    pub fn is_enabled(&self, enabled: NotificationFlags) -> bool {
        enabled.is_enabled()
            && [self.class, GENERIC, NEW_KEY].into_iter().any(|class| enabled.contains(class))
    }

    /// The events of a successful command, in order. `keys` has one entry for each key argument.
    pub fn events<'a>(
        &self,
        args: Args<'a>,
        reply: &'a Reply,
        keys: &'a [KeyTransition<'a>],
        now: UnixMillis,
    ) -> Vec<KeyEvent<'a>> {
        let mut log = EventLog { args, reply, keys, now, class: self.class, events: Vec::new() };
        for key in keys.iter().filter(|key| key.reports_miss && !key.before.is_live(now)) {
            log.push(KEY_MISS, "keymiss", key);
        }
        (self.describe)(&mut log);
        log.events
    }
}

/// A key of a command, before and after the command.
pub struct KeyTransition<'a> {
    pub db: u8,
    pub name: &'a [u8],
    /// Whether an earlier argument names the same key.
    pub is_repeated: bool,
    /// Whether the command causes `keymiss` if the key does not exist.
    pub reports_miss: bool,
    pub before: Record,
    pub after: Record,
    /// The results of [`EventSpec::count`] before and after the command, if there is such a query.
    pub count_before: Option<i64>,
    pub count_after: Option<i64>,
}

impl KeyTransition<'_> {
    fn is_changed(&self, now: UnixMillis) -> bool {
        // The digest of a summary after a bulk write differs from that of the same rows once they are loaded.
        self.before.digest() != self.after.digest()
            && self.before.newest_version() != self.after.newest_version()
            && (self.before.is_live(now) || self.after.is_live(now))
    }

    /// Whether `count` is higher after the command than before.
    fn has_grown<T: Ord + Default>(&self, now: UnixMillis, count: fn(&Elements) -> T) -> bool {
        let count = |record: &Record| {
            record.elements().filter(|_| record.is_live(now)).map(count).unwrap_or_default()
        };
        count(&self.after) > count(&self.before)
    }
}

/// One keyspace event.
pub struct KeyEvent<'a> {
    pub class: char,
    pub name: &'static str,
    pub key: &'a KeyTransition<'a>,
}

/// Collects the events of one command. Unless a method says otherwise, it ignores unchanged keys.
pub struct EventLog<'a> {
    /// The command's name and arguments.
    pub args: Args<'a>,
    /// The command's reply, which is not an error.
    pub reply: &'a Reply,
    keys: &'a [KeyTransition<'a>],
    pub now: UnixMillis,
    class: char,
    events: Vec<KeyEvent<'a>>,
}

impl<'a> EventLog<'a> {
    /// Whether the argument at `index` is `keyword`.
    pub fn arg_is(&self, index: usize, keyword: &str) -> bool {
        self.args.arg(index).eq_ignore_ascii_case(keyword.as_bytes())
    }

    /// Whether `keyword` follows the keys, which start at argument index `first_key`.
    pub fn follows_keys(&self, first_key: usize, keyword: &str) -> bool {
        self.arg_is(first_key + self.keys.len(), keyword)
    }

    /// Whether `keyword` occurs among the arguments from `index` on.
    pub fn has_option(&self, index: usize, keyword: &str) -> bool {
        (index..self.args.len()).any(|index| self.arg_is(index, keyword))
    }

    /// Whether `keyword` is the first argument from `index` on that is not one of `options`.
    pub fn has_leading_option(&self, index: usize, keyword: &str, options: &[&str]) -> bool {
        let is_option = |index| options.iter().any(|option| self.arg_is(index, option));
        (index..self.args.len())
            .find(|&index| !is_option(index))
            .is_some_and(|index| self.arg_is(index, keyword))
    }

    /// Emits the event `name` for each key that was modified in place. Also emits `new` for a key that was
    /// created, and `del` for a collection that has become empty.
    pub fn updated(&mut self, name: &'static str) {
        self.changed_keys().for_each(|key| self.push_update(key, name));
    }

    /// Like [`EventLog::updated`] for the first key, with several events, and even if the key is unchanged.
    pub fn all(&mut self, names: impl IntoIterator<Item = &'static str>) {
        let Some(key) = self.keys.first() else { return };
        if !key.before.is_live(self.now) {
            self.push(NEW_KEY, "new", key);
        }
        names.into_iter().for_each(|name| self.push(self.class, name, key));
        if !key.after.is_live(self.now) {
            self.push(GENERIC, "del", key);
        }
    }

    /// Like [`EventLog::replaced`], followed by `expire` or `persist` if the key's expiry has changed.
    pub fn replaced_with_expiry(&mut self, name: &'static str) {
        for key in self.changed_keys() {
            self.push_replacement(key, name);
            let expiry = key.after.expiry(self.now);
            if key.after.is_live(self.now) && expiry != key.before.expiry(self.now) {
                self.push(GENERIC, if expiry.is_some() { "expire" } else { "persist" }, key);
            }
        }
    }

    /// Emits the event `name` for each key whose `length` has decreased.
    pub fn shrunk(&mut self, name: &'static str, length: fn(&Elements) -> usize) {
        self.changed_keys()
            .filter(|key| key.after.elements().map(length) < key.before.elements().map(length))
            .for_each(|key| self.push(self.class, name, key));
    }

    /// Emits only `new`, for each key that was created.
    pub fn created(&mut self) {
        let now = self.now;
        self.changed_keys()
            .filter(|key| !key.before.is_live(now))
            .for_each(|key| self.push(NEW_KEY, "new", key));
    }

    /// Like [`EventLog::updated`] for the first key, but emits the event even if the key is unchanged,
    /// provided that it exists.
    pub fn touched(&mut self, name: &'static str) {
        if let Some(key) =
            self.keys.first().filter(|key| key.before.is_live(self.now) || key.after.is_live(self.now))
        {
            self.push_update(key, name);
        }
    }

    /// Emits the event `name` for each key whose value was replaced, or only `del` if the key no longer
    /// exists.
    pub fn replaced(&mut self, name: &'static str) {
        self.changed_keys().for_each(|key| self.push_replacement(key, name));
    }

    /// Like [`EventLog::replaced`], but emits `new` even for a key that already existed.
    pub fn recreated(&mut self, name: &'static str) {
        for key in self.changed_keys() {
            if key.before.is_live(self.now) && key.after.is_live(self.now) {
                self.push(NEW_KEY, "new", key);
            }
            self.push_replacement(key, name);
        }
    }

    /// Emits `set` for each key, followed by `expire` if the command has given the key an expiry.
    /// `keeps_expiry` stands for `KEEPTTL`. A key that is named twice gets these events twice.
    pub fn strings_set(&mut self, keeps_expiry: bool) {
        let now = self.now;
        for key in self.keys.iter().filter(|key| key.is_changed(now)) {
            self.push_replacement(key, "set");
            if key.after.expiry(now).is_some() && !keeps_expiry {
                self.push(GENERIC, "expire", key);
            }
        }
    }

    /// Like [`EventLog::strings_set`], in the order of `MSETEX`.
    pub fn strings_set_after_expiry(&mut self, keeps_expiry: bool) {
        self.strings_set(keeps_expiry);
        for index in 1..self.events.len() {
            if self.events.get(index).is_some_and(|event| event.name == "expire") {
                self.events.swap(index - 1, index);
            }
        }
    }

    /// Emits `expire` or `persist`, or `del` if an expiry in the past has deleted the key.
    pub fn expiry_changed(&mut self) {
        for key in self.changed_keys() {
            self.push_replacement(
                key,
                if key.after.expiry(self.now).is_some() { "expire" } else { "persist" },
            );
        }
    }

    /// Emits the events of a command, such as `RENAME`, that has moved the value of its first key to its last
    /// key.
    pub fn key_moved(&mut self, source_event: &'static str, destination_event: &'static str) {
        let Some((source, destination)) = self.source_and_destination() else { return };
        self.push(NEW_KEY, "new", destination);
        self.push(self.class, source_event, source);
        self.push(self.class, destination_event, destination);
    }

    /// Emits the events of a command, such as `LMOVE`, that has moved an element from one end of a list to
    /// one end of another.
    pub fn element_moved(&mut self, is_from_left: bool, is_to_left: bool) {
        let [source, destination] = self.keys else { return };
        // Do not skip unchanged keys: rotating a list may leave it unchanged, but still causes events.
        if source.before.is_live(self.now) {
            self.push_update(destination, if is_to_left { "lpush" } else { "rpush" });
            self.push_update(source, if is_from_left { "lpop" } else { "rpop" });
        }
    }

    /// Emits the events of `SMOVE`: `srem` for the source, and `sadd` for the destination.
    pub fn member_moved(&mut self) {
        self.changed_keys().zip(["srem", "sadd"]).for_each(|(key, name)| self.push_update(key, name));
    }

    /// Emits `xadd`, followed by `xtrim` if the stream's `length` has not grown, which means that it was
    /// trimmed.
    pub fn entry_added(&mut self, length: fn(&Elements) -> usize, entries_added: fn(&Elements) -> u64) {
        for key in self.changed_keys() {
            // A duplicate of an idempotent `XADD` changes only a statistic.
            if (self.has_option(2, "IDMP") || self.has_option(2, "IDMPAUTO"))
                && !key.after.is_summary()
                && !key.has_grown(self.now, entries_added)
            {
                continue;
            }
            self.push_update(key, "xadd");
            if !key.has_grown(self.now, length) {
                self.push(self.class, "xtrim", key);
            }
        }
    }

    /// Emits the event `name` for each key whose [`EventSpec::count`] has increased.
    pub fn count_increased(&mut self, name: &'static str) {
        self.changed_keys()
            .filter(|key| key.count_after > key.count_before)
            .for_each(|key| self.push(self.class, name, key));
    }

    fn changed_keys(&self) -> impl Iterator<Item = &'a KeyTransition<'a>> + use<'a> {
        let now = self.now;
        self.keys.iter().filter(move |key| !key.is_repeated && key.is_changed(now))
    }

    fn source_and_destination(&self) -> Option<(&'a KeyTransition<'a>, &'a KeyTransition<'a>)> {
        self.keys.first().filter(|source| source.is_changed(self.now)).zip(self.keys.last())
    }

    fn push_update(&mut self, key: &'a KeyTransition<'a>, name: &'static str) {
        if !key.before.is_live(self.now) && !key.is_repeated {
            self.push(NEW_KEY, "new", key);
        }
        self.push(self.class, name, key);
        if !key.after.is_live(self.now) {
            self.push(GENERIC, "del", key);
        }
    }

    fn push_replacement(&mut self, key: &'a KeyTransition<'a>, name: &'static str) {
        if key.after.is_live(self.now) { self.push_update(key, name) } else { self.push(GENERIC, "del", key) }
    }

    fn push(&mut self, class: char, name: &'static str, key: &'a KeyTransition<'a>) {
        self.events.push(KeyEvent { class, name, key });
    }
}
