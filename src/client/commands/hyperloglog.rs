//! The HyperLogLog commands `PFCOUNT` and `PFMERGE`. `PFADD` needs no handler here, because it runs through
//! [`collections::run`] like the commands on collections.

use gyre_collections::{CollectionError, hyperloglog};
use gyre_protocol::{ArgsIter, Reply};
use gyre_storage::hyperloglog::HyperLogLog;

use crate::client::commands::collections;
use crate::client::commands::records::Records;
use crate::client::commands::value::string_of;
use crate::client::commands::{Arguments, CommandContext, CommandError, CommandResult};
use crate::client::footprint::Footprint;

/// `PFCOUNT key …`.
pub async fn pfcount(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let count = hyperloglog::count(&[&union(cx, args.from(1)).await?])?;
    Ok(Reply::Integer(i64::try_from(count).unwrap_or(i64::MAX)))
}

/// `PFMERGE destination [source …]`.
pub async fn pfmerge(cx: &CommandContext, args: &Arguments) -> CommandResult {
    collections::write(cx, args.get(1), b"gyre.pfmerge", &[&union(cx, args.from(2)).await?]).await
}

/// The union of the HyperLogLogs at `keys`, encoded as a string in Redis's HyperLogLog format.
async fn union(cx: &CommandContext, keys: ArgsIter<'_>) -> Result<Vec<u8>, CommandError> {
    let (footprint, mut union) = (Footprint::default(), None::<HyperLogLog>);
    for (record, _) in Records::read(cx, keys, &footprint).await?.into_records_with_counts() {
        let _expansion = Footprint::for_expansion(cx, record.assembled_bytes(), record.bytes())?;
        let Some(string) = string_of(&record, cx.now())? else { continue };
        let sketch = HyperLogLog::parse(&string).map_err(CollectionError::from)?;
        match &mut union {
            Some(union) => drop(union.merge(&sketch)),
            None => union = Some(sketch),
        }
    }
    Ok(union.unwrap_or_default().into_bytes())
}
