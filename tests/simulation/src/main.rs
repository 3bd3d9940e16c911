//! `simulate`: runs a range of seeds, reports progress, and prints the command that reproduces a failure.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use gyre_simulation::{
    Failure, Mutation, Options, Report, crash, freeze, grow, replay_command, run_seed, run_seeds, split,
};

const USAGE: &str = "usage: simulate [--seeds COUNT] [--from SEED] [--seed SEED] [--nodes 1-1000] [--hours HOURS] [--threads COUNT] \
                     [--mutation NAME] [--trace FROM-TO] [--keep-going] [--split] [--freeze] [--crash] [--grow] [--purge] [--ring] [--copies] [--transactions]";
/// The number of seeds between two progress lines.
const PROGRESS: u64 = 50;

struct Arguments {
    seeds: std::ops::Range<u64>,
    threads: usize,
    options: Options,
    scene: Option<Scene>,
    /// Whether to run all seeds, on one thread, instead of stopping at the first failure.
    keeps_going: bool,
}

/// A fixed fault scenario. The seed determines only its random details.
#[derive(Clone, Copy, Debug)]
enum Scene {
    Split,
    Freeze,
    Crash,
    Grow,
}

fn main() -> ExitCode {
    let arguments = match parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(what) => {
            eprintln!("{what}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let started = Instant::now();
    let finished = AtomicU64::new(0);
    let done = |seed: u64, _: &Report| {
        let finished = finished.fetch_add(1, Ordering::Relaxed) + 1;
        if finished.is_multiple_of(PROGRESS) {
            println!("{finished} seeds passed (most recently seed {seed}) in {:.0?}", started.elapsed());
        }
    };
    let Arguments { seeds, threads, options, scene, keeps_going } = arguments;
    if let Some(scene) = scene {
        return run_each(seeds, keeps_going, |seed| {
            play(scene, seed, options.nodes).map(|report| println!("{report}"))
        });
    }
    if keeps_going {
        return run_each(seeds, true, |seed| run_seed(seed, options).map(|report| done(seed, &report)));
    }
    match run_seeds(seeds, options, threads, done) {
        Ok(report) => {
            let minutes = started.elapsed().as_secs_f64() / 60.0;
            println!("{report}");
            println!("{:.1} simulated hours per minute ({minutes:.2} minutes elapsed)", report.hours / minutes);
            ExitCode::SUCCESS
        }
        Err(failure) => {
            eprintln!("seed {} failed: {}", failure.seed, failure.what);
            eprintln!("to reproduce: {}", replay_command(failure.seed, options));
            ExitCode::FAILURE
        }
    }
}

/// Runs `seeds` in order and prints each failure. Stops at the first failure unless `--keep-going` was given.
fn run_each(
    seeds: std::ops::Range<u64>,
    keeps_going: bool,
    run: impl Fn(u64) -> Result<(), Failure>,
) -> ExitCode {
    let mut failed = Vec::new();
    for seed in seeds {
        let Err(failure) = run(seed) else { continue };
        eprintln!("seed {seed} failed: {}", failure.what);
        failed.push(seed);
        if !keeps_going {
            break;
        }
    }
    println!("failed seeds: {failed:?}");
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs one seed of a scenario and returns its report as text.
fn play(scene: Scene, seed: u64, nodes: Option<usize>) -> Result<String, Failure> {
    match scene {
        Scene::Split => split(seed, nodes.unwrap_or(50)).map(|report| report.to_string()),
        Scene::Freeze => freeze(seed, nodes.unwrap_or(3)).map(|report| report.to_string()),
        Scene::Crash => crash(seed, nodes.unwrap_or(5)).map(|report| report.to_string()),
        Scene::Grow => grow(seed, nodes.unwrap_or(60)).map(|report| report.to_string()),
    }
}

fn parse(words: impl Iterator<Item = String>) -> Result<Arguments, String> {
    let mut values = BTreeMap::new();
    let mut words = words;
    let (mut scene, mut is_purging, mut is_changing, mut is_tracking) = (None, false, false, false);
    let (mut is_transacting, mut keeps_going) = (false, false);
    while let Some(name) = words.next() {
        match name.as_str() {
            "--split" => scene = Some(Scene::Split),
            "--freeze" => scene = Some(Scene::Freeze),
            "--crash" => scene = Some(Scene::Crash),
            "--grow" => scene = Some(Scene::Grow),
            "--purge" => is_purging = true,
            "--ring" => is_changing = true,
            "--copies" => is_tracking = true,
            "--transactions" => is_transacting = true,
            "--keep-going" => keeps_going = true,
            "--seeds" | "--from" | "--seed" | "--nodes" | "--hours" | "--threads" | "--mutation"
            | "--trace" => {
                let value = words.next().ok_or_else(|| format!("{name} needs a value"))?;
                values.insert(name, value);
            }
            _ => return Err(format!("unknown option {name}")),
        }
    }
    let seed: Option<u64> = number(&values, "--seed")?;
    let from: u64 = number(&values, "--from")?.unwrap_or(0);
    let count: u64 = number(&values, "--seeds")?.unwrap_or(200);
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let options = Options {
        nodes: number(&values, "--nodes")?,
        hours: number(&values, "--hours")?,
        mutation: number::<Mutation>(&values, "--mutation")?,
        is_purging,
        is_changing,
        is_tracking,
        is_transacting,
        trace: values.get("--trace").map(|text| period(text)).transpose()?,
    };
    Ok(Arguments {
        seeds: seed.map_or(from..from + count, |seed| seed..seed + 1),
        threads: number(&values, "--threads")?.unwrap_or(cores),
        options,
        scene,
        keeps_going,
    })
}

/// Parses a period such as `31.5-33`.
fn period(text: &str) -> Result<(f64, f64), String> {
    let bounds = text.split_once('-').and_then(|(from, to)| Some((from.parse().ok()?, to.parse().ok()?)));
    bounds.ok_or_else(|| format!("--trace {text}: expected FROM-TO, in seconds"))
}

fn number<T: FromStr>(values: &BTreeMap<String, String>, name: &str) -> Result<Option<T>, String>
where
    T::Err: std::fmt::Display,
{
    let value =
        values.get(name).map(|text| text.parse::<T>().map_err(|error| format!("{name} {text}: {error}")));
    value.transpose()
}
