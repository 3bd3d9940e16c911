//! A command's view of one key: the key's contents, with the command's uncommitted changes applied.
//!
//! Each element of a collection is identified by an [`ElementId`], which consists of the element's kind and a
//! 128-bit number (`raw`). For a hash field, or a member of a set or sorted set, that number is a hash of the
//! name. For a list element or a stream entry, it determines the element's place in the order.

mod batches;
mod fields;
mod increments;
mod overlay;
mod ranges;

use std::collections::BTreeMap;

use gyre_storage::hyperloglog::HyperLogLog;
use gyre_storage::{
    BulkChange, Element, ElementId, ElementKind, ElementScan, Elements, Hlc, LIST_MIDDLE, Patch, Record,
    SHARED_RANK, SpillSpace, StreamTrim, UnixMillis, Version, outer_position,
};

use crate::error::CommandError;
use crate::range_reply::RangeReply;
use crate::score;
use overlay::Overlay;

/// The version of uncommitted changes. It is newer than any stored version, so a command reads its own
/// writes.
const UNCOMMITTED: Version = Version { hlc: Hlc(u64::MAX), node: u64::MAX };

/// A list is ordered by element ID. The upper 64 bits of an ID are the element's *position*. If the element
/// was added by a push, the lower 64 bits are the [actor ID](actor) of the node that pushed it. A push
/// derives the position from the current time in milliseconds, shifted left by this many bits, which leaves
/// room for 2^16 pushes per millisecond.
const LIST_ID_TIME_SHIFT: u32 = 16;
/// An element is inserted between two list elements only if their IDs differ by at least this much. In a
/// smaller gap, two nodes that insert concurrently might choose the same ID.
const ID_GAP_MIN: u128 = 1 << 32;
/// [`KeyView::random_element`] first draws from the key's original elements, and tries again if the drawn
/// element has been removed. After this many attempts, it draws from a copy of the elements with the changes
/// applied. That copy is the last resort because it is expensive to build.
const RANDOM_ATTEMPTS_MAX: usize = 8;

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    Left,
    Right,
}

impl End {
    /// Of two list positions, returns the one that is farther toward this end.
    fn farther(self, one: u64, other: u64) -> u64 {
        if self == End::Right { one.max(other) } else { one.min(other) }
    }
}

/// The bit position of the primary rank in an actor ID. The documentation of [`actor`] defines *primary rank*
/// and *actor ID*.
const ACTOR_RANK_SHIFT: u32 = 60;

/// Builds an *actor ID*, which identifies a node as the author of changes to a collection. The top four bits
/// of the ID are `primary_rank`, the next 16 are left for [`with_datacenter`], and the rest are those of `writer_id`.
///
/// `writer_id` is a random number that identifies the node's writes. The node changes it on every start, and
/// after a write with an unknown outcome. `primary_rank` is the node's position in the key's preference list
/// (0 for the first replica). Two nodes that act as the key's primary concurrently have different ranks.
pub fn actor(writer_id: u64, primary_rank: usize) -> u64 {
    let primary_rank = u64::try_from(primary_rank).unwrap_or(u64::MAX).min(SHARED_RANK.into());
    writer_id & ((1 << ACTOR_DATACENTER_SHIFT) - 1) | primary_rank << ACTOR_RANK_SHIFT
}

const ACTOR_DATACENTER_SHIFT: u32 = ACTOR_RANK_SHIFT - u16::BITS;

/// Marks `actor` as writing in the datacenter with the nonzero `tag`, concurrently with other datacenters.
pub fn with_datacenter(actor: u64, tag: u16) -> u64 {
    actor | u64::from(tag) << ACTOR_DATACENTER_SHIFT
}

/// The tag from [`with_datacenter`]; `None` in a cluster with one datacenter.
pub fn datacenter_of(actor: u64) -> Option<u16> {
    u16::try_from(actor >> ACTOR_DATACENTER_SHIFT & 0xffff).ok().filter(|tag| *tag != 0)
}

