//! A collection element, and the ordering of sorted sets.

use std::cmp::Ordering;

use super::ElementId;
use super::attributes::{FieldAttributes, split_attributes};
use super::sequence::{Item, Key, Sequence};
use super::small_bytes::SmallBytes;
use crate::varint;
use crate::version::{Hlc, UnixMillis, Version};

/// An element that has not been deleted.
#[derive(Clone, Debug)]
pub struct Element {
    pub id: ElementId,
    pub version: Version,
    /// The name and the value, in the encoding that rows use: the length of the name as a varint, followed by
    /// the name and the value.
    pub(crate) content: SmallBytes,
}

impl Element {
    /// Creates the element called `name`. `value` has the format of [`Element::value`].
    pub fn new(id: ElementId, version: Version, name: &[u8], value: &[u8]) -> Element {
        Element::with_attributes(id, version, name, value, FieldAttributes::default())
    }

    /// Like [`Element::new`], for a hash field.
    pub fn with_attributes(
        id: ElementId,
        version: Version,
        name: &[u8],
        value: &[u8],
        attributes: FieldAttributes,
    ) -> Element {
        let mut content =
            Vec::with_capacity(FieldAttributes::ENCODED_BYTES_MAX + name.len() + value.len() + 5);
        attributes.encode(&mut content);
        varint::put(&mut content, name.len() as u64);
        content.extend_from_slice(name);
        content.extend_from_slice(value);
        Element { id, version, content: SmallBytes::from(&content[..]) }
    }

    /// Decodes an element from a row; `None` if `content` is malformed.
    pub fn from_row(id: ElementId, version: Version, content: &[u8]) -> Option<Element> {
        split_content(content)?;
        Some(Element { id, version, content: SmallBytes::from(content) })
    }

    /// The name of a hash field, or of a set or sorted set member. It is empty for a list element.
    #[inline]
    pub fn name(&self) -> &[u8] {
        split_content(&self.content).map_or(&[], |(name, _)| name)
    }

    /// The value of a hash field or list element, or the [encoded](encode_score) score of a sorted set
    /// member. It is empty for a set member.
    #[inline]
    pub fn value(&self) -> &[u8] {
        split_content(&self.content).map_or(&[], |(_, value)| value)
    }

    /// The attributes of a hash field. Other elements have the default.
    #[inline]
    pub fn attributes(&self) -> FieldAttributes {
        FieldAttributes::decode(&self.content).unwrap_or_default()
    }

    /// The sort key that lists the fields of a small hash in the order in which they were added.
    #[inline]
    pub fn insertion_order(&self) -> (Hlc, u16) {
        let attributes = self.attributes();
        (attributes.created_at.unwrap_or(self.version.hlc), attributes.position)
    }

    /// Whether this is a hash field that has expired by `now`.
    pub fn is_expired(&self, now: UnixMillis) -> bool {
        FieldAttributes::expiry_in(&self.content).is_some_and(|at| at <= now)
    }

    /// The encoded form that [`Element::from_row`] accepts.
    pub fn content(&self) -> &[u8] {
        &self.content
    }

    /// The memory that the element takes, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Element>() + self.content.heap_bytes()
    }

    /// Compares two members of a sorted set by score, and then by name.
    #[inline]
    pub(super) fn cmp_by_score(&self, other: &Element) -> Ordering {
        self.encoded_score().cmp(&other.encoded_score()).then_with(|| self.name().cmp(other.name()))
    }

    /// The score is the last eight bytes of the content, so the name need not be parsed.
    fn encoded_score(&self) -> u64 {
        self.content.last_chunk().map_or(0, |score| u64::from_be_bytes(*score))
    }

    /// The score of a member of a sorted set.
    #[inline]
    pub fn score(&self) -> f64 {
        self.value().try_into().map_or(0.0, |encoded_score| decode_score(u64::from_be_bytes(encoded_score)))
    }
}

impl Key for ElementId {
    fn interpolation_key(&self) -> u64 {
        self.halves().0
    }
}

