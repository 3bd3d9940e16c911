//! The handlers of `SORT` and `SORT_RO`, which read the keys and store the result. Option parsing and the
//! sorting itself are in `crate::sort`.

use std::borrow::Cow;
use std::cmp::Ordering;

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{ElementKind, ElementScan, Record, Sorter, ValueView};
use itertools::Itertools;

use crate::args::is_keyword;
use crate::collection::CollectionCommand;
use crate::environment::{offload, read_pages};
use crate::error::{CommandError, CommandResult, text_error};
use crate::footprint::Footprint;
use crate::hash::hget;
use crate::keyspace::{DynKeyspace, finish_reply};
use crate::multi_key::{NewCollection, list_element};
use crate::range_reply::{QueryReply, RangeFormat, RangeReply};
use crate::records::Records;
use crate::replace::replace;
use crate::sort::{GetOption, SortLookup, SortOptions, all_elements, optional_element, optional_value, text};
use crate::spec::key_spec::{derived_keys, key, key_anywhere_after};
use crate::spec::{CommandSpec, Group, Handler, Traits};
use crate::value::{collection_of, read_collection};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Generic.command("sort", -2, Handler::Keys(|cx, args| Box::pin(sort(cx, args, true))))
        .flags("write denyoom movablekeys").acl("set sortedset list dangerous")
        .key_specs(&[key("RO access"), derived_keys("RO access"), key_anywhere_after("STORE", "OW update")])
        .with(Traits::BARRIER).with(Traits::MULTI_STEP).events('l', |log| log.replaced("sortstore"))
        .arguments("key [BY pattern] [LIMIT offset-count:(offset:integer count:integer)] [GET pattern...] [order:<ASC|DESC>] [ALPHA] [STORE destination:key]")
        .since("1.0.0")
        .complexity("O(N log N) for N elements, plus one read per element for each BY or GET option")
        .summary("Order a collection's elements numerically, alphabetically or by other keys' values, and optionally store them as a list"),
    Group::Generic.command("sort_ro", -2, Handler::Keys(|cx, args| Box::pin(sort(cx, args, false))))
        .flags("readonly movablekeys").acl("set sortedset list dangerous")
        .key_specs(&[key("RO access"), derived_keys("RO access")])
        .with(Traits::BARRIER).with(Traits::MULTI_STEP)
        .arguments("key [BY pattern] [LIMIT offset-count:(offset:integer count:integer)] [GET pattern...] [order:<ASC|DESC>] [ALPHA]")
        .since("7.0.0")
        .complexity("O(N log N) for N elements, plus one read per element for each BY or GET option")
        .summary("Like SORT, but without STORE"),
];

/// The maximum number of concurrent lookups. A *lookup* reads a string or a hash field whose name is derived
/// from the pattern of a `BY` or `GET` option.
const LOOKUPS_PER_BATCH: usize = 512;
/// A batch also ends once its elements and key names have this size.
const BATCH_BYTES: usize = 256 << 10;
/// With more `GET` options, even a spilled result counts against the memory budget, so that it cannot fill the disk.
const UNCOUNTED_OPTIONS_MAX: usize = 8;

const FORMAT: RangeFormat =
    RangeFormat::Array(|element| optional_value(element).map_or(Reply::Null, Reply::bulk));

