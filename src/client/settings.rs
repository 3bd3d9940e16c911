//! The settings of one connection: database, protocol, consistency levels, name, reply mode and so on.

use std::collections::BTreeSet;
use std::sync::Arc;

use gyre_cluster::message::Levels;
use gyre_cluster::pubsub::ByKind;
use gyre_cluster::tracking::ClientId;
use gyre_commands::footprint::Footprint;
use gyre_commands::{CommandSpec, Flags, ServerCommand};
use gyre_executor::{ClientOptions, Transaction, WatchedKey};
use gyre_protocol::{Args, OwnedArgs, Resp};

use crate::client::acl::{User, UserId};
use crate::config::Config;
use crate::worker::node::Node;

/// Whether replies are sent (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// Every command gets a reply.
    #[default]
    On,
    /// No command gets a reply.
    Off,
    /// `CLIENT REPLY SKIP` has just run, so the next command gets no reply.
    SkipNext,
    /// The current command gets no reply, because the previous command was `CLIENT REPLY SKIP`.
    SkipCurrent,
}

/// The state of an open MULTI block: the number and total size of the commands that are queued for EXEC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MultiState {
    pub command_count: usize,
    pub bytes: usize,
    /// Whether a command has been rejected since MULTI. If so, EXEC aborts the transaction.
    pub is_aborted: bool,
}

impl MultiState {
    /// Counts one more queued command. Returns an error reply if the command is not allowed in a transaction,
    /// or if the size of the queue exceeds `bytes_max` (`client-query-buffer-limit`).
    pub fn add(
        &mut self,
        command: &CommandSpec,
        args: Args<'_>,
        bytes_max: usize,
    ) -> Result<(), &'static str> {
        self.bytes += args.bytes() + size_of::<OwnedArgs>();
        if command.flags.contains(Flags::NO_MULTI) {
            return Err("ERR Command not allowed inside a transaction");
        }
        if self.bytes > bytes_max {
            return Err("ERR the commands queued since MULTI exceed client-query-buffer-limit");
        }
        self.command_count += 1;
        Ok(())
    }
}

/// The state that a connection collects for its next EXEC.
#[derive(Default)]
pub struct MultiQueue {
    /// The commands that were queued since MULTI.
    pub transaction: Transaction,
    /// The keys of `WATCH`. If any of them has changed, `EXEC` runs no command.
    pub watched: Vec<WatchedKey>,
    /// Charges `watched` to the node's memory budget.
    pub watched_memory: Footprint,
    /// The database and name of each key in `watched`, so that `WATCH` need not search that list.
    pub watched_names: BTreeSet<(u8, Vec<u8>)>,
}

/// The part of a connection's state that commands can read and change.
#[derive(Clone, Debug)]
pub struct SessionSettings {
    /// The ID that `CLIENT ID` reports. It is unique on this node, and later connections get higher IDs.
    pub id: u64,
    pub db: u8,
    /// The user who chose `db` with the latest SELECT. If that user loses the permission to select `db` while
    /// still logged in on this connection, the connection is closed.
    pub db_selected_by: Option<UserId>,
    /// The protocol version, which is RESP2 until the client sends `HELLO 3`.
    pub resp: Resp,
    /// Which access checks the connection's requests need.
    pub auth_state: AuthState,
    /// The authenticated user, or `default` before authentication.
    pub user: Arc<User>,
    /// The name that was set with `CLIENT SETNAME`; empty if there is none.
    pub name: Vec<u8>,
    /// The value that was set with `CLIENT SETINFO LIB-NAME`.
    pub library_name: Vec<u8>,
    /// The value that was set with `CLIENT SETINFO LIB-VER`.
    pub library_version: Vec<u8>,
    /// The consistency levels of the connection's reads and writes.
    pub levels: Levels,
    /// The levels that applied before `READONLY` lowered the read level to ONE. `READWRITE` restores the read
    /// level from them.
    pub levels_before_readonly: Option<Levels>,
    /// Whether replies are sent.
    pub reply_mode: ReplyMode,
    /// Whether `CLIENT NO-EVICT` is on.
    pub no_evict: bool,
    /// Whether `CLIENT NO-TOUCH` is on.
    pub no_touch: bool,
    /// Set while `CLIENT TRACKING` is on, which means that the client caches the values that it reads.
    pub tracking: Option<ClientTracking>,
    /// The numbers of channels, patterns and shard channels that the connection subscribes to.
    pub subscriptions: ByKind<usize>,
    /// A random ID that is set when the client runs `MONITOR`. This node then polls all nodes for the
    /// commands that they have received. Each poll includes the ID, which identifies the monitoring
    /// connection.
    pub monitor_id: Option<u64>,
    /// Set between MULTI and EXEC.
    pub multi: Option<MultiState>,
    /// The number of keys that the connection watches with WATCH.
    pub watched_count: usize,
    /// Whether to close the connection after the current reply, as for QUIT.
    pub close_after_reply: bool,
}

impl SessionSettings {
    /// The settings of a new connection.
    pub fn new(id: u64, config: &Config) -> SessionSettings {
        SessionSettings {
            id,
            db: 0,
            db_selected_by: None,
            resp: Resp::Two,
            auth_state: AuthState::Unauthenticated,
            user: User::default_user(),
            name: Vec::new(),
            library_name: Vec::new(),
            library_version: Vec::new(),
            levels: config.levels(),
            levels_before_readonly: None,
            reply_mode: ReplyMode::On,
            no_evict: false,
            no_touch: false,
            tracking: None,
            subscriptions: ByKind::default(),
            monitor_id: None,
            multi: None,
            watched_count: 0,
            close_after_reply: false,
        }
    }