/// The environment of a command: its inputs other than the key and the arguments.
#[derive(Clone, Copy, Debug)]
pub struct CommandEnv {
    pub now: UnixMillis,
    /// The actor ID of the node that runs the command, from [`actor`]. If two nodes add elements to a list or
    /// stream concurrently, their actor IDs ensure that the elements get different IDs.
    pub actor: u64,
    /// The seed of the command's random numbers.
    pub random_seed: u64,
}

/// The contents of one key, and a command's uncommitted changes to them. Commands both read and write the key
/// through this view.
#[derive(Clone, Debug)]
pub struct KeyView {
    elements: Overlay,
    /// The key's record if the key holds a string, and `None` otherwise.
    string: Option<Record>,
    env: CommandEnv,
    /// The key's expiry time before any change.
    original_expiry: Option<UnixMillis>,
    /// The new expiry, if it was changed. `Some(None)` means that the expiry was removed.
    new_expiry: Option<Option<UnixMillis>>,
    /// See [`KeyView::touch`].
    is_touched: bool,
    /// Numbers the hash fields that this view adds.
    added_field_count: u16,
    /// Whether a [long reply](RangeReply) fails with [`CommandError::LongReply`], and is kept in `long_reply`.
    pub(crate) defers_long_reply: bool,
    pub(crate) long_reply: Option<Box<RangeReply>>,
    /// Set if the command may take long. See [`KeyView::offloaded`].
    spill_space: Option<SpillSpace>,
    /// The elements that an offloaded command has changed in bulk. Only [`KeyView::len`] reflects that.
    pub(crate) bulk_change: Option<Box<(BulkChange, ElementScan)>>,
}

impl KeyView {
    /// Creates a view without changes. `elements` are the key's current elements, and `string` is the
    /// key's record if the key holds a string.
    pub fn new(elements: Elements, string: Option<Record>, env: CommandEnv) -> KeyView {
        let (original_expiry, elements) = (elements.expiry(), Overlay::new(elements));
        KeyView {
            elements,
            string,
            env,
            original_expiry,
            new_expiry: None,
            is_touched: false,
            added_field_count: 0,
            defers_long_reply: false,
            long_reply: None,
            spill_space: None,
            bulk_change: None,
        }
    }

    /// Converts the changes to a [`Patch`], which is replicated as a unit and stored atomically. The patch is
    /// empty if nothing changed.
    pub fn into_patch(mut self) -> Patch {
        self.remove_obsolete_totals();
        let (mut patch, mut watermarks) = (Patch::default(), BTreeMap::new());
        let stream_watermarks = self.stream_watermarks();
        for (id, element) in self.elements.changed() {
            // A trim watermark removes all elements up to a position, so that they need no individual
            // tombstones. Only the actor that pushed a list element may remove it with a watermark.
            let was_pushed_by_this_actor = id.kind == ElementKind::List && id.halves().1 == self.env.actor;
            if let Some(element) = element {
                patch.put_element(element);
            } else if stream_watermarks.iter().any(|watermark| watermark.covers(id)) {
                // This removal needs no tombstone, because a stream trim watermark (added below) covers it.
            } else if was_pushed_by_this_actor
                && let Some((watermark_id, position)) = self.elements.trim_watermark_for(id)
            {
                watermarks
                    .entry(watermark_id)
                    .and_modify(|previous| *previous = outer_position(*previous, position))
                    .or_insert(position);
                if outer_position(position, id.halves().0) != position {
                    patch.delete(id);
                }
            } else {
                patch.delete(id);
            }
        }
        watermarks.into_iter().for_each(|(watermark_id, position)| patch.trim_list(watermark_id, position));
        if let Some(expires_at) = self.new_expiry {
            patch.set_expiry(expires_at);
        }
        stream_watermarks.iter().for_each(|watermark| patch.trim_stream(watermark));
        if self.is_touched && patch.is_empty() {
            patch.delete(ElementId::UNUSED);
        }
        patch
    }

    /// Makes an existing key count as written for `WATCH`, even if nothing changes. No element is rewritten,
    /// because that could undo a concurrent deletion of the element.
    pub fn touch(&mut self) {
        self.is_touched |= !self.is_absent();
    }

