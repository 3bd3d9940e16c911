//! A scalable Bloom filter (Almeida et al., 2007) as a state-based CRDT. Hashes and sizes are those of Redis, so that
//! filters can be imported and exported.
//!
//! ```text
//! header ID = 0     | layer | actor      the layer's parameters, and the number of items that the actor has added
//! block ID  = layer | block | actor      the bits that the actor has set in that block
//! ```
//!
//! Each actor writes only its own elements, and readers combine them, so concurrent additions merge. A layer is
//! identified by the hash of its parameters. Filters of different shapes therefore merge too, by keeping all layers.

use std::f64::consts::LN_2;

use gyre_rdb::{BloomFilter, BloomLayer, BloomPart};
use gyre_storage::{Element, ElementId, ElementKind, Version};

use crate::error::CommandError;
use crate::geohash::truncate_to_u64;
use crate::hyperloglog::murmur;
use crate::key_view::KeyView;
use crate::range_reply::PIECE_BYTES;

pub(super) const KIND: ElementKind = ElementKind::Bloom;
/// An addition rewrites one block for each hash function.
const BLOCK_BYTES: usize = 512;
/// `DUMP` reads this many bytes of a layer at a time.
const PART_BYTES: usize = PIECE_BYTES / 4;
const FILTER_BYTES_MAX: usize = 2 << 30;
/// Each layer halves the error rate, and needs one more hash function.
const LAYERS_MAX: usize = 128;
const HASH_COUNT_MAX: u32 = 256;
const TOO_LARGE: CommandError =
    CommandError::text("ERR a filter may have at most 2 GiB, 128 layers and 256 hash functions");

type Block = [u8; BLOCK_BYTES];

fn element_id(upper: u32, middle: u32, actor: u64) -> ElementId {
    ElementId { kind: KIND, raw: u128::from(upper) << 96 | u128::from(middle) << 64 | u128::from(actor) }
}

/// A block with few bits is stored as their offsets.
fn encode_block(block: &Block) -> Vec<u8> {
    if block.iter().map(|byte| 2 * byte.count_ones() as usize).sum::<usize>() >= BLOCK_BYTES {
        return block.to_vec();
    }
    let bytes = block.iter().zip(0u16..).filter(|(byte, _)| **byte != 0);
    bytes
        .flat_map(|(byte, index)| {
            (0..8)
                .filter(move |bit| byte >> bit & 1 == 1)
                .flat_map(move |bit| (index * 8 + bit).to_le_bytes())
        })
        .collect()
}

fn merge_block(block: &mut Block, encoded: &[u8]) {
    if encoded.len() == BLOCK_BYTES {
        return block.iter_mut().zip(encoded).for_each(|(byte, other)| *byte |= other);
    }
    for offset in encoded.as_chunks().0.iter().map(|offset| usize::from(u16::from_le_bytes(*offset))) {
        block.get_mut(offset / 8).into_iter().for_each(|byte| *byte |= 1 << (offset % 8));
    }
}

#[derive(Clone, Copy)]
pub(super) struct Layer {
    pub(super) shape: BloomLayer,
    pub(super) expansion: u32,
    /// The hash of the parameters. Never 0.
    tag: u32,
}

impl Layer {
    fn new(shape: BloomLayer, expansion: u32) -> Layer {
        let layer = Layer { shape, expansion, tag: 0 };
        Layer { tag: ((murmur(&layer.encode(0), 0) >> 32) as u32).max(1), ..layer }
    }

    fn encode(&self, item_count: u64) -> Vec<u8> {
        let BloomLayer { capacity, error_rate, hash_count, bit_count, .. } = self.shape;
        [item_count, capacity, error_rate.to_bits(), hash_count.into(), bit_count, self.expansion.into()]
            .map(u64::to_le_bytes)
            .concat()
    }

    fn decode(header: &Element) -> Option<Layer> {
        let [item_count, capacity, error_rate, hash_count, bit_count, expansion] =
            header.value().as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        let shape = BloomLayer {
            capacity,
            error_rate: f64::from_bits(error_rate),
            hash_count: hash_count.try_into().ok()?,
            bit_count,
            item_count,
        };
        Some(Layer {
            shape,
            expansion: expansion.try_into().ok()?,
            tag: header.id.halves().0.try_into().ok()?,
        })
        .filter(Layer::is_valid)
    }

