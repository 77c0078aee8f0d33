//! `xsan-objects-sim`: runs seeds of one simulator, and prints the command that replays a failing one.

use std::ops::Range;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use xsan_objects_sim::{Counts, Event, Subject};
use xsan_protocol::mutation::Mutation;

/// A run of this many seeds must meet every kind of event.
const SEEDS_OF_ALL_EVENTS: u64 = 200;

/// Simulates an object store, a file system or a mirror under faults, and checks its promises.
#[derive(Parser)]
#[command(name = "xsan-objects-sim")]
struct Options {
    subject: Subject,
    /// Number of seeds to run, starting at --first.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// First seed to run.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Runs only this seed, and prints its events.
    #[arg(long)]
    seed: Option<u64>,
    /// Injects each known bug in turn. The simulator must find each within --seeds seeds.
    #[arg(long, conflicts_with = "mutation")]
    mutations: bool,
    /// Injects this bug.
    #[arg(long, value_parser = mutation)]
    mutation: Option<Mutation>,
}

fn mutation(name: &str) -> Result<Mutation, String> {
    let all = || {
        Mutation::ALL.iter().copied().filter(|mutation| mutation.is_of_services() || mutation.is_of_mirrors())
    };
    let known = all().find(|known| format!("{known:?}") == name);
    known.ok_or_else(|| format!("no such mutation; known mutations: {:?}", all().collect::<Vec<_>>()))
}

fn main() -> ExitCode {
    let options = Options::parse();
    let (first, count) = options.seed.map_or((options.first, options.seeds), |seed| (seed, 1));
    let seeds = first..first.saturating_add(count);
    let is_good =
        if options.mutations { find_mutations(options.subject, &seeds) } else { run_seeds(seeds, &options) };
    if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_seeds(seeds: Range<u64>, options: &Options) -> bool {
    std::panic::set_hook(Box::new(|panic| {
        panic.location().into_iter().for_each(|at| println!("panic at {at}"))
    }));
    let (started, count, mut all) = (Instant::now(), seeds.end - seeds.start, Counts::new());
    for (done, seed) in (1u64..).zip(seeds) {
        match options.subject.run(seed, options.mutation, options.seed.is_some()) {
            Ok(counts) => {
                counts.into_iter().for_each(|(event, times)| *all.entry(event).or_default() += times)
            }
            Err(violation) => {
                println!("seed {seed}: {violation}");
                return false;
            }
        }
        if done.is_multiple_of(500) || done == count {
            println!("{done} seeds in {:.0} s", started.elapsed().as_secs_f64());
        }
    }
    println!("\n| event | times |\n| --- | ---: |");
    options
        .subject
        .events()
        .iter()
        .chain(&[Event::Undecided])
        .for_each(|event| println!("| {event:?} | {} |", all.get(event).unwrap_or(&0)));
    let is_thorough =
        count < SEEDS_OF_ALL_EVENTS || options.subject.events().iter().all(|event| all.contains_key(event));
    if !is_thorough {
        println!("\nsome kinds of events never occurred");
    }
    is_thorough
}

/// Prints a Markdown table of the first seed that finds each bug.
fn find_mutations(subject: Subject, seeds: &Range<u64>) -> bool {
    std::panic::set_hook(Box::new(|_| {}));
    println!("| bug | first seed | violation |\n| --- | ---: | --- |");
    let is_missed = |mutation: &Mutation| {
        let found =
            seeds.clone().find_map(|seed| Some((seed, subject.run(seed, Some(*mutation), false).err()?)));
        let Some((seed, violation)) = found else {
            println!("| {mutation:?} | none | |");
            return true;
        };
        let without_bug = subject.run(seed, None, false).err();
        let reason =
            without_bug.as_ref().map_or(violation.message.as_str(), |_| "it also fails without the bug");
        println!("| {mutation:?} | {seed} | {:.100} |", reason.lines().next().unwrap_or_default());
        without_bug.is_some()
    };
    subject.mutations().filter(is_missed).count() == 0
}
