//! The handlers of `SORT` and `SORT_RO`, which read the keys and store the result. Option parsing and the
//! sorting itself are in `crate::sort`.

use std::borrow::Cow;

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{ElementKind, ElementScan, ValueView};

use crate::args::is_keyword;
use crate::collection::CollectionCommand;
use crate::environment::read_pages;
use crate::error::{CommandError, CommandResult, text_error};
use crate::footprint::Footprint;
use crate::hash::hget;
use crate::keyspace::{DynKeyspace, finish_reply};
use crate::multi_key::{NewCollection, list_element};
use crate::range_reply::{QueryReply, RangeFormat, RangeReply};
use crate::records::Records;
use crate::replace::replace;
use crate::sort::{SortLookup, SortOptions};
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

const FORMAT: RangeFormat = RangeFormat::Array(|element| Reply::bulk(element.value()));

/// The internal command `gyre.sort key <client|script> option …`: returns the elements after sorting and
/// `LIMIT`. It can run on the key's primary, so it is used only if the order does not depend on other keys.
/// The caller applies `GET` and `STORE`. The reply is nil if the command takes too long.
pub(crate) const SORT_ELEMENTS: CollectionCommand = CollectionCommand::internal("gyre.sort", |key, args| {
    let (caller, args) = args.split_first().ok_or(CommandError::SYNTAX)?;
    let mut options = SortOptions::parse(args, true)?;
    options.is_for_script = is_keyword(caller, "script");
    let sort = || Ok(RangeReply::new(options.run(key, &[])?, FORMAT).into_reply());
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
    if options.has_get_options() {
        let (footprint, reply) = (Footprint::default(), RangeReply::new(elements.clone(), FORMAT));
        footprint.add_value(cx, read_pages(cx, &[], move |_| Ok(reply.memory_bytes(usize::MAX))).await?)?;
        let sort_result = options.with_sorted(elements);
        footprint.add_values(cx, sort_result.bytes_for_get_options())?;
        let get_option_values = look_up(cx, sort_result.lookups(), &footprint).await?;
        if options.destination.is_none() {
            return Ok(sort_result.into_reply(get_option_values));
        }
        let values = sort_result.values(get_option_values).into_iter();
        elements = ElementScan::spool(
            cx.spill_space(),
            values.map(|value| list_element(&value.unwrap_or_default())),
        );
    }
    let Some(destination) = &options.destination else {
        return finish_reply(cx, QueryReply::of(RangeReply::new(elements, FORMAT), is_paged)).await;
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
    let (source, footprint) = (source.offloaded(cx.spill_space()), Footprint::default());
    footprint.add_values(cx, options.lookups_bytes(&source))?;
    let (weights, options) = (look_up(cx, options.lookups(&source), &footprint).await?, options.clone());
    read_pages(cx, &[], move |_| Ok((options.run(&source, &weights)?, source.is_paged()))).await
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

/// Reads the values of `lookups`, and counts their memory in `footprint`.
async fn look_up(
    cx: &dyn DynKeyspace,
    lookups: Vec<SortLookup>,
    footprint: &Footprint,
) -> Result<Vec<Option<Vec<u8>>>, CommandError> {
    let mut values = Vec::with_capacity(lookups.len());
    for lookups in lookups.chunks(LOOKUPS_PER_BATCH) {
        let records_footprint = Footprint::default();
        let keys = Vec::from_iter(lookups.iter().map(|lookup| &lookup.key[..]));
        let records = Records::read(cx, keys.iter().copied(), &records_footprint).await?;
        cx.notify_misses(&keys).await;
        for (SortLookup { key, field }, record) in lookups.iter().zip(records.iter()) {
            let value = match field {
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
            };
            footprint.add_value(cx, value.as_ref().map_or(0, Vec::len))?;
            values.push(value);
        }
    }
    Ok(values)
}
