//! `simulate`: runs one simulation for each random seed in a range, reports progress, and prints the command
//! that reproduces a failure.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Mutex;
use std::time::Instant;

use gyre_simulation::{
    PlantedBug, SeedFailure, SimulationOptions, SimulationReport, Trace, for_each_seed, replay_command,
    run_crash_scenario, run_freeze_scenario, run_partition_scenario, run_scale_out_scenario, run_seed,
};

const USAGE: &str = "usage: simulate [--seeds COUNT] [--from SEED] [--seed SEED] [--nodes 1-1000] [--hours HOURS] [--threads COUNT] \
                     [--bug NAME] [--trace FROM-TO] [--keep-going] [--split] [--freeze] [--crash] [--grow] [--purge] [--ring] [--client-caching] [--transactions] [--datacenters]";
/// The number of seeds between two progress lines.
const PROGRESS_INTERVAL: u64 = 50;

struct Arguments {
    seeds: std::ops::Range<u64>,
    threads: usize,
    options: SimulationOptions,
    scenario: Option<Scenario>,
    /// Whether to continue after a failing seed instead of stopping.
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

impl Scenario {
    const ALL: [Scenario; 4] = [Scenario::Split, Scenario::Freeze, Scenario::Crash, Scenario::Grow];

    /// The command-line option that selects the scenario.
    fn flag(self) -> &'static str {
        match self {
            Scenario::Split => "--split",
            Scenario::Freeze => "--freeze",
            Scenario::Crash => "--crash",
            Scenario::Grow => "--grow",
        }
    }
}

fn main() -> ExitCode {
    let arguments = match parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(message) => {
            eprintln!("{message}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let Arguments { seeds, threads, options, scenario, keep_going } = arguments;
    let started = Instant::now();
    let total = Mutex::new(SimulationReport::default());
    let run = |seed| {
        let report = match scenario {
            Some(scenario) => run_scenario(scenario, seed, options)?,
            None => run_seed(seed, options)?,
        };
        let mut total = total.lock().expect("adding reports does not panic");
        total.add(&report);
        if total.runs.is_multiple_of(PROGRESS_INTERVAL) {
            println!("{} seeds passed (most recently seed {seed}) in {:.0?}", total.runs, started.elapsed());
        }
        Ok(())
    };
    let failures = for_each_seed(seeds, threads, run, |SeedFailure { seed, message }| {
        let scenario_flag = scenario.map_or("", Scenario::flag);
        let command = format!("{} {scenario_flag}", replay_command(*seed, options));
        eprintln!("seed {seed} failed: {message}\nto reproduce: {}", command.trim_end());
        if keep_going { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    let total = total.into_inner().expect("adding reports does not panic");
    let minutes = started.elapsed().as_secs_f64() / 60.0;
    println!("{total}");
    println!(
        "{:.1} simulated hours per minute of real time ({minutes:.2} minutes elapsed)",
        total.hours / minutes
    );
    if failures.is_empty() {
        return ExitCode::SUCCESS;
    }
    eprintln!("failed seeds: {:?}", failures.iter().map(|failure| failure.seed).collect::<Vec<u64>>());
    ExitCode::FAILURE
}

/// Runs a scenario with one seed, and prints the scenario's own report.
fn run_scenario(
    scenario: Scenario,
    seed: u64,
    SimulationOptions { nodes, trace, .. }: SimulationOptions,
) -> Result<SimulationReport, SeedFailure> {
    let (text, run) = match scenario {
        Scenario::Split => run_partition_scenario(seed, nodes.unwrap_or(50), trace)
            .map(|report| (report.to_string(), report.run)),
        Scenario::Freeze => run_freeze_scenario(seed, nodes.unwrap_or(3), trace)
            .map(|report| (report.to_string(), report.run)),
        Scenario::Crash => {
            run_crash_scenario(seed, nodes.unwrap_or(5), trace).map(|report| (report.to_string(), report.run))
        }
        Scenario::Grow => run_scale_out_scenario(seed, nodes.unwrap_or(60), trace)
            .map(|report| (report.to_string(), report.run)),
    }?;
    println!("seed {seed}: {text}");
    Ok(run)
}

fn parse(args: impl Iterator<Item = String>) -> Result<Arguments, String> {
    let mut values = BTreeMap::new();
    let mut args = args;
    let (mut scenario, mut has_tombstone_gc, mut has_ring_changes, mut has_client_caching) =
        (None, false, false, false);
    let (mut has_transactions, mut has_datacenters, mut keep_going) = (false, false, false);
    while let Some(name) = args.next() {
        match name.as_str() {
            flag if let Some(selected) = Scenario::ALL.into_iter().find(|other| other.flag() == flag) => {
                scenario = Some(selected);
            }
            "--purge" => has_tombstone_gc = true,
            "--ring" => has_ring_changes = true,
            "--client-caching" => has_client_caching = true,
            "--datacenters" => has_datacenters = true,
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
        has_datacenters,
        trace: values
            .get("--trace")
            .map(|text| parse_period(text))
            .transpose()?
            .map(|period_seconds| Trace { period_seconds, print_line: |line| println!("{line}") }),
    };
    if let Some(scenario) = scenario.filter(|_| options.hours.is_some() || options.bug.is_some()) {
        return Err(format!("{} supports neither --hours nor --bug", scenario.flag()));
    }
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
