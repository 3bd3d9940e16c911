//! The row cache: the newest record per key, never stale, without a read before a write.
//!
//! Keys hash to *stripes* (a lock and a table each) and, finer, to *groups* of a stripe. A group counts the rows whose
//! commit has begun and those that are done, and holds the greatest version ever done (its *mark*).
//!
//! - A commit begins its rows ([`RowCache::begin`]), writes them to the engine, then finishes each
//!   ([`RowCache::finish`]): raises the mark and, under the stripe's lock, merges the row into the entry, if the key
//!   has one. An absent key gets an entry only from a register row above the mark while no other row of the group is
//!   under way: that row is then provably the newest of its key, and it voids every cell of an actor.
//! - A reader that misses takes a [`MissTicket`], reads the engine, and fills the cache only if no row of the group was
//!   under way when it took the ticket and none has begun since. What it read is then exactly what the engine has.
//!
//! - Forgetting a key ([`crate::Store::forget`] deletes rows from the engine) begins and ends like a row, but begins
//!   only while no row of the group is under way ([`RowCache::begin_alone`]), so that every row it deletes is finished;
//!   its end removes the entry ([`RowCache::remove`]). A reader that may have read the deleted rows took its ticket
//!   before the end, so while the forgetting was under way or before it had begun: its fill is refused. A row that is
//!   finished in between goes into the old entry, which is then removed with it. A deleted row that comes once more
//!   is not above the mark, so it makes no entry.
//!
//! - Sweeping a key ([`crate::Store::sweep`] puts a tombstone of the same version in the place of an expired row) goes
//!   the way of forgetting, but the entry stays and is swept as well. What a reader was shown before and after is the same to
//!   it, an expired key. A row that is delivered once more may make the engine hold it unswept while the entry is swept, or
//!   the other way round, until it is swept again: no reader can tell.
//!
//! - The cache also knows which keys the engine may have rows of ([`presence`]). A row enters its key there when it
//!   begins, before it is written, so a key that is not there has no row that anybody can have seen: a reader that misses
//!   is told at once ([`Lookup::Absent`]). The first row of a key, of whatever cell, is all that the engine has of it, and
//!   makes an entry if no other row of the group was under way when it began nor has begun since.
//!
//! So an entry always holds every finished row of its key, and a key with a row under way that a reader may already
//! have seen in the engine never gains an entry without that row: what readers see does not go back.
//!
//! Eviction is CLOCK per stripe, by bytes.

mod elements;
mod entry;
mod group;
mod loading;
mod presence;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use hashbrown::HashTable;
use hashbrown::hash_table::Entry as TableEntry;
use parking_lot::{Mutex, MutexGuard};

use self::entry::{Entry, encode_row, merge_into, put_entry_key};
use self::group::{GROUPS_PER_STRIPE, Group, GroupAt, STRIPES};
use self::loading::Loading;
use self::presence::Presence;
use crate::census::Change;
use crate::counted::Counted;
use crate::elements::Kind;
use crate::key::KeyRef;
use crate::record::{Collection, Life, Record, RecordBuilder};
use crate::row::{Cell, Row};
use crate::version::Version;

/// What an entry costs beside its bytes: the table's bucket at its usual load, and the allocation's header.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// An entry may take up this share of a stripe's budget.
const ENTRY_SHARE_MAX: usize = 8;
/// Elements of collections may take as much as everything else together.
const ELEMENTS_SHARE: usize = 1;
/// This share of the cache's bytes is for knowing which keys there are.
const PRESENCE_SHARE: usize = 32;

/// How many keys are touched at a time: about as many looks as a processor has under way at once.
pub const TOUCHED_MAX: usize = 16;

/// The newest record per key, in bounded memory.
pub(crate) struct RowCache {
    stripes: Box<[Mutex<Stripe>]>,
    /// By group of stripe.
    groups: Box<[Group]>,
    presence: Presence,
    absent: AtomicU64,
    /// Bytes of elements, in all stripes.
    elements: AtomicUsize,
    elements_max: usize,
    loading: Loading,
    /// Whether anything is being loaded.
    is_loading: AtomicBool,
}