    /// Whether [`Self::may_use_database`] depends on the user's permission for `SELECT`.
    pub fn needs_select_permission(&self) -> bool {
        self.db != 0 && self.db_selected_by == Some(self.user.id)
    }

    /// The options for a transaction that the connection starts on `node`, given its current settings.
    pub fn client_options(&self, node: &Node) -> ClientOptions {
        ClientOptions {
            db: self.db,
            levels: self.levels,
            resp: self.resp,
            user: Some(self.user.id.0),
            needs_select_permission: self.needs_select_permission(),
            needs_changed_keys: node.are_keys_tracked(),
            accepts_deferred_reply: true,
        }
    }

    /// Whether the current command's reply is suppressed. Consumes a pending `CLIENT REPLY SKIP`.
    pub fn take_reply_suppression(&mut self) -> bool {
        match self.reply_mode {
            ReplyMode::On => false,
            ReplyMode::Off => true,
            ReplyMode::SkipNext | ReplyMode::SkipCurrent => {
                self.reply_mode = ReplyMode::On;
                true
            }
        }
    }

    /// Marks the open MULTI block, if any, as aborted because a command was rejected. The next EXEC then
    /// fails.
    pub fn abort_multi(&mut self) {
        if let Some(multi) = &mut self.multi {
            multi.is_aborted = true;
        }
    }

    /// Whether the client receives messages without sending requests, as a subscriber or a monitor.
    pub fn is_subscriber_or_monitor(&self) -> bool {
        self.is_subscriber() || self.monitor_id.is_some()
    }

    /// Whether the connection has subscribed to anything.
    pub fn is_subscriber(&self) -> bool {
        self.subscriptions != ByKind::default()
    }
}

/// Whether a connection has authenticated, and whether its requests need ACL checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthState {
    /// The client has not authenticated, and may run only the commands that need no authentication, such as
    /// `AUTH` and `HELLO`.
    Unauthenticated,
    /// Each request is checked against the user's ACL rules.
    Restricted,
    /// The user's ACL rules permit everything.
    Unrestricted,
}

/// A client's options for client-side caching (`CLIENT TRACKING`).
#[derive(Clone, Debug)]
pub struct ClientTracking {
    pub mode: TrackingMode,
    /// `BCAST`: the client receives invalidations for all keys with one of these prefixes. The list is empty
    /// without `BCAST`.
    pub prefixes: Vec<Vec<u8>>,
    /// `NOLOOP`: the client receives no invalidations for its own writes.
    pub no_loop: bool,
    /// `REDIRECT`: another connection on this node receives the invalidations.
    pub redirect: Option<Redirect>,
    /// Set by `CLIENT CACHING YES` or `NO`: whether the client caches the next command's reply. If `None`,
    /// `mode` decides.
    pub caching_override: Option<bool>,
    /// The sequence number of the most recent request whose reply the client caches. A connection numbers its
    /// requests in the order of their arrival.
    pub last_cached_sequence: Option<u32>,
    /// Every tracking client holds a clone of the same `Arc`.
    /// [`Node::are_keys_tracked`](crate::worker::node::Node::are_keys_tracked) reads the reference count to
    /// find out whether any such client exists.
    pub _tracker_ref: Arc<()>,
}

impl ClientTracking {
    /// Whether the client caches what the next command reads. Clears `caching_override`, because
    /// `CLIENT CACHING` applies to only one command.
    pub fn take_caching_decision(&mut self) -> bool {
        self.caching_override.take().unwrap_or(self.mode != TrackingMode::OptIn)
    }

    /// Whether the client caches what `command` reads. This includes the reads of the commands that an `EXEC`
    /// or a script runs. If the result is true, also records `sequence` as `last_cached_sequence`.
    pub fn record_if_reply_is_cached(&mut self, command: &CommandSpec, sequence: u32) -> bool {
        let may_read_keys = command.flags.contains(Flags::READONLY)
            || matches!(
                command.server_command(),
                Some(
                    ServerCommand::Exec | ServerCommand::Eval | ServerCommand::Evalsha | ServerCommand::Fcall
                )
            );
        let is_cached = self.take_caching_decision() && may_read_keys;
        if is_cached {
            self.last_cached_sequence = Some(sequence);
        }
        is_cached
    }

    /// Whether `key` starts with one of the client's prefixes. Always true if the client has no prefixes.
    pub fn matches_prefixes(&self, key: &[u8]) -> bool {
        self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}

/// The *target* of `REDIRECT`: the connection that receives invalidations instead of the tracking client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// The target's client ID.
    pub client: u64,
    /// Identifies the target's connection on this node. See `client_handle`.
    pub handle: ClientId,
    /// Whether the target has disconnected, in which case invalidations are dropped.
    pub is_broken: bool,
}

/// Which reads the client caches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrackingMode {
    /// All reads.
    #[default]
    All,
    /// Only a read that directly follows `CLIENT CACHING YES`.
    OptIn,
    /// Every read that does not directly follow `CLIENT CACHING NO`.
    OptOut,
}
