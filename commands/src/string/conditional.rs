//! Compare-and-set and compare-and-delete on strings: `SET … IFEQ` and its variants, `DELEX`, `DELIFEQ` and `DIGEST`.

use gyre_protocol::{Args, Reply};
use gyre_storage::{CHUNK_BYTES, ChunkedString, Record, UnixMillis};

use crate::error::CommandError;
use crate::operation::{Rmw, SetCondition};
use crate::options::{Comparison, parse_set};
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler, KeyEnv, KeyFlags, KeyOp, KeyResult, StringUpdate, Traits};
use crate::value::with_string;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::String.command("delex", -2, Handler::Key(delex))
        .flags("write fast").key_specs(&[key("RW delete variable_flags")]).events('g', |log| log.replaced("del"))
        .with(Traits::KEY_MISS_ON_WRITE)
        .variable_key_flags(delex_key_flags)
        .arguments("key [condition:<IFEQ ifeq-value|IFNE ifne-value|IFDEQ ifdeq-digest|IFDNE ifdne-digest>]").since("8.4.0")
        .summary("Delete a key, optionally depending on its value or its digest"),
    Group::String.command("delifeq", 3, Handler::Key(delifeq))
        .flags("write fast").key_specs(&[key("RM delete")]).events('g', |log| log.replaced("del"))
        .arguments("key value").since("9.0.0")
        .summary("Delete a string if it has the given value, as when releasing a lock"),
    Group::String.command("digest", 2, Handler::Key(|_, _| Ok(KeyOp::read(|record, _, now| {
        with_string(record, now, |value| value.map_or(Reply::Null, |value| Reply::text(digest(value))))
    }))))
        .flags("readonly fast").key_specs(&[key("RO access")]).arguments("key").since("8.4.0")
        .complexity("O(B) for a string of B bytes")
        .summary("Compute the XXH3 hash of a string, for the options IFDEQ and IFDNE"),
];

fn digest(value: ChunkedString<'_>) -> String {
    const PART_BYTES: usize = 64 * CHUNK_BYTES;
    let mut hasher = xxhash_rust::xxh3::Xxh3Default::new();
    (0..value.len())
        .step_by(PART_BYTES)
        .for_each(|start| hasher.update(&value.get(start..start + PART_BYTES)));
    format!("{:016x}", hasher.digest())
}

fn is_equal(value: Option<ChunkedString<'_>>, operand: &[u8]) -> bool {
    value.is_some_and(|value| value.len() == operand.len() && value.get(0..operand.len()) == operand)
}

fn holds(
    comparison: Comparison,
    operand: &[u8],
    value: Option<ChunkedString<'_>>,
) -> Result<bool, CommandError> {
    let is_equal = match value.filter(|_| comparison.is_by_digest) {
        Some(_) if operand.len() != 16 => {
            return Err(CommandError::text("ERR must be exactly 16 hexadecimal characters"));
        }
        Some(value) => operand.eq_ignore_ascii_case(digest(value).as_bytes()),
        None => is_equal(value, operand),
    };
    Ok(is_equal == comparison.expects_equal)
}

/// `SET` with a comparison.
pub(super) fn set<'a>(
    record: &Record,
    args: Args<'a>,
    now: UnixMillis,
) -> Result<(StringUpdate<'a>, Reply), CommandError> {
    let options = parse_set(args.from(3).iter(), now)?;
    let (comparison, operand) = options.comparison.ok_or(CommandError::SYNTAX)?;
    let unmet_condition = if record.is_live(now) { SetCondition::Nx } else { SetCondition::Xx };
    let is_set = options.condition != unmet_condition
        && with_string(record, now, |value| holds(comparison, operand, value))??;
    let reply = match (options.get, is_set) {
        (true, _) => crate::value::value_reply(record, now)?,
        (false, true) => Reply::Ok,
        (false, false) => Reply::Null,
    };
    Ok((
        if is_set {
            StringUpdate::Set(args.arg(2).into(), None, options.expiry)
        } else {
            StringUpdate::Nothing
        },
        reply,
    ))
}

fn delex_key_flags(args: Args<'_>) -> KeyFlags {
    let has_condition = args.from(2).iter().any(|arg| Comparison::from_option(arg).is_some());
    KeyFlags::DELETE | if has_condition { KeyFlags::RW } else { KeyFlags::RM }
}

fn delex<'a>(args: Args<'a>, _: &KeyEnv) -> KeyResult<'a> {
    const NOT_A_STRING: CommandError =
        CommandError::text("ERR Key should be of string type if conditions are specified");
    const BAD_CONDITION: CommandError =
        CommandError::text("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
    match args.len() {
        2 => Ok(KeyOp::rmw(Rmw::Delete)),
        4 => Ok(KeyOp::Update(|record, args, now| {
            let is_deleted = with_string(record, now, |value| match value {
                Some(_) => {
                    holds(Comparison::from_option(args.arg(2)).ok_or(BAD_CONDITION)?, args.arg(3), value)
                }
                None => Ok(false),
            });
            is_deleted.map_err(|_| NOT_A_STRING)?.map(delete_if)
        })),
        _ => Err(CommandError::text("ERR wrong number of arguments for 'delex' command")),
    }
}

fn delifeq<'a>(_: Args<'a>, _: &KeyEnv) -> KeyResult<'a> {
    Ok(KeyOp::Update(|record, args, now| {
        with_string(record, now, |value| delete_if(is_equal(value, args.arg(2))))
    }))
}

fn delete_if<'a>(is_deleted: bool) -> (StringUpdate<'a>, Reply) {
    (if is_deleted { StringUpdate::Delete } else { StringUpdate::Nothing }, Reply::flag(is_deleted))
}