/// What is known of a row that has begun.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Begun {
    /// The row is the first of its key.
    is_first: bool,
    /// This many rows of the group had begun then, if all others of them were done.
    alone_at: Option<u64>,
}

/// What a look into the cache gives.
#[derive(Debug)]
pub(crate) enum Lookup {
    /// The key's record.
    Hit(Record),
    /// The engine has no row of the key.
    Absent,
    /// Read the engine, then offer the result with this ticket.
    Miss(MissTicket),
}

/// The state of a key's group before the engine was read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MissTicket {
    /// Rows begun, if all were done.
    quiet_at: Option<u64>,
}

struct Stripe {
    table: HashTable<Entry>,
    bytes: usize,
    bytes_max: usize,
    /// Bytes of elements, which count by themselves: one key may have more than a stripe should.
    elements: usize,
    /// The bucket that eviction looks at next.
    hand: usize,
    hits: u64,
    misses: u64,
}

#[expect(clippy::indexing_slicing, reason = "GroupAt stays below the fixed numbers of stripes and groups")]
impl RowCache {
    /// A cache of about `bytes_max` bytes, for a store whose rows are all at or before `mark`.
    pub(crate) fn new(bytes_max: usize, mark: Version) -> RowCache {
        let stripe = || {
            Mutex::new(Stripe {
                table: HashTable::new(),
                bytes: 0,
                bytes_max: bytes_max / STRIPES,
                elements: 0,
                hand: 0,
                hits: 0,
                misses: 0,
            })
        };
        RowCache {
            stripes: std::iter::repeat_with(stripe).take(STRIPES).collect(),
            groups: std::iter::repeat_with(|| Group::new(mark)).take(STRIPES * GROUPS_PER_STRIPE).collect(),
            presence: Presence::new(bytes_max / PRESENCE_SHARE),
            absent: AtomicU64::default(),
            elements: AtomicUsize::default(),
            elements_max: bytes_max * ELEMENTS_SHARE,
            loading: Loading::default(),
            is_loading: AtomicBool::default(),
        }
    }

    /// Looks `key` up.
    pub(crate) fn get(&self, key: KeyRef<'_>) -> Lookup {
        self.get_hashed(key, key.hash64())
    }

    fn get_hashed(&self, key: KeyRef<'_>, hash: u64) -> Lookup {
        let place = GroupAt::of(hash);
        let mut stripe = self.stripes[place.stripe].lock();
        if let Some(entry) = stripe.table.find_mut(hash, |entry| entry.is_of(key)) {
            entry.visited = true;
            let record = entry.record();
            stripe.hits += 1;
            return Lookup::Hit(record);
        }
        if !self.presence.may_have(hash) {
            self.absent.fetch_add(1, Ordering::Relaxed);
            return Lookup::Absent;
        }
        stripe.misses += 1;
        let group = &self.groups[place.group];
        let begun = group.begun.load(Ordering::SeqCst);
        Lookup::Miss(MissTicket { quiet_at: (begun == group.done.load(Ordering::SeqCst)).then_some(begun) })
    }

