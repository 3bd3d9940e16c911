//! The distributed protocols of a Gyre cluster, as pure (sans-I/O) state machines: they use no sockets,
//! clocks or tasks, and no randomness other than what the caller passes in.

pub mod actor;
pub mod bootstrap;
pub mod clock;
mod codec;
pub mod control;
pub mod coordinator;
pub mod evict;
pub mod frame;
pub mod gossip;
pub mod handshake;
pub mod hints;
pub mod incarnation;
pub mod key;
pub mod latency;
pub mod level;
pub mod message;
pub mod node;
pub mod outcome;
pub mod paxos;
pub mod pubsub;
pub mod receipt;
pub mod repair;
pub mod ring;
pub mod shipping;
pub mod stall;
pub mod sweep;
pub mod time;
pub mod tombstone_gc;
pub mod topology;
pub mod tracking;
pub mod transaction;
pub mod transition;

pub use gyre_storage::wire;

pub use gyre_commands::rmw;