    fn is_valid(&self) -> bool {
        let BloomLayer { capacity, error_rate, hash_count, .. } = self.shape;
        capacity > 0
            && error_rate > 0.0
            && error_rate < 1.0
            && (1..=HASH_COUNT_MAX).contains(&hash_count)
            && (1..=FILTER_BYTES_MAX).contains(&self.bytes())
    }

    pub(super) fn bytes(&self) -> usize {
        usize::try_from(self.shape.bytes()).unwrap_or(usize::MAX)
    }

    /// Adds `count` to this actor's item count, and creates its header if necessary.
    fn count_items(&self, key: &mut KeyView, count: u64) {
        let id = element_id(0, self.tag, key.actor());
        let own_count = key.get_by_id(id).and_then(Layer::decode).map_or(0, |own| own.shape.item_count);
        key.put_by_id(id, b"", &self.encode(own_count.saturating_add(count)));
    }

    fn block_id(&self, index: usize, actor: u64) -> ElementId {
        element_id(self.tag, u32::try_from(index).expect("a layer has at most 2 GiB"), actor)
    }

    /// Merges all actors' bits into `blocks`, the first of which has the index `first_index`.
    fn read_blocks(&self, key: &KeyView, first_index: usize, blocks: &mut [Block]) {
        let (first_id, end_id) =
            (self.block_id(first_index, 0), self.block_id(first_index + blocks.len(), 0));
        for part in key.scan(KIND, key.index_of(first_id)..usize::MAX).take_while(|part| part.id < end_id) {
            let position = usize::try_from(part.id.halves().0 - first_id.halves().0).ok();
            let block = position.and_then(|position| blocks.get_mut(position));
            merge_block(block.expect("the ID is in the range of the blocks"), part.value());
        }
    }

    fn block(&self, key: &KeyView, index: usize) -> Block {
        let mut block = [0; BLOCK_BYTES];
        self.read_blocks(key, index, std::slice::from_mut(&mut block));
        block
    }

    /// The layer's bytes from `offset` on, but at most `bytes_max` of them.
    pub(super) fn read(&self, key: &KeyView, offset: usize, bytes_max: usize) -> Vec<u8> {
        let skipped_bytes = offset % BLOCK_BYTES;
        let end = skipped_bytes + bytes_max.min(self.bytes() - offset);
        let mut blocks = vec![[0; BLOCK_BYTES]; end.div_ceil(BLOCK_BYTES)];
        self.read_blocks(key, offset / BLOCK_BYTES, &mut blocks);
        let mut bytes = blocks.into_flattened();
        bytes.truncate(end);
        bytes.drain(..skipped_bytes);
        bytes
    }

    /// Sets the bits of `bytes`, starting at the byte `offset`.
    pub(super) fn write(&self, key: &mut KeyView, mut offset: usize, mut bytes: &[u8]) {
        while let Some(piece @ [_, ..]) =
            bytes.split_off(..bytes.len().min(BLOCK_BYTES - offset % BLOCK_BYTES))
        {
            let (id, mut block) = (self.block_id(offset / BLOCK_BYTES, key.actor()), [0; BLOCK_BYTES]);
            block.iter_mut().skip(offset % BLOCK_BYTES).zip(piece).for_each(|(byte, new)| *byte = *new);
            if block != [0; BLOCK_BYTES] {
                key.with_element(id, |own| merge_block(&mut block, own.value()));
                key.put_by_id(id, b"", &encode_block(&block));
            }
            offset += piece.len();
        }
    }

