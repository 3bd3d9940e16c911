//! Runs the commands that combine collections, such as `SINTER`. Their input keys are called *sources*.
//!
//! If a large source is stored on other nodes, reading it returns only a *summary*: a record with the
//! collection's type and length, but without its elements. This module then fetches only the members that the
//! command needs.

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{ElementId, ElementKind, Record};

use crate::algebra::{MEMBER_IDS, PROBE, parse_limit};
use crate::collection::CollectionCommand;
use crate::environment::read_pages;
use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::key_view::KeyView;
use crate::keyspace::{Keyspace, finish_reply, query_primary};
use crate::multi_key::{Combiner, MultiKeyResult, SourceScan};
use crate::records::Records;
use crate::replace::replace;
use crate::score;
use crate::table::COMBINE;
use crate::value::collection_of;

/// A set operation such as `SUNION a a a` may name a key several times, and processes the key's members each
/// time. The extra members that it processes because of such repetitions are limited to this constant or to
/// the total number of members in the distinct keys, whichever is greater.
const REPEATED_MEMBERS_MAX: usize = 4 << 20;
/// The maximum number of members that one [`PROBE`] looks up. The request holds a 16-byte ID per member.
const PROBE_MEMBERS_MAX: usize = 16 << 10;

/// If the outer source of a [`semi_join`] has more members than this, the other sources are fetched instead of probed,
/// because the results of probes stay in memory.
const PROBED_MEMBERS_MAX: usize = 4 * PROBE_MEMBERS_MAX;

/// Runs a command that reads several keys and may store its result in a destination key, such as
/// `SUNIONSTORE`.
pub(crate) async fn combine(cx: &impl Keyspace, command: Combiner, args: &OwnedArgs) -> CommandResult {
    let argv: Vec<&[u8]> = args.from(1).collect();
    let keys = (command.key_positions)(&argv)?;
    let sources = argv.get(keys.sources.clone()).unwrap_or_default();
    let run = async |views: Vec<KeyView>| {
        let views = Vec::from_iter(views.into_iter().map(|view| view.offloaded(cx.spill_space())));
        read_pages(cx, &argv, move |args| (command.run)(&views, args)).await
    };
    let output = {
        let footprint = Footprint::default();
        footprint.add_values(cx, sources.len() * size_of::<KeyView>())?;
        let records = Records::read(cx, sources.iter().copied(), &footprint).await?;
        check_repeated_sources(&records)?;
        if !records.distinct_records().iter().any(Record::is_summary) {
            run(records.iter().map(|record| collection_of(record, cx)).collect()).await?
        } else if !cx.is_in_transaction() {
            // At least one source is large and remote, so only its summary was read. Run as a transaction,
            // which the executor moves to a node that stores such a source.
            return Ok(cx.run_as_transaction(args).await);
        } else if let [source] = sources {
            // The only source is remote, so its primary runs the whole command and returns the result.
            match query_primary(cx, COMBINE, source, &Vec::from_iter(args.from(0))).await? {
                Reply::Null => run(vec![collection_of(&cx.read(cx.db(), source).await?, cx)]).await?,
                reply => MultiKeyResult::unpack(reply).ok_or(CommandError::MALFORMED_REPLY)?,
            }
        } else {
            // A dry run finds wrong types and invalid options before any member is transferred.
            (command.run)(&Vec::from_iter(records.iter().map(|record| placeholder(cx, record))), &argv)?;
            if command.scan == SourceScan::SmallestUntilLimit {
                let limit = parse_limit(argv.get(keys.sources.end..).unwrap_or_default())?;
                return count_intersection(cx, sources, &records, limit).await.map(Reply::count);
            }
            run(semi_join(cx, command.scan, sources, &records, &footprint).await?).await?
        }
    };
    let destination = keys.destination.and_then(|index| argv.get(index).copied());
    match output {
        MultiKeyResult::Reply(reply) => finish_reply(cx, reply).await,
        MultiKeyResult::Store(collection) => {
            let (count, destination) =
                (collection.elements.len(), destination.ok_or(CommandError::MALFORMED_REPLY)?);
            replace(cx, (cx.db(), destination), false, None, collection).await.map(|_| Reply::count(count))
        }
    }
}

/// The view that represents `record` in the dry run of `combine`. It has the same type as `record`, and one
/// dummy element if that type is a collection.
fn placeholder(cx: &impl Keyspace, record: &Record) -> KeyView {
    let Some(kind) = record.collection_kind(cx.now()) else { return collection_of(record, cx) };
    let mut view = collection_of(&Record::ABSENT, cx);
    view.put(kind, b"", &score::encode(0.0));
    view
}

