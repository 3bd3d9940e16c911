//! Runs the simulation for one random seed, or for a range of seeds on several threads.

use std::ops::{ControlFlow, Range};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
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
        SimulationOptions { has_datacenters: true, .. } => RunPlan::for_datacenters,
        SimulationOptions { has_tombstone_gc: true, .. } => RunPlan::for_tombstone_gc,
        SimulationOptions { has_ring_changes: true, .. } => RunPlan::for_ring_changes,
        SimulationOptions { has_client_caching: true, .. } => RunPlan::for_client_caching,
        SimulationOptions { has_transactions: true, .. } => RunPlan::for_transactions,
        _ => RunPlan::new,
    };
    catch_panic(seed, || {
        World::new(make_plan(seed, options)).run().map_err(|message| SeedFailure { seed, message })
    })
}

/// Calls `run`, and reports a panic, such as a failed assertion, as a failure of `seed`.
fn catch_panic<R>(seed: u64, run: impl FnOnce() -> Result<R, SeedFailure>) -> Result<R, SeedFailure> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
        Err(SeedFailure { seed, message: format!("panic: {}", text.unwrap_or_default()) })
    })
}

/// Calls `run` for each of `seeds`, on `threads` threads. If a call fails or panics, `on_failure` decides
/// whether further seeds are started. Returns the failures, sorted by seed.
pub fn for_each_seed(
    seeds: Range<u64>,
    threads: usize,
    run: impl Fn(u64) -> Result<(), SeedFailure> + Sync,
    on_failure: impl Fn(&SeedFailure) -> ControlFlow<()> + Sync,
) -> Vec<SeedFailure> {
    let next_seed = AtomicU64::new(seeds.start);
    let run_remaining_seeds = || {
        let mut failures = Vec::new();
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return failures;
            }
            let Err(failure) = catch_panic(seed, || run(seed)) else { continue };
            if on_failure(&failure).is_break() {
                next_seed.store(seeds.end, Ordering::Relaxed);
            }
            failures.push(failure);
        }
    };
    let mut failures: Vec<SeedFailure> = thread::scope(|scope| {
        let threads: Vec<_> = (0..threads.max(1)).map(|_| scope.spawn(run_remaining_seeds)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("panics are caught")).collect()
    });
    failures.sort_by_key(|failure| failure.seed);
    failures
}

/// Runs the simulation for each of `seeds`, on `threads` threads, and stops early if a seed fails. Returns
/// the sum of the reports.
///
/// # Errors
///
/// If any seed fails, the [`SeedFailure`] of the lowest seed that failed.
pub fn run_seeds(
    seeds: Range<u64>,
    options: SimulationOptions,
    threads: usize,
) -> Result<SimulationReport, SeedFailure> {
    let total = Mutex::new(SimulationReport::default());
    let run = |seed| {
        let report = run_seed(seed, options)?;
        total.lock().expect("adding reports does not panic").add(&report);
        Ok(())
    };
    match for_each_seed(seeds, threads, run, |_| ControlFlow::Break(())).into_iter().next() {
        Some(failure) => Err(failure),
        None => Ok(total.into_inner().expect("adding reports does not panic")),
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
    if options.has_datacenters {
        command.push_str(" --datacenters");
    }
    if let Some(bug) = options.bug {
        command.push_str(&format!(" --bug {}", bug.name()));
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fail_seeds_3_and_7(seed: u64) -> Result<(), SeedFailure> {
        assert_ne!(seed, 3);
        if seed == 7 { Err(SeedFailure { seed, message: "violation".into() }) } else { Ok(()) }
    }

    #[test]
    fn a_panic_fails_its_seed_and_the_caller_decides_whether_later_seeds_run() {
        let failed_seeds = |threads, decision| {
            let failures = for_each_seed(0..10, threads, fail_seeds_3_and_7, |_| decision);
            failures.iter().map(|failure| failure.seed).collect::<Vec<u64>>()
        };
        assert_eq!(failed_seeds(3, ControlFlow::Continue(())), [3, 7]);
        assert_eq!(failed_seeds(1, ControlFlow::Break(())), [3]);
    }
}