    /// The byte offset and the mask of each bit that an item lacks. Uses double hashing (Kirsch and Mitzenmacher, 2006).
    fn missing_bits(&self, key: &KeyView, (first, step): (u64, u64)) -> impl Iterator<Item = (usize, u8)> {
        (0..self.shape.hash_count).filter_map(move |index| {
            let bit =
                usize::try_from(first.wrapping_add(step.wrapping_mul(index.into())) % self.shape.bit_count)
                    .ok()?;
            let (offset, mask) = (bit / 8, 1 << (bit % 8));
            (self.block(key, offset / BLOCK_BYTES).get(offset % BLOCK_BYTES)? & mask == 0)
                .then_some((offset, mask))
        })
    }
}

/// Converts the bits of a layer to elements, a piece at a time.
pub(crate) struct LayerBuilder {
    layer: Layer,
    block_count: usize,
}

impl LayerBuilder {
    /// Returns `None` if the parameters are invalid.
    pub(crate) fn new(shape: BloomLayer, expansion: u32) -> Option<LayerBuilder> {
        let layer = Layer::new(shape, expansion);
        layer.is_valid().then_some(LayerBuilder { layer, block_count: 0 })
    }

    /// The elements for the next `bits`. All earlier calls must have passed whole blocks.
    pub(crate) fn add(&mut self, bits: &[u8]) -> impl Iterator<Item = Element> {
        bits.chunks(BLOCK_BYTES).filter_map(|bytes| {
            let (id, mut block) = (self.layer.block_id(self.block_count, 0), [0; BLOCK_BYTES]);
            self.block_count += 1;
            block.split_at_mut(bytes.len()).0.copy_from_slice(bytes);
            (block != [0; BLOCK_BYTES]).then(|| Element::new(id, Version::ZERO, b"", &encode_block(&block)))
        })
    }
}

fn hashes(item: &[u8]) -> (u64, u64) {
    let first = murmur(item, 0xc6a4_a793_5bd1_e995);
    (first, murmur(item, first))
}

/// The layers of a filter, with the total item counts. Items are added to the last layer.
pub(crate) struct Filter {
    pub(super) layers: Vec<Layer>,
}

impl Filter {
    /// The filter in `key`. It has no layers if the key holds no filter.
    pub(crate) fn read(key: &KeyView) -> Filter {
        let mut layers = Vec::from_iter(
            key.scan_all(KIND)
                .take_while(|header| header.id < element_id(1, 0, 0))
                .filter_map(|header| Layer::decode(&header)),
        );
        layers.dedup_by(|next, first| {
            let is_same = next.tag == first.tag;
            if is_same {
                first.shape.item_count = first.shape.item_count.saturating_add(next.shape.item_count);
            }
            is_same
        });
        layers.sort_by(|one, other| {
            one.shape
                .capacity
                .cmp(&other.shape.capacity)
                .then(other.shape.error_rate.total_cmp(&one.shape.error_rate))
        });
        Filter { layers }
    }

    /// The size of all bits, whether or not they are stored.
    pub(crate) fn bytes(&self) -> usize {
        self.layers.iter().map(Layer::bytes).fold(0, usize::saturating_add)
    }

    pub(super) fn total(&self, number: fn(&BloomLayer) -> u64) -> u64 {
        self.layers.iter().map(|layer| number(&layer.shape)).fold(0, u64::saturating_add)
    }

    /// An upper bound on the blocks of the last layer, or of its successor, that adding `item_count` items changes.
    pub(super) fn blocks_changed_by(&self, item_count: usize) -> usize {
        self.layers.last().map_or(0, |last| {
            let BloomLayer { capacity, hash_count, .. } = last.shape;
            let fills = last.shape.item_count.saturating_add(item_count as u64).div_ceil(capacity);
            let growth = if fills > 1 { fills.saturating_mul(last.expansion.max(1).into()) } else { 1 };
            let bytes = last.bytes().saturating_mul(usize::try_from(growth).unwrap_or(usize::MAX));
            bytes.div_ceil(BLOCK_BYTES).min(item_count.saturating_mul(hash_count as usize))
        })
    }

    pub(super) fn expansion(&self) -> u32 {
        self.layers.last().map_or(0, |layer| layer.expansion)
    }

