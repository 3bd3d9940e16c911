//! The order in which small collections are listed. Redis promises none, but applications rely on the order of its
//! compact encodings: hashes as they were written, and sets of integers in ascending order.

use gyre_storage::{Element, ElementKind, ElementScan, Elements, FieldAttributes, parse_integer};

/// The limits of a small collection. Both cover everything that Redis encodes compactly by default.
pub(crate) const ORDERED_LEN_MAX: usize = 512;
const ORDERED_BYTES_MAX: usize = 256 << 10;

pub(crate) fn is_small(elements: &Elements, kind: ElementKind) -> bool {
    elements.len(kind) <= ORDERED_LEN_MAX && elements.live_bytes() <= ORDERED_BYTES_MAX
}

/// The elements of a small hash or set in Redis's order; `None` for any other collection.
pub(crate) fn sorted_if_small(elements: &Elements, kind: ElementKind) -> Option<Vec<&Element>> {
    if !matches!(kind, ElementKind::Hash | ElementKind::Set) || !is_small(elements, kind) {
        return None;
    }
    let mut sorted = Vec::with_capacity(elements.len(kind));
    sorted.extend(elements.iter(kind, 0));
    if kind == ElementKind::Hash {
        sorted.sort_by_cached_key(|field| field.insertion_order());
    } else if sorted.iter().all(|member| parse_integer(member.name()).is_some()) {
        sorted.sort_by_cached_key(|member| parse_integer(member.name()));
    } else {
        // A member is never rewritten, so its version tells which write has added it.
        sorted.sort_by(|one, other| {
            one.version.hlc.cmp(&other.version.hlc).then_with(|| one.name().cmp(other.name()))
        });
    }
    Some(sorted)
}

/// The elements of `kind`, in Redis's order if they are few.
pub(crate) fn scan(elements: &Elements, kind: ElementKind) -> ElementScan {
    match sorted_if_small(elements, kind) {
        Some(sorted) => Vec::from_iter(sorted.into_iter().cloned()).into(),
        None if kind == ElementKind::SortedSet => elements.scan_by_score(0..usize::MAX),
        None => elements.scan(kind, 0..usize::MAX),
    }
}

/// The elements for a copy of a collection, in the order of their IDs. A small hash is renumbered, because all fields
/// of the copy get the same version.
pub(crate) fn scan_for_copy(elements: &Elements, kind: ElementKind) -> ElementScan {
    if kind != ElementKind::Hash || !is_small(elements, kind) {
        return elements.scan_collection(kind);
    }
    let mut fields = Vec::from_iter(scan(elements, kind).zip(0..).map(|(field, position)| {
        let attributes = FieldAttributes { created_at: None, position, ..field.attributes() };
        Element::with_attributes(field.id, field.version, field.name(), field.value(), attributes)
    }));
    fields.sort_unstable_by_key(|field| field.id);
    fields.into()
}