impl Item for Element {
    type Key = ElementId;

    fn key(&self) -> &ElementId {
        &self.id
    }

    fn timestamp(&self) -> Hlc {
        self.version.hlc
    }
}

/// A tombstone is stored as the ID of the deleted element and the version of the deletion.
impl Item for (ElementId, Version) {
    type Key = ElementId;

    fn key(&self) -> &ElementId {
        &self.0
    }

    fn timestamp(&self) -> Hlc {
        self.1.hlc
    }
}

/// Splits an element's content into name and value.
#[inline]
pub(super) fn split_content(content: &[u8]) -> Option<(&[u8], &[u8])> {
    match content {
        // The common case: no attributes, and a name whose length takes one byte.
        [name_len @ ..0x80, rest @ ..] => rest.split_at_checked(usize::from(*name_len)),
        _ => split_any_content(content),
    }
}

fn split_any_content(content: &[u8]) -> Option<(&[u8], &[u8])> {
    let (name_len, name_and_value) = match split_attributes(content)?.2 {
        [name_len @ ..0x80, rest @ ..] => (u64::from(*name_len), rest),
        rest => varint::take(rest)?,
    };
    name_and_value.split_at_checked(usize::try_from(name_len).ok()?)
}

/// Encodes `score` as an integer, such that the integers sort in the same order as the scores. Scores are
/// stored in this form.
pub fn encode_score(score: f64) -> u64 {
    // Adding 0.0 turns -0.0 into 0.0, because Redis does not distinguish the two.
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

/// The inverse of [`encode_score`].
pub(super) fn decode_score(encoded_score: u64) -> f64 {
    f64::from_bits(if encoded_score >> 63 == 1 { encoded_score & !(1 << 63) } else { !encoded_score })
}

/// Sorted set members, ordered by score and then by name. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ScoreIndex(pub(super) Sequence<ScoredMember>);

impl ScoreIndex {
    pub fn insert(&mut self, member: Element) {
        self.0.put(ScoredMember(member));
    }

    /// Removes the member that has the score and the name of `member`.
    pub fn remove(&mut self, member: Element) {
        self.0.remove(&ScoredMember(member));
    }

    /// Counts the members for which `is_before(score, name)` is true. They must precede all other members.
    pub fn rank(&self, is_before: impl Fn(f64, &[u8]) -> bool) -> usize {
        self.0.partition_point(|ScoredMember(member)| {
            is_before(decode_score(member.encoded_score()), member.name())
        })
    }
}

/// A sorted set member, ordered by score, then by name.
#[derive(Clone, Debug)]
pub(super) struct ScoredMember(pub(super) Element);

impl Item for ScoredMember {
    type Key = ScoredMember;

    fn key(&self) -> &ScoredMember {
        self
    }
}

impl Key for ScoredMember {
    fn interpolation_key(&self) -> u64 {
        self.0.encoded_score()
    }

    /// Keeps only as much of a long name as is needed to break a tie between the scores.
    fn separator_after(&self, previous: Option<&ScoredMember>) -> ScoredMember {
        let ScoredMember(member) = self;
        if member.content.heap_bytes() == 0 {
            return self.clone();
        }
        let tied = previous.filter(|previous| previous.0.encoded_score() == member.encoded_score());
        let name_len = tied.map_or(0, |ScoredMember(tied)| {
            tied.name().iter().zip(member.name()).take_while(|(one, other)| one == other).count() + 1
        });
        let name = member.name().get(..name_len).expect("a greater name is not a prefix of a lesser one");
        ScoredMember(Element::new(member.id, member.version, name, member.value()))
    }
}

impl Ord for ScoredMember {
    #[inline]
    fn cmp(&self, other: &ScoredMember) -> Ordering {
        self.0.cmp_by_score(&other.0)
    }
}

impl PartialOrd for ScoredMember {
    #[inline]
    fn partial_cmp(&self, other: &ScoredMember) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ScoredMember {
    fn eq(&self, other: &ScoredMember) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ScoredMember {}
