//! The filters that select connections for `CLIENT LIST` and `CLIENT KILL`.

use gyre_cluster::time::MonoMicros;
use gyre_commands::CommandError;
use gyre_commands::args::{is_keyword, parse_text, printable};
use gyre_commands::error::text_error;
use gyre_protocol::{Args, parse_i64};

use crate::client::client_info;
use crate::client::commands::args::parse_switch;
use crate::client::registry::ClientEntry;

/// Redis's client types. In Gyre, a connection is always `Normal` or `Pubsub`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
#[strum(ascii_case_insensitive)]
pub enum ClientKind {
    /// An ordinary client.
    Normal,
    /// In Redis, the connection of a replica, which receives the replication stream.
    #[strum(serialize = "replica", serialize = "slave")]
    Replica,
    /// In Redis, the connection of a master, which sends the replication stream.
    #[strum(serialize = "master", serialize = "primary")]
    Master,
    /// A client that has pub/sub subscriptions.
    Pubsub,
}

impl ClientKind {
    /// The kind of the connection `entry`.
    fn of(entry: &ClientEntry) -> ClientKind {
        if entry.settings.lock().is_subscriber() { ClientKind::Pubsub } else { ClientKind::Normal }
    }

    /// Parses the argument of a `TYPE` option.
    pub fn parse(name: &[u8]) -> Result<ClientKind, CommandError> {
        parse_text(name).ok_or_else(|| text_error(format!("ERR Unknown client type '{}'", printable(name))))
    }
}

/// A condition on a connection. Most refer to a field of its line in `CLIENT LIST`.
#[derive(Debug)]
enum Condition<'a> {
    Ids(Vec<i64>),
    Kind(ClientKind),
    Equals(&'static str, &'a [u8]),
    AtLeast(&'static str, i64),
    HasFlags(&'a [u8]),
    Ip(&'a [u8]),
}

/// The connections that `CLIENT LIST` or `CLIENT KILL` selects.
#[derive(Debug, Default)]
pub struct Filter<'a> {
    /// Whether the request is `CLIENT KILL address`.
    pub is_old_form: bool,
    /// The user that the filter names.
    pub user: Option<&'a [u8]>,
    /// Each condition, and whether it is negated with `NOT-`, as in Valkey.
    conditions: Vec<(Condition<'a>, bool)>,
    skip_me: bool,
}

impl<'a> Filter<'a> {
    /// Parses a whole request.
    pub fn parse(args: Args<'a>) -> Result<Filter<'a>, CommandError> {
        let is_kill = is_keyword(args.arg(1), "KILL");
        if is_kill && args.len() == 3 {
            return Ok(Filter {
                is_old_form: true,
                conditions: vec![(Condition::Equals("addr", args.arg(2)), false)],
                ..Filter::default()
            });
        }
        let (mut filter, mut options) =
            (Filter { skip_me: is_kill, ..Filter::default() }, args.from(2).into_iter().peekable());
        while let Some(option) = options.next().map(<[u8]>::to_ascii_lowercase) {
            let (name, value) = (
                option.strip_prefix(b"not-").unwrap_or(&option),
                options.next().ok_or(CommandError::SYNTAX)?,
            );
            let positive =
                |error| parse_i64(value).filter(|number| *number > 0).ok_or(CommandError::text(error));
            let condition = match name {
                b"skipme" => {
                    filter.skip_me = parse_switch(value, "yes", "no")?;
                    continue;
                }
                b"id" => {
                    let first = if is_kill {
                        positive("ERR client-id should be greater than 0")
                    } else {
                        parse_i64(value).ok_or(CommandError::text("ERR Invalid client ID"))
                    };
                    Condition::Ids(
                        std::iter::successors(Some(first?), |_| {
                            options.next_if(|id| parse_i64(id).is_some()).and_then(parse_i64)
                        })
                        .collect(),
                    )
                }
                b"type" => Condition::Kind(ClientKind::parse(value)?),
                b"maxage" => Condition::AtLeast("age", positive("ERR maxage should be greater than 0")?),
                b"idle" => Condition::AtLeast("idle", positive("ERR idle should be greater than 0")?),
                b"flags" => Condition::HasFlags(value),
                b"ip" => Condition::Ip(value),
                b"user" => Condition::Equals("user", filter.user.insert(value)),
                _ => Condition::Equals(
                    ["addr", "laddr", "name", "db", "lib-name", "lib-ver"]
                        .into_iter()
                        .find(|field| is_keyword(name, field))
                        .ok_or(CommandError::SYNTAX)?,
                    value,
                ),
            };
            filter.conditions.push((condition, name != option));
        }
        Ok(filter)
    }

    /// Whether the filter selects `entry`. `own_id` is the ID of the connection that has sent the request.
    pub fn includes(&self, entry: &ClientEntry, own_id: u64, now: MonoMicros) -> bool {
        let line =
            std::cell::LazyCell::new(|| client_info::render(entry, &entry.settings.lock().clone(), "", now));
        let field = |name: &str| {
            line.split(|byte| *byte == b' ')
                .find_map(|pair| pair.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
        };
        let holds = |condition: &Condition<'_>| match *condition {
            Condition::Ids(ref ids) => ids.contains(&entry.id.cast_signed()),
            Condition::Kind(kind) => kind == ClientKind::of(entry),
            Condition::Equals(name, value) => field(name) == Some(value),
            Condition::AtLeast(name, min) => field(name).and_then(parse_i64) >= Some(min),
            Condition::HasFlags(letters) => {
                field("flags").is_some_and(|flags| letters.iter().all(|letter| flags.contains(letter)))
            }
            Condition::Ip(ip) => parse_text(ip) == Some(entry.address.ip()),
        };
        !(self.skip_me && entry.id == own_id)
            && self.conditions.iter().all(|(condition, is_negated)| holds(condition) != *is_negated)
    }
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;

    fn parse_error(line: &str) -> String {
        let args: OwnedArgs = line.split_whitespace().collect();
        let error = Filter::parse(args.args()).unwrap_err();
        match error {
            CommandError::Text(text) => text.into_owned(),
            other => panic!("not a text reply: {other:?}"),
        }
    }

    #[test]
    fn invalid_options_are_rejected_with_redis_error_messages() {
        for (line, text) in [
            ("CLIENT LIST TYPE foo", "ERR Unknown client type 'foo'"),
            ("CLIENT LIST ID a", "ERR Invalid client ID"),
            ("CLIENT LIST ID", "ERR syntax error"),
            ("CLIENT LIST foo", "ERR syntax error"),
            ("CLIENT KILL ID a", "ERR client-id should be greater than 0"),
            ("CLIENT KILL ID 0", "ERR client-id should be greater than 0"),
            ("CLIENT KILL TYPE foo", "ERR Unknown client type 'foo'"),
            ("CLIENT KILL FOO bar", "ERR syntax error"),
            ("CLIENT KILL SKIPME maybe", "ERR syntax error"),
            ("CLIENT KILL ID 1 ADDR", "ERR syntax error"),
        ] {
            assert_eq!(parse_error(line), text, "{line}");
        }
    }

    #[test]
    fn client_types_are_case_insensitive_and_slave_means_replica() {
        assert_eq!(ClientKind::parse(b"Normal"), Ok(ClientKind::Normal));
        assert_eq!(
            (ClientKind::parse(b"slave"), ClientKind::parse(b"REPLICA")),
            (Ok(ClientKind::Replica), Ok(ClientKind::Replica))
        );
    }
}
