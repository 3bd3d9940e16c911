//! Sequences of elements that move to a [spill file](crate::spill) once they outgrow a buffer, and an external merge
//! sort on them (Knuth, *The Art of Computer Programming*, volume 3, section 5.4).
//!
//! An I/O error unwinds to [`with_page_reads`](super::with_page_reads).

use std::cmp::Ordering;
use std::sync::Arc;

use itertools::{Either, Itertools};

use super::Element;
use super::page::access_disk;
use super::sequence::Codec;
use crate::error::StorageError;
use crate::spill::{SpillFile, SpillSpace};
use crate::wire::Reader;

const BLOCK_BYTES: usize = 16 << 10;
/// The maximum number of runs in one merge, each of which has one block in memory.
const FAN_IN_MAX: usize = 64;
/// A block has at least one element. Runs of large elements are merged in more passes, to stay within this size.
const MERGE_BYTES_MAX: usize = 8 << 20;

/// An iterator over stored elements.
#[derive(Clone, Debug, Default)]
pub(super) struct Spool {
    block: Arc<Vec<Element>>,
    next_index: usize,
    /// The file with the remaining blocks, and the offset of the next one.
    rest: Option<(Arc<SpillFile>, u64)>,
    len: usize,
}

impl Spool {
    pub(super) fn new(space: &SpillSpace, mut elements: impl Iterator<Item = Element>) -> Spool {
        let (mut buffer, mut bytes) = (Vec::new(), 0);
        while bytes <= space.buffer_bytes() {
            let Some(element) = elements.next() else {
                return Spool { len: buffer.len(), block: Arc::new(buffer), ..Spool::default() };
            };
            bytes += element.memory_bytes();
            buffer.push(element);
        }
        Spool::write(&access_disk(|| space.create_file()), buffer.into_iter().chain(elements))
    }

    /// Appends `elements` to `file`, to which nothing else may be appended meanwhile.
    fn write(file: &Arc<SpillFile>, elements: impl Iterator<Item = Element>) -> Spool {
        let mut spool = Spool { rest: Some((Arc::clone(file), file.len())), ..Spool::default() };
        let (mut elements, mut block) = (elements.peekable(), Vec::new());
        while let Some(element) = elements.next() {
            element.encode(&mut block);
            spool.len += 1;
            if block.len() >= BLOCK_BYTES || elements.peek().is_none() {
                access_disk(|| file.append(&block));
                block.clear();
            }
        }
        spool
    }
}

impl Iterator for Spool {
    type Item = Element;

    fn next(&mut self) -> Option<Element> {
        self.len = self.len.checked_sub(1)?;
        if self.next_index == self.block.len() {
            let (file, offset) = self.rest.as_mut().expect("the remaining elements are in the file");
            let block = access_disk(|| {
                let elements = Reader::new(&file.read(offset)?).until_end(Element::decode);
                elements.map_err(|_| StorageError::corrupt("malformed element in a temporary file"))
            });
            (self.block, self.next_index) = (Arc::new(block), 0);
        }
        self.next_index += 1;
        self.block.get(self.next_index - 1).cloned()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len, Some(self.len))
    }
}

type Compare = fn(&Element, &Element) -> Ordering;

/// Sorts any number of elements in bounded memory. The sort is stable. It must be used within
/// [`with_page_reads`](super::with_page_reads).
#[derive(Debug)]
pub struct Sorter {
    space: SpillSpace,
    compare: Compare,
    buffer: Vec<Element>,
    buffered_bytes: usize,
    largest_element_bytes: usize,
    file: Option<Arc<SpillFile>>,
    runs: Vec<Spool>,
}

impl Sorter {
    /// A sorter for the total order `compare`.
    pub fn new(space: &SpillSpace, compare: fn(&Element, &Element) -> Ordering) -> Sorter {
        Sorter {
            space: space.clone(),
            compare,
            buffer: Vec::new(),
            buffered_bytes: 0,
            largest_element_bytes: 0,
            file: None,
            runs: Vec::new(),
        }
    }

    /// A sorter for the order in which a collection stores its elements.
    pub fn by_id(space: &SpillSpace) -> Sorter {
        Sorter::new(space, |one, other| one.id.cmp(&other.id))
    }

    /// A sorter for the members of a sorted set, by score and then by name.
    pub fn by_score(space: &SpillSpace) -> Sorter {
        Sorter::new(space, Element::cmp_by_score)
    }

    /// Adds `element`.
    pub fn push(&mut self, element: Element) {
        self.buffered_bytes += element.memory_bytes();
        self.largest_element_bytes = self.largest_element_bytes.max(element.memory_bytes());
        self.buffer.push(element);
        if self.buffered_bytes > self.space.buffer_bytes() {
            self.write_run();
        }
    }

    fn write_run(&mut self) {
        self.buffer.sort_by(self.compare);
        let file = self.file.get_or_insert_with(|| access_disk(|| self.space.create_file()));
        self.runs.push(Spool::write(file, self.buffer.drain(..)));
        self.buffered_bytes = 0;
    }

    /// Adds `elements`, and returns all elements in order.
    pub fn sort<I: IntoIterator<Item = Element>>(
        mut self,
        elements: I,
    ) -> impl Iterator<Item = Element> + use<I> {
        elements.into_iter().for_each(|element| self.push(element));
        if self.runs.is_empty() {
            self.buffer.sort_by(self.compare);
            return Either::Left(self.buffer.into_iter());
        }
        self.write_run();
        let fan_in = (MERGE_BYTES_MAX.max(self.space.buffer_bytes()) / self.largest_element_bytes)
            .clamp(2, FAN_IN_MAX);
        while self.runs.len() > fan_in {
            let file = self.file.insert(access_disk(|| self.space.create_file()));
            let merged_runs =
                self.runs.chunks(fan_in).map(|runs| Spool::write(file, merge(runs.to_vec(), self.compare)));
            self.runs = merged_runs.collect();
        }
        Either::Right(merge(self.runs, self.compare))
    }
}

fn merge(runs: Vec<Spool>, compare: Compare) -> impl Iterator<Item = Element> {
    let numbered_runs =
        runs.into_iter().enumerate().map(|(number, run)| run.map(move |element| (element, number)));
    let merged = numbered_runs
        .kmerge_by(move |one, other| compare(&one.0, &other.0).then(one.1.cmp(&other.1)).is_lt());
    merged.map(|(element, _)| element)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::elements::{ElementId, ElementKind};
    use crate::version::Version;

    #[test]
    fn sorting_is_stable_with_any_number_of_merge_passes() {
        let element = |raw: u128| {
            let name = (raw * 7_919 % 101).to_be_bytes();
            Element::new(ElementId { kind: ElementKind::List, raw }, Version::ZERO, &name, b"")
        };
        let expected = Vec::from_iter((0..5_000).sorted_by_key(|raw| raw * 7_919 % 101));
        for buffer_bytes in [0, 1_000, 100_000, usize::MAX] {
            let space = &SpillSpace::new(None, buffer_bytes, Arc::default());
            let sorter = Sorter::new(space, |one, other| one.name().cmp(other.name()));
            let spool = Spool::new(space, sorter.sort((0..5_000).map(element)));
            assert_eq!(spool.rest.is_some(), buffer_bytes < usize::MAX);
            assert_eq!(Vec::from_iter(spool.map(|element| element.id.raw)), expected);
        }
    }
}
