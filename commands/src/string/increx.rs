//! `INCREX`: an increment with bounds and an expiry, for rate limiters. It runs as a transaction, because a bound
//! cannot be enforced by merging counter cells. An integer is still written as an increment, so that the increments of
//! several datacenters add up.

use gyre_protocol::{Args, Reply};
use gyre_storage::{Record, StringEncoding, UnixMillis};

use crate::args::{is_keyword, parse_i64};
use crate::error::{CommandError, text_error};
use crate::extended::Extended;
use crate::operation::ExpiryChange;
use crate::options::{TimeFormat, parse_expiry_time};
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, ExpiryArgument, Group, Handler, KeyOp, StringUpdate};
use crate::value::string_to_parse;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::String.command("increx", -2, Handler::Key(|_, _| Ok(KeyOp::Update(increx))))
        .flags("write denyoom fast").key_specs(&[key("RW access update")]).expiry(ExpiryArgument::InOptions(2))
        .events('$', |log| log.replaced_with_expiry(if log.has_option(2, "BYFLOAT") { "incrbyfloat" } else { "incrby" }))
        .arguments("key [increment:<BYFLOAT float:double|BYINT integer:integer>] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time|PERSIST>] [ENX]")
        .since("8.8.0")
        .summary("Add to a number within bounds, and set its expiry; reply with the result and the amount added"),
];

/// An integer or a floating-point number.
trait Number: Copy + PartialOrd {
    const ZERO: Self;
    /// Completes the error message "… is not".
    const EXPECTED: &str;
    fn limits() -> (Self, Self);
    fn parse(text: &[u8]) -> Option<Self>;
    fn add(self, other: Self) -> Option<Self>;
    fn subtract(self, other: Self) -> Option<Self>;
    fn text(self) -> Vec<u8>;
    fn reply(self) -> Reply;

    fn parse_as(text: &[u8], role: &str) -> Result<Self, CommandError> {
        Self::parse(text).ok_or_else(|| text_error(format!("ERR {role} is not {}", Self::EXPECTED)))
    }
}

impl Number for i64 {
    const ZERO: i64 = 0;
    const EXPECTED: &str = "an integer or out of range";
    fn limits() -> (i64, i64) {
        (i64::MIN, i64::MAX)
    }
    fn parse(text: &[u8]) -> Option<i64> {
        parse_i64(text).ok()
    }
    fn add(self, other: i64) -> Option<i64> {
        self.checked_add(other)
    }
    fn subtract(self, other: i64) -> Option<i64> {
        self.checked_sub(other)
    }
    fn text(self) -> Vec<u8> {
        self.to_string().into()
    }
    fn reply(self) -> Reply {
        Reply::Integer(self)
    }
}

impl Number for Extended {
    const ZERO: Extended = Extended::ZERO;
    const EXPECTED: &str = "a valid float";
    fn limits() -> (Extended, Extended) {
        (-Extended::largest(), Extended::largest())
    }
    fn parse(text: &[u8]) -> Option<Extended> {
        Extended::parse(text)
    }
    fn add(self, other: Extended) -> Option<Extended> {
        self.checked_add(other)
    }
    fn subtract(self, other: Extended) -> Option<Extended> {
        self.checked_add(-other)
    }
    fn text(self) -> Vec<u8> {
        self.to_text().into()
    }
    fn reply(self) -> Reply {
        Reply::Decimal(self.text())
    }
}

#[derive(Default)]
struct Options<'a> {
    integer: Option<i64>,
    float: Option<Extended>,
    lower_bound: Option<&'a [u8]>,
    upper_bound: Option<&'a [u8]>,
    saturates: bool,
    time: Option<(TimeFormat, &'a [u8])>,
    persists: bool,
    keeps_existing_expiry: bool,
}

