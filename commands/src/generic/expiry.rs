//! Key expiry: `EXPIRE`, `TTL`, `PERSIST` and their variants.

use gyre_protocol::{Args, Reply};
use gyre_storage::{Record, UnixMillis};

use crate::error::CommandResult;
use crate::operation::Rmw;
use crate::options::{self, TimeFormat};
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, ExpiryArgument, Group, Handler, KeyEnv, KeyOp, KeyResult};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Generic.command("expire", -3,
        Handler::Key(|args, env| expire(args, env, TimeFormat::SECONDS, "expire")))
        .flags("write fast").key_specs(&[key("RW update")]).events('g', |log| log.expiry_changed())
        .expiry(ExpiryArgument::Seconds(2))
        .arguments("key seconds:integer [condition:<NX|XX|GT|LT>]").since("1.0.0")
        .summary("Make a key expire after a number of seconds"),
    Group::Generic.command("pexpire", -3,
        Handler::Key(|args, env| expire(args, env, TimeFormat::MILLIS, "pexpire")))
        .flags("write fast").key_specs(&[key("RW update")]).events('g', |log| log.expiry_changed())
        .expiry(ExpiryArgument::Millis(2))
        .arguments("key milliseconds:integer [condition:<NX|XX|GT|LT>]").since("2.6.0")
        .summary("Make a key expire after a number of milliseconds"),
    Group::Generic.command("expireat", -3,
        Handler::Key(|args, env| expire(args, env, TimeFormat::AT_SECONDS, "expireat")))
        .flags("write fast").key_specs(&[key("RW update")]).events('g', |log| log.expiry_changed())
        .expiry(ExpiryArgument::Seconds(2))
        .arguments("key unix-time-seconds:unix-time [condition:<NX|XX|GT|LT>]").since("1.2.0")
        .summary("Make a key expire at a Unix timestamp in seconds"),
    Group::Generic.command("pexpireat", -3,
        Handler::Key(|args, env| expire(args, env, TimeFormat::AT_MILLIS, "pexpireat")))
        .flags("write fast").key_specs(&[key("RW update")]).events('g', |log| log.expiry_changed())
        .expiry(ExpiryArgument::Millis(2))
        .arguments("key unix-time-milliseconds:unix-time [condition:<NX|XX|GT|LT>]").since("2.6.0")
        .summary("Make a key expire at a Unix timestamp in milliseconds"),
    Group::Generic.command("expiretime", 2, Handler::Key(|_, _| {
        Ok(KeyOp::read_metadata(|record, _, now| ttl(record, now, ExpiryFormat::UnixTimeSeconds)))
    }))
        .flags("readonly fast").key_specs(&[key("RO access")]).arguments("key").since("7.0.0")
        .summary("Show when a key expires, as a Unix timestamp in seconds; the reply is -1 if the key has no expiry, and -2 if it does not exist"),
    Group::Generic.command("pexpiretime", 2, Handler::Key(|_, _| {
        Ok(KeyOp::read_metadata(|record, _, now| ttl(record, now, ExpiryFormat::UnixTimeMillis)))
    }))
        .flags("readonly fast").key_specs(&[key("RO access")]).arguments("key").since("7.0.0")
        .summary("Show when a key expires, as a Unix timestamp in milliseconds; the reply is -1 if the key has no expiry, and -2 if it does not exist"),
    Group::Generic.command("ttl", 2, Handler::Key(|_, _| {
        Ok(KeyOp::read_metadata(|record, _, now| ttl(record, now, ExpiryFormat::RemainingSeconds)))
    }))
        .flags("readonly fast").key_specs(&[key("RO access")]).tips(&["nondeterministic_output"])
        .arguments("key").since("1.0.0")
        .summary("Show how many seconds remain until a key expires; the reply is -1 if the key has no expiry, and -2 if it does not exist"),
    Group::Generic.command("pttl", 2, Handler::Key(|_, _| {
        Ok(KeyOp::read_metadata(|record, _, now| ttl(record, now, ExpiryFormat::RemainingMillis)))
    }))
        .flags("readonly fast").key_specs(&[key("RO access")]).tips(&["nondeterministic_output"])
        .arguments("key").since("2.6.0")
        .summary("Show how many milliseconds remain until a key expires; the reply is -1 if the key has no expiry, and -2 if it does not exist"),
    Group::Generic.command("persist", 2, Handler::Key(|_, _| Ok(KeyOp::rmw(Rmw::Persist))))
        .flags("write fast").key_specs(&[key("RW update")]).events('g', |log| log.expiry_changed())
        .arguments("key").since("2.2.0")
        .summary("Clear a key's TTL, so that the key never expires"),
];

/// How an expiry is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpiryFormat {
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
fn expire<'a>(args: Args<'a>, env: &KeyEnv, unit: TimeFormat, command: &'static str) -> KeyResult<'a> {
    let (expires_at, condition) =
        options::parse_expire_command(args.arg(2), args.from(3).iter(), unit, env.now, command)?;
    Ok(KeyOp::rmw(Rmw::Expire { at: expires_at, condition }))
}

/// `TTL key`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`: -2 if the key does not exist, -1 if it does not expire.
fn ttl(record: &Record, now: UnixMillis, format: ExpiryFormat) -> CommandResult {
    Ok(Reply::Integer(expiry_number(record, now, format)))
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
