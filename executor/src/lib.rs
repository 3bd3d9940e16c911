//! The executor of data commands. An [`ExecutionPlan`] says whether a command runs as a single coordinator operation or
//! as a transaction. `EXEC`, scripts, and commands on several keys are transactions. Pipelined
//! read-modify-writes of one key form an [`RmwChain`].
//!
//! A [`Request`] holds the consecutive [`Transaction`]s that one connection has pipelined. The [`Executor`]
//! routes it to a node that stores its keys. There, the requests that are ready at the same time form a
//! *batch*. They run one after the other on one write set, without locks, and share one atomic commit, as in
//! Aria (Lu et al., 2020). Unlike Aria, Gyre validates a batch as a whole. If validation fails, Gyre retries
//! it as smaller batches. `docs/decisions/executor.md` gives the reasons and measurements.
//!
//! The crate does not depend on an async runtime. All I/O goes through the [`Host`] trait, which the server
//! and the simulation implement.

mod attempt;
mod batch;
mod chain;
mod contention;
mod forwarding;
mod host;
mod plan;
mod request;
mod routing;
mod scheduler;
mod watch;
pub mod wire;

pub use attempt::{Attempt, AttemptHost, REMOTE_KEY_MARKER, fetch_record_summary};
pub use chain::{RmwChain, RmwStep};
pub use forwarding::{AwaitedTransactions, ForwardedBy};
pub use host::{Destination, Host};
pub use plan::{ExecutionPlan, needs_transaction};
pub use request::{ClientOptions, Request, Transaction, TransactionFlags};
pub use scheduler::{Executor, KeyLatches};
pub use watch::WatchedKey;
