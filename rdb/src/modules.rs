//! The values of Redis modules: JSON documents and Bloom filters. Those of other modules are skipped.
//!
//! A module value consists of an ID, which holds a type name and a version, and of tagged items.

use std::io::Read;
use std::iter::once;

use crate::error::{Error, Unsupported};
use crate::primitives::{put_length, put_string};
use crate::source::Source;
use crate::{Part, PartSink, Value};

/// The type code of a module value.
pub(crate) const MODULE: u8 = 7;

const LETTERS: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const VERSION_BITS: u32 = 10;
const JSON: (&str, u64) = ("ReJSON-RL", 3);
const BLOOM: (&str, u64) = ("MBbloom--", 4);

const END: u8 = 0;
const SIGNED: u8 = 1;
const UNSIGNED: u8 = 2;
const FLOAT: u8 = 3;
const DOUBLE: u8 = 4;
const STRING: u8 = 5;
const MALFORMED: Error = Error::Malformed("invalid module data");

/// Options of a filter: its size is not rounded to a power of two, it uses 64-bit hashes, and it does not grow.
const UNROUNDED: u32 = 1;
const HASH_64: u32 = 4;
const NON_SCALING: u32 = 8;

/// A scalable Bloom filter.
#[derive(Clone, Debug, PartialEq)]
pub struct BloomFilter {
    /// The factor by which each layer's capacity exceeds the previous one; 0 if the filter does not grow.
    pub expansion: u32,
    /// Each layer with its bits, least significant first.
    pub layers: Vec<(BloomLayer, Vec<u8>)>,
}

/// The parameters of one layer of a [`BloomFilter`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BloomLayer {
    pub capacity: u64,
    pub error_rate: f64,
    pub hash_count: u32,
    pub bit_count: u64,
    pub item_count: u64,
}

/// A part of a [`BloomFilter`] that is not in memory as a whole. The variants are in the order of the encoding.
#[derive(Clone, Debug, PartialEq)]
pub enum BloomPart {
    /// The filter without its bits.
    Header(BloomFilter),
    /// Precedes the bits of a layer. The decoder does not know the layer's item count yet, and reports 0.
    LayerHeader {
        layer: BloomLayer,
        expansion: u32,
    },
    /// The next bytes of the layer's bits. The decoder passes multiples of 4 KiB, except at the end of a layer.
    Bits(Vec<u8>),
    LayerFooter {
        item_count: u64,
    },
    Footer,
}

impl BloomPart {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let put_numbers = |out: &mut Vec<u8>, numbers: &[u64]| {
            for &number in numbers {
                out.push(UNSIGNED);
                put_length(out, number);
            }
        };
        match self {
            BloomPart::Header(filter) => {
                put_length(out, module_id(BLOOM));
                put_numbers(out, &[filter.item_count(), filter.layers.len() as u64]);
                put_numbers(out, &[filter.options().into(), filter.expansion.into()]);
            }
            BloomPart::LayerHeader { layer, .. } => {
                for (number, double) in [
                    (layer.capacity, layer.error_rate),
                    (layer.hash_count.into(), BloomLayer::bits_per_item(layer.error_rate)),
                ] {
                    put_numbers(out, &[number]);
                    out.extend([DOUBLE].into_iter().chain(double.to_le_bytes()));
                }
                put_numbers(out, &[layer.bit_count, 0]);
                out.push(STRING);
                put_length(out, layer.bytes());
            }
            BloomPart::Bits(bits) => out.extend_from_slice(bits),
            BloomPart::LayerFooter { item_count } => put_numbers(out, &[*item_count]),
            BloomPart::Footer => out.push(END),
        }
    }
}

impl BloomLayer {
    /// The size of the layer's bits, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bit_count.div_ceil(8)
    }

    /// The optimal number of bits per item for `error_rate`.
    pub fn bits_per_item(error_rate: f64) -> f64 {
        /// The square of ln 2, with the precision that Redis uses.
        const LN_2_SQUARED: f64 = 0.480_453_013_918_201;
        -error_rate.ln() / LN_2_SQUARED
    }
}

