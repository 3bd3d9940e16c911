//! The filters that select connections for `CLIENT LIST` and `CLIENT KILL`.

use gyre_commands::CommandError;
use gyre_commands::args::{is_keyword, parse_text, printable};
use gyre_commands::error::text_error;
use gyre_protocol::{Args, parse_i64};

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

/// The connections that `CLIENT LIST` shows.
#[derive(Debug, PartialEq, Eq)]
pub enum ListFilter {
    /// Every connection.
    All,
    /// The connections of one kind.
    ClientKind(ClientKind),
    /// The connections with these IDs.
    Ids(Vec<i64>),
}

impl ListFilter {
    /// Parses the arguments of `CLIENT LIST`.
    pub fn parse(args: Args<'_>) -> Result<ListFilter, CommandError> {
        match (args.len(), args.arg(2)) {
            (2, _) => Ok(ListFilter::All),
            (4, option) if is_keyword(option, "TYPE") => {
                Ok(ListFilter::ClientKind(ClientKind::parse(args.arg(3))?))
            }
            (4.., option) if is_keyword(option, "ID") => {
                let ids = args
                    .from(3)
                    .iter()
                    .map(|id| parse_i64(id).ok_or(CommandError::text("ERR Invalid client ID")));
                Ok(ListFilter::Ids(ids.collect::<Result<_, _>>()?))
            }
            _ => Err(CommandError::SYNTAX),
        }
    }

    /// Whether `entry` matches the filter.
    pub fn includes(&self, entry: &ClientEntry) -> bool {
        match self {
            ListFilter::All => true,
            ListFilter::ClientKind(kind) => *kind == ClientKind::of(entry),
            ListFilter::Ids(ids) => i64::try_from(entry.id).is_ok_and(|id| ids.contains(&id)),
        }
    }
}

/// The connections that `CLIENT KILL` closes: those that meet all of the given conditions.
#[derive(Debug, PartialEq, Eq, Default)]
pub struct KillFilter {
    /// Whether the request has the old form, `CLIENT KILL ip:port`, which replies `OK` instead of a count.
    pub is_old_form: bool,
    id: Option<i64>,
    kind: Option<ClientKind>,
    pub user: Option<Vec<u8>>,
    address: Option<Vec<u8>>,
    local_address: Option<Vec<u8>>,
    /// `SKIPME`: whether the connection that sent the command is exempt from being closed.
    skip_me: bool,
}

impl KillFilter {
    /// Parses the arguments of `CLIENT KILL`.
    pub fn parse(args: Args<'_>) -> Result<KillFilter, CommandError> {
        let mut filter = KillFilter { skip_me: true, ..KillFilter::default() };
        if args.len() == 3 {
            let address = Some(args.arg(2).to_vec());
            return Ok(KillFilter { is_old_form: true, skip_me: false, address, ..filter });
        }
        let mut options = args.from(2).into_iter();
        while let Some(option) = options.next() {
            filter.add_condition(option, options.next().ok_or(CommandError::SYNTAX)?)?;
        }
        Ok(filter)
    }

    /// Adds the condition given by `option` and its `value` to the filter.
    fn add_condition(&mut self, option: &[u8], value: &[u8]) -> Result<(), CommandError> {
        match () {
            () if is_keyword(option, "ID") => {
                let id = parse_i64(value).filter(|id| *id > 0);
                self.id = Some(id.ok_or(CommandError::text("ERR client-id should be greater than 0"))?);
            }
            () if is_keyword(option, "TYPE") => self.kind = Some(ClientKind::parse(value)?),
            () if is_keyword(option, "ADDR") => self.address = Some(value.to_vec()),
            () if is_keyword(option, "LADDR") => self.local_address = Some(value.to_vec()),
            () if is_keyword(option, "USER") => self.user = Some(value.to_vec()),
            () if is_keyword(option, "SKIPME") => self.skip_me = parse_switch(value, "yes", "no")?,
            () => return Err(CommandError::SYNTAX),
        }
        Ok(())
    }

    /// Whether `entry` matches the filter. `own_id` is the ID of the connection that sent the command.
    pub fn includes(&self, entry: &ClientEntry, own_id: u64) -> bool {
        let matches_address = |wanted_address: &Option<Vec<u8>>, address: std::net::SocketAddr| {
            wanted_address
                .as_ref()
                .is_none_or(|wanted_address| address.to_string().as_bytes() == wanted_address.as_slice())
        };
        !(self.skip_me && entry.id == own_id)
            && self.id.is_none_or(|id| u64::try_from(id) == Ok(entry.id))
            && self.kind.is_none_or(|kind| kind == ClientKind::of(entry))
            && self.user.as_ref().is_none_or(|user| *user == entry.settings.lock().user.name)
            && matches_address(&self.address, entry.address)
            && matches_address(&self.local_address, entry.local_address)
    }
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;

    fn parse_error(line: &str) -> String {
        let args: OwnedArgs = line.split_whitespace().collect();
        let error = match line.contains("LIST") {
            true => ListFilter::parse(args.args()).unwrap_err(),
            false => KillFilter::parse(args.args()).unwrap_err(),
        };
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

    #[test]
    fn all_forms_of_client_list_are_parsed() {
        let parse = |line: &str| ListFilter::parse(line.split_whitespace().collect::<OwnedArgs>().args());
        assert_eq!(parse("CLIENT LIST"), Ok(ListFilter::All));
        assert_eq!(parse("CLIENT LIST type pubsub"), Ok(ListFilter::ClientKind(ClientKind::Pubsub)));
        assert_eq!(parse("CLIENT LIST id 1 2 3"), Ok(ListFilter::Ids(vec![1, 2, 3])));
    }
}
