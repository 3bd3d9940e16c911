//! What a connection has chosen for itself: database, protocol, levels, name, reply mode.

use std::sync::Arc;

pub use gyre_cluster::message::Levels;
use gyre_cluster::pubsub::ByKind;
use gyre_protocol::{Args, Resp};

use crate::client::access::AuthState;
use crate::client::acl::{User, UserId};
use crate::client::commands::Arguments;
use crate::client::table::{Command, EXEC_ABORT_PREFIX};
use crate::client::tracking::ClientTracking;
use crate::config::Config;

/// Whether replies are sent (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// Every command is answered.
    #[default]
    On,
    /// None is.
    Off,
    /// The reply of the next command is left out; set by `CLIENT REPLY SKIP`.
    SkipNext,
    /// That command is at hand.
    Skip,
}

/// Commands that are queued for EXEC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MultiState {
    pub count: usize,
    pub bytes: usize,
    /// One was refused: EXEC does nothing.
    pub is_aborted: bool,
}

impl MultiState {
    /// Takes one more command, unless that makes more than `bytes_max` (`client-query-buffer-limit`). The error is what to answer.
    pub fn add(&mut self, command: &Command, args: Args<'_>, bytes_max: usize) -> Result<(), &'static str> {
        self.bytes += args.bytes() + size_of::<Arguments>();
        if command.flags.contains("no_multi") {
            return Err("ERR Command not allowed inside a transaction");
        }
        if self.bytes > bytes_max {
            return Err("ERR the commands queued since MULTI exceed client-query-buffer-limit");
        }
        self.count += 1;
        Ok(())
    }
}

/// The state of one connection that its commands read and change.
#[derive(Clone, Debug)]
pub struct SessionSettings {
    /// `CLIENT ID`: unique on this node, increasing.
    pub id: u64,
    pub db: u8,
    /// The user that sent the last SELECT.
    pub selected_by: Option<UserId>,
    /// RESP2 until `HELLO 3`.
    pub resp: Resp,
    /// Whether it has to be looked at what the connection sends.
    pub auth_state: AuthState,
    /// The authenticated user, or `default` before authentication.
    pub user: Arc<User>,
    /// `CLIENT SETNAME`; empty when unset.
    pub name: Vec<u8>,
    /// `CLIENT SETINFO LIB-NAME`.
    pub library_name: Vec<u8>,
    /// `CLIENT SETINFO LIB-VER`.
    pub library_version: Vec<u8>,
    /// The levels of its operations.
    pub levels: Levels,
    /// What `READONLY` put aside: the read level to return to on `READWRITE`.
    pub levels_before_readonly: Option<Levels>,
    /// Whether replies are sent.
    pub reply_mode: ReplyMode,
    /// `CLIENT NO-EVICT`.
    pub no_evict: bool,
    /// `CLIENT NO-TOUCH`.
    pub no_touch: bool,
    /// `CLIENT TRACKING`: it keeps copies of what it reads.
    pub tracking: Option<ClientTracking>,
    /// To how many names of each kind it listens.
    pub subscriptions: ByKind<usize>,
    /// `MONITOR`: the name under which nodes know it.
    pub monitor: Option<u64>,
    /// What is queued since MULTI.
    pub multi: Option<MultiState>,
    /// How many keys it watches.
    pub watched: usize,
    /// The connection is to be closed once the reply at hand is out (QUIT, a protocol error).
    pub close_after_reply: bool,
}

impl SessionSettings {
    /// Those of a new connection.
    pub fn new(id: u64, config: &Config) -> SessionSettings {
        SessionSettings {
            id,
            db: 0,
            selected_by: None,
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
            monitor: None,
            multi: None,
            watched: 0,
            close_after_reply: false,
        }
    }

    /// Whether the command at hand is not to be answered; uses `CLIENT REPLY SKIP` up.
    pub fn take_reply_suppression(&mut self) -> bool {
        match self.reply_mode {
            ReplyMode::On => false,
            ReplyMode::Off => true,
            ReplyMode::SkipNext | ReplyMode::Skip => {
                self.reply_mode = ReplyMode::On;
                true
            }
        }
    }

    /// A command is refused with the error `text`: EXEC will do nothing.
    pub fn abort(&mut self, text: &str) {
        if text.starts_with(EXEC_ABORT_PREFIX) {
            (self.multi, self.watched) = (None, 0);
        } else if let Some(multi) = &mut self.multi {
            multi.is_aborted = true;
        }
    }

    /// Whether it is sent things without asking again: a subscriber or a monitor.
    pub fn is_subscriber_or_monitor(&self) -> bool {
        self.is_subscriber() || self.monitor.is_some()
    }

    /// Whether the connection has subscribed to anything.
    pub fn is_subscriber(&self) -> bool {
        self.subscriptions != ByKind::default()
    }
}