/// The internal command `gyre.sort key <client|script> option …`: returns the elements after sorting and
/// `LIMIT`. It can run on the key's primary, so it is used only if the order does not depend on other keys.
/// The caller applies `GET` and `STORE`. The reply is nil if the command takes too long.
pub(crate) const SORT_ELEMENTS: CollectionCommand = CollectionCommand::internal("gyre.sort", |key, args| {
    let (caller, args) = args.split_first().ok_or(CommandError::SYNTAX)?;
    let mut options = SortOptions::parse(args, true)?;
    options.is_for_script = is_keyword(caller, "script");
    let sort = || Ok(RangeReply::new(options.run(key, Vec::new().into())?, FORMAT).into_reply());
    key.search(sort).unwrap_or(Ok(Reply::Null))
});

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern …] [ASC|DESC] [ALPHA] [STORE destination]`.
async fn sort(cx: &dyn DynKeyspace, args: &OwnedArgs, may_store: bool) -> CommandResult {
    let argv: Vec<&[u8]> = args.from(2).collect();
    let mut options = SortOptions::parse(&argv, may_store)?;
    options.is_for_script = cx.is_from_script();
    if let Some(option) = option_reading_other_keys(&argv)
        && !cx.may_read_all_keys(args.args())
    {
        let text = format!("ERR {option} option of SORT denied due to insufficient ACL permissions.");
        return Err(text_error(text));
    }
    let (mut elements, is_paged) = sorted_elements(cx, args.get(1), &options, &argv).await?;
    if !options.get_options.is_empty() {
        let missing_value = options.destination.is_some().then_some(&b""[..]);
        elements = apply_options(cx, (elements, is_paged), &options.get_options, missing_value).await?;
    }
    let Some(destination) = &options.destination else {
        return finish_reply(
            cx,
            QueryReply::of(RangeReply::new(elements, FORMAT), is_paged || !options.get_options.is_empty()),
        )
        .await;
    };
    let (count, collection) = (elements.len(), NewCollection { kind: ElementKind::List, elements });
    replace(cx, (cx.db(), destination), false, None, collection).await.map(|_| Reply::count(count))
}

/// The elements of `key` after sorting and `LIMIT`, and whether they may not fit in memory. `options` were parsed from
/// `args`.
async fn sorted_elements(
    cx: &dyn DynKeyspace,
    key: &[u8],
    options: &SortOptions,
    args: &[&[u8]],
) -> Result<(ElementScan, bool), CommandError> {
    let record = cx.read_summary(cx.db(), key).await?;
    if record.is_summary() && !options.has_external_weights() {
        let caller: &[u8] = if options.is_for_script { b"script" } else { b"client" };
        if let Reply::Array(items) = cx.query(SORT_ELEMENTS, key, &[&[caller], args].concat()).await? {
            let element =
                |item| if let Reply::Bulk(bytes) = item { Some(list_element(&bytes)) } else { None };
            return Ok((ElementScan::spool(cx.spill_space(), items.into_iter().filter_map(element)), false));
        }
    }
    let source =
        if record.is_summary() { read_collection(cx, key).await? } else { collection_of(&record, cx) };
    let (source, options) = (source.offloaded(cx.spill_space()), options.clone());
    let weights = match options.weight_option() {
        Some(option) => {
            apply_options(cx, (all_elements(&source)?, source.is_paged()), &[option], None).await?
        }
        None => Vec::new().into(),
    };
    read_pages(cx, &[], move |_| Ok((options.run(&source, weights.clone())?, source.is_paged()))).await
}

/// Applies all `options` to each of `elements`, in batches. The results are [optional elements](optional_element), and
/// count against the memory budget unless the elements come from a paged collection.
async fn apply_options(
    cx: &dyn DynKeyspace,
    (elements, is_paged): (ElementScan, bool),
    options: &[GetOption],
    missing_value: Option<&[u8]>,
) -> Result<ElementScan, CommandError> {
    let (space, mut result_bytes) = (cx.spill_space().clone(), 0);
    let is_counted = !is_paged || options.len() > UNCOUNTED_OPTIONS_MAX;
    let footprint = Footprint::default();
    if is_counted {
        footprint.add_values(cx, elements.len().saturating_mul(options.len() * 2 * size_of::<Reply>()))?;
    }
    // The sort is stable, so this only collects the results.
    let mut results = Sorter::new(&space, |_, _| Ordering::Equal);
    let mut pairs = elements.cartesian_product(options).peekable();
    while pairs.peek().is_some() {
        let (mut batch, mut lookups, mut bytes) = (Vec::new(), Vec::new(), 0);
        while let Some((element, option)) =
            pairs.next_if(|_| batch.len() < LOOKUPS_PER_BATCH && bytes < BATCH_BYTES)
        {
            if let GetOption::Lookup(pattern) = option {
                let lookup = pattern.substitute(text(&element));
                bytes += lookup.key.len() + lookup.field.as_ref().map_or(0, Vec::len);
                lookups.push(lookup);
            }
            bytes += text(&element).len();
            batch.push((element, option));
        }
        let batch_footprint = Footprint::default();
        let footprint = if is_counted { &footprint } else { &batch_footprint };
        footprint.add_values(cx, bytes)?;
        let keys = Vec::from_iter(lookups.iter().map(|lookup| &lookup.key[..]));
        let records = Records::read(cx, keys.iter().copied(), &batch_footprint).await?;
        cx.notify_misses(&keys).await;
        let mut reads = lookups.iter().zip(records.iter());
        for (element, option) in batch {
            let result = match option {
                GetOption::Element => list_element(text(&element)),
                GetOption::Nil => optional_element(missing_value),
                GetOption::Lookup(_) => {
                    let (lookup, record) = reads.next().expect("each lookup has a record");
                    let value = look_up(cx, lookup, record).await?;
                    footprint.add_value(cx, value.as_ref().map_or(0, Vec::len))?;
                    optional_element(value.as_deref().or(missing_value))
                }
            };
            result_bytes += result.memory_bytes();
            results.push(result);
        }
        if pairs.peek().is_some() {
            cx.yield_now().await;
        }
    }
    let collect = move || Ok(ElementScan::spool(&space, results.sort([])));
    if result_bytes > cx.spill_space().inline_bytes_max() { offload(cx, collect).await } else { collect() }
}

/// The first option in `args` that makes SORT read keys other than the key that is being sorted: `GET`, or
/// `BY` with a wildcard. The names of those keys are not known in advance, so ACL rules cannot be checked for
/// each of them.
fn option_reading_other_keys(args: &[&[u8]]) -> Option<&'static str> {
    let mut remaining_args = args.iter();
    while let Some(option) = remaining_args.next() {
        match () {
            () if is_keyword(option, "GET") => return Some("GET"),
            () if is_keyword(option, "BY")
                && remaining_args.next().is_some_and(|pattern| pattern.contains(&b'*')) =>
            {
                return Some("BY");
            }
            () if is_keyword(option, "STORE") => _ = remaining_args.next(),
            () if is_keyword(option, "LIMIT") => _ = remaining_args.nth(1),
            () => {}
        }
    }
    None
}

/// The value of a lookup, whose key has `record`.
async fn look_up(
    cx: &dyn DynKeyspace,
    SortLookup { key, field }: &SortLookup,
    record: &Record,
) -> Result<Option<Vec<u8>>, CommandError> {
    Ok(match field {
        None => record.view(cx.now()).and_then(ValueView::text).map(Cow::into_owned),
        Some(_) if record.collection_kind(cx.now()) != Some(ElementKind::Hash) => None,
        // The hash is large and was read without its fields, so fetch only this one.
        Some(field) if record.is_summary() => {
            match cx.query(CollectionCommand::internal("hget", hget), key, &[field]).await? {
                Reply::Bulk(value) => Some(value),
                _ => None,
            }
        }
        Some(field) => {
            let fields = crate::operation::key_view(record, cx.now(), 0);
            fields.field(field).map(|field| field.value().to_vec())
        }
    })
}
