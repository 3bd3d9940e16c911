//! Bloom filter commands (`docs/json-and-bloom.md`).

pub(crate) mod filter;

use gyre_protocol::Reply;
use gyre_rdb::{BloomFilter, BloomLayer};

use self::filter::{Filter, KIND, Layer};
use crate::args::{is_keyword, number, parse_at_least, parse_double, parse_i64};
use crate::collection::CollectionHandler;
use crate::error::{CommandError, CommandResult, text_error};
use crate::key_view::KeyView;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    write("bf.reserve", -4, reserve)
        .arguments("key error-rate:double capacity:integer [EXPANSION expansion:integer] [NONSCALING]")
        .summary("Create an empty Bloom filter with a false positive rate and a capacity"),
    write("bf.add", 3, add)
        .arguments("key item")
        .summary("Add an item to a Bloom filter; additions on both sides of a network partition are all kept"),
    write("bf.madd", -3, |key, items| add_all(key, Options::DEFAULT, items))
        .arguments("key item...")
        .summary("Add several items to a Bloom filter"),
    write("bf.insert", -4, insert)
        .arguments("key [CAPACITY capacity:integer] [ERROR error:double] [EXPANSION expansion:integer] [NOCREATE] [NONSCALING] ITEMS item...")
        .summary("Like BF.MADD, with the parameters for a new filter"),
    write("bf.loadchunk", 4, load_chunk)
        .arguments("key iterator:integer data")
        .summary("Load a chunk that BF.SCANDUMP has returned"),
    read("bf.exists", 3, |key, items| exist(key, items)?.pop().ok_or(CommandError::SYNTAX))
        .arguments("key item")
        .summary("Report whether an item may have been added"),
    read("bf.mexists", -3, |key, items| exist(key, items).map(Reply::Array))
        .arguments("key item...")
        .summary("Like BF.EXISTS, for several items"),
    read("bf.card", 2, |key, _| Ok(number(open(key)?.total(|layer| layer.item_count))))
        .arguments("key")
        .summary("Count the items that were added as new"),
    read("bf.info", -2, info)
        .arguments("key [field:<CAPACITY|SIZE|FILTERS|ITEMS|EXPANSION>]")
        .summary("Show a filter's parameters and size"),
    read("bf.debug", 2, debug)
        .arguments("key")
        .summary("Describe each layer of a filter"),
    read("bf.scandump", 3, scan_dump)
        .arguments("key iterator:integer")
        .summary("Export a filter in chunks, in Redis's format"),
];

const fn read(name: &'static str, arity: isize, handler: CollectionHandler) -> CommandSpec {
    Group::Bloom
        .command(name, arity, Handler::Collection(handler))
        .flags("readonly fast")
        .key_specs(const { &[key("RO access")] })
        .since("8.0.0")
        .complexity("O(K L log N) for each item, with K hash functions, L layers and N blocks")
}

const fn write(name: &'static str, arity: isize, handler: CollectionHandler) -> CommandSpec {
    read(name, arity, handler)
        .flags("write denyoom")
        .key_specs(const { &[key("RW access update")] })
        .events('d', |log| log.created())
}

const NOT_FOUND: CommandError = CommandError::text("ERR not found");
const BAD_ITERATOR: &str = "ERR Second argument must be numeric";
const CHUNK_BYTES: usize = 1 << 20;
/// A command that adds more items runs outside the event loop.
const INLINE_ITEMS_MAX: usize = 1_024;
/// The blocks that one command changes are held in memory until it commits.
const CHANGED_BLOCKS_MAX: usize = 1 << 17;

/// The parameters for a new filter.
#[derive(Clone, Copy)]
struct Options {
    capacity: u64,
    error_rate: f64,
    expansion: Option<u32>,
    is_scaling: bool,
    may_create: bool,
}

impl Options {
    const DEFAULT: Options =
        Options { capacity: 100, error_rate: 0.01, expansion: None, is_scaling: true, may_create: true };