    /// Looks the entries of up to [`TOUCHED_MAX`] keys, by their hashes, up for nothing but to have them in the processor's
    /// cache: looks one after the other each wait for memory three times, these wait together. That takes their locks all at
    /// once before the first look, since a processor reads nothing ahead across the taking of a lock; those that are not free
    /// are left out, so nobody waits for anybody.
    pub(crate) fn touch(&self, hashes: impl Iterator<Item = u64> + Clone) {
        let mut stripes = [const { None }; TOUCHED_MAX];
        for (stripe, hash) in stripes.iter_mut().zip(hashes.clone()) {
            *stripe = self.stripes[GroupAt::of(hash).stripe].try_lock();
        }
        let mut entries = [const { None }; TOUCHED_MAX];
        for ((entry, stripe), hash) in entries.iter_mut().zip(&stripes).zip(hashes.clone()) {
            let stripe: Option<&MutexGuard<'_, Stripe>> = stripe.as_ref();
            *entry = stripe.and_then(|stripe| stripe.table.find(hash, |entry| entry.hash == hash));
        }
        let byte = |bytes: &[u8], at| usize::from(bytes.get(at).copied().unwrap_or(0));
        let touch = |Entry { bytes, collection, .. }: &Entry| {
            let counts = Arc::strong_count(bytes) ^ collection.as_ref().map_or(0, Arc::strong_count);
            counts ^ byte(bytes, bytes.len() / 2) ^ byte(bytes, bytes.len().wrapping_sub(1))
        };
        let touched = entries.iter().zip(hashes).fold(0, |sum, (entry, hash)| {
            // Of a key without an entry it will be asked whether it is there at all.
            sum ^ entry.map_or_else(|| usize::from(self.presence.has(hash)), touch)
        });
        std::hint::black_box(touched);
    }

    /// Offers what the engine holds of `key`, read after `ticket` was taken, and gives what a reader may be shown.
    ///
    /// That is the entry's record if another reader has filled it meanwhile: the engine's may already have a row
    /// under way that the entry lacks, and the next reader will be shown the entry.
    pub(crate) fn fill(&self, key: KeyRef<'_>, ticket: MissTicket, record: Record) -> Record {
        self.fill_hashed(key, key.hash64(), ticket, record)
    }

    fn fill_hashed(&self, key: KeyRef<'_>, hash: u64, ticket: MissTicket, record: Record) -> Record {
        let place = GroupAt::of(hash);
        let mut stripe = self.stripes[place.stripe].lock();
        if let Some(entry) = stripe.table.find(hash, |entry| entry.is_of(key)) {
            return entry.record();
        }
        let begun = self.groups[place.group].begun.load(Ordering::SeqCst);
        if ticket.quiet_at != Some(begun) || !stripe.has_room_for(key, record.head().len()) {
            return record;
        }
        let mut bytes = Vec::with_capacity(1 + key.key.len() + record.head().len());
        put_entry_key(&mut bytes, key);
        bytes.extend_from_slice(record.head());
        self.counting_elements(&mut stripe, |stripe| {
            stripe.insert_absent(hash, key, &bytes, record.collection().cloned());
        });
        record
    }

    /// A row of a key with `hash` is about to be written to the engine. `is_known` as [`RowCache::knows`] said.
    pub(crate) fn begin(&self, hash: u64, is_known: bool) -> Begun {
        let group = &self.groups[GroupAt::of(hash).group];
        let at = group.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let is_alone = group.done.load(Ordering::SeqCst) + 1 == at;
        let is_first = !is_known && !self.presence.insert(hash) && self.presence.is_complete();
        Begun { is_first, alone_at: is_alone.then_some(at) }
    }

    /// Whether a key with `hash` has had a row already, for [`RowCache::begin`]. To be asked for all rows of a batch before
    /// the first begins: looks that nothing comes between wait for memory together.
    pub(crate) fn knows(&self, hash: u64) -> bool {
        // What `begin` will change comes along.
        std::hint::black_box(self.groups[GroupAt::of(hash).group].begun.load(Ordering::Relaxed));
        self.presence.has(hash)
    }

