//! Hash fields and scores as PN-counters (Shapiro et al. 2011), so that the increments of all datacenters add up.
//!
//! Each datacenter keeps the *total* of its increments of an element in an element of its own. The incremented
//! element remains last-write-wins, but its row also lists the totals that its value includes. [`Elements`] adds the
//! amounts by which the current totals are ahead of those, so readers and the score index see the sum. The sum is
//! derived: it changes no version and no digest, and is recomputed whenever a row is loaded.
//!
//! ```text
//! counter state, before the element's attributes   base u64 | length, written value | total …
//! element of a datacenter                          name: ID of the incremented element; value: base u64 | total
//! total                                            datacenter tag u16 | sequence u64 | integers i64 | floats f64
//! ```
//!
//! The *base* identifies the value that the first increment has found. Totals with another base do not count.

use std::collections::BTreeMap;

use super::Elements;
use super::attributes::{COUNTER_MARKER, split_counter};
use super::element::{Element, decode_score, encode_score};
use super::id::{ElementId, ElementKind};
use super::small_bytes::SmallBytes;
use crate::version::Version;
use crate::wire::{Malformed, Reader, put_length_prefixed, put_u64};

/// One increment, or the total of a datacenter's increments.
#[derive(Clone, Copy, Debug, Default)]
pub struct Increment {
    /// The tag of the datacenter.
    pub datacenter: u16,
    /// A timestamp. It orders the totals of a datacenter.
    pub sequence: u64,
    /// The amount of `HINCRBY`, modulo 2^64.
    pub integer: i64,
    /// The amount of `HINCRBYFLOAT` and `ZINCRBY`.
    pub float: f64,
}

impl Increment {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend(self.datacenter.to_le_bytes());
        [self.sequence, self.integer.cast_unsigned(), self.float.to_bits()]
            .into_iter()
            .for_each(|number| put_u64(out, number));
    }

    fn read(reader: &mut Reader<'_>) -> Result<Increment, Malformed> {
        Ok(Increment {
            datacenter: reader.u16()?,
            sequence: reader.u64()?,
            integer: reader.u64()?.cast_signed(),
            float: f64::from_bits(reader.u64()?),
        })
    }
}

#[derive(Default)]
struct CounterState<'a> {
    base: u64,
    written_value: &'a [u8],
    included: BTreeMap<u16, Increment>,
}

impl CounterState<'_> {
    fn of(element: &Element) -> Option<CounterState<'_>> {
        let mut reader = Reader::new(split_counter(&element.content)?.0);
        let (base, written_value) = (reader.u64().ok()?, reader.length_prefixed().ok()?);
        let included = reader
            .until_end(Increment::read)
            .ok()?
            .into_iter()
            .map(|total| (total.datacenter, total))
            .collect();
        Some(CounterState { base, written_value, included })
    }

    /// Includes the current totals of the element `id`, and returns the amounts that they add.
    fn catch_up(&mut self, elements: &Elements, id: ElementId) -> (i64, f64) {
        let read = |element: &Element| {
            let reader = &mut Reader::new(element.value());
            (reader.u64() == Ok(self.base)).then(|| Increment::read(reader).ok())?
        };
        let (mut integer, mut float) = (0_i64, 0.0);
        for total in
            elements.increment_ids(id).into_iter().filter_map(|id| elements.with_element(id, read)?)
        {
            let included = self.included.entry(total.datacenter).or_default();
            if total.sequence > included.sequence {
                integer = integer.wrapping_add(total.integer.wrapping_sub(included.integer));
                float += total.float - included.float;
                *included = total;
            }
        }
        (integer, float)
    }
}

/// The value of an element of `kind` after an addition; `None` if the result is not a valid value.
#[expect(clippy::cast_precision_loss, reason = "the sum is a float")]
fn add(kind: ElementKind, value: &[u8], (integer, float): (i64, f64)) -> Option<Vec<u8>> {
    if kind == ElementKind::SortedSet {
        let sum = decode_score(u64::from_be_bytes(value.try_into().ok()?)) + float;
        return (!sum.is_nan()).then(|| encode_score(sum).to_be_bytes().into());
    }
    let text = str::from_utf8(value).ok()?;
    let sum = match text.parse::<i64>() {
        Ok(number) if float == 0.0 => number.wrapping_add(integer).to_string(),
        _ => Some(text.parse::<f64>().ok()? + integer as f64 + float)
            .filter(|sum| sum.is_finite())?
            .to_string(),
    };
    Some(sum.into_bytes())
}