    /// Parses options up to and including `ITEMS`.
    fn parse(mut self, args: &mut &[&[u8]]) -> Result<Options, CommandError> {
        while let Some(option) = args.split_off_first().filter(|option| !is_keyword(option, "items")) {
            let mut operand = || args.split_off_first().ok_or(CommandError::SYNTAX);
            match &option.to_ascii_lowercase()[..] {
                b"capacity" => self.capacity = parse_in_range(operand()?, "capacity", 1, 1 << 30)?.into(),
                b"expansion" => self.expansion = Some(parse_in_range(operand()?, "expansion", 0, 1 << 15)?),
                b"error" => {
                    self.error_rate = match parse_double(operand()?) {
                        Ok(rate) if rate > 0.0 && rate < 1.0 => rate.min(0.25),
                        Ok(_) => {
                            return Err(CommandError::text(
                                "ERR error rate must be in the range (0.000000, 1.000000)",
                            ));
                        }
                        Err(_) => return Err(CommandError::text("ERR bad error rate")),
                    }
                }
                b"nonscaling" => self.is_scaling = false,
                b"nocreate" => self.may_create = false,
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(self)
    }

    fn open_or_create(self, key: &mut KeyView) -> Result<Filter, CommandError> {
        let mut filter = if self.may_create { open(key) } else { open_existing(key) }?;
        if filter.layers.is_empty() {
            filter.grow(
                key,
                self.capacity,
                self.error_rate,
                if self.is_scaling { self.expansion.unwrap_or(2) } else { 0 },
            )?;
        }
        Ok(filter)
    }
}

fn parse_in_range(arg: &[u8], name: &str, min: u32, max: u32) -> Result<u32, CommandError> {
    let number = u32::try_from(parse_i64(arg).map_err(|_| text_error(format!("ERR bad {name}")))?).ok();
    number
        .filter(|number| (min..=max).contains(number))
        .ok_or_else(|| text_error(format!("ERR {name} must be in the range [{min}, {max}]")))
}

fn open(key: &KeyView) -> Result<Filter, CommandError> {
    key.check_kind(KIND).map(|()| Filter::read(key))
}

fn open_existing(key: &KeyView) -> Result<Filter, CommandError> {
    Some(open(key)?).filter(|filter| !filter.layers.is_empty()).ok_or(NOT_FOUND)
}

fn reserve(key: &mut KeyView, mut args: &[&[u8]]) -> CommandResult {
    let Some(&[error_rate, capacity]) = args.split_off(..2) else { return Err(CommandError::SYNTAX) };
    let options =
        Options::DEFAULT.parse(&mut &[b"error", error_rate, b"capacity", capacity][..])?.parse(&mut args)?;
    if !options.is_scaling && options.expansion > Some(0) {
        return Err(CommandError::text("ERR Nonscaling filters cannot expand"));
    }
    if !open(key)?.layers.is_empty() {
        return Err(CommandError::text("ERR item exists"));
    }
    options.open_or_create(key).map(|_| Reply::Ok)
}

fn add(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [item] = args else { return Err(CommandError::SYNTAX) };
    Options::DEFAULT.open_or_create(key)?.add(key, item).map(Reply::Boolean)
}

fn insert(key: &mut KeyView, mut args: &[&[u8]]) -> CommandResult {
    let options = Options::DEFAULT.parse(&mut args)?;
    args.first().ok_or(CommandError::text("ERR wrong number of arguments for 'bf.insert' command"))?;
    add_all(key, options, args)
}

/// As in Redis, the reply ends with the error of the first item that does not fit.
fn add_all(key: &mut KeyView, options: Options, items: &[&[u8]]) -> CommandResult {
    if items.len() > INLINE_ITEMS_MAX {
        key.require_offload()?;
    }
    if options.open_or_create(&mut key.clone())?.blocks_changed_by(items.len()) > CHANGED_BLOCKS_MAX {
        return Err(CommandError::text(
            "ERR too many items for a filter of this size and error rate: add them in smaller batches",
        ));
    }
    let mut filter = options.open_or_create(key)?;
    let results = itertools::Itertools::take_while_inclusive(
        items.iter().map(|item| filter.add(key, item)),
        Result::is_ok,
    );
    Ok(Reply::Array(results.map(|result| result.map_or_else(Reply::from, Reply::Boolean)).collect()))
}

fn exist(key: &KeyView, items: &[&[u8]]) -> Result<Vec<Reply>, CommandError> {
    open(key).map(|filter| items.iter().map(|item| Reply::Boolean(filter.contains(key, item))).collect())
}

fn info(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let filter = open_existing(key)?;
    let fields = [
        ("capacity", "Capacity", number(filter.total(|layer| layer.capacity))),
        ("size", "Size", Reply::count(filter.bytes())),
        ("filters", "Number of filters", Reply::count(filter.layers.len())),
        ("items", "Number of items inserted", number(filter.total(|layer| layer.item_count))),
        (
            "expansion",
            "Expansion rate",
            if filter.expansion() == 0 { Reply::Null } else { number(filter.expansion().into()) },
        ),
    ];
    if args.is_empty() {
        return Ok(Reply::Map(fields.map(|(_, title, value)| (Reply::simple(title), value)).into()));
    }
    let field = fields.into_iter().find(|(name, ..)| matches!(args, [arg] if is_keyword(arg, name)));
    let (_, title, value) = field.ok_or(CommandError::text("ERR Invalid information value"))?;
    Ok(Reply::ByProtocol(Box::new([
        Reply::Array(vec![value.clone()]),
        Reply::Map(vec![(Reply::simple(title), value)]),
    ])))
}

fn debug(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    let filter = open_existing(key)?;
    let layers = filter.layers.iter().map(|layer| {
let BloomLayer { capacity, error_rate, hash_count, bit_count, item_count } = layer.shape;
format!("bytes:{} bits:{bit_count} hashes:{hash_count} hashwidth:64 capacity:{capacity} size:{item_count} ratio:{error_rate}", layer.bytes())
});
    Ok(Reply::Array(
        [format!("size:{}", filter.total(|layer| layer.item_count))]
            .into_iter()
            .chain(layers)
            .map(Reply::text)
            .collect(),
    ))
}

/// The layer and the offset for an iterator, which counts the bytes of all layers from 1.
fn locate(filter: &Filter, iterator: usize) -> Option<(&Layer, usize)> {
    let mut offset = iterator.checked_sub(1)?;
    let layer = filter
        .layers
        .iter()
        .find(|layer| offset.checked_sub(layer.bytes()).map(|rest| offset = rest).is_none())?;
    Some((layer, offset))
}

fn scan_dump(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let (filter, iterator) =
        (open_existing(key)?, parse_at_least(0, args.first().ok_or(CommandError::SYNTAX)?, BAD_ITERATOR)?);
    let (next, chunk) =
        match locate(&filter, iterator).map(|(layer, offset)| layer.read(key, offset, CHUNK_BYTES)) {
            Some(chunk) => (iterator + chunk.len(), chunk),
            None if iterator == 0 => (1, filter.to_rdb().header()),
            None => (0, Vec::new()),
        };
    Ok(Reply::Array(vec![Reply::count(next), Reply::Bulk(chunk)]))
}

fn load_chunk(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    const BAD_DATA: CommandError = CommandError::text("ERR received bad data");
    let [end, chunk] = args else { return Err(CommandError::SYNTAX) };
    let end = parse_at_least(0, end, BAD_ITERATOR)?;
    if end == 1 && key.is_absent() {
        let filter =
            BloomFilter::from_header(chunk).filter(|filter| !filter.layers.is_empty()).ok_or(BAD_DATA)?;
        Filter::check(&filter)?;
        Filter::headers_of(filter).for_each(|header| key.put_content(header.id, header.content()));
    } else {
        let filter = open_existing(key)?;
        let start = locate(&filter, end.saturating_sub(chunk.len()))
            .filter(|(layer, offset)| offset + chunk.len() <= layer.bytes());
        start.map(|(layer, offset)| layer.write(key, offset, chunk)).ok_or(BAD_DATA)?;
    }
    Ok(Reply::Ok)
}

#[cfg(test)]
mod tests {
    use gyre_storage::{Elements, Hlc, Patch, UnixMillis, Version};

    use super::*;
    use crate::key_view::CommandEnv;
    use crate::testing::{Keyspace, run};

    #[test]
    fn concurrent_additions_merge_whatever_the_shapes() {
        let view = |elements, actor| {
            KeyView::new(elements, None, CommandEnv { now: UnixMillis(1), actor, random_seed: 0 })
        };
        let mut merged = Elements::default();
        for (actor, capacity) in [(1, 100), (2, 100), (3, 5_000)] {
            let mut side = view(Elements::default(), actor);
            (0..500).for_each(|item| {
                drop(run(&mut side, &format!("bf.insert CAPACITY {capacity} ITEMS {actor}:{item}")));
            });
            for row in
                Patch::decode(&side.into_patch().into_bytes(), Version { hlc: Hlc(actor), node: actor })
                    .unwrap()
            {
                merged.put(row.id, row.version, row.content);
            }
        }
        let key = view(merged, 4);
        let filter = Filter::read(&key);
        let found = [1, 2, 3, 4].map(|actor| {
            (0..500).filter(|item| filter.contains(&key, format!("{actor}:{item}").as_bytes())).count()
        });
        assert!(matches!(found, [500, 500, 500, ..200]) && filter.layers.len() == 4, "{found:?}");
    }

    #[test]
    fn a_huge_filter_stores_only_its_set_bits_or_is_rejected() {
        let mut keys = Keyspace::default();
        keys.check("bf.reserve f 0.01 1000000000 = OK\nbf.madd f a a = [1 0]\nbf.mexists f a b = [1 0]");
        assert!(keys.elements(b"f").bytes() < 2_000);
        for parameters in ["1e-9 1000000000", "1e-300 1", "nan 1", "0 1", "0.1 0", "0.1 1 EXPANSION -1"] {
            assert!(keys.query(&format!("bf.reserve g {parameters}")).starts_with("ERR"), "{parameters}");
        }
    }
}
