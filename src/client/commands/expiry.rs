//! Key expiry: `EXPIRE`, `TTL`, `PERSIST` and their variants.

use gyre_cluster::rmw::Rmw;
use gyre_protocol::Reply;
use gyre_storage::{Record, UnixMillis};

use crate::client::commands::options::{self, TimeUnit};
use crate::client::commands::value::rmw;
use crate::client::commands::{Arguments, CommandContext, CommandResult};

/// How an expiry is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiryFormat {
    /// `TTL`: seconds until the key expires.
    Seconds,
    /// `PTTL`: milliseconds until the key expires.
    Millis,
    /// `EXPIRETIME`: seconds since the Unix epoch.
    AtSeconds,
    /// `PEXPIRETIME`: milliseconds since the Unix epoch.
    AtMillis,
}

/// `EXPIRE key time [NX|XX|GT|LT]`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
pub async fn expire(
    cx: &CommandContext,
    args: &Arguments,
    unit: TimeUnit,
    command: &'static str,
) -> CommandResult {
    let (at, condition) = options::parse_expire(args.get(2), args.from(3), unit, cx.now(), command)?;
    rmw(cx, args.get(1), Rmw::Expire { at, condition }).await
}

/// `TTL key`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`: -2 if the key does not exist, -1 if it does not expire.
pub async fn ttl(cx: &CommandContext, args: &Arguments, format: ExpiryFormat) -> CommandResult {
    let record = cx.read_metadata(cx.db(), args.get(1)).await?;
    Ok(Reply::Integer(expiry_number(&record, cx.now(), format)))
}

/// `PERSIST key`.
pub async fn persist(cx: &CommandContext, args: &Arguments) -> CommandResult {
    rmw(cx, args.get(1), Rmw::Persist).await
}

/// The integer that [`ttl`] returns for `record`.
fn expiry_number(record: &Record, now: UnixMillis, format: ExpiryFormat) -> i64 {
    if !record.is_live(now) {
        return -2;
    }
    let Some(UnixMillis(at)) = record.expiry(now) else { return -1 };
    let left = at.saturating_sub(now.0);
    let number = match format {
        // Redis rounds to the nearest second.
        ExpiryFormat::Seconds => left.saturating_add(500) / 1_000,
        ExpiryFormat::Millis => left,
        ExpiryFormat::AtSeconds => at.saturating_add(500) / 1_000,
        ExpiryFormat::AtMillis => at,
    };
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use gyre_storage::{Hlc, Version};

    use super::*;

    fn formatted(record: &Record, format: ExpiryFormat) -> i64 {
        expiry_number(record, UnixMillis(10_000), format)
    }

    #[test]
    fn an_expiry_is_reported_correctly_in_each_format() {
        let version = Version { hlc: Hlc(1), node: 1 };
        let record = Record::from_register(version, Some(UnixMillis(12_501)), Some(b"v"));
        assert_eq!(formatted(&record, ExpiryFormat::Seconds), 3);
        assert_eq!(formatted(&record, ExpiryFormat::Millis), 2_501);
        assert_eq!(formatted(&record, ExpiryFormat::AtSeconds), 13);
        assert_eq!(formatted(&record, ExpiryFormat::AtMillis), 12_501);
        let forever = Record::from_register(version, None, Some(b"v"));
        let expired = Record::from_register(version, Some(UnixMillis(10_000)), Some(b"v"));
        for format in
            [ExpiryFormat::Seconds, ExpiryFormat::Millis, ExpiryFormat::AtSeconds, ExpiryFormat::AtMillis]
        {
            assert_eq!(formatted(&forever, format), -1);
            assert_eq!(formatted(&expired, format), -2);
            assert_eq!(formatted(&Record::ABSENT, format), -2);
        }
    }
}
