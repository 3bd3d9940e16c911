//! Who a connection is, and whether a request of its may begin.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use gyre_cluster::channels::Kind;
use gyre_protocol::{Args, Reply};

use crate::client::acl::log::Refusal;
use crate::client::acl::{User, Users};
use crate::client::commands::client::line;
use crate::client::session::Session;
use crate::client::settings::SessionSettings;
use crate::client::table::{Command, Run};
use crate::config::Config;
use crate::worker::Turn;
use crate::worker::node::Node;

/// The answer to whoever wants to touch data before there is a user to go by.
pub const UNKNOWN_USERS: &str = "UNAVAILABLE this node is new and could not read yet who may do what";

/// The answer to whoever wants to add something while the node [is overweight](Node::is_overweight).
pub const OVERWEIGHT: &str = "OOM command not allowed when used data > 'max-data'.";

/// Whether `command` is refused as it may add something.
#[inline]
pub fn lacks_room(node: &Node, command: &Command) -> bool {
    node.is_overweight.load(Ordering::Relaxed) && command.flags.has("denyoom")
}

/// What of a request is looked at before it begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The client has not logged in: it may do only that.
    LoggedOut,
    /// Whether its user may do this.
    Restricted,
    /// Nothing: he may do everything.
    Unrestricted,
}

impl SessionSettings {
    /// The connection is one of `user`, who is among `users`, from now on.
    pub fn log_in(&mut self, user: Arc<User>, users: &Users) {
        let is_full = user.is_unrestricted() && users.are_known();
        self.standing = if is_full { Standing::Unrestricted } else { Standing::Restricted };
        self.user = user;
    }

    /// Nobody has said yet who is at the other end.
    pub fn greet(&mut self, users: &Users, config: &Config) {
        let user = users.default_user();
        if config.requirepass.is_empty() && user.is_open() {
            self.log_in(user, users);
        } else {
            (self.standing, self.user) = (Standing::LoggedOut, user);
        }
    }

    /// The user whose permissions are to be looked at, if his are not all there are.
    pub fn checked_user(&self) -> Option<Arc<User>> {
        (self.standing != Standing::Unrestricted).then(|| Arc::clone(&self.user))
    }
}

impl Session {
    /// Why this request is refused, if its client may not send it.
    #[inline]
    pub(super) fn refusal(&self, command: &Command, args: Args<'_>, turn: &Turn<'_>) -> Option<Reply> {
        if self.settings.standing != Standing::Unrestricted
            && let Some(refusal) = self.look_at(command, args, turn)
        {
            return Some(refusal);
        }
        lacks_room(turn.node, command).then(|| Reply::error(OVERWEIGHT))
    }

    #[cold]
    fn look_at(&self, command: &Command, args: Args<'_>, turn: &Turn<'_>) -> Option<Reply> {
        let (users, settings) = (&self.connections.shared.users, &self.settings);
        if command.flags.has("no_auth") {
            return None;
        }
        if settings.standing == Standing::LoggedOut {
            return Some(Reply::error("NOAUTH Authentication required."));
        }
        if !users.are_known() {
            let is_about_data = matches!(command.run, Run::Task(_)) && !command.flags.has("loading");
            return (is_about_data && turn.core.has_ring()).then(|| Reply::error(UNKNOWN_USERS));
        }
        let denied = settings.user.check(command, args).err()?;
        let context = if settings.multi.is_some() { "multi" } else { "toplevel" };
        let client = line::of(&self.entry, settings, command.name, turn.now.mono);
        let refusal = Refusal::new(context, &settings.user, (command, args, denied), client);
        users.log.record(turn.config.acllog_max_len, refusal, turn.now.wall);
        Some(Reply::Error(format!("NOPERM {}", settings.user.explain(command, denied)).into()))
    }

    /// Goes by the present users. `false`: its own is gone, or may not listen any more to what it listens to.
    pub(super) fn renew_user(&mut self, config: &Config, listens: impl Fn(Kind) -> Vec<Arc<[u8]>>) -> bool {
        let users = Arc::clone(&self.connections.shared);
        let users = &users.users;
        let Some(user) = users.get(&self.settings.user.name) else { return false };
        if self.settings.standing == Standing::LoggedOut {
            self.settings.greet(users, config);
        } else {
            self.settings.log_in(Arc::clone(&user), users);
        }
        self.entry.note_settings(&self.settings);
        let may_listen = |kind| listens(kind).iter().all(|name| user.may_listen(name, kind == Kind::Pattern));
        !self.settings.is_subscriber()
            || [Kind::Channel, Kind::Pattern, Kind::Shard].into_iter().all(may_listen)
    }
}
