//! `gyre import --verify`: compares all keys and function libraries of the source and the cluster.

use gyre_storage::key::slot_of;

use super::compare::{Comparer, Difference};
use super::server::{
    ExpirySource, PROGRESS_TEMPLATE, database_sizes, for_each_key, for_each_page, libraries, shard_databases,
};
use super::source::Shard;
use super::{ImportError, failure_line, sink};
use crate::operator::status::{NodeClient, progress_bar};

/// An import without `--follow` copies TTLs, so its expiry times are off by the duration of a round trip.
const EXPIRY_TOLERANCE_MS: u32 = 2_000;
/// Further differences are only counted.
const PRINTED_DIFFERENCES_MAX: u64 = 100;

/// Prints the differences between `shards` and `target`. Returns the number of keys if there are none.
pub(super) fn verify(target: &NodeClient, shards: &[Shard]) -> Result<u64, ImportError> {
    let (mut key_count, mut count) = (0, 0);
    let mut report = |db: u64, name: &[u8], reason: &str| {
        count += 1;
        if count <= PRINTED_DIFFERENCES_MAX {
            eprintln!("database {db}: {}", failure_line(name, reason));
        }
    };
    let mut comparer = Comparer::open(target, EXPIRY_TOLERANCE_MS.into())?;
    let target_libraries = libraries(&mut sink::connect(target)?).map_err(|error| target.error(&error))?;
    for shard in shards {
        let connection = &mut shard.connect()?;
        for library in libraries(connection)
            .map_err(shard.error())?
            .iter()
            .filter(|library| !target_libraries.contains(library))
        {
            report(
                0,
                library.split(|byte| *byte == b'\n').next().unwrap_or_default(),
                "the function library is missing or differs",
            );
        }
        let ((databases, estimate), expiry_source) =
            (shard_databases(shard, connection)?, ExpirySource::of(connection));
        let bar = progress_bar(estimate, PROGRESS_TEMPLATE);
        let mut report_all = |differences: Vec<Difference>| {
            differences.iter().for_each(|Difference { db, key, reason }| report(*db, &key.name, reason));
        };
        let connection = &mut shard.connect_for_dumps()?;
        for db in databases {
            for_each_key(connection, &shard.name(), (db, expiry_source), &bar, |key| {
                key_count += 1;
                Ok(comparer.push(db, key).map(&mut report_all)?)
            })?;
        }
        report_all(comparer.flush()?);
        bar.finish_and_clear();
    }
    for (db, _) in database_sizes(target)?
        .into_iter()
        .filter(|(db, size)| *size > 0 && shards.iter().all(|shard| shard.includes_db(*db)))
    {
        for_each_extra_key(target, shards, db, |name| report(db, name, "exists only in Gyre"))?;
    }
    if count == 0 { Ok(key_count) } else { Err(ImportError::Differences { count }) }
}

/// Calls `visit` with each key in database `db` that only `target` has, unless it is about to expire.
fn for_each_extra_key(
    target: &NodeClient,
    shards: &[Shard],
    db: u64,
    mut visit: impl FnMut(&[u8]),
) -> Result<(), ImportError> {
    let (mut sources, cluster) =
        (shards.iter().map(Shard::connect).collect::<Result<Vec<_>, _>>()?, &mut sink::connect(target)?);
    let ttls = |names: &[&Vec<u8>], connection: &mut redis::Connection| {
        let mut pipeline = redis::pipe();
        pipeline.cmd("SELECT").arg(db).ignore();
        names
            .iter()
            .fold(&mut pipeline, |pipeline, name| pipeline.cmd("PTTL").arg(name))
            .query::<Vec<i64>>(connection)
    };
    for_each_page(target, db, "*", |names| {
        for (shard, source) in shards.iter().zip(&mut sources) {
            let names = Vec::from_iter(names.iter().filter(|name| shard.slots.contains(slot_of(name))));
            let absent = ttls(&names, source)
                .map_err(shard.error())?
                .into_iter()
                .zip(names)
                .filter(|(ttl, _)| *ttl == -2);
            let absent = Vec::from_iter(absent.map(|(_, name)| name));
            for (ttl, name) in
                ttls(&absent, cluster).map_err(|error| target.error(&error))?.into_iter().zip(absent)
            {
                if ttl == -1 || ttl > EXPIRY_TOLERANCE_MS.into() {
                    visit(name);
                }
            }
        }
        Ok(())
    })
}
