//! The `ACL` subcommands. All ACL users are stored in one internal key, a hash with one field per user. Each
//! change to a user is a transaction on that key, so concurrent changes do not overwrite each other.

use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::message::Levels;
use gyre_commands::args::{is_keyword, number, printable, too_many_arguments};
use gyre_commands::error::text_error;
use gyre_commands::{CommandError, CommandResult, CommandSpec, ServerCommand, table, value};
use gyre_protocol::{Args, OwnedArgs, Reply, parse_i64};

use crate::client::acl::log::AclLogEntry;
use crate::client::acl::selector::{Selector, has_whitespace_or_nul};
use crate::client::acl::users::{USERS_DB, USERS_KEY, encoded_users};
use crate::client::acl::{DEFAULT_USER_NAME, DeniedPart, User};
use crate::client::acl_file;
use crate::client::acl_refresh::{refresh, refresh_users_on_all_nodes};
use crate::client::context::SyncCommandContext;
use crate::client::state::CommandContext;
use crate::config::Config;
use crate::config::rewrite::replace_file;
use crate::worker::disk::blocking;

const GENPASS_BITS_DEFAULT: i64 = 256;
const GENPASS_BITS_MAX: i64 = 4096;
/// The default number of entries that `ACL LOG` returns.
const LOG_ENTRIES_DEFAULT: usize = 10;
const INVALID_BITS: CommandError = CommandError::text(
    "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
);

/// Whether `command` changes the ACL users.
pub fn changes_users(command: &CommandSpec) -> bool {
    command.is(ServerCommand::AclSetuser) || command.is(ServerCommand::AclDeluser)
}

/// The context for a transaction that changes the users. It uses strict quorums and at least the level
/// QUORUM, whatever the connection has chosen. This is necessary because a node loads the users from only a
/// majority of the replicas of `USERS_KEY`, and could miss a change that was written to fewer replicas than
/// that.
pub fn with_strict_quorum(cx: &CommandContext) -> CommandContext {
    let Levels { read, write, .. } = cx.levels();
    let (read, write) = (read.max(Consistency::LocalQuorum), write.max(Consistency::LocalQuorum));
    cx.with_levels(Levels { read, write, quorum_mode: QuorumMode::Strict })
}

/// `ACL SETUSER name [rule …]`. Replies once all live nodes have applied the change.
pub async fn setuser(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let name = args.get(2);
    if has_whitespace_or_nul(name) {
        return Err(CommandError::text("ERR Usernames can't contain spaces or null characters"));
    }
    if cx.transaction().is_none() {
        return Ok(as_transaction(cx, args).await);
    }
    // Merge the result of the read with this node's in-memory copy of the users, because the replicas may
    // have lost rows that the copy still has.
    let read_record = cx.read(USERS_DB, USERS_KEY).await?.into_resident()?;
    let merged_record = cx.shared().users.record().unwrap_or_default().merge(&read_record);
    let stored = encoded_users(&merged_record).find(|(stored, _)| *stored == name);
    let mut user = stored.map_or_else(|| User::create(name), |(_, rules)| User::decode(name, rules));
    user.apply_all(args.from(3)).map_err(text_error)?;
    value::write_in_db(cx, USERS_DB, USERS_KEY, b"hset", &[name, &user.encode()]).await?;
    Ok(Reply::Ok)
}

/// `ACL DELUSER name …`: returns the number of deleted users. The connections of those users are closed.
pub async fn deluser(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    if args.from(2).any(|name| name == DEFAULT_USER_NAME) {
        return Err(CommandError::text("ERR The 'default' user cannot be removed"));
    }
    if cx.transaction().is_none() {
        return Ok(as_transaction(cx, args).await);
    }
    let names: Vec<&[u8]> = args.from(2).collect();
    value::write_in_db(cx, USERS_DB, USERS_KEY, b"hdel", &names).await
}

/// Submits the command `args` as a transaction. The transaction calls the command's handler ([`setuser`] or
/// [`deluser`]) again. In that second call `cx.transaction()` is `Some`, so the handler goes on to change the
/// users.
async fn as_transaction(cx: &CommandContext, args: &OwnedArgs) -> Reply {
    gyre_commands::Environment::run_as_transaction(&with_strict_quorum(cx), args).await
}