/// Returns views of the sets or sorted sets `keys`. Sources that the command iterates over are fetched in
/// full. For a remote source in which it only looks up members, the view reports the true length, but
/// contains only the members that are also in the *outer* source, which is the smallest source of an
/// intersection, or the first source of a difference.
async fn semi_join(
    cx: &impl Keyspace,
    scan: SourceScan,
    keys: &[&[u8]],
    records: &Records,
    footprint: &Footprint,
) -> Result<Vec<KeyView>, CommandError> {
    let kind_of = |record: &Record| record.collection_kind(cx.now()).unwrap_or(ElementKind::Set);
    let len = |record: &Record| member_count(cx, record);
    let full_view = async |key: &[u8], record: &Record| {
        let record = if record.is_summary() { &cx.read(cx.db(), key).await? } else { record };
        Ok::<_, CommandError>(collection_of(record, cx))
    };
    let sources = || keys.iter().zip(records.iter());
    let outer = match scan {
        SourceScan::Smallest | SourceScan::SmallestUntilLimit => {
            sources().min_by_key(|(_, record)| len(record))
        }
        SourceScan::All | SourceScan::FirstAndSmaller => sources().next(),
    };
    let (outer_key, outer_record) = outer.expect("one of the sources is a summary");
    let (outer, mut views) = (full_view(outer_key, outer_record).await?, Vec::with_capacity(keys.len()));
    for (key, record) in sources() {
        if !record.is_summary()
            || scan == SourceScan::All
            || key == outer_key
            || len(outer_record) > PROBED_MEMBERS_MAX
            || len(record) < len(outer_record)
        {
            views.push(full_view(key, record).await?);
            continue;
        }
        let mut view = collection_of(record, cx);
        for start in (0..len(outer_record)).step_by(PROBE_MEMBERS_MAX) {
            let members = outer.scan(kind_of(outer_record), start..start + PROBE_MEMBERS_MAX);
            let ids = Vec::from_iter(members.clone().flat_map(|member| member.id.raw.to_le_bytes()));
            let reply = query_primary(cx, PROBE, key, &[&ids]).await?;
            footprint.add_values(cx, reply.memory_bytes())?;
            let Reply::Array(values) = reply else { return Err(CommandError::MALFORMED_REPLY) };
            for (member, value) in members.zip(values) {
                if let Reply::Bulk(value) = value {
                    view.add_probed(ElementId { kind: kind_of(record), raw: member.id.raw }, &value);
                }
            }
        }
        views.push(view);
    }
    Ok(views)
}

/// The size of the intersection of `keys`, up to `limit`. Reads the smallest source in pages of doubling
/// size, and transfers only the IDs of members.
async fn count_intersection(
    cx: &impl Keyspace,
    keys: &[&[u8]],
    records: &Records,
    limit: usize,
) -> Result<usize, CommandError> {
    let query = async |command: CollectionCommand, (key, record): (&[u8], &Record), args: &[&[u8]]| {
        if record.is_summary() {
            return query_primary(cx, command, key, args).await;
        }
        (command.run)(&mut collection_of(record, cx), args)
    };
    let sources = || keys.iter().copied().zip(records.iter());
    let outer =
        sources().min_by_key(|(_, record)| member_count(cx, record)).expect("there are several sources");
    let (mut count, mut start) = (0, 0);
    while count < limit && start < member_count(cx, outer.1) {
        let page_len = limit.max(start).min(PROBE_MEMBERS_MAX);
        let page = query(MEMBER_IDS, outer, &[start.to_string().as_bytes(), page_len.to_string().as_bytes()])
            .await?;
        let Reply::Bulk(ids) = page else { return Err(CommandError::MALFORMED_REPLY) };
        let mut ids = ids.as_chunks::<{ size_of::<u128>() }>().0.to_vec();
        for source in sources().filter(|(key, _)| *key != outer.0) {
            let reply = query(PROBE, source, &[ids.as_flattened()]).await?;
            let Reply::Array(values) = reply else { return Err(CommandError::MALFORMED_REPLY) };
            let mut values = values.iter();
            ids.retain(|_| matches!(values.next(), Some(Reply::Bulk(_))));
        }
        (count, start) = (count + ids.len(), start + page_len);
    }
    Ok(count.min(limit))
}

fn member_count(cx: &impl Keyspace, record: &Record) -> usize {
    record.elements().zip(record.collection_kind(cx.now())).map_or(0, |(elements, kind)| elements.len(kind))
}

/// Rejects a command that names the same source keys so often that most of its time and memory would be spent
/// on the repetitions. See [`REPEATED_MEMBERS_MAX`].
fn check_repeated_sources(records: &Records) -> Result<(), CommandError> {
    let member_count = |record: &Record| {
        record
            .elements()
            .map_or(0, |elements| elements.len(ElementKind::Set) + elements.len(ElementKind::SortedSet))
    };
    let distinct_members: usize = records.distinct_records().iter().map(member_count).sum();
    let repeated_members = records.iter().map(member_count).sum::<usize>() - distinct_members;
    if repeated_members > distinct_members.max(REPEATED_MEMBERS_MAX) {
        return Err(CommandError::text(
            "ERR repeated keys add more than 4194304 members to the input: name each key once",
        ));
    }
    Ok(())
}
