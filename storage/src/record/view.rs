//! The client-visible value of a record.

use std::borrow::Cow;
use std::sync::Arc;

use super::{Collection, CounterCell, Record};
use crate::elements::{ChunkedString, ElementKind, Elements};
use crate::row::StringEncoding;
use crate::version::{UnixMillis, Version};

/// The client-visible value of a live key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueView<'a> {
    /// A plain string.
    Bytes(&'a [u8]),
    /// A counter: the sum of the counter cells, plus the integer in the register if there is one.
    Integer(i64),
    /// A collection of the given kind. Its contents are available from [`Record::elements`].
    Elements(ElementKind),
}

impl<'a> ValueView<'a> {
    /// The string that a client sees, with an integer formatted as decimal text; `None` for a collection.
    pub fn text(self) -> Option<Cow<'a, [u8]>> {
        match self {
            ValueView::Bytes(bytes) => Some(Cow::Borrowed(bytes)),
            ValueView::Integer(number) => Some(Cow::Owned(number.to_string().into_bytes())),
            ValueView::Elements(_) => None,
        }
    }
}

impl Record {
    /// The value that a client sees at `now`, or `None` if the key does not exist. If the key has several
    /// siblings, returns the newest.
    pub fn view(&self, now: UnixMillis) -> Option<ValueView<'_>> {
        if let Some((value, expiry)) = self.simple_string() {
            return expiry.is_none_or(|expiry| expiry > now).then_some(ValueView::Bytes(value));
        }
        let string = if self.has_sibling_cells() {
            self.siblings(now).first().map(|sibling| sibling.value)
        } else {
            self.plain_view(now)
        };
        string.or_else(|| self.unexpired_collection_kind(now).map(ValueView::Elements))
    }

    /// Whether the key exists at `now`. Equivalent to checking whether [`Record::view`] returns a value, but
    /// does not assemble that value, which can be slow.
    pub fn is_live(&self, now: UnixMillis) -> bool {
        self.effective_expiry(Version::ZERO).is_live_at(now)
    }

    /// The key's collection type at `now`; `None` if the key is a string or does not exist.
    pub fn collection_kind(&self, now: UnixMillis) -> Option<ElementKind> {
        // Most keys have no elements.
        self.elements()?;
        if self.effective_string_expiry(Version::ZERO).is_live_at(now) {
            None
        } else {
            self.unexpired_collection_kind(now)
        }
    }

    /// The key's string at `now`. After an in-place update such as `SETRANGE`, a long string is stored in
    /// several elements, called *chunks*. This method gives access to such a string without copying the
    /// chunks into one buffer. Returns `None` if the key has no live string, or has siblings, counters or
    /// HyperLogLog updates (the elements that `PFADD` writes).
    pub fn text(&self, now: UnixMillis) -> Option<ChunkedString<'_>> {
        if let Some((value, expiry)) = self.simple_string() {
            return expiry.is_none_or(|expiry| expiry > now).then(|| ChunkedString::from(value));
        }
        let has_counters_or_sketches = self.has_counters()
            || self.elements().is_some_and(|elements| elements.len(ElementKind::Sketch) > 0);
        if self.has_sibling_cells() || has_counters_or_sketches || !self.has_string() || self.has_expired(now)
        {
            return None;
        }
        let register = self.register_value();
        match self.elements() {
            Some(elements) => Some(ChunkedString::new(register, elements)),
            None => register.map(|(_, value)| ChunkedString::from(value)),
        }
    }

    /// The register's version and value, if it has a value.
    fn register_value(&self) -> Option<(Version, &[u8])> {
        self.register().and_then(|register| Some((register.version, register.value?)))
    }

    /// The key's string at `now`, for a caller that parses it as a number or a HyperLogLog. Of a string that is stored
    /// in chunks, returns only a prefix that is too long for either. `None` if the key has no live string.
    pub fn text_to_parse(&self, now: UnixMillis) -> Option<Cow<'_, [u8]>> {
        const PREFIX_BYTES: usize = 64 << 10;
        match self.has_chunks().then(|| self.text(now)).flatten() {
            Some(text) => Some(text.get(0..PREFIX_BYTES)),
            None => self.view(now)?.text(),
        }
    }

    /// Whether the key has chunks of a string, which may have expired. Reads no page.
    pub fn has_chunks(&self) -> bool {
        self.elements().is_some_and(Elements::has_chunks)
    }

    /// The memory that the record takes once its string has been assembled from chunks, in bytes. That
    /// exceeds [`Record::bytes`] for a sparse string, whose chunks of zeros are not stored.
    pub fn assembled_bytes(&self) -> usize {
        let chunked_elements = self.elements().filter(|elements| elements.len(ElementKind::Chunk) > 0);
        let string = chunked_elements.map(|elements| ChunkedString::new(self.register_value(), elements));
        self.bytes().max(string.map_or(0, |string| string.len()))
    }

    /// Returns an equal record on which [`Record::view`] can be called without enlarging the row cache.
    ///
    /// `view` memoizes the assembled string, and clones of a record normally share the memoized string,
    /// including the clone in the row cache. That is a problem if the string is sparse (mostly zeros that are
    /// not stored): the cached clone could hold hundreds of megabytes, while the cache accounts only for the
    /// few chunks that are stored. So for a sparse string, the returned record memoizes the string
    /// separately.
    #[must_use]
    pub fn detach_from_cache(self) -> Record {
        match self.collection() {
            Some(shared_collection) if !self.is_paged() && self.assembled_bytes() / 2 > self.bytes() => {
                let copy = Arc::new(Collection::clone(shared_collection));
                self.with_collection(Some(copy))
            }
            _ => self,
        }
    }

    /// Whether the register or the elements hold a string, which may have expired. Counter cells and siblings
    /// are not considered.
    pub(super) fn has_string(&self) -> bool {
        self.has_string_in_register() || self.elements().is_some_and(Elements::has_string)
    }

    /// Whether the register holds a value that no elements have replaced.
    pub(super) fn has_string_in_register(&self) -> bool {
        self.register().is_some_and(|register| register.value.is_some())
            && !self.elements().is_some_and(Elements::is_rewritten)
    }

    /// Whether the key holds a string or a counter, which may have expired. Siblings are not considered.
    pub(super) fn has_plain_value(&self) -> bool {
        self.has_string() || self.active_counters().next().is_some()
    }

    /// The string's most recently set expiry. An expiry that was set or removed after the register row was
    /// written is stored in an element, and overrides the register's expiry.
    pub(super) fn string_expiry(&self) -> Option<UnixMillis> {
        let expiry_override = self.elements().and_then(Elements::expiry_override);
        expiry_override.unwrap_or_else(|| self.register().and_then(|register| register.expiry))
    }

    /// Whether the key's value has expired at `now`. If so, a write must start from an empty key instead of
    /// modifying the old value.
    pub fn has_expired(&self, now: UnixMillis) -> bool {
        match self.elements().and_then(Elements::expiry_override) {
            Some(expiry) => expiry.is_some_and(|expiry| expiry <= now),
            None => self.register().is_some_and(|register| register.is_expired(now)),
        }
    }

    /// Whether the key still has rows, but has ceased to exist without a tombstone: the key has expired, or
    /// all its siblings have expired or been deleted.
    pub fn has_implicitly_deleted_rows(&self, now: UnixMillis) -> bool {
        self.has_expired(now) || self.has_sibling_cells() && !self.is_live(now)
    }

    /// Whether this replica's expiry sweeper freed the register's value before the replica received a write
    /// that had extended the key's expiry. Repair must then restore the value.
    pub(super) fn is_swept_too_early(&self) -> bool {
        let overrides_register_expiry =
            |elements: &Elements| elements.expiry_override().is_some() && !elements.is_rewritten();
        self.elements().is_some_and(overrides_register_expiry)
            && self.register().is_some_and(|register| register.is_swept())
    }

    /// The register's value, combined with any chunks or HyperLogLog updates.
    fn string(&self) -> Option<&[u8]> {
        let value = self.register().and_then(|register| register.value);
        let Some(Collection { elements, string, .. }) = self.collection().map(Arc::as_ref) else {
            return value;
        };
        if elements.has_string() {
            return string.get_or_init(|| elements.string(self.register_value())).as_deref();
        }
        value.filter(|_| !elements.is_rewritten())
    }

    /// The collection's type if it has not expired, even if clients do not see the collection because the key
    /// also has a live string.
    fn unexpired_collection_kind(&self, now: UnixMillis) -> Option<ElementKind> {
        let elements =
            self.elements().filter(|elements| elements.expiry().is_none_or(|expiry| expiry > now))?;
        elements.kind()
    }

    /// The counter cells that contribute to the value: those whose base is the version of the newest register
    /// row, even if that row is a tombstone. If the key has no register row, the base must be
    /// [`Version::ZERO`]. If the key has expired and was then [recreated](crate::ElementId::REWRITTEN), the
    /// cells that were written before it was recreated are excluded.
    pub fn active_counters(&self) -> impl Iterator<Item = CounterCell> + '_ {
        self.active_counters_above(Version::ZERO)
    }

    /// Like [`Record::active_counters`], but ignores the rows that `FLUSHDB` or `FLUSHALL` has deleted: those
    /// at or below `flush_version`.
    pub(super) fn active_counters_above(
        &self,
        flush_version: Version,
    ) -> impl Iterator<Item = CounterCell> + '_ {
        let base = self.base().max(flush_version);
        let excluded_up_to = self
            .elements()
            .and_then(Elements::rewrite_version)
            .map_or(flush_version, |rewritten_at| rewritten_at.max(flush_version));
        self.counters().filter(move |cell| cell.base == base && cell.version > excluded_up_to)
    }

    /// The *plain* value: the string or counter that was written without a causal context, by commands such
    /// as `SET` and `INCR`. The caller must check whether a sibling has replaced it.
    ///
    /// If counter cells are based on the register, the register normally holds an integer. If it holds any
    /// other string, that string is returned and the counter cells are ignored.
    pub(super) fn plain_view(&self, now: UnixMillis) -> Option<ValueView<'_>> {
        if self.has_expired(now) {
            return None;
        }
        let value = self.string();
        if !self.has_counters() {
            return value.map(ValueView::Bytes);
        }
        let Some(sum) = self.active_counters().map(|cell| cell.sum).reduce(i64::wrapping_add) else {
            return value.map(ValueView::Bytes);
        };
        match value {
            None => Some(ValueView::Integer(sum)),
            Some(bytes) => match parse_integer(bytes) {
                Some(initial_value) => Some(ValueView::Integer(initial_value.wrapping_add(sum))),
                None => Some(ValueView::Bytes(bytes)),
            },
        }
    }

    /// The Redis encoding (`OBJECT ENCODING`) of the value that [`Record::view`] returns, if it cannot be
    /// inferred from the value.
    pub fn encoding(&self, now: UnixMillis) -> Option<StringEncoding> {
        // `PFADD` modifies a string in place.
        let has_sketch = self.elements().is_some_and(|elements| elements.len(ElementKind::Sketch) > 0);
        let encoding = if has_sketch { StringEncoding::Raw } else { self.register()?.encoding? };
        let is_visible = !self.has_sibling_cells() && matches!(self.view(now), Some(ValueView::Bytes(_)));
        is_visible.then_some(encoding)
    }

    /// The key's expiry, if it is live at `now` and has one. If the key has several siblings, returns the
    /// expiry of the newest.
    pub fn expiry(&self, now: UnixMillis) -> Option<UnixMillis> {
        if let Some((_, expiry)) = self.simple_string() {
            return expiry.filter(|expiry| *expiry > now);
        }
        if self.collection_kind(now).is_some() {
            return self.elements().and_then(Elements::expiry);
        }
        if self.has_sibling_cells() {
            return self.siblings(now).first().and_then(|sibling| sibling.expiry);
        }
        if self.has_plain_value() && !self.has_expired(now) { self.string_expiry() } else { None }
    }
}

/// Parses a decimal integer the way Redis's `string2ll` does: a `+` sign, leading zeros and spaces are
/// rejected.
pub fn parse_integer(bytes: &[u8]) -> Option<i64> {
    let digits = bytes.strip_prefix(b"-").unwrap_or(bytes);
    let is_canonical = match digits {
        [b'0'] => bytes.len() == 1,
        [b'1'..=b'9', rest @ ..] => rest.iter().all(u8::is_ascii_digit) && digits.len() <= 19,
        _ => false,
    };
    if !is_canonical {
        return None;
    }
    std::str::from_utf8(bytes).ok()?.parse().ok()
}
