//! The `CLIENT` subcommands, which name, configure, list and close connections.

pub mod filter;
pub mod tracking;

use std::sync::atomic::Ordering;

use filter::Filter;
use gyre_cluster::time::MonoMicros;
use gyre_commands::args::{is_keyword, number, printable};
use gyre_commands::error::text_error;
use gyre_commands::{CommandError, CommandResult, table};
use gyre_protocol::{Args, Reply, parse_i64};

use crate::client::acl::Users;
use crate::client::client_info;
use crate::client::commands::args::{
    BAD_CLIENT_NAME, check_client_name_length, is_printable_word, parse_switch,
};
use crate::client::context::SyncCommandContext;
use crate::client::registry::{ClientEntry, ClientRegistry, UnblockReason};
use crate::client::settings::{ReplyMode, SessionSettings};

/// `CLIENT ID`.
pub fn id(settings: &SessionSettings) -> Reply {
    number(settings.id)
}

/// `CLIENT GETNAME`: returns the connection's name, or null if it has none.
pub fn getname(settings: &SessionSettings) -> Reply {
    if settings.name.is_empty() { Reply::Null } else { Reply::bulk(settings.name.as_slice()) }
}

/// `CLIENT SETNAME name`. An empty name removes the current one.
pub fn setname(settings: &mut SessionSettings, args: Args<'_>) -> CommandResult {
    if !is_printable_word(args.arg(2)) {
        return Err(BAD_CLIENT_NAME);
    }
    check_client_name_length(args.arg(2))?;
    settings.name = args.arg(2).to_vec();
    Ok(Reply::Ok)
}

/// `CLIENT SETINFO LIB-NAME|LIB-VER value`.
pub fn setinfo(settings: &mut SessionSettings, args: Args<'_>) -> CommandResult {
    let (attribute, value) = (args.arg(2), args.arg(3));
    let target = match () {
        () if is_keyword(attribute, "lib-name") => &mut settings.library_name,
        () if is_keyword(attribute, "lib-ver") => &mut settings.library_version,
        () => return Err(text_error(format!("ERR Unrecognized option '{}'", printable(attribute)))),
    };
    if !is_printable_word(value) {
        let attribute = printable(attribute);
        return Err(text_error(format!(
            "ERR {attribute} cannot contain spaces, newlines or special characters."
        )));
    }
    check_client_name_length(value)?;
    *target = value.to_vec();
    Ok(Reply::Ok)
}