impl<'a> Options<'a> {
    fn parse(mut args: impl Iterator<Item = &'a [u8]>) -> Result<Options<'a>, CommandError> {
        let mut options = Options::default();
        while let Some(option) = args.next() {
            let (is, mut operand) =
                (|name| is_keyword(option, name), || args.next().ok_or(CommandError::SYNTAX));
            let lacks_increment = options.integer.is_none() && options.float.is_none();
            let lacks_expiry = options.time.is_none() && !options.persists;
            match TimeFormat::from_option(option) {
                Some(format) if lacks_expiry => options.time = Some((format, operand()?)),
                _ if is("byint") && lacks_increment => {
                    options.integer = Some(Number::parse_as(operand()?, "Increment")?);
                }
                _ if is("byfloat") && lacks_increment => {
                    let finite = Extended::parse_as(operand()?, "Increment")?.checked_add(Extended::ZERO);
                    options.float =
                        Some(finite.ok_or(CommandError::text("ERR BYFLOAT increment cannot be Infinity"))?);
                }
                _ if is("lbound") && options.lower_bound.is_none() => options.lower_bound = Some(operand()?),
                _ if is("ubound") && options.upper_bound.is_none() => options.upper_bound = Some(operand()?),
                _ if is("saturate") && !options.saturates => options.saturates = true,
                _ if is("persist") && lacks_expiry && !options.keeps_existing_expiry => {
                    options.persists = true;
                }
                _ if is("enx") && !options.persists && !options.keeps_existing_expiry => {
                    options.keeps_existing_expiry = true;
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(options)
    }

    fn expiry(&self, record: &Record, now: UnixMillis) -> Result<ExpiryChange, CommandError> {
        Ok(
            match self
                .time
                .map(|(format, time)| parse_expiry_time(time, format, now, "increx"))
                .transpose()?
            {
                None if self.keeps_existing_expiry => {
                    return Err(CommandError::text("ERR ENX flag requires an expiration"));
                }
                None if self.persists => ExpiryChange::Clear,
                Some(at) if !self.keeps_existing_expiry || record.expiry(now).is_none() => {
                    ExpiryChange::At(at)
                }
                _ => ExpiryChange::Keep,
            },
        )
    }

    fn run<N: Number>(
        &self,
        increment: N,
        record: &Record,
        now: UnixMillis,
    ) -> Result<(StringUpdate<'a>, Reply), CommandError> {
        let min = self.lower_bound.map_or(Ok(N::limits().0), |text| N::parse_as(text, "LBOUND"))?;
        let max = self.upper_bound.map_or(Ok(N::limits().1), |text| N::parse_as(text, "UBOUND"))?;
        if min > max {
            return Err(CommandError::text("ERR LBOUND can't be greater than UBOUND"));
        }
        let expiry = self.expiry(record, now)?;
        let old = string_to_parse(record, now)?.map_or(Ok(N::ZERO), |text| N::parse_as(&text, "value"))?;
        old.add(N::ZERO).ok_or(CommandError::text("ERR value cannot be Infinity"))?;
        let new = match old.add(increment) {
            Some(sum) if min <= sum && sum <= max => sum,
            _ if !self.saturates => {
                return Ok((StringUpdate::Nothing, Reply::Array(vec![old.reply(), N::ZERO.reply()])));
            }
            sum if sum.map_or(increment > N::ZERO, |sum| sum > max) => max,
            _ => min,
        };
        let added = new.subtract(old).ok_or(CommandError::text(if self.float.is_some() {
            "ERR applied increment would be Infinity"
        } else {
            "ERR applied increment would overflow"
        }))?;
        let update = match added.reply() {
            Reply::Integer(delta) if expiry.apply(None).is_none_or(|at| at > now) => {
                StringUpdate::Add(delta, expiry)
            }
            _ => StringUpdate::Set(new.text().into(), self.float.map(|_| StringEncoding::Embstr), expiry),
        };
        Ok((update, Reply::Array(vec![new.reply(), added.reply()])))
    }
}

fn increx<'a>(
    record: &Record,
    args: Args<'a>,
    now: UnixMillis,
) -> Result<(StringUpdate<'a>, Reply), CommandError> {
    let options = Options::parse(args.from(2).iter())?;
    match options.float {
        Some(increment) => options.run(increment, record, now),
        None => options.run(options.integer.unwrap_or(1), record, now),
    }
}
