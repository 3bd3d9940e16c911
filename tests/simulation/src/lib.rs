//! Deterministic simulation of a whole Gyre cluster, in one thread under virtual time. The unmodified
//! production cores (the protocols, as state machines without I/O) run against a simulated network, disks,
//! clocks and clients, into which faults are injected. One random seed determines all random choices.
//! Checkers validate what the clients observe. `docs/simulation.md` describes what is simulated and what is
//! asserted.
//!
//! [`run_seed`] runs the simulation for one seed. It derives the run's parameters, called the *plan*, from
//! the seed, and builds a *world* from that plan: the clients, the network and the nodes. Each node has a
//! disk, a clock and possibly a running process. All events go through one queue, and the same seed produces
//! the same events. Each operation has a unique number, its *tag*, and every value that an operation writes
//! contains its tag. A *planted bug* ([`PlantedBug`]) is a deliberate defect that tests the checkers.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::cast_sign_loss,
    reason = "all numbers are small and come from the simulation itself, and a panic only fails the run"
)]

mod checkers;
mod client;
mod client_cache;
mod clock;
mod commit;
mod control;
mod crash;
mod environment;
mod event;
mod fault;
mod flush;
mod freeze;
mod grow;
mod history;
mod jobs;
mod keyspace;
mod local_events;
mod membership;
mod network;
mod node;
mod operations;
mod phases;
mod plan;
mod planted_bug;
mod queue;
mod random;
mod rejections;
mod report;
mod ring;
mod runner;
mod shell;
mod split;
mod time_check;
mod trace;
mod transactions;
mod workload;
mod world;

pub use checkers::convergence::ConvergenceCounts;
pub use crash::{CrashReport, run_crash_scenario};
pub use freeze::{FreezeReport, run_freeze_scenario};
pub use grow::{ScaleOutReport, run_scale_out_scenario};
pub use plan::SimulationOptions;
pub use planted_bug::PlantedBug;
pub use rejections::RejectionCounts;
pub use report::SimulationReport;
pub use runner::{SeedFailure, for_each_seed, replay_command, run_seed, run_seeds};
pub use split::{PartitionHalfStats, PartitionReport, run_partition_scenario};
pub use trace::Trace;