    /// `row`, which was `begun`, has been written to the engine. `scratch` is working memory. Answers what that has made of its
    /// key, as `counted`, if it has made a difference to how long it lives or that is not known.
    pub(crate) fn finish(
        &self,
        hash: u64,
        begun: Begun,
        row: &Row<'_>,
        counted: &Counted,
        scratch: &mut Vec<u8>,
    ) -> Option<Change> {
        let place = GroupAt::of(hash);
        let group = &self.groups[place.group];
        let mut stripe = self.stripes[place.stripe].lock();
        self.note_loaded(hash, row);
        let done = group.done.fetch_add(1, Ordering::SeqCst) + 1;
        let is_above_mark = group.raise_mark(row.version);
        let all = group.begun.load(Ordering::SeqCst);
        let newest = is_above_mark && all == done && row.cell == Cell::Register;
        let is_whole = newest || begun.is_first && begun.alone_at == Some(all);
        let merge = |stripe: &mut Stripe| stripe.merge(hash, row, is_whole, counted, scratch);
        let change = self.counting_elements(&mut stripe, merge);
        if self.is_loading.load(Ordering::Relaxed) {
            self.enter_loaded(&mut stripe, &place);
        }
        let change = change.unwrap_or_else(|| Change {
            before: begun.is_first.then_some(Life::NONE),
            after: Life::of_row(row, counted.horizon(row.key.db)),
        });
        (change.before != Some(change.after)).then_some(change)
    }

    /// As [`RowCache::finish`], of a register row that is too long to be kept: its key has no entry then.
    pub(crate) fn finish_long(
        &self,
        hash: u64,
        begun: Begun,
        row: &Row<'_>,
        horizon: Version,
    ) -> Option<Change> {
        let place = GroupAt::of(hash);
        let mut stripe = self.stripes[place.stripe].lock();
        self.note_loaded(hash, row);
        let group = &self.groups[place.group];
        group.raise_mark(row.version);
        group.done.fetch_add(1, Ordering::SeqCst);
        self.counting_elements(&mut stripe, |stripe| stripe.remove(hash, row.key));
        // What it was before is seldom worth knowing: groups with long strings have few keys to be counted anew.
        Some(Change { before: begun.is_first.then_some(Life::NONE), after: Life::of_row(row, horizon) })
    }

    /// `row` is finished: who loads its key must hear of it.
    fn note_loaded(&self, hash: u64, row: &Row<'_>) {
        if self.is_loading.load(Ordering::Relaxed) {
            self.loading.finished(hash, row);
        }
    }

    /// A row of a key with `hash` that was begun is not written.
    pub(crate) fn abandon(&self, hash: u64) {
        let place = GroupAt::of(hash);
        let _stripe = self.stripes[place.stripe].lock();
        self.groups[place.group].done.fetch_add(1, Ordering::SeqCst);
    }

    /// Enters a key with `hash` that the engine has rows of.
    pub(crate) fn learn(&self, hash: u64) {
        self.presence.insert(hash);
    }

    /// Says whether every key of the engine was entered.
    pub(crate) fn set_all_learnt(&self, are_all: bool) {
        self.presence.set_complete(are_all);
    }

    /// Whether every key of the engine was entered.
    pub(crate) fn are_all_learnt(&self) -> bool {
        self.presence.is_complete()
    }

    /// How many keys are worth entering.
    pub(crate) fn learnt_max(&self) -> usize {
        self.presence.keys_max()
    }

    /// Where keys with `hash` are counted: keys of one place wait for each other in [`RowCache::begin_alone`].
    pub(crate) fn place(&self, hash: u64) -> usize {
        GroupAt::of(hash).group
    }

    /// As [`RowCache::begin`], for rows to be deleted. `false`, and nothing has begun, while a row of the group is under
    /// way.
    pub(crate) fn begin_alone(&self, hash: u64) -> bool {
        let place = GroupAt::of(hash);
        let _stripe = self.stripes[place.stripe].lock();
        let Group { begun, done, .. } = &self.groups[place.group];
        let done = done.load(Ordering::SeqCst);
        begun.compare_exchange(done, done + 1, Ordering::SeqCst, Ordering::SeqCst).is_ok()
    }

    /// A register row, whose key was begun as one row, is `swept` in the engine: so it is in the entry, unless that has a newer
    /// one. Answers whether it was the newest as far as is known.
    pub(crate) fn sweep(&self, hash: u64, swept: &Row<'_>) -> bool {
        let place = GroupAt::of(hash);
        let mut stripe = self.stripes[place.stripe].lock();
        self.cancel_loading(hash);
        self.groups[place.group].done.fetch_add(1, Ordering::SeqCst);
        self.counting_elements(&mut stripe, |stripe| stripe.sweep(hash, swept))
    }