/// `ACL LOAD`: replaces the users of the cluster with those of this node's `aclfile`. Without that setting, refreshes
/// this node's copy of the users immediately.
pub async fn load(cx: &CommandContext) -> CommandResult {
    let (users, config) = (&cx.shared().users, cx.node().config.load_full());
    if !refresh(cx.worker(), users).await {
        return Err(CommandError::text("UNAVAILABLE cannot load the ACL users: too few replicas responded"));
    }
    if !config.aclfile.as_os_str().is_empty() {
        let new = blocking(move || acl_file::read(&config))
            .await
            .map_err(|reason| text_error(format!("ERR {reason}")))?;
        let current = users.record().unwrap_or_default();
        let changes = acl_file::replace(encoded_users(&current).map(|(name, _)| name.to_vec()), new);
        if !acl_file::apply(cx.worker(), &changes, &current).await {
            return Err(CommandError::text("TIMEOUT the ACL users may not have been stored: try again"));
        }
        refresh_users_on_all_nodes(cx).await;
    }
    Ok(Reply::Ok)
}

/// `ACL SAVE`: writes the users to this node's `aclfile`, if it has one. They are persistent in any case.
pub async fn save(cx: &CommandContext) -> CommandResult {
    let path = cx.node().config.load().aclfile.clone();
    if !path.as_os_str().is_empty() {
        // `requirepass` belongs to this node, so it is left out.
        let file = acl_file::render(cx.shared().users.all(&Config::default()).iter().map(|user| &**user));
        let written = blocking(move || replace_file(&path, &file).map(|()| file)).await;
        acl_file::mark_applied(
            cx.node(),
            written.map_err(|error| text_error(format!("ERR cannot write the aclfile: {error}")))?,
        )
        .await;
    }
    Ok(Reply::Ok)
}

/// `ACL GETUSER name`.
pub fn getuser(cx: &SyncCommandContext<'_>, args: Args<'_>) -> Reply {
    let Some(user) = cx.shared.users.get_with_requirepass(args.arg(2), &cx.node.config.load()) else {
        return Reply::Null;
    };
    let (root_selector, selectors) = user.selectors();
    let mut fields = vec![
        ("flags", Reply::Set(user.flags().map(Reply::text).collect())),
        (
            "passwords",
            Reply::Array(user.password_hashes().iter().map(|hash| Reply::text(hash.clone())).collect()),
        ),
    ];
    fields.extend(permissions(root_selector));
    let selectors = selectors.iter().map(|selector| Reply::map(permissions(selector)));
    fields.push(("selectors", Reply::Array(selectors.collect())));
    Reply::map(fields)
}

