//! Runs the simulation for one random seed, or for a range of seeds on several threads.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use crate::plan::{RunPlan, SimulationOptions};
use crate::report::SimulationReport;
use crate::world::World;

/// A seed whose run violated an invariant or panicked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeedFailure {
    pub seed: u64,
    /// A description of the violation or panic.
    pub message: String,
}

/// Runs the simulation for one seed.
///
/// # Errors
/// [`SeedFailure`] if a checker finds a violation, or the run panics.
pub fn run_seed(seed: u64, options: SimulationOptions) -> Result<SimulationReport, SeedFailure> {
    let make_plan = match options {
        SimulationOptions { has_tombstone_gc: true, .. } => RunPlan::for_tombstone_gc,
        SimulationOptions { has_ring_changes: true, .. } => RunPlan::for_ring_changes,
        SimulationOptions { has_client_caching: true, .. } => RunPlan::for_client_caching,
        SimulationOptions { has_transactions: true, .. } => RunPlan::for_transactions,
        _ => RunPlan::new,
    };
    let run = || World::new(make_plan(seed, options)).run();
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(result) => result.map_err(|message| SeedFailure { seed, message }),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
            Err(SeedFailure { seed, message: format!("panic: {}", text.unwrap_or_default()) })
        }
    }
}

/// Runs the simulation for each of `seeds`, on `threads` threads, and stops early if a seed fails. Calls
/// `on_success` for each seed that passes.
///
/// # Errors
///
/// If any seed fails, the [`SeedFailure`] of the lowest seed that failed.
pub fn run_seeds(
    seeds: std::ops::Range<u64>,
    options: SimulationOptions,
    threads: usize,
    on_success: impl Fn(u64, &SimulationReport) + Sync,
) -> Result<SimulationReport, SeedFailure> {
    let next_seed = AtomicU64::new(seeds.start);
    let has_failed = AtomicBool::new(false);
    let total = Mutex::new(SimulationReport::default());
    let failures = Mutex::new(Vec::new());
    let run_remaining_seeds = || {
        while !has_failed.load(Ordering::Relaxed) {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            match run_seed(seed, options) {
                Ok(report) => {
                    on_success(seed, &report);
                    total.lock().expect("no thread panics while it holds the lock").add(&report);
                }
                Err(failure) => {
                    has_failed.store(true, Ordering::Relaxed);
                    failures.lock().expect("no thread panics while it holds the lock").push(failure);
                }
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(run_remaining_seeds);
        }
    });
    let mut failures = failures.into_inner().expect("no thread panicked while it held the lock");
    failures.sort_by_key(|failure: &SeedFailure| failure.seed);
    match failures.into_iter().next() {
        Some(failure) => Err(failure),
        None => Ok(total.into_inner().expect("no thread panicked while it held the lock")),
    }
}

/// The command line that reproduces the run of `seed`.
pub fn replay_command(seed: u64, options: SimulationOptions) -> String {
    let mut command = format!("cargo run -p gyre-simulation --bin simulate -- --seed {seed}");
    if let Some(nodes) = options.nodes {
        command.push_str(&format!(" --nodes {nodes}"));
    }
    if let Some(hours) = options.hours {
        command.push_str(&format!(" --hours {hours}"));
    }
    if options.has_tombstone_gc {
        command.push_str(" --purge");
    }
    if options.has_ring_changes {
        command.push_str(" --ring");
    }
    if options.has_client_caching {
        command.push_str(" --client-caching");
    }
    if options.has_transactions {
        command.push_str(" --transactions");
    }
    if let Some(bug) = options.bug {
        command.push_str(&format!(" --bug {}", bug.name()));
    }
    command
}
