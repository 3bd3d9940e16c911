//! Key expiry: `EXPIRE`, `TTL`, `PERSIST` and their variants.

use gyre_cluster::rmw::Rmw;
use gyre_protocol::Reply;
use gyre_storage::{Record, UnixMillis};

use crate::client::commands::options::{self, TimeFormat};
use crate::client::commands::value::rmw;
use crate::client::commands::{Arguments, CommandContext, CommandResult};

/// How an expiry is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiryFormat {
    /// `TTL`: seconds until the key expires.
    RemainingSeconds,
    /// `PTTL`: milliseconds until the key expires.
    RemainingMillis,
    /// `EXPIRETIME`: seconds since the Unix epoch.
    UnixTimeSeconds,
    /// `PEXPIRETIME`: milliseconds since the Unix epoch.
    UnixTimeMillis,
}

/// `EXPIRE key time [NX|XX|GT|LT]`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
pub async fn expire(
    cx: &CommandContext,
    args: &Arguments,
    unit: TimeFormat,
    command: &'static str,
) -> CommandResult {
    let (expires_at, condition) =
        options::parse_expire_command(args.get(2), args.from(3), unit, cx.now(), command)?;
    rmw(cx, args.get(1), Rmw::Expire { at: expires_at, condition }).await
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
    let Some(UnixMillis(expires_at)) = record.expiry(now) else { return -1 };
    let remaining_ms = expires_at.saturating_sub(now.0);
    let number = match format {
        // Redis rounds to the nearest second.
        ExpiryFormat::RemainingSeconds => remaining_ms.saturating_add(500) / 1_000,
        ExpiryFormat::RemainingMillis => remaining_ms,
        ExpiryFormat::UnixTimeSeconds => expires_at.saturating_add(500) / 1_000,
        ExpiryFormat::UnixTimeMillis => expires_at,
    };
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use gyre_storage::{Hlc, Version};

    use super::*;

    fn reported_expiry(record: &Record, format: ExpiryFormat) -> i64 {
        expiry_number(record, UnixMillis(10_000), format)
    }

    #[test]
    fn an_expiry_is_reported_correctly_in_each_format() {
        let version = Version { hlc: Hlc(1), node: 1 };
        let record = Record::from_register(version, Some(UnixMillis(12_501)), Some(b"v"));
        assert_eq!(reported_expiry(&record, ExpiryFormat::RemainingSeconds), 3);
        assert_eq!(reported_expiry(&record, ExpiryFormat::RemainingMillis), 2_501);
        assert_eq!(reported_expiry(&record, ExpiryFormat::UnixTimeSeconds), 13);
        assert_eq!(reported_expiry(&record, ExpiryFormat::UnixTimeMillis), 12_501);
        let persistent_record = Record::from_register(version, None, Some(b"v"));
        let expired_record = Record::from_register(version, Some(UnixMillis(10_000)), Some(b"v"));
        for format in [
            ExpiryFormat::RemainingSeconds,
            ExpiryFormat::RemainingMillis,
            ExpiryFormat::UnixTimeSeconds,
            ExpiryFormat::UnixTimeMillis,
        ] {
            assert_eq!(reported_expiry(&persistent_record, format), -1);
            assert_eq!(reported_expiry(&expired_record, format), -2);
            assert_eq!(reported_expiry(&Record::ABSENT, format), -2);
        }
    }
}
