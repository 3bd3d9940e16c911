//! The distributed protocols of a Gyre cluster, as pure (sans-I/O) state machines: no sockets, clocks, tasks
//! or ambient randomness.

pub mod actor;
pub mod channels;
pub mod clock;
pub mod control;
pub mod coordinator;
pub mod decide;
pub mod evict;
pub mod forming;
pub mod frame;
pub mod gossip;
pub mod handshake;
pub mod hints;
pub mod key;
pub mod latency;
pub mod level;
pub mod message;
pub mod modify;
pub mod node;
pub mod outcome;
pub mod pulse;
pub mod purge;
pub mod receipt;
pub mod repair;
pub mod ring;
pub mod starts;
pub mod sweep;
pub mod time;
pub mod topology;
pub mod tracking;
pub mod transaction;
pub mod transition;
pub mod wire;
