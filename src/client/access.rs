//! The authentication state of a connection, and the checks that a request must pass before it starts.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use gyre_cluster::pubsub::SubscriptionKind;
use gyre_cluster::tracking::Invalidation;
use gyre_commands::{CommandSpec, Flags, ServerCommand, table};
use gyre_protocol::{Args, OwnedArgs, Reply};

use crate::client::acl::{CommandOrigin, DeniedPart, User, Users, authorize};
use crate::client::client_info;
use crate::client::settings::{AuthState, SessionSettings};
use crate::client::state::Session;
use crate::config::Config;
use crate::worker::Tick;
use crate::worker::node::Node;

/// The error for a command that may add data while the node's data [exceeds the `max-data`
/// setting](Node::is_over_max_data).
pub const MAX_DATA_EXCEEDED: &str = "OOM command not allowed when used data > 'max-data'.";

/// Whether `command` must be rejected because it may add data and the node's data exceeds `max-data`.
#[inline]
pub fn is_rejected_by_max_data(node: &Node, command: &CommandSpec) -> bool {
    node.is_over_max_data.load(Ordering::Relaxed) && command.flags.contains(Flags::DENYOOM)
}

/// The reason why this node has not loaded the ACL users yet. Until it has, it rejects requests with this
/// text. It is safe to send the text to unauthenticated clients, because `/healthz` reveals the same
/// information without authentication.
pub fn users_not_loaded_reason(node: &Node) -> String {
    if node.is_bootstrapped() {
        "this node has not loaded the ACL users yet: too few other nodes are reachable".into()
    } else {
        format!("the cluster is still bootstrapping: {}", node.control_status.load().bootstrap_wait_reason)
    }
}

/// The error for a command that was allowed when it was queued, but that the user may no longer run at
/// `EXEC`.
pub fn acl_changed_error(denied: DeniedPart) -> Reply {
    let reason = match denied {
        DeniedPart::Command => "no permission to execute the command or subcommand",
        DeniedPart::Key(_) => "no permission to touch the specified keys",
        DeniedPart::Channel(_) => "no permission to access one of the channels used as arguments",
    };
    let text = "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This \
                command is no longer allowed for the following reason:";
    Reply::Error(format!("{text} {reason}").into())
}

/// Whether `user` may run `SELECT db`.
pub fn may_select(user: &User, db: u8) -> bool {
    let request: OwnedArgs = ["select", &db.to_string()].into_iter().collect();
    table::resolve(request.args()).is_ok_and(|select| user.check(select, request.args()).is_ok())
}

impl SessionSettings {
    /// Authenticates the connection as `user`.
    pub fn log_in(&mut self, user: Arc<User>) {
        self.auth_state =
            if user.is_unrestricted() { AuthState::Unrestricted } else { AuthState::Restricted };
        self.user = user;
    }

    /// Puts the connection in the state of a client that has sent no credentials: logged in as `default` if
    /// that user needs no password, and unauthenticated otherwise.
    pub fn log_in_anonymously(&mut self, users: &Users, config: &Config) {
        match users.anonymous_user(config) {
            Some(user) => self.log_in(user),
            None => (self.auth_state, self.user) = (AuthState::Unauthenticated, User::default_user()),
        }
    }

    /// Whether the client may be sent `invalidation`, a message of client-side caching. In broadcast mode
    /// (`BCAST`), an invalidation names a key that the client may never have read. To receive such an
    /// invalidation, the client's user must therefore have permission to read that key and to select the
    /// key's database.
    pub fn may_receive_invalidation(&self, invalidation: &Invalidation) -> bool {
        let (Some(key), Some(db)) = (&invalidation.key, invalidation.broadcast_db) else { return true };
        self.auth_state == AuthState::Unrestricted
            || self.user.may_read_key(key) && (db == self.db || may_select(&self.user, db))
    }

    /// Whether the connection may keep using the selected database. Database 0 needs no permission. For any
    /// other database, the user that ran the `SELECT` must still be permitted to select it. If the client has
    /// logged in as another user since the `SELECT`, nothing is checked: as in Redis, the client keeps the
    /// database even if the new user may not select it.
    pub fn may_use_database(&self) -> bool {
        !self.needs_select_permission() || may_select(&self.user, self.db)
    }
}

impl Session {
    /// The error reply for a request that fails authentication, ACL or `max-data` checks; `None` if it may
    /// run.
    #[inline]
    pub(super) fn admission_error(
        &self,
        command: &CommandSpec,
        args: Args<'_>,
        tick: &Tick<'_>,
    ) -> Option<Reply> {
        if self.settings.auth_state != AuthState::Unrestricted
            && let Some(error) = self.access_error(command, args, tick)
        {
            return Some(error);
        }
        is_rejected_by_max_data(tick.node, command).then(|| Reply::error(MAX_DATA_EXCEEDED))
    }

    #[cold]
    fn access_error(&self, command: &CommandSpec, args: Args<'_>, tick: &Tick<'_>) -> Option<Reply> {
        let (users, settings) = (&self.connections.shared.users, &self.settings);
        if settings.auth_state == AuthState::Unauthenticated {
            if !users.are_loaded() && !command.is(ServerCommand::Quit) {
                return Some(Reply::error(format!("UNAVAILABLE {}", users_not_loaded_reason(tick.node))));
            }
            return (!command.flags.contains(Flags::NO_AUTH))
                .then(|| Reply::error("NOAUTH Authentication required."));
        }
        let origin = if settings.multi.is_some() { CommandOrigin::Multi } else { CommandOrigin::TopLevel };
        let describe_client = || client_info::render(&self.entry, settings, command.name, tick.now.mono);
        let denial =
            authorize(tick.node, &users.log, &settings.user, (command, args), origin, describe_client)
                .err()?;
        Some(denial.into_error().into())
    }

    /// Updates the connection's user from this node's current copy of the ACL users. Returns `false` if the
    /// connection must close, because the user was deleted or has lost the permission for the selected
    /// database or for one of the connection's subscriptions.
    pub(super) fn refresh_user(&mut self, config: &Config) -> bool {
        let (users, settings) = (&self.connections.shared.users, &mut self.settings);
        if settings.auth_state == AuthState::Unauthenticated {
            settings.log_in_anonymously(users, config);
        } else if let Some(user) = users.get(&settings.user.name).filter(|user| user.id == settings.user.id) {
            settings.log_in(user);
        } else {
            settings.log_in(Arc::new(settings.user.without_rules()));
            return false;
        }
        self.entry.publish_settings(settings);
        self.settings.may_use_database() && self.may_keep_subscriptions()
    }

    /// Whether the user may receive everything that the connection has subscribed to.
    pub(super) fn may_keep_subscriptions(&self) -> bool {
        let Some(handle) = self.entry.handle().filter(|_| self.settings.is_subscriber()) else { return true };
        [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard].into_iter().all(
            |kind| {
                let names = self.connections.shared.pubsub.lock().subscriptions_of(handle, kind);
                names
                    .iter()
                    .all(|name| self.settings.user.may_subscribe(name, kind == SubscriptionKind::Pattern))
            },
        )
    }
}
