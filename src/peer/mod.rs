//! Send queues of peer connections. Dialing and message dispatch are in [`crate::worker::links`].

pub mod link;
pub mod outbox;
pub mod shared_buffers;
pub mod table;