    fn push(&mut self, layer: Layer) -> Result<(), CommandError> {
        let fits = layer.is_valid()
            && self.layers.len() < LAYERS_MAX
            && self.bytes() + layer.bytes() <= FILTER_BYTES_MAX;
        (fits && self.layers.iter().all(|other| other.tag != layer.tag))
            .then(|| self.layers.push(layer))
            .ok_or(TOO_LARGE)
    }

    /// Adds an empty layer. A filter that can grow halves the error rate, so that the sum over all layers stays below it.
    pub(super) fn grow(
        &mut self,
        key: &mut KeyView,
        capacity: u64,
        error_rate: f64,
        expansion: u32,
    ) -> Result<(), CommandError> {
        let error_rate = if expansion == 0 { error_rate } else { error_rate / 2.0 };
        let bits_per_item = BloomLayer::bits_per_item(error_rate);
        let bit_count = truncate_to_u64(capacity as f64 * bits_per_item)
            .max(1)
            .checked_next_multiple_of(64)
            .ok_or(TOO_LARGE)?;
        let hash_count = truncate_to_u64((LN_2 * bits_per_item).ceil()).try_into().map_err(|_| TOO_LARGE)?;
        let layer =
            Layer::new(BloomLayer { capacity, error_rate, hash_count, bit_count, item_count: 0 }, expansion);
        self.push(layer).map(|()| layer.count_items(key, 0))
    }

    pub(super) fn contains(&self, key: &KeyView, item: &[u8]) -> bool {
        let hashes = hashes(item);
        self.layers.iter().rev().any(|layer| layer.missing_bits(key, hashes).next().is_none())
    }

    /// Returns whether the item is new. The filter must exist.
    pub(super) fn add(&mut self, key: &mut KeyView, item: &[u8]) -> Result<bool, CommandError> {
        if self.contains(key, item) {
            return Ok(false);
        }
        match self.layers.last().filter(|last| last.shape.item_count >= last.shape.capacity) {
            Some(Layer { expansion: 0, .. }) => {
                return Err(CommandError::text("ERR non scaling filter is full"));
            }
            Some(&Layer { shape, expansion, .. }) => {
                self.grow(key, shape.capacity.saturating_mul(expansion.into()), shape.error_rate, expansion)?;
            }
            None => {}
        }
        let layer = self.layers.last_mut().expect("the filter exists");
        Vec::from_iter(layer.missing_bits(key, hashes(item)))
            .into_iter()
            .for_each(|(offset, mask)| layer.write(key, offset, &[mask]));
        layer.shape.item_count += 1;
        layer.count_items(key, 1);
        Ok(true)
    }

    /// The filter in Redis's form, without its bits.
    pub(super) fn to_rdb(&self) -> BloomFilter {
        let layers = self.layers.iter().map(|layer| (layer.shape, Vec::new()));
        BloomFilter { expansion: self.expansion(), layers: layers.collect() }
    }

    /// The parts of the `DUMP` payload of the filter in `key`, which the iterator reads as it advances.
    pub(crate) fn parts(key: KeyView) -> impl Iterator<Item = BloomPart> {
        std::iter::once(key).flat_map(|key| {
            let filter = Filter::read(&key);
            filter.to_rdb().parts(move |index| {
                let (layer, key) = (*filter.layers.get(index).expect("the layers are the same"), key.clone());
                (0..layer.bytes()).step_by(PART_BYTES).map(move |offset| layer.read(&key, offset, PART_BYTES))
            })
        })
    }

    /// Checks the parameters of a filter from a client.
    pub(crate) fn check(filter: &BloomFilter) -> Result<(), CommandError> {
        let mut checked = Filter { layers: Vec::new() };
        filter.layers.iter().try_for_each(|(shape, _)| checked.push(Layer::new(*shape, filter.expansion)))
    }

    /// The header elements of the layers of `filter`. [`LayerBuilder`] converts their bits.
    pub(crate) fn headers_of(filter: BloomFilter) -> impl Iterator<Item = Element> {
        filter.layers.into_iter().map(move |(shape, _)| {
            let layer = Layer::new(shape, filter.expansion);
            Element::new(element_id(0, layer.tag, 0), Version::ZERO, b"", &layer.encode(shape.item_count))
        })
    }
}
