//! The fields that an event of a hash command has changed, for subkey notifications.

use gyre_protocol::{Args, Reply};
use itertools::Itertools;

use super::expiry::{NO_EXPIRY, NO_FIELD, httl};
use crate::args::{is_keyword, parse_text};
use crate::collection::CollectionCommand;
use crate::options::TimeFormat;

/// The fields that a hash command names, and their state before it has run.
#[derive(Default)]
pub struct NamedFields<'a> {
    /// The names, in the order of the arguments.
    pub names: Vec<&'a [u8]>,
    /// The reply of [`NamedFields::TTL_QUERY`]. The caller must set it unless the command `writes_all` fields.
    pub ttls: Vec<Reply>,
    /// Whether the events concern all fields, whether or not they have existed.
    pub writes_all: bool,
}

impl<'a> NamedFields<'a> {
    /// `HPTTL`, which takes the arguments `FIELDS count name …`.
    pub const TTL_QUERY: CollectionCommand =
        CollectionCommand::internal("hpttl", |key, args| httl(key, args, TimeFormat::MILLIS));

    /// The fields in `args`, which are the name and the arguments of a command that writes a hash.
    pub fn of(args: Args<'a>) -> NamedFields<'a> {
        let is_any = |names: &[&str]| names.iter().any(|name| is_keyword(args.arg(0), name));
        let has_pairs = is_any(&["hset", "hmset", "hsetnx", "hincrby", "hincrbyfloat"]);
        let (writes_all, mut rest) = (has_pairs || is_any(&["hsetex"]), args.from(2).into_iter());
        let count = if has_pairs || is_any(&["hdel"]) {
            usize::MAX
        } else {
            rest.find(|arg| is_keyword(arg, "fields")).and_then(|_| parse_text(rest.next()?)).unwrap_or(0)
        };
        NamedFields {
            names: rest.step_by(1 + usize::from(writes_all)).take(count).collect(),
            ttls: Vec::new(),
            writes_all,
        }
    }

    /// The fields that `event` concerns, given the command's `reply`.
    pub fn changed_by(&self, event: &str, reply: &Reply) -> Vec<&'a [u8]> {
        let except = |results: &[Reply], unchanged: &[Reply]| {
            Vec::from_iter(
                self.names
                    .iter()
                    .zip(results)
                    .filter(|(_, result)| !unchanged.contains(result))
                    .map(|(name, _)| *name),
            )
        };
        match (event, reply) {
            _ if self.writes_all => self.names.clone(),
            ("hpersist", _) => except(&self.ttls, &[NO_FIELD, NO_EXPIRY]).into_iter().unique().collect(),
            (_, Reply::Array(results)) => except(results, &[NO_FIELD, Reply::Integer(0), Reply::Null]),
            _ => except(&self.ttls, &[NO_FIELD]).into_iter().unique().collect(),
        }
    }
}