    /// The new trim watermarks that can replace a stream's tombstones. There are none unless this view
    /// has removed entries or metadata from the stream.
    fn stream_watermarks(&self) -> Vec<StreamTrim> {
        let has_removals = |kind: &ElementKind| {
            let mut changed = self.elements.changed();
            changed.any(|(id, element)| id.kind == *kind && element.is_none())
        };
        let kinds = [ElementKind::StreamEntry, ElementKind::Stream].into_iter().filter(has_removals);
        kinds
            .filter_map(|kind| self.elements.with_changes().plan_stream_trim(kind, self.primary_rank()))
            .collect()
    }

    /// The actor ID under which the changes are made. See [`actor`].
    pub(crate) fn actor(&self) -> u64 {
        self.env.actor
    }

    /// The primary rank of the node that runs the command. See [`actor`].
    pub fn primary_rank(&self) -> u8 {
        u8::try_from(self.env.actor >> ACTOR_RANK_SHIFT).unwrap_or(SHARED_RANK)
    }

    /// Whether the key holds no collection: it either holds a string or does not exist.
    pub fn has_no_collection(&self) -> bool {
        self.elements.kind().is_none()
    }

    /// Whether the key holds a string.
    pub fn is_string(&self) -> bool {
        // An earlier command on the same view may have created a HyperLogLog, which is stored as an
        // element of kind `Sketch`, but which clients see as a string.
        self.string.is_some() || self.elements.len(ElementKind::Sketch) > 0
    }

    /// Whether the key does not exist.
    pub fn is_absent(&self) -> bool {
        !self.is_string() && self.has_no_collection()
    }

    /// Sets the key's expiry, or removes it with `None`.
    pub fn expire(&mut self, expires_at: Option<UnixMillis>) {
        self.new_expiry = Some(expires_at);
    }

    /// Must be called after each command. If the command has removed the key's last element, the key no
    /// longer exists. This method then clears the key's expiry, so that the old expiry does not apply to what
    /// later commands write to the key.
    pub fn finish_command(&mut self) {
        if self.is_absent() && self.new_expiry.unwrap_or(self.original_expiry).is_some() {
            self.new_expiry = Some(None);
        }
    }

    /// The time at which the command runs.
    pub fn now(&self) -> UnixMillis {
        self.env.now
    }

