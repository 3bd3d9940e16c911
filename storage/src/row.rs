//! Rows: the immutable, versioned unit that replicas store and exchange.

use crate::elements::{ElementId, ElementKind, FieldAttributes, Patch, PatchedElement};
use crate::key::{KeyRef, repeated_name_bytes};
use crate::siblings::SiblingSet;
use crate::version::{UnixMillis, Version};

/// A process can switch to a new actor ID without restarting, so that its later writes start new cells and no
/// longer depend on its old ones. This is called *rotating* the ID, and is done by adding this constant to
/// the current ID. The lower 48 bits stay the same, and identify the process.
pub const ACTOR_ROTATION_STEP: u64 = 1 << 48;

/// Whether two actor IDs belong to one process: they differ by a multiple of [`ACTOR_ROTATION_STEP`].
pub fn is_same_process(actor: u64, other_actor: u64) -> bool {
    actor % ACTOR_ROTATION_STEP == other_actor % ACTOR_ROTATION_STEP
}

/// Which cell of a key a row belongs to. A read takes the newest row of each cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cell {
    /// The key's string value, or the tombstone that deletes the key.
    Register,
    /// One actor's share of a PN-counter. Only that actor writes this cell.
    Counter {
        /// The actor that owns the cell.
        actor: u64,
    },
    /// One actor's view of the key's siblings ([`crate::siblings`]). Only that actor writes this cell.
    Siblings {
        /// The actor that owns the cell.
        actor: u64,
    },
    /// An element of a collection.
    Element { id: ElementId },
    /// Not a real cell, but an *element patch*: a row that bundles updates of several elements, so that they
    /// are sent between nodes and applied as one unit. A store unpacks the patch, and keeps each element in
    /// its own cell.
    Patch,
}

impl Cell {
    /// The element's ID, if this is the cell of a hash field.
    pub fn hash_field(self) -> Option<ElementId> {
        match self {
            Cell::Element { id } if id.kind == ElementKind::Hash => Some(id),
            _ => None,
        }
    }
}

/// Maximum length of a string in Redis's `embstr` encoding. Longer strings are always `raw`, so no
/// [`StringEncoding`] is stored for them.
pub const EMBSTR_BYTES_MAX: usize = 44;

/// The encoding that Redis would use for a string, in the cases in which the encoding cannot be inferred from
/// the string's bytes. It affects only the reply to `OBJECT ENCODING`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum StringEncoding {
    /// The string is the result of `INCRBYFLOAT`. Redis reports such a string as `embstr` rather than `int`,
    /// even if it is an integer.
    Embstr = 1,
    /// The string was modified in place, for example by `APPEND`. Redis reports such a string as `raw`, even
    /// if it is short enough for `embstr`.
    Raw = 2,
}

impl StringEncoding {
    /// The two-bit code that represents `encoding` in rows, records and messages; 0 if `encoding` is `None`.
    pub fn code(encoding: Option<StringEncoding>) -> u8 {
        encoding.map_or(0, |encoding| encoding as u8)
    }

    /// Decodes a string encoding: `Some(None)` for code 0, and `None` for an invalid code.
    pub fn from_code(code: u8) -> Option<Option<StringEncoding>> {
        [None, Some(StringEncoding::Embstr), Some(StringEncoding::Raw)].get(usize::from(code)).copied()
    }
}

