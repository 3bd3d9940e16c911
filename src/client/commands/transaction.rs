//! `MULTI`, `EXEC`, `DISCARD`, `WATCH`, `UNWATCH`.

use gyre_commands::{CommandError, CommandResult, CommandSpec, Traits};
use gyre_executor::WatchedKey;
use gyre_protocol::{OwnedArgs, Reply};

use crate::client::commands::acl;
use crate::client::settings::{MultiState, SessionSettings};
use crate::client::state::CommandContext;
use crate::client::submit::submit_one;

const ABORTED: CommandError =
    CommandError::text("EXECABORT Transaction discarded because of previous errors.");

/// `MULTI`: starts queuing commands.
pub fn multi(settings: &mut SessionSettings) -> CommandResult {
    if settings.multi.is_some() {
        return Err(CommandError::text("ERR MULTI calls can not be nested"));
    }
    settings.multi = Some(MultiState::default());
    Ok(Reply::Ok)
}

/// `DISCARD`: drops the queued commands, and unwatches all keys.
pub fn discard(settings: &mut SessionSettings) -> CommandResult {
    settings.multi.take().ok_or(CommandError::text("ERR DISCARD without MULTI"))?;
    settings.watched_count = 0;
    Ok(Reply::Ok)
}

/// `UNWATCH`.
pub fn unwatch(settings: &mut SessionSettings) -> Reply {
    settings.watched_count = 0;
    Reply::Ok
}

/// `WATCH key …`.
pub async fn watch(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let Some(connection) = cx.connection() else { return Ok(Reply::Null) };
    if connection.session.borrow().settings.multi.is_some() {
        return Err(CommandError::text("ERR WATCH inside MULTI is not allowed"));
    }
    for key in args.from(1) {
        let db_and_key = (cx.db(), key.to_vec());
        if connection.session.borrow().queue.watched_names.contains(&db_and_key) {
            continue;
        }
        let record = cx.read_for_digest(cx.db(), key).await;
        let session = &mut *connection.session.borrow_mut();
        let queue = &mut session.queue;
        let result = record.and_then(|record| {
            queue.watched_memory.add_values(cx, size_of::<WatchedKey>() + key.len())?;
            queue.watched_names.insert(db_and_key);
            queue.watched.push(WatchedKey::new(cx.db(), key, &record, cx.now()));
            Ok(())
        });
        if result.is_err() {
            // The client may have pipelined its `EXEC`, which must not commit without the check.
            queue.watched = vec![WatchedKey::unreadable()];
        }
        session.settings.watched_count = queue.watched.len();
        result?;
    }
    Ok(Reply::Ok)
}

/// Handles an `EXEC` that is rejected, whose transaction uses the connection, or whose client has enabled
/// tracking. The session submits any other `EXEC` directly to the executor.
pub async fn exec(cx: &CommandContext) -> CommandResult {
    let Some(connection) = cx.connection() else { return Ok(Reply::Null) };
    let queued_transaction = connection.session.borrow_mut().running_exec.take();
    match queued_transaction {
        None => Err(CommandError::text("ERR EXEC without MULTI")),
        Some((MultiState { is_aborted: true, .. }, _)) => Err(ABORTED),
        Some((_, transaction)) => {
            let has_command = |matches: fn(&CommandSpec) -> bool| {
                transaction.commands().iter().any(|(command, _)| matches(command))
            };
            // A queued `CLIENT TRACKING` or `CLIENT CACHING` can enable client-side caching for the commands
            // that follow it. Therefore, if any `CLIENT` command is queued, assume that the client may cache
            // the values that the transaction reads.
            let cx = if has_command(|command| command.has(Traits::KEEPS_CACHING_OVERRIDE)) {
                &cx.with_caching()
            } else {
                cx
            };
            let cx = if has_command(acl::changes_users) { &acl::with_strict_quorum(cx) } else { cx };
            let db_selected_by = connection.session.borrow().settings.db_selected_by;
            let reply = submit_one(cx, transaction).await;
            let session = &mut *connection.session.borrow_mut();
            if !matches!(reply, Reply::Array(_) | Reply::Deferred { .. }) {
                // The transaction was discarded, so a `SELECT` in it must have no effect either.
                (session.settings.db, session.settings.db_selected_by) = (cx.db(), db_selected_by);
            }
            // An ACL change during the `EXEC` was checked against the database that was selected at the time.
            if !session.settings.may_use_database() {
                session.start_closing();
            }
            Ok(reply)
        }
    }
}
