//! `gyre hot`: asks every live node for its most frequently accessed keys (`GYRE HOTKEYS`), and adds up the
//! access rates that the nodes report for each key.

use std::collections::HashMap;

use serde_json::{Value as Json, json as object};

use super::{CliError, NodeClient, field, print, table};

/// Prints the most frequently accessed keys in the cluster.
pub fn hot(target: &NodeClient, as_json: bool) -> Result<(), CliError> {
    // For each key name and database: the reads per second and the writes per second, summed over all nodes,
    // and the size of the value in bytes.
    let mut keys: HashMap<(String, u64), [u64; 3]> = HashMap::new();
    for node in target.live_nodes()? {
        for key in node.query_json(&["GYRE", "HOTKEYS", "128"])?.as_array().into_iter().flatten() {
            let number_field = |name| key.get(name).and_then(Json::as_u64).unwrap_or_default();
            let totals = keys.entry((field(key, "key"), number_field("db"))).or_default();
            *totals = [
                totals[0] + number_field("reads-per-second"),
                totals[1] + number_field("writes-per-second"),
                number_field("bytes"),
            ];
        }
    }
    let mut keys: Vec<_> = keys.into_iter().collect();
    keys.sort_by_key(|(key, [reads, writes, _])| (std::cmp::Reverse(reads + writes), key.clone()));
    keys.truncate(KEYS_SHOWN_MAX);
    let keys = keys.into_iter().map(|((key, db), [reads, writes, bytes])| {
        object!({
            "key": key, "db": db, "reads-per-second": reads, "writes-per-second": writes,
            "bytes-per-second": (reads + writes) * bytes,
        })
    });
    print(&keys.collect(), as_json, render_text)
}

/// Maximum number of keys in the output.
const KEYS_SHOWN_MAX: usize = 20;

/// Formats the keys as a table.
fn render_text(keys: &Json) -> String {
    let names = ["reads-per-second", "writes-per-second", "bytes-per-second", "db", "key"];
    let rows = keys.as_array().into_iter().flatten().map(|key| names.map(|name| field(key, name)));
    table(&["READS/s", "WRITES/s", "BYTES/s", "DB", "KEY"], rows)
}
