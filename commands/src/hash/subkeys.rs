//! The fields that an event of a hash command has changed, for subkey notifications.

use gyre_protocol::{Args, Reply};
use itertools::Itertools;

use super::expiry::{NO_EXPIRY, NO_FIELD, httl};
use crate::collection::{CollectionCommand, ElementAccess, NameArgs};
use crate::options::TimeFormat;
use crate::spec::CommandSpec;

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

    /// The fields in `args`, which are the name and the arguments of `command`, which writes a hash.
    pub fn of(command: &CommandSpec, args: Args<'a>) -> NamedFields<'a> {
        let Some(ElementAccess::Named(_, name_args)) =
            command.collection_command().map(|command| command.elements)
        else {
            return NamedFields::default();
        };
        // Only the commands that take no values depend on whether the fields exist.
        let writes_all = !matches!(name_args, NameArgs::All | NameArgs::Fields(1));
        NamedFields { names: name_args.select(&Vec::from_iter(args.from(2))), ttls: Vec::new(), writes_all }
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