    /// Rows of `key`, which was begun as one row, have been deleted from the engine: removes its entry.
    pub(crate) fn remove(&self, hash: u64, key: KeyRef<'_>) {
        let place = GroupAt::of(hash);
        let mut stripe = self.stripes[place.stripe].lock();
        self.cancel_loading(hash);
        self.groups[place.group].done.fetch_add(1, Ordering::SeqCst);
        self.counting_elements(&mut stripe, |stripe| stripe.remove(hash, key));
    }

    /// How many bytes a collection may take that is worth being loaded: it has some room to grow then.
    pub(crate) fn loaded_bytes_max(&self) -> usize {
        self.elements_max / 4 * 3
    }

    /// Keeps count of the elements of all stripes while `work` changes one. If there are too many, those that were not looked at of late go.
    fn counting_elements<R>(&self, stripe: &mut Stripe, work: impl FnOnce(&mut Stripe) -> R) -> R {
        let before = stripe.elements;
        let result = work(stripe);
        if before == 0 && stripe.elements == 0 {
            return result;
        }
        let all = self.elements.fetch_add(stripe.elements.wrapping_sub(before), Ordering::Relaxed);
        let all = all.wrapping_add(stripe.elements.wrapping_sub(before));
        if all > self.elements_max && stripe.elements > self.elements_max / STRIPES {
            let before = stripe.elements;
            stripe.shed_elements();
            self.elements.fetch_sub(before - stripe.elements, Ordering::Relaxed);
        }
        result
    }

    /// Hits, keys known to be absent, misses, entries and bytes.
    pub(crate) fn counts(&self) -> [u64; 5] {
        let absent = self.absent.load(Ordering::Relaxed);
        self.stripes.iter().fold([0, absent, 0, 0, 0], |[hits, absent, misses, entries, bytes], stripe| {
            let stripe = stripe.lock();
            [
                hits + stripe.hits,
                absent,
                misses + stripe.misses,
                entries + stripe.table.len() as u64,
                bytes + stripe.bytes as u64,
            ]
        })
    }
}

impl Stripe {
    /// Takes `row` into the key's entry; makes one if there is none and the row is all that counts of its key. Answers what
    /// became of an entry that was there.
    fn merge(
        &mut self,
        hash: u64,
        row: &Row<'_>,
        is_whole: bool,
        counted: &Counted,
        scratch: &mut Vec<u8>,
    ) -> Option<Change> {
        scratch.clear();
        let Some(entry) = self.table.find_mut(hash, |entry| entry.is_of(row.key)) else {
            if is_whole && self.has_room_for(row.key, row.bytes()) {
                put_entry_key(scratch, row.key);
                let mut builder = RecordBuilder::default();
                builder.add(row);
                builder.encode_into(scratch);
                let collection = builder.elements().map(|elements| Arc::new(Collection::from(elements)));
                self.insert_absent(hash, row.key, scratch, collection);
            }
            return None;
        };
        if matches!(row.cell, Cell::Patch | Cell::Element { .. }) {
            let before = entry.elements_bytes();
            let change = elements::merge(entry, row, counted);
            let after = entry.elements_bytes();
            self.elements = self.elements - before + after;
            // One that outgrows the whole cache goes, however busy it is, if its elements can be read by name. Should a command need
            // all of it, it is loaded beyond this bound, and stays while it is used.
            let kind = || entry.collection.as_ref().and_then(|collection| collection.elements().kind());
            if (before..after).contains(&(self.bytes_max * STRIPES * ELEMENTS_SHARE))
                && matches!(kind(), Some(Kind::Hash | Kind::Set | Kind::SortedSet))
            {
                self.remove(hash, row.key);
            }
            return Some(change);
        }
        let before = entry.elements_bytes();
        let old = entry.weight();
        let Some(change) = merge_into(entry, row, counted, scratch) else { return Some(Change::NONE) };
        let new = scratch.len() + ENTRY_OVERHEAD_BYTES;
        if new > self.bytes_max / ENTRY_SHARE_MAX {
            self.remove(hash, row.key);
            return Some(change);
        }
        match Arc::get_mut(&mut entry.bytes) {
            Some(bytes) if bytes.len() == scratch.len() => bytes.copy_from_slice(scratch),
            _ => entry.bytes = Arc::from(scratch.as_slice()),
        }
        if let Some(collection) = &entry.collection {
            // What is no newer than the register is void.
            let above = collection.elements().above(entry.record_base());
            entry.collection = (!above.is_empty()).then(|| Arc::new(Collection::from(above)));
            self.elements = self.elements - before + entry.elements_bytes();
        }
        self.bytes = self.bytes - old + new;
        self.evict();
        Some(change)
    }