/// A row's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body<'a> {
    /// The cell was deleted.
    Tombstone,
    /// A string value in a [`Cell::Register`], the content of a [`Cell::Element`], or an encoded
    /// [`Cell::Patch`].
    Value(&'a [u8]),
    /// A short string value with an explicit [`StringEncoding`]. Only in a [`Cell::Register`].
    ValueWithEncoding(StringEncoding, &'a [u8]),
    /// The sum of the actor's increments on top of the register row of version `base` ([`Version::ZERO`] if
    /// there was none). Only in a [`Cell::Counter`].
    Counter {
        /// The register version that the sum is relative to. The sum is ignored if the register has any other
        /// version.
        base: Version,
        /// The sum of the increments that the actor has applied on top of that register version, modulo 2^64.
        sum: i64,
    },
    /// A set of siblings that is based on the register row of version `base` ([`Version::ZERO`] when there
    /// was none). Only in a [`Cell::Siblings`].
    Siblings {
        /// The register version that the set is based on; at most the row's own version. A set with a newer
        /// base supersedes this set.
        base: Version,
        /// The encoded [`crate::siblings::SiblingSet`]. It reflects every write that the earlier rows of the
        /// same cell reflect.
        set: &'a [u8],
    },
}

impl<'a> Body<'a> {
    /// The bytes of a value; `None` for a tombstone, a counter or a set of siblings.
    pub fn bytes(self) -> Option<&'a [u8]> {
        if let Body::Value(bytes) | Body::ValueWithEncoding(_, bytes) = self { Some(bytes) } else { None }
    }

    /// A string body. `encoding` is kept only if the string has at most [`EMBSTR_BYTES_MAX`] bytes.
    pub fn string(bytes: &'a [u8], encoding: Option<StringEncoding>) -> Body<'a> {
        match encoding {
            Some(encoding) if bytes.len() <= EMBSTR_BYTES_MAX => Body::ValueWithEncoding(encoding, bytes),
            _ => Body::Value(bytes),
        }
    }
}

/// One immutable version of one cell. A `Row` borrows the bytes of its key and its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row<'a> {
    /// The key the cell belongs to.
    pub key: KeyRef<'a>,
    pub cell: Cell,
    /// The row's position in the total order of writes.
    pub version: Version,
    /// The time from which the row counts as deleted; `None` if it never expires.
    pub expiry: Option<UnixMillis>,
    pub body: Body<'a>,
}

impl<'a> Row<'a> {
    /// Expands a [`Cell::Patch`] into its element rows. Empty for other rows.
    pub fn element_rows(self) -> impl ExactSizeIterator<Item = Row<'a>> {
        let patch = self.body.bytes().filter(|_| self.cell == Cell::Patch);
        let elements = patch.and_then(|patch| Patch::decode(patch, self.version)).unwrap_or_default();
        elements.into_iter().map(move |PatchedElement { id, version, content }| {
            let (cell, body) = (Cell::Element { id }, content.map_or(Body::Tombstone, Body::Value));
            Row { cell, version, body, ..self }
        })
    }

    /// For a [`Cell::Patch`], the extra bytes that are written because each of its element rows repeats the
    /// key name (see [`repeated_name_bytes`]); 0 for other rows.
    pub fn repeated_name_bytes(&self) -> usize {
        // Only long key names are counted. For most keys, the result is therefore 0 for any number of rows,
        // and the patch need not be parsed.
        match repeated_name_bytes(self.key.key, 1) {
            0 => 0,
            _ => repeated_name_bytes(self.key.key, self.element_rows().len()),
        }
    }

    /// The time at which the expiry sweeper must process the row: the expiry of its value, or the earliest
    /// expiry among its siblings whose values have not been freed yet. `None` if the row has nothing that can
    /// expire.
    pub(crate) fn due_at(&self) -> Option<UnixMillis> {
        match self.body {
            // This row holds a collection's expiry.
            Body::Value(expiry_bytes) if self.cell == Cell::Element { id: ElementId::EXPIRY } => {
                expiry_bytes.try_into().ok().map(|expiry_bytes| UnixMillis(u64::from_be_bytes(expiry_bytes)))
            }
            Body::Value(content) if self.cell.hash_field().is_some() => FieldAttributes::expiry_in(content),
            Body::Value(_) | Body::ValueWithEncoding(..) => self.expiry,
            Body::Siblings { set, .. } => SiblingSet::decode(set).ok()?.earliest_unswept_expiry(),
            Body::Tombstone | Body::Counter { .. } => None,
        }
    }

    /// Size of the row's value, plus an allowance for the header of its record.
    pub(crate) fn bytes(&self) -> usize {
        const RECORD_HEADER_BYTES: usize = 27;
        RECORD_HEADER_BYTES
            + match self.body {
                Body::Value(bytes)
                | Body::ValueWithEncoding(_, bytes)
                | Body::Siblings { set: bytes, .. } => bytes.len(),
                Body::Tombstone | Body::Counter { .. } => 0,
            }
    }
}
