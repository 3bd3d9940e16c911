//! `simulate`: runs one simulation for each random seed in a range, reports progress, and prints the command
//! that reproduces a failure.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use gyre_simulation::{
    PlantedBug, SeedFailure, SimulationOptions, SimulationReport, Trace, replay_command, run_crash_scenario,
    run_freeze_scenario, run_partition_scenario, run_scale_out_scenario, run_seed, run_seeds,
};

const USAGE: &str = "usage: simulate [--seeds COUNT] [--from SEED] [--seed SEED] [--nodes 1-1000] [--hours HOURS] [--threads COUNT] \
                     [--bug NAME] [--trace FROM-TO] [--keep-going] [--split] [--freeze] [--crash] [--grow] [--purge] [--ring] [--client-caching] [--transactions]";
/// The number of seeds between two progress lines.
const PROGRESS_INTERVAL: u64 = 50;

struct Arguments {
    seeds: std::ops::Range<u64>,
    threads: usize,
    options: SimulationOptions,
    scenario: Option<Scenario>,
    /// Whether to continue after a failing seed instead of stopping. With this option, all seeds run on a
    /// single thread.
    keep_going: bool,
}

/// A scripted fault scenario. The kinds of fault are fixed, and the seed determines only details such as
/// their timing.
#[derive(Clone, Copy, Debug)]
enum Scenario {
    Split,
    Freeze,
    Crash,
    Grow,
}

fn main() -> ExitCode {
    let arguments = match parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(message) => {
            eprintln!("{message}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let started = Instant::now();
    let passed_count = AtomicU64::new(0);
    let on_success = |seed: u64, _: &SimulationReport| {
        let passed_count = passed_count.fetch_add(1, Ordering::Relaxed) + 1;
        if passed_count.is_multiple_of(PROGRESS_INTERVAL) {
            println!("{passed_count} seeds passed (most recently seed {seed}) in {:.0?}", started.elapsed());
        }
    };
    let Arguments { seeds, threads, options, scenario, keep_going } = arguments;
    if let Some(scenario) = scenario {
        return run_each(seeds, keep_going, |seed| {
            run_scenario(scenario, seed, options.nodes).map(|report| println!("{report}"))
        });
    }
    if keep_going {
        return run_each(seeds, true, |seed| run_seed(seed, options).map(|report| on_success(seed, &report)));
    }
    match run_seeds(seeds, options, threads, on_success) {
        Ok(report) => {
            let minutes = started.elapsed().as_secs_f64() / 60.0;
            println!("{report}");
            println!(
                "{:.1} simulated hours per minute of real time ({minutes:.2} minutes elapsed)",
                report.hours / minutes
            );
            ExitCode::SUCCESS
        }
        Err(failure) => {
            eprintln!("seed {} failed: {}", failure.seed, failure.message);
            eprintln!("to reproduce: {}", replay_command(failure.seed, options));
            ExitCode::FAILURE
        }
    }
}

/// Runs `seeds` in order and prints each failure. Stops at the first failure unless `--keep-going` was given.
fn run_each(
    seeds: std::ops::Range<u64>,
    keep_going: bool,
    run: impl Fn(u64) -> Result<(), SeedFailure>,
) -> ExitCode {
    let mut failed = Vec::new();
    for seed in seeds {
        let Err(failure) = run(seed) else { continue };
        eprintln!("seed {seed} failed: {}", failure.message);
        failed.push(seed);
        if !keep_going {
            break;
        }
    }
    println!("failed seeds: {failed:?}");
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs a scenario with one seed and returns its report as text.
fn run_scenario(scenario: Scenario, seed: u64, nodes: Option<usize>) -> Result<String, SeedFailure> {
    match scenario {
        Scenario::Split => run_partition_scenario(seed, nodes.unwrap_or(50)).map(|report| report.to_string()),
        Scenario::Freeze => run_freeze_scenario(seed, nodes.unwrap_or(3)).map(|report| report.to_string()),
        Scenario::Crash => run_crash_scenario(seed, nodes.unwrap_or(5)).map(|report| report.to_string()),
        Scenario::Grow => run_scale_out_scenario(seed, nodes.unwrap_or(60)).map(|report| report.to_string()),
    }
}

fn parse(args: impl Iterator<Item = String>) -> Result<Arguments, String> {
    let mut values = BTreeMap::new();
    let mut args = args;
    let (mut scenario, mut has_tombstone_gc, mut has_ring_changes, mut has_client_caching) =
        (None, false, false, false);
    let (mut has_transactions, mut keep_going) = (false, false);
    while let Some(name) = args.next() {
        match name.as_str() {
            "--split" => scenario = Some(Scenario::Split),
            "--freeze" => scenario = Some(Scenario::Freeze),
            "--crash" => scenario = Some(Scenario::Crash),
            "--grow" => scenario = Some(Scenario::Grow),
            "--purge" => has_tombstone_gc = true,
            "--ring" => has_ring_changes = true,
            "--client-caching" => has_client_caching = true,
            "--transactions" => has_transactions = true,
            "--keep-going" => keep_going = true,
            "--seeds" | "--from" | "--seed" | "--nodes" | "--hours" | "--threads" | "--bug" | "--trace" => {
                let value = args.next().ok_or_else(|| format!("{name} needs a value"))?;
                values.insert(name, value);
            }
            _ => return Err(format!("unknown option {name}")),
        }
    }
    let seed: Option<u64> = parse_option(&values, "--seed")?;
    let from: u64 = parse_option(&values, "--from")?.unwrap_or(0);
    let count: u64 = parse_option(&values, "--seeds")?.unwrap_or(200);
    let cpu_count = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let options = SimulationOptions {
        nodes: parse_option(&values, "--nodes")?,
        hours: parse_option(&values, "--hours")?,
        bug: parse_option::<PlantedBug>(&values, "--bug")?,
        has_tombstone_gc,
        has_ring_changes,
        has_client_caching,
        has_transactions,
        trace: values
            .get("--trace")
            .map(|text| parse_period(text))
            .transpose()?
            .map(|period_seconds| Trace { period_seconds, print_line: |line| println!("{line}") }),
    };
    Ok(Arguments {
        seeds: seed.map_or(from..from + count, |seed| seed..seed + 1),
        threads: parse_option(&values, "--threads")?.unwrap_or(cpu_count),
        options,
        scenario,
        keep_going,
    })
}

/// Parses a period such as `31.5-33`.
fn parse_period(text: &str) -> Result<(f64, f64), String> {
    let bounds = text.split_once('-').and_then(|(from, to)| Some((from.parse().ok()?, to.parse().ok()?)));
    bounds.ok_or_else(|| format!("--trace {text}: expected FROM-TO, in seconds"))
}

fn parse_option<T: FromStr>(values: &BTreeMap<String, String>, name: &str) -> Result<Option<T>, String>
where
    T::Err: std::fmt::Display,
{
    let value =
        values.get(name).map(|text| text.parse::<T>().map_err(|error| format!("{name} {text}: {error}")));
    value.transpose()
}