    fn has_room_for(&self, key: KeyRef<'_>, record_bytes: usize) -> bool {
        1 + key.key.len() + record_bytes + ENTRY_OVERHEAD_BYTES <= self.bytes_max / ENTRY_SHARE_MAX
    }

    /// Adds an entry of `bytes`, unless the key has one.
    fn insert_absent(
        &mut self,
        hash: u64,
        key: KeyRef<'_>,
        bytes: &[u8],
        collection: Option<Arc<Collection>>,
    ) {
        let weight = bytes.len() + ENTRY_OVERHEAD_BYTES;
        let Ok(start) = u32::try_from(1 + key.key.len()) else { return };
        if let TableEntry::Vacant(vacant) =
            self.table.entry(hash, |entry| entry.is_of(key), |entry| entry.hash)
        {
            let entry = Entry { hash, bytes: Arc::from(bytes), start, visited: false, collection };
            self.elements += entry.elements_bytes();
            vacant.insert(entry);
            self.bytes += weight;
            self.evict();
        }
    }

    fn remove(&mut self, hash: u64, key: KeyRef<'_>) {
        if let Ok(occupied) = self.table.find_entry(hash, |entry| entry.is_of(key)) {
            let (entry, _) = occupied.remove();
            self.bytes -= entry.weight();
            self.elements -= entry.elements_bytes();
        }
    }

    /// Removes entries with elements that were not looked up since the last time.
    fn shed_elements(&mut self) {
        let (mut bytes, mut elements) = (0, 0);
        self.table.retain(|entry| {
            let stays = entry.collection.is_none() || std::mem::take(&mut entry.visited);
            if !stays {
                (bytes, elements) = (bytes + entry.weight(), elements + entry.elements_bytes());
            }
            stays
        });
        (self.bytes, self.elements) = (self.bytes - bytes, self.elements - elements);
    }

    fn sweep(&mut self, hash: u64, swept: &Row<'_>) -> bool {
        let Some(entry) = self.table.find_mut(hash, |entry| entry.is_of(swept.key)) else { return true };
        let record = entry.record();
        if record.base() != swept.version {
            return false;
        }
        if !record.is_plain() {
            self.remove(hash, swept.key);
            return true;
        }
        let old = entry.weight();
        let mut bytes = Vec::new();
        put_entry_key(&mut bytes, swept.key);
        encode_row(swept, &mut bytes);
        entry.bytes = Arc::from(bytes);
        self.bytes = self.bytes - old + entry.weight();
        true
    }

    /// Removes entries that were not looked up since the hand last passed, until the rest fits.
    fn evict(&mut self) {
        while self.bytes > self.bytes_max {
            self.hand = if self.hand + 1 < self.table.num_buckets() { self.hand + 1 } else { 0 };
            match self.table.get_bucket_mut(self.hand) {
                Some(entry) if entry.visited => entry.visited = false,
                Some(entry) => {
                    self.bytes -= entry.weight();
                    self.elements -= entry.elements_bytes();
                    if let Ok(occupied) = self.table.get_bucket_entry(self.hand) {
                        occupied.remove();
                    }
                }
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