impl BloomFilter {
    /// The parts that encode this filter. The filter need not hold its bits: `read_bits` returns those of the layer
    /// with a given index, in pieces that add up to [`BloomLayer::bytes`].
    pub fn parts<I, F>(&self, read_bits: F) -> impl Iterator<Item = BloomPart> + use<I, F>
    where
        I: IntoIterator<Item = Vec<u8>>,
        F: Fn(usize) -> I,
    {
        let (layers, expansion) =
            (Vec::from_iter(self.layers.iter().map(|(layer, _)| *layer)), self.expansion);
        let header =
            BloomFilter { expansion, layers: layers.iter().map(|layer| (*layer, Vec::new())).collect() };
        let layer_parts = layers.into_iter().enumerate().flat_map(move |(index, layer)| {
            once(BloomPart::LayerHeader { layer, expansion })
                .chain(read_bits(index).into_iter().map(BloomPart::Bits))
                .chain([BloomPart::LayerFooter { item_count: layer.item_count }])
        });
        once(BloomPart::Header(header)).chain(layer_parts).chain([BloomPart::Footer])
    }

    fn item_count(&self) -> u64 {
        self.layers.iter().map(|(layer, _)| layer.item_count).fold(0, u64::saturating_add)
    }

    fn options(&self) -> u32 {
        UNROUNDED | HASH_64 | if self.expansion == 0 { NON_SCALING } else { 0 }
    }

    /// Returns `None` if the filter uses the 32-bit hashes of early versions.
    fn without_layers(options: u32, expansion: u32) -> Option<BloomFilter> {
        let expansion = if options & NON_SCALING == 0 { expansion } else { 0 };
        (options & HASH_64 != 0).then_some(BloomFilter { expansion, layers: Vec::new() })
    }

    /// The first chunk of `BF.SCANDUMP`, which has everything but the bits.
    pub fn header(&self) -> Vec<u8> {
        let mut out = self.item_count().to_le_bytes().to_vec();
        let layer_count = u32::try_from(self.layers.len()).unwrap_or(u32::MAX);
        out.extend([layer_count, self.options(), self.expansion].map(u32::to_le_bytes).as_flattened());
        for (layer, _) in &self.layers {
            out.extend(
                [layer.bit_count / 8, layer.bit_count, layer.item_count].map(u64::to_le_bytes).as_flattened(),
            );
            out.extend(
                [layer.error_rate, BloomLayer::bits_per_item(layer.error_rate)]
                    .map(f64::to_le_bytes)
                    .as_flattened(),
            );
            out.extend(
                layer.hash_count.to_le_bytes().into_iter().chain(layer.capacity.to_le_bytes()).chain([0]),
            );
        }
        out
    }