    /// The next pseudorandom number that is less than `bound`. `bound` must not be 0.
    pub fn random_below(&mut self, bound: usize) -> usize {
        // This is the SplitMix64 generator (Steele, Lea and Flood, 2014).
        self.env.random_seed = self.env.random_seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.env.random_seed;
        bits = (bits ^ bits >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        let bits = u128::from(bits ^ bits >> 31);
        usize::try_from((bits * bound as u128) >> 64).unwrap_or_default()
    }

    /// Fails with `WRONGTYPE` unless the key is of `kind` or does not exist.
    pub fn check_kind(&self, kind: ElementKind) -> Result<(), CommandError> {
        let is_wrong_type =
            self.is_string() || self.elements.kind().is_some_and(|existing_kind| existing_kind != kind);
        if is_wrong_type { Err(CommandError::WRONG_TYPE) } else { Ok(()) }
    }

    /// The key's HyperLogLog, or `None` if the key does not exist. Each actor stores its additions in a
    /// separate HyperLogLog, its *sketch*. The result combines all sketches, including this actor's
    /// uncommitted one.
    ///
    /// # Errors
    /// Fails if the key holds something other than a valid HyperLogLog.
    pub fn sketch(&self) -> Result<Option<HyperLogLog>, CommandError> {
        if !self.has_no_collection() {
            return Err(CommandError::WRONG_TYPE);
        }
        // The string value of the record includes the committed sketches of all actors.
        let string = self.string.as_ref().and_then(|record| record.text_to_parse(self.now()));
        let own_sketch = self
            .get_by_id(ElementId::sketch(self.env.actor))
            .and_then(|own_sketch| HyperLogLog::parse(own_sketch.value()).ok());
        let mut merged = string.map(|string| HyperLogLog::parse(&string)).transpose()?;
        match (&mut merged, own_sketch) {
            (Some(merged), Some(own_sketch)) => {
                merged.merge(&own_sketch);
            }
            (None, own_sketch) => merged = own_sketch,
            _ => {}
        }
        Ok(merged)
    }

    /// Updates the key's HyperLogLog by calling `add`, which must modify the HyperLogLog that it is given and
    /// return whether anything changed. Only this actor's sketch is written. Returns whether the key's
    /// HyperLogLog was changed or created.
    pub fn add_to_sketch(&mut self, add: impl Fn(&mut HyperLogLog) -> bool) -> Result<bool, CommandError> {
        let combined_sketch = self.sketch()?;
        let key_exists = combined_sketch.is_some();
        let is_changed = add(&mut combined_sketch.unwrap_or_default()) || !key_exists;
        if is_changed {
            let id = ElementId::sketch(self.env.actor);
            let own_sketch =
                self.elements.get(id).and_then(|own_sketch| HyperLogLog::parse(own_sketch.value()).ok());
            let own_sketch_existed = own_sketch.is_some();
            let mut own_sketch = own_sketch.unwrap_or_default();
            add(&mut own_sketch);
            self.elements.put(
                id,
                Some(Element::new(id, UNCOMMITTED, b"", &own_sketch.into_compact_bytes())),
                own_sketch_existed,
            );
        }
        Ok(is_changed)
    }

    /// Whether the view changes a HyperLogLog.
    pub fn has_changed_sketch(&self) -> bool {
        self.elements.changed().any(|(id, _)| id.kind == ElementKind::Sketch)
    }

    /// Number of elements of `kind`.
    pub fn len(&self, kind: ElementKind) -> usize {
        self.elements.len(kind)
    }

    /// Iterates over the elements of `kind` in the order of their IDs, starting at `index`. For list elements
    /// and stream entries, that is the order that clients see. For other collections, it is arbitrary but
    /// stable. For a range that may be long, use [`KeyView::scan`].
    pub fn iter(&self, kind: ElementKind, index: usize) -> impl Iterator<Item = &Element> + Clone {
        self.elements.with_changes().iter(kind, index)
    }

    /// The field or member named `name`.
    pub fn get(&self, kind: ElementKind, name: &[u8]) -> Option<&Element> {
        self.get_by_id(ElementId::from_name(kind, name))
    }

    /// The element with ID `id`.
    pub fn get_by_id(&self, id: ElementId) -> Option<&Element> {
        self.elements.get(id)
    }

    /// Whether the key had a row for `id` before any change: the element, its tombstone, or a trim watermark.
    pub(crate) fn has_stored_row(&self, id: ElementId) -> bool {
        let stored = self.elements.original();
        stored.version_of(id).is_some() || stored.is_below_watermark(id)
    }

    /// The key's elements, with the changes applied.
    pub(crate) fn elements(&self) -> &Elements {
        self.elements.with_changes()
    }

    /// Number of elements of the same kind as `id` that have a lower ID. This is the index that `id` has, or
    /// would have, in [`KeyView::iter`].
    pub fn index_of(&self, id: ElementId) -> usize {
        self.elements.with_changes().rank_of(id)
    }

    /// Sets a field's value, or adds a member (with an empty `value`). Returns whether the field or member is
    /// new.
    pub fn put(&mut self, kind: ElementKind, name: &[u8], value: &[u8]) -> bool {
        let id = ElementId::from_name(kind, name);
        let existed = self.elements.get(id).is_some();
        self.elements.put(id, Some(Element::new(id, UNCOMMITTED, name, value)), existed);
        !existed
    }

    /// Adds a member with an empty value, unless a member named `name` already exists. Returns whether it was
    /// added.
    pub fn add(&mut self, kind: ElementKind, name: &[u8]) -> bool {
        let id = ElementId::from_name(kind, name);
        let is_new = self.elements.get(id).is_none();
        if is_new {
            self.elements.put(id, Some(Element::new(id, UNCOMMITTED, name, b"")), false);
        }
        is_new
    }

    /// Sets the name and value of the element with ID `id`.
    pub fn put_by_id(&mut self, id: ElementId, name: &[u8], value: &[u8]) {
        let existed = self.elements.get(id).is_some();
        self.elements.put(id, Some(Element::new(id, UNCOMMITTED, name, value)), existed);
    }

    /// Adds an element that the underlying [summary](Record::is_summary) counts but does not contain, so that
    /// [`KeyView::get_by_id`] finds it. The element has no name, so the view must not be iterated or
    /// committed afterward.
    pub(crate) fn add_probed(&mut self, id: ElementId, value: &[u8]) {
        self.elements.put(id, Some(Element::new(id, UNCOMMITTED, b"", value)), true);
    }

    /// Removes the field or member named `name`. Returns whether it existed.
    pub fn remove(&mut self, kind: ElementKind, name: &[u8]) -> bool {
        self.remove_by_id(ElementId::from_name(kind, name))
    }

    /// Removes the element with ID `id`. Returns whether it existed.
    pub fn remove_by_id(&mut self, id: ElementId) -> bool {
        let existed = self.with_element(id, |_| ()).is_some();
        if existed {
            self.elements.put(id, None, true);
        }
        existed
    }

    /// Removes the elements with the IDs `ids`.
    pub fn remove_all(&mut self, ids: impl IntoIterator<Item = ElementId>) {
        for id in ids {
            self.remove_by_id(id);
        }
    }

    /// Removes and returns up to `count` elements from one end of a list or sorted set, outermost first. The
    /// left end of a sorted set has the lowest scores.
    pub fn pop(&mut self, kind: ElementKind, end: End, count: usize) -> Vec<Element> {
        let mut popped = Vec::new();
        while popped.len() < count
            && let Some(element) = self.elements.outermost(kind, end).cloned()
        {
            self.elements.put(element.id, None, true);
            popped.push(element);
        }
        popped
    }

    /// An element chosen uniformly at random.
    pub fn random_element(&mut self, kind: ElementKind) -> Option<Element> {
        let (length, original_len) = (self.len(kind), self.elements.original_len(kind));
        for _ in 0..if original_len == 0 { 0 } else { RANDOM_ATTEMPTS_MAX } {
            let index = self.random_below(original_len);
            if let Some(element) = self.elements.unchanged_original_element(kind, index) {
                return Some(element.clone());
            }
        }
        let index = (length > 0).then(|| self.random_below(length))?;
        self.elements.with_changes().nth(kind, index).cloned()
    }

    pub(crate) fn set_random_seed(&mut self, seed: u64) {
        self.env.random_seed = seed;
    }

    /// The score of a member of a sorted set.
    pub fn score(&self, name: &[u8]) -> Option<f64> {
        self.get(ElementKind::SortedSet, name).map(Element::score)
    }

    /// Sets the score of a sorted set member. `score` must not be NaN. Returns whether the member is new.
    pub fn set_score(&mut self, name: &[u8], score: f64) -> bool {
        self.put(ElementKind::SortedSet, name, &score::encode(score))
    }

    /// Counts the members of a sorted set for which `is_before(score, name)` is true, by binary search. As
    /// with `slice::partition_point`, those members must precede all others in order of score and name. That
    /// must hold for any members, including those that this view has removed.
    pub fn score_rank(&self, is_before: impl Fn(f64, &[u8]) -> bool) -> usize {
        self.elements.score_rank(is_before)
    }

    /// Counts the members of a sorted set for which `is_before(name)` is true. As in Redis, the count is
    /// meaningful only if all members have the same score, but it never exceeds their number.
    pub fn name_rank(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        self.elements.with_changes().score_rank(|_, name| is_before(name))
    }

    /// Adds an element at one end of a list.
    pub fn push(&mut self, end: End, value: &[u8]) {
        let time_offset = self.env.now.0 << LIST_ID_TIME_SHIFT;
        let outermost = self.elements.outermost_position(end, self.env.actor);
        let new_position = match end {
            End::Right => LIST_MIDDLE
                .saturating_add(time_offset)
                .max(outermost.map_or(0, |last| last.saturating_add(1))),
            End::Left => LIST_MIDDLE
                .saturating_sub(time_offset)
                .min(outermost.map_or(u64::MAX, |first| first.saturating_sub(1))),
        };
        let raw_id = u128::from(new_position) << 64 | u128::from(self.env.actor);
        self.put_in_list(raw_id, value);
    }

    /// Replaces the value at `index` in a list. Returns whether that index exists.
    pub fn set_in_list(&mut self, index: usize, value: &[u8]) -> bool {
        let id = self.iter(ElementKind::List, index).next().map(|element| element.id);
        if let Some(id) = id {
            self.put_in_list(id.raw, value);
        }
        id.is_some()
    }

    /// Inserts an element before `index` in a list, or appends it if there is no such index.
    pub fn insert_in_list(&mut self, index: usize, value: &[u8]) {
        let raw_id = |index: usize| self.iter(ElementKind::List, index).next().map(|element| element.id.raw);
        let (previous_id, next_id) = (index.checked_sub(1).and_then(raw_id), raw_id(index));
        let (Some(previous_id), Some(next_id)) = (previous_id, next_id) else {
            return self.push(if index == 0 { End::Left } else { End::Right }, value);
        };
        let gap = next_id - previous_id;
        if gap < ID_GAP_MIN {
            self.relabel_around(index);
            return self.insert_in_list(index, value);
        }
        // Another node may insert into the same gap concurrently. So that the two nodes choose different IDs,
        // each shifts the midpoint of the gap by an offset that depends on its actor ID.
        let raw_id = previous_id + gap / 2 + u128::from(self.env.actor) % (gap / 4);
        self.put_in_list(raw_id, value);
    }

    /// *Relabels* the list elements around `index`: gives them new, evenly spaced IDs, so that there is room
    /// to insert between them. The function first selects a few elements on each side of `index`. It doubles
    /// the selection until the selected elements span a range of IDs that allows wide enough gaps. The
    /// required gap grows with the number of relabeled elements, so an expensive relabeling also makes room
    /// for many later inserts.
    fn relabel_around(&mut self, index: usize) {
        let length = self.len(ElementKind::List);
        let mut count_per_side = 8;
        loop {
            let first_index = index.saturating_sub(count_per_side);
            let selected_elements: Vec<Element> =
                self.iter(ElementKind::List, first_index).take(count_per_side * 2).cloned().collect();
            let count = selected_elements.len() as u128;
            let raw_id =
                |index: usize| self.iter(ElementKind::List, index).next().map(|element| element.id.raw);
            // There are practically unlimited unused IDs beyond the ends of a list. If the relabeled elements
            // include the first or the last one, extend their ID range by `margin` at that end.
            let margin = (count + 1) * count * ID_GAP_MIN * 4;
            let low_id = first_index.checked_sub(1).and_then(raw_id);
            let low_id =
                low_id.or_else(|| raw_id(0).map(|raw_id| raw_id.saturating_sub(margin))).unwrap_or_default();
            let high_id = raw_id(first_index + selected_elements.len());
            let high_id = high_id
                .or_else(|| raw_id(length - 1).map(|raw_id| raw_id.saturating_add(margin)))
                .unwrap_or(u128::MAX);
            let gap = (high_id - low_id) / (count + 1);
            if gap < count * ID_GAP_MIN * 2 && selected_elements.len() < length {
                count_per_side *= 2;
                continue;
            }
            selected_elements.iter().for_each(|element| self.elements.put(element.id, None, true));
            let mut raw_id = low_id + u128::from(self.env.actor) % gap.max(1);
            for element in &selected_elements {
                raw_id += gap;
                self.put_in_list(raw_id, element.value());
            }
            return;
        }
    }

    /// Creates or overwrites the list element whose ID is `raw_id`.
    fn put_in_list(&mut self, raw_id: u128, value: &[u8]) {
        self.put_by_id(ElementId { kind: ElementKind::List, raw: raw_id }, b"", value);
    }
}

#[cfg(test)]
mod tests;