impl Element {
    /// Whether the element is a counter.
    #[inline]
    pub fn is_counter(&self) -> bool {
        self.content.starts_with(&COUNTER_MARKER)
    }

    /// The element as a plain value, which can be copied to another key.
    #[must_use]
    pub fn without_counter(self) -> Element {
        match split_counter(&self.content) {
            Some((_, rest)) => Element { content: SmallBytes::from(rest), ..self },
            None => self,
        }
    }

    /// The element with the counter of `old`, which has the same value.
    #[must_use]
    pub fn with_counter_of(self, old: &Element) -> Element {
        match split_counter(&old.content) {
            Some((state, _)) => self.with_counter(state),
            None => self,
        }
    }

    fn with_counter(self, state: &[u8]) -> Element {
        let (mut content, plain) = (COUNTER_MARKER.to_vec(), self.without_counter());
        crate::varint::put(&mut content, state.len() as u64);
        content.extend(state.iter().chain(plain.content()));
        Element { content: SmallBytes::from(&content[..]), ..plain }
    }
}

impl Elements {
    /// The IDs of the datacenters' totals for the element `id`.
    pub fn increment_ids(&self, id: ElementId) -> Vec<ElementId> {
        if self.len(ElementKind::Increments) == 0 {
            return Vec::new();
        }
        let ids = self.live.scan_from(&id.increments(0)).map(|total| total.id);
        ids.take_while(|total_id| *total_id <= id.increments(u16::MAX)).collect()
    }

    /// The two elements that record `increment`, which has changed `old` to `new`. `base` identifies `old`, unless that
    /// is already a counter.
    pub fn record_increment(
        &self,
        old: Option<&Element>,
        base: u64,
        new: Element,
        increment: Increment,
    ) -> [Element; 2] {
        let mut counter =
            old.and_then(CounterState::of).unwrap_or(CounterState { base, ..CounterState::default() });
        counter.catch_up(self, new.id);
        let own = counter.included.entry(increment.datacenter).or_default();
        *own = Increment {
            sequence: increment.sequence.max(own.sequence.saturating_add(1)),
            integer: own.integer.wrapping_add(increment.integer),
            float: own.float + increment.float,
            ..increment
        };
        let (mut state, mut total, mut name) = (Vec::new(), Vec::new(), Vec::new());
        [&mut state, &mut total].into_iter().for_each(|out| put_u64(out, counter.base));
        own.put(&mut total);
        new.id.put(&mut name);
        put_length_prefixed(&mut state, new.value());
        counter.included.values().for_each(|total| total.put(&mut state));
        [
            Element::new(new.id.increments(increment.datacenter), new.version, &name, &total),
            new.with_counter(&state),
        ]
    }

    /// `element` with the value that results from the current totals.
    #[inline]
    pub(super) fn with_current_sum(&self, element: Element) -> Element {
        if element.is_counter() { self.sum(&element).unwrap_or(element) } else { element }
    }

    fn sum(&self, element: &Element) -> Option<Element> {
        let mut counter = CounterState::of(element)?;
        let amounts = Some(counter.catch_up(self, element.id)).filter(|amounts| *amounts != (0, 0.0));
        let sum = amounts.and_then(|amounts| add(element.id.kind, counter.written_value, amounts));
        let content =
            [element.content.strip_suffix(element.value())?, sum.as_deref().unwrap_or(counter.written_value)]
                .concat();
        Element::from_row(element.id, element.version, &content)
    }

    /// Like [`Elements::put`], for the total of a datacenter.
    pub(super) fn put_increments(&mut self, id: ElementId, version: Version, content: Option<&[u8]>) -> bool {
        let new = content.and_then(|content| Element::from_row(id, version, content));
        let totals = [self.with_element(id, Element::clone), new.clone()];
        let is_changed = self.replace_if(id, version, new, |existing_version| existing_version < version);
        totals.iter().flatten().filter(|_| is_changed).for_each(|total| self.recompute_sum(total));
        is_changed
    }

    /// Updates the element to which `total` belongs.
    pub(super) fn recompute_sum(&mut self, total: &Element) {
        let old =
            ElementId::decode_all(total.name()).next().and_then(|id| self.with_element(id, Element::clone));
        if let Some(new) = old.and_then(|old| self.sum(&old).filter(|new| new.content() != old.content())) {
            self.insert_live(new);
        }
    }
}