    /// The inverse of [`BloomFilter::header`]; `None` if `bytes` are malformed.
    pub fn from_header(mut bytes: &[u8]) -> Option<BloomFilter> {
        let mut number = |len: usize| {
            Some(bytes.split_off(..len)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
        };
        let (_, layer_count) = (number(8)?, number(4)?);
        let mut filter =
            BloomFilter::without_layers(number(4)?.try_into().ok()?, number(4)?.try_into().ok()?)?;
        for _ in 0..layer_count {
            let (_, bit_count, item_count, error_rate) =
                (number(8)?, number(8)?, number(8)?, f64::from_bits(number(8)?));
            let (_, hash_count, capacity, _) =
                (number(8)?, number(4)?.try_into().ok()?, number(8)?, number(1)?);
            filter
                .layers
                .push((BloomLayer { capacity, error_rate, hash_count, bit_count, item_count }, Vec::new()));
        }
        bytes.is_empty().then_some(filter)
    }
}

/// Whether the value that begins with `start`, after its type code, is a Bloom filter.
pub(crate) fn is_bloom_filter(start: &[u8]) -> bool {
    Source::new(start, 0).length().is_ok_and(|id| id == module_id(BLOOM))
}

/// Reads a module value. If there is a `sink`, only the sink receives the bits of a Bloom filter.
pub(crate) fn read<R: Read>(
    source: &mut Source<R>,
    sink: PartSink<'_>,
) -> Result<Result<Value, Unsupported>, Error> {
    let id = source.length()?;
    let value = match id {
        _ if id == module_id(JSON) => Some(Value::Json(item(source, STRING)?.string()?)),
        _ if id == module_id(BLOOM) => read_bloom_filter(source, sink)?.map(Value::Bloom),
        _ => None,
    };
    skip_items(source)?;
    Ok(value.ok_or_else(|| {
        let name = String::from_iter(
            (0..9)
                .rev()
                .filter_map(|index| LETTERS.chars().nth((id >> (VERSION_BITS + 6 * index) & 0x3f) as usize)),
        );
        Unsupported(format!("a value of the module {name}"))
    }))
}

/// Skips the items of a module value, whose ID has been read.
pub(crate) fn skip_items<R: Read>(source: &mut Source<R>) -> Result<(), Error> {
    loop {
        source.begin_value();
        match source.byte()? {
            END => return Ok(()),
            SIGNED | UNSIGNED => drop(source.length()?),
            FLOAT => drop(source.array::<4>()?),
            DOUBLE => drop(source.array::<8>()?),
            STRING => drop(source.string()?),
            _ => return Err(MALFORMED),
        }
    }
}

fn module_id((name, version): (&str, u64)) -> u64 {
    name.chars().filter_map(|letter| LETTERS.find(letter)).fold(0, |id, index| id << 6 | index as u64)
        << VERSION_BITS
        | version
}

fn item<R: Read>(source: &mut Source<R>, tag: u8) -> Result<&mut Source<R>, Error> {
    if source.byte()? == tag { Ok(source) } else { Err(MALFORMED) }
}

fn read_bloom_filter<R: Read>(
    source: &mut Source<R>,
    mut sink: PartSink<'_>,
) -> Result<Option<BloomFilter>, Error> {
    let long = |source: &mut Source<R>| item(source, UNSIGNED)?.length();
    let short = |source: &mut Source<R>| u32::try_from(long(source)?).map_err(|_| MALFORMED);
    let double = |source: &mut Source<R>| item(source, DOUBLE)?.array().map(f64::from_le_bytes);
    let (_, layer_count) = (long(source)?, long(source)?);
    let Some(mut filter) = BloomFilter::without_layers(short(source)?, short(source)?) else {
        return Ok(None);
    };
    for _ in 0..layer_count {
        let (capacity, error_rate, hash_count, _) =
            (long(source)?, double(source)?, short(source)?, double(source)?);
        let (bit_count, _) = (long(source)?, long(source)?);
        let (layer, mut bits) =
            (BloomLayer { capacity, error_rate, hash_count, bit_count, item_count: 0 }, Vec::new());
        if let Some(sink) = &mut sink {
            sink(Part::Bloom(BloomPart::LayerHeader { layer, expansion: filter.expansion }));
        }
        let mut missing_bytes = usize::try_from(layer.bytes()).map_err(|_| MALFORMED)?;
        item(source, STRING)?.string_in_pieces(|mut piece| {
            // Bytes beyond the layer's size have no meaning.
            piece.truncate(missing_bytes);
            missing_bytes -= piece.len();
            match &mut sink {
                Some(sink) => sink(Part::Bloom(BloomPart::Bits(piece))),
                None => bits.extend(piece),
            }
        })?;
        if missing_bytes > 0 {
            return Err(MALFORMED);
        }
        filter.layers.push((BloomLayer { item_count: long(source)?, ..layer }, bits));
    }
    Ok(Some(filter))
}

pub(crate) fn put_json(out: &mut Vec<u8>, text: &[u8]) {
    put_length(out, module_id(JSON));
    out.push(STRING);
    put_string(out, text);
    out.push(END);
}

pub(crate) fn put_bloom_filter(out: &mut Vec<u8>, filter: &BloomFilter) {
    filter
        .parts(|index| filter.layers.get(index).map(|(_, bits)| bits.clone()))
        .for_each(|part| part.put(out));
}