/// `CLIENT UNBLOCK client-id [TIMEOUT|ERROR]`: returns 1 if that client was blocked, and 0 otherwise.
pub fn unblock(clients: &ClientRegistry, args: Args<'_>) -> CommandResult {
    let reason = match args.get(3) {
        None => UnblockReason::Timeout,
        Some(reason) if is_keyword(reason, "timeout") => UnblockReason::Timeout,
        Some(reason) if is_keyword(reason, "error") => UnblockReason::Error,
        Some(_) => {
            return Err(CommandError::text("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"));
        }
    };
    let id = parse_i64(args.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let client = u64::try_from(id).ok().and_then(|id| clients.get(id));
    Ok(Reply::Integer(client.is_some_and(|client| client.unblock(reason)).into()))
}

/// `CLIENT INFO`.
pub fn info(cx: &SyncCommandContext<'_>) -> Reply {
    let mut text = Vec::new();
    client_info::write(&mut text, cx.client, cx.settings, "client|info", cx.now.mono);
    text.push(b'\n');
    Reply::verbatim(text)
}

/// `CLIENT LIST [TYPE type] [ID id …]`.
pub fn list(cx: &SyncCommandContext<'_>, args: Args<'_>) -> CommandResult {
    let list_filter = Filter::parse(args)?;
    let mut text = Vec::new();
    for entry in cx
        .shared
        .clients
        .all()
        .iter()
        .filter(|entry| !entry.is_killed() && list_filter.includes(entry, cx.settings.id, cx.now.mono))
    {
        if entry.id == cx.settings.id {
            client_info::write(&mut text, entry, cx.settings, "client|list", cx.now.mono);
        } else {
            let command = table::all().get(entry.last_command_index.load(Ordering::Relaxed));
            let command = command.filter(|_| entry.command_count.load(Ordering::Relaxed) > 0);
            let command = command.map_or("NULL", |command| command.name);
            client_info::write(&mut text, entry, &entry.settings.lock().clone(), command, cx.now.mono);
        }
        text.push(b'\n');
    }
    Ok(Reply::verbatim(text))
}

/// `CLIENT KILL address` and `CLIENT KILL option value …`.
pub fn kill(
    settings: &mut SessionSettings,
    (clients, users): (&ClientRegistry, &Users),
    now: MonoMicros,
    args: Args<'_>,
) -> CommandResult {
    let (filter, own_id) = (Filter::parse(args)?, settings.id);
    if let Some(name) = filter.user.as_ref().filter(|name| users.get(name).is_none()) {
        return Err(text_error(format!("ERR No such user '{}'", printable(name))));
    }
    let mut killed_count = 0;
    for entry in clients.all().iter().filter(|entry| filter.includes(entry, own_id, now)) {
        close_connection(settings, entry);
        killed_count += 1;
    }
    match killed_count {
        0 if filter.is_old_form => Err(CommandError::text("ERR No such client")),
        _ if filter.is_old_form => Ok(Reply::Ok),
        killed_count => Ok(Reply::Integer(killed_count)),
    }
}

/// Closes the connection `entry`. `settings` belongs to the connection that sent `CLIENT KILL`. That
/// connection is closed only after the command's reply has been sent. Any other connection is closed
/// immediately.
fn close_connection(settings: &mut SessionSettings, entry: &ClientEntry) {
    if entry.id == settings.id {
        settings.close_after_reply = true;
    } else {
        entry.kill();
    }
}

/// `CLIENT REPLY ON|OFF|SKIP`. Only `ON` gets a reply. For `OFF` and `SKIP`, the session discards the `OK`
/// that this function returns, because the reply mode is no longer [`ReplyMode::On`] by then.
pub fn reply(settings: &mut SessionSettings, args: Args<'_>) -> CommandResult {
    let mode = args.arg(2);
    settings.reply_mode = match settings.reply_mode {
        _ if is_keyword(mode, "ON") => ReplyMode::On,
        _ if is_keyword(mode, "OFF") => ReplyMode::Off,
        ReplyMode::Off if is_keyword(mode, "SKIP") => ReplyMode::Off,
        _ if is_keyword(mode, "SKIP") => ReplyMode::SkipNext,
        _ => return Err(CommandError::SYNTAX),
    };
    Ok(Reply::Ok)
}

/// `CLIENT NO-EVICT ON|OFF`.
pub fn no_evict(settings: &mut SessionSettings, args: Args<'_>) -> CommandResult {
    settings.no_evict = parse_switch(args.arg(2), "on", "off")?;
    Ok(Reply::Ok)
}

/// `CLIENT NO-TOUCH ON|OFF`.
pub fn no_touch(settings: &mut SessionSettings, args: Args<'_>) -> CommandResult {
    settings.no_touch = parse_switch(args.arg(2), "on", "off")?;
    Ok(Reply::Ok)
}

/// `CLIENT PAUSE milliseconds [WRITE | ALL]`.
pub fn pause(cx: &SyncCommandContext<'_>, args: Args<'_>) -> CommandResult {
    if args.len() > 4 {
        return Err(CommandError::SYNTAX);
    }
    let includes_reads = parse_switch(args.get(3).unwrap_or(b"all"), "all", "write")
        .map_err(|_| CommandError::text("ERR CLIENT PAUSE mode must be WRITE or ALL"))?;
    let ms =
        parse_i64(args.arg(2)).ok_or(CommandError::text("ERR timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| CommandError::text("ERR timeout is negative"))?;
    cx.shared
        .client_pause
        .extend(MonoMicros(ms.saturating_mul(1_000).saturating_add(cx.now.mono.0)), includes_reads);
    Ok(Reply::Ok)
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;
    use crate::client::commands::fixtures::{args, connect, error_text, settings};

    /// A registry with connections whose IDs are 1 to `count`, and whose remote addresses are 10.0.0.1:1,
    /// 10.0.0.1:2, and so on.
    fn registry_with(count: u16) -> ClientRegistry {
        let clients = ClientRegistry::default();
        for port in 1..=count {
            let client_settings = SessionSettings { id: clients.next_id(), ..settings() };
            connect(&clients, client_settings, port);
        }
        clients
    }

    fn killed_ids(clients: &ClientRegistry) -> Vec<u64> {
        clients.all().iter().filter(|entry| entry.is_killed()).map(|entry| entry.id).collect()
    }

    #[test]
    fn setname_sets_the_client_name_and_an_empty_name_removes_it() {
        let mut settings = settings();
        assert_eq!(getname(&settings), Reply::Null);
        assert_eq!(setname(&mut settings, args("CLIENT SETNAME me").args()), Ok(Reply::Ok));
        assert_eq!(getname(&settings), Reply::bulk("me"));
        let args_with_space: OwnedArgs = ["CLIENT", "SETNAME", "a b"].into_iter().collect();
        assert_eq!(setname(&mut settings, args_with_space.args()), Err(BAD_CLIENT_NAME));
        let args_with_empty_name: OwnedArgs = ["CLIENT", "SETNAME", ""].into_iter().collect();
        assert_eq!(setname(&mut settings, args_with_empty_name.args()), Ok(Reply::Ok));
        assert_eq!(getname(&settings), Reply::Null);
    }

    #[test]
    fn library_info_is_validated_and_stored() {
        let mut settings = settings();
        setinfo(&mut settings, args("CLIENT SETINFO lib-name redis-py").args()).unwrap();
        setinfo(&mut settings, args("CLIENT SETINFO LIB-VER 5.0").args()).unwrap();
        assert_eq!(
            (&settings.library_name[..], &settings.library_version[..]),
            (&b"redis-py"[..], &b"5.0"[..])
        );
        let args_with_space: OwnedArgs = ["CLIENT", "SETINFO", "lib-ver", "a b"].into_iter().collect();
        assert_eq!(
            error_text(setinfo(&mut settings, args_with_space.args())),
            "ERR lib-ver cannot contain spaces, newlines or special characters."
        );
        assert_eq!(
            error_text(setinfo(&mut settings, args("CLIENT SETINFO foo x").args())),
            "ERR Unrecognized option 'foo'"
        );
    }

    #[test]
    fn the_old_form_of_kill_takes_an_address_and_can_close_the_calling_connection() {
        let clients = registry_with(3);
        let mut client_settings = SessionSettings { id: 2, ..settings() };
        assert_eq!(
            kill(
                &mut client_settings,
                (&clients, &Users::default()),
                MonoMicros(0),
                args("CLIENT KILL 10.0.0.1:1").args()
            ),
            Ok(Reply::Ok)
        );
        assert_eq!(
            kill(
                &mut client_settings,
                (&clients, &Users::default()),
                MonoMicros(0),
                args("CLIENT KILL 10.0.0.1:2").args()
            ),
            Ok(Reply::Ok)
        );
        assert_eq!(killed_ids(&clients), [1]);
        assert!(client_settings.close_after_reply);
        assert_eq!(
            error_text(kill(
                &mut client_settings,
                (&clients, &Users::default()),
                MonoMicros(0),
                args("CLIENT KILL 10.0.0.1:9").args()
            )),
            "ERR No such client"
        );
    }

    #[test]
    fn the_new_form_of_kill_returns_a_count_and_skips_the_caller() {
        let clients = registry_with(3);
        let mut client_settings = SessionSettings { id: 2, ..settings() };
        assert_eq!(
            kill(
                &mut client_settings,
                (&clients, &Users::default()),
                MonoMicros(0),
                args("CLIENT KILL TYPE normal").args()
            ),
            Ok(Reply::Integer(2))
        );
        assert_eq!(killed_ids(&clients), [1, 3]);
        assert!(!client_settings.close_after_reply);
        let line = "CLIENT KILL LADDR 10.0.0.2:6379 ID 2 SKIPME no";
        assert_eq!(
            kill(&mut client_settings, (&clients, &Users::default()), MonoMicros(0), args(line).args()),
            Ok(Reply::Integer(1))
        );
        assert!(client_settings.close_after_reply);
        assert_eq!(
            kill(
                &mut client_settings,
                (&clients, &Users::default()),
                MonoMicros(0),
                args("CLIENT KILL ID 99").args()
            ),
            Ok(Reply::Integer(0))
        );
    }

    #[test]
    fn client_reply_skip_has_no_effect_while_replies_are_off() {
        let mut settings = settings();
        for (line, mode) in [
            ("CLIENT REPLY SKIP", ReplyMode::SkipNext),
            ("CLIENT REPLY off", ReplyMode::Off),
            ("CLIENT REPLY SKIP", ReplyMode::Off),
            ("CLIENT REPLY ON", ReplyMode::On),
        ] {
            assert_eq!(reply(&mut settings, args(line).args()), Ok(Reply::Ok));
            assert_eq!(settings.reply_mode, mode, "{line}");
        }
        assert_eq!(reply(&mut settings, args("CLIENT REPLY maybe").args()), Err(CommandError::SYNTAX));
    }
}
