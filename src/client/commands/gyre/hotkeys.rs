//! `GYRE HOTKEYS`: the keys that this node's clients access most often.

use std::cmp::Reverse;
use std::collections::HashMap;

use gyre_cluster::coordinator::{HotKey, ReadMode};
use gyre_commands::args::{number, parse_i64};
use gyre_commands::gather::gather;
use gyre_commands::value::value_bytes;
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::KeyRef;

use crate::client::state::CommandContext;

/// The default and the maximum number of keys in the reply.
const COUNT_DEFAULT: i64 = 16;
const COUNT_MAX: i64 = 128;

/// `GYRE HOTKEYS [count]`: returns a map of statistics for each key, starting with the most frequently
/// accessed key.
pub async fn hotkeys(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let count = if args.len() > 2 { parse_i64(args.get(2))? } else { COUNT_DEFAULT };
    let count = usize::try_from(count.clamp(0, COUNT_MAX)).unwrap_or_default();
    let keys = hottest_keys(cx, count).await;
    let entries = gather(keys, |((db, key), (reads, writes))| async move {
        let record = cx.read_summary(KeyRef::new(db, &key), ReadMode::Record).await?;
        Ok::<_, CommandError>(Reply::map([
            ("key", Reply::Bulk(key)),
            ("db", Reply::Integer(db.into())),
            ("reads-per-second", number(reads)),
            ("writes-per-second", number(writes)),
            ("bytes", Reply::count(value_bytes(&record, cx.now()))),
        ]))
    });
    Ok(Reply::Array(entries.await?))
}

/// The `count` most frequently accessed keys, in descending order of access rate, each as
/// `((database, key), (reads, writes))`. `reads` and `writes` are rates per second.
pub async fn hottest_keys(cx: &CommandContext, count: usize) -> Vec<((u8, Vec<u8>), (u64, u64))> {
    let mut keys: HashMap<(u8, Vec<u8>), (u64, u64)> = HashMap::new();
    // Omit internal keys, such as the key that stores the ACL users. Clients can use only the database
    // numbers below the `databases` setting, and internal keys are in higher-numbered databases.
    let databases = cx.node().config.load().databases;
    let client_keys = cx.hot_keys().await.into_iter().filter(|hot_key| usize::from(hot_key.db) < databases);
    for HotKey { db, key, reads_per_second, writes_per_second } in client_keys {
        let total_rates = keys.entry((db, key)).or_default();
        (total_rates.0, total_rates.1) =
            (total_rates.0 + reads_per_second, total_rates.1 + writes_per_second);
    }
    let mut keys: Vec<_> = keys.into_iter().collect();
    keys.sort_by_key(|(_, (reads_per_second, writes_per_second))| {
        Reverse(reads_per_second + writes_per_second)
    });
    keys.truncate(count);
    keys
}
