//! Classifies commands by how they access their keys, which determines whether they may run concurrently.

use gyre_cluster::node::NodeId;
use gyre_commands::{CommandSpec, Flags, Traits};
use gyre_protocol::Args;
use gyre_storage::KeyRef;

/// How a command accesses its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    /// Reads the key from disk, so the size of the reply is unknown. No other command of the connection runs
    /// on that key at the same time, because each concurrent read would hold its own copy of the value.
    DiskRead,
    /// Writes the key without reading it. Such writes are ordered by their versions, so they may arrive in
    /// any order.
    BlindWrite,
    /// Increments the key. Several increments of one key may be in flight together if they go to the same
    /// primary, which executes them in the order in which they arrive.
    Increment {
        primary: Option<NodeId>,
    },
    /// Any other read-modify-write. No other command of the connection runs on that key at the same time,
    /// because large requests travel more slowly than small ones: a later, smaller request could reach the
    /// primary first, and be executed before this one.
    Rmw,
    /// Accesses several keys, no key, or all keys. It starts only after all earlier commands of the
    /// connection have completed, and all later commands wait until it has completed.
    Barrier,
    /// Like `Barrier`, but for a transaction that does not use the connection's state. Consecutive
    /// transactions need not wait for each other here: they are passed together to the executor, which orders
    /// them. The next `MULTI` need not wait for them either.
    Transaction,
}

impl Access {
    /// The hash of the key that `command` accesses (0 for a barrier), and the kind of access.
    pub fn of(command: &CommandSpec, args: Args<'_>, db: u8) -> (u64, Access) {
        let mut keys = command.keys(args);
        match (keys.next(), keys.next()) {
            (Some((key_index, _)), None) if !command.has(Traits::BARRIER) => {
                let hash = KeyRef::new(db, args.arg(key_index)).hash64();
                (hash, if command.flags.contains(Flags::WRITE) { Access::Rmw } else { Access::Read })
            }
            _ => (0, Access::Barrier),
        }
    }

    /// Whether a command with this access may start while a command with the access `earlier` is in flight on
    /// the same key.
    pub(super) fn may_overlap_with(self, earlier: Access) -> bool {
        self == earlier && matches!(self, Access::Read | Access::BlindWrite | Access::Increment { .. })
    }
}