/// The fields of `ACL GETUSER` that describe `selector`, which is one set of permitted commands, keys and
/// channels.
fn permissions(selector: &Selector) -> [(&'static str, Reply); 3] {
    [
        ("commands", Reply::Bulk(selector.describe_commands())),
        ("keys", Reply::Bulk(selector.describe_keys())),
        ("channels", Reply::Bulk(selector.describe_channels())),
    ]
}

/// `ACL LIST`: a line of rules for each user.
pub fn list(cx: &SyncCommandContext<'_>) -> Reply {
    let all_users = cx.shared.users.all(&cx.node.config.load());
    Reply::Array(all_users.iter().map(|user| Reply::Bulk(acl_file::line(user))).collect())
}

/// `ACL USERS`: the names of all users.
pub fn users(cx: &SyncCommandContext<'_>) -> Reply {
    let all_users = cx.shared.users.all(&cx.node.config.load());
    Reply::Array(all_users.iter().map(|user| Reply::bulk(user.name.as_slice())).collect())
}

/// `ACL WHOAMI`.
pub fn whoami(cx: &SyncCommandContext<'_>) -> Reply {
    Reply::bulk(cx.settings.user.name.as_slice())
}

/// `ACL CAT [category]`.
pub fn cat(args: Args<'_>) -> CommandResult {
    let names: Vec<String> = match args.len() {
        2 => table::category_names(),
        3 => {
            let commands = table::in_category(args.arg(2));
            let unknown_category =
                || text_error(format!("ERR Unknown category '{}'", printable(args.arg(2))));
            commands.ok_or_else(unknown_category)?.map(|command| command.name.to_owned()).collect()
        }
        _ => return Err(too_many_arguments(args.arg(0), args.arg(1))),
    };
    Ok(Reply::Array(names.into_iter().map(Reply::text).collect()))
}

/// `ACL GENPASS [bits]`.
pub fn genpass(args: Args<'_>) -> CommandResult {
    let bits = match args.len() {
        2 => GENPASS_BITS_DEFAULT,
        3 => parse_i64(args.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?,
        _ => return Err(too_many_arguments(args.arg(0), args.arg(1))),
    };
    let hex_digit_count = usize::try_from(bits)
        .ok()
        .filter(|_| (1..=GENPASS_BITS_MAX).contains(&bits))
        .ok_or(INVALID_BITS)?
        .div_ceil(4);
    Ok(Reply::text(
        (0..hex_digit_count).map(|_| format!("{:x}", rand::random::<u8>() & 15)).collect::<String>(),
    ))
}

/// `ACL LOG [count | RESET]`.
pub fn log(cx: &SyncCommandContext<'_>, args: Args<'_>) -> CommandResult {
    let log = &cx.shared.users.log;
    let count = match (args.len(), args.arg(2)) {
        (2, _) => LOG_ENTRIES_DEFAULT,
        (3, reset) if is_keyword(reset, "RESET") => {
            log.reset();
            return Ok(Reply::Ok);
        }
        (3, count) => usize::try_from(parse_i64(count).ok_or(CommandError::NOT_AN_INTEGER)?).unwrap_or(0),
        _ => return Err(too_many_arguments(args.arg(0), args.arg(1))),
    };
    Ok(Reply::Array(log.latest(count).into_iter().map(|entry| entry_reply(entry, cx.now.wall.0)).collect()))
}

fn entry_reply(entry: AclLogEntry, now_ms: u64) -> Reply {
    let AclLogEntry { id, count, violation, first_at, last_at } = entry;
    let age_seconds = now_ms.saturating_sub(last_at.0) as f64 / 1_000.0;
    Reply::map([
        ("count", number(count)),
        ("reason", Reply::text(violation.reason)),
        ("context", Reply::text(violation.origin.name())),
        ("object", Reply::Bulk(violation.object)),
        ("username", Reply::Bulk(violation.user)),
        ("age-seconds", Reply::Double(age_seconds)),
        ("client-info", Reply::Bulk(violation.client)),
        ("entry-id", number(id)),
        ("timestamp-created", number(first_at.0)),
        ("timestamp-last-updated", number(last_at.0)),
    ])
}

/// `ACL DRYRUN name command [arg …]`: `OK`, or the reason why the user may not run the command.
pub fn dryrun(cx: &SyncCommandContext<'_>, args: Args<'_>) -> CommandResult {
    let (name, request) = (args.arg(2), args.from(3));
    let Some(user) = cx.shared.users.get(name) else {
        return Err(text_error(format!("ERR User '{}' not found", printable(name))));
    };
    let Some(command) = table::find_by_args(request) else {
        return Err(text_error(format!("ERR Command '{}' not found", printable(request.arg(0)))));
    };
    if !command.accepts_arg_count(request.len()) {
        return Err(text_error(format!("ERR wrong number of arguments for '{}' command", command.name)));
    }
    let (kind, index) = match user.check(command, request) {
        Ok(()) => return Ok(Reply::Ok),
        Err(denied @ DeniedPart::Command) => return Ok(Reply::text(user.denial_message(command, denied))),
        Err(DeniedPart::Key(index)) => ("key", index),
        Err(DeniedPart::Channel(index)) => ("channel", index),
    };
    let (name, object) = (printable(name), printable(request.arg(index)));
    Ok(Reply::text(format!("User {name} has no permissions to access the '{object}' {kind}")))
}
