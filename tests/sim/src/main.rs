//! `xsan-sim`: runs seeds of the simulator and prints the command that replays a failing one.

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::Parser;
use xsan_formats::mutation::Mutation;
use xsan_sim::{COLD_SEEDS, FAULTS, FAULTS_COLD, FAULTS_RARE, Plan, Summary, Violation, hunt};

/// A run of this many seeds must meet every kind of fault.
const SEEDS_OF_ALL_FAULTS: u64 = 1000;

/// Simulates whole clusters under faults and checks that no acknowledged write is lost.
#[derive(Parser)]
#[command(name = "xsan-sim")]
struct Options {
    /// Number of seeds to run, starting at --first.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// First seed to run.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Runs only the seeds whose stores are small and nearly full.
    #[arg(long)]
    tight: bool,
    /// Runs only this seed and prints its event log if it fails.
    /// XSAN_LOG=debug also prints the log of the tested code.
    #[arg(long)]
    seed: Option<u64>,
    /// Stops after this many minutes, even if seeds remain.
    #[arg(long)]
    minutes: Option<f64>,
    /// Prints one line for each failing seed, and goes on with the next.
    #[arg(long, conflicts_with = "mutations")]
    keep_going: bool,
    /// Number of threads. Each thread runs its own seeds.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Number of log lines to print for a failing seed.
    #[arg(long, default_value_t = 60)]
    log_lines: usize,
    /// Injects each known bug in turn, or only the named ones.
    /// The simulator must find each bug within --seeds seeds. It tries only seeds whose plans can show the bug.
    #[arg(long, value_name = "NAME", value_parser = mutation, num_args = 0.., value_delimiter = ',')]
    mutations: Option<Vec<Mutation>>,
    /// Injects this bug.
    #[arg(long, value_parser = mutation)]
    mutation: Option<Mutation>,
}

fn mutation(name: &str) -> Result<Mutation, String> {
    let known = Mutation::ALL.iter().find(|known| format!("{known:?}") == name);
    known.copied().ok_or_else(|| format!("no such mutation; known mutations: {:?}", Mutation::ALL))
}

/// Result of running several seeds.
struct Outcome {
    seeds: u64,
    summary: Summary,
    /// The lowest seed that failed.
    failure: Option<(u64, Failure)>,
}

struct Failure {
    violation: Violation,
    /// Whether the seed also fails without the injected bug.
    fails_without_bug: bool,
}

/// The seeds to run and the options for them.
struct Campaign {
    first: u64,
    seeds: u64,
    deadline: Option<Instant>,
    jobs: usize,
    tight: bool,
    mutation: Option<Mutation>,
    progress: bool,
    keeps_going: bool,
}

impl Campaign {
    fn run(&self) -> Outcome {
        let suits = |seed: &u64| {
            self.mutation.is_none_or(|bug| self.seeds == 1 || hunt::suits(bug, &Plan::of(*seed)))
        };
        let seeds = Mutex::new((self.first..).filter(suits).take(self.seeds as usize));
        let stop = AtomicBool::new(false);
        let started = Instant::now();
        let outcome = Mutex::new(Outcome { seeds: 0, summary: Summary::default(), failure: None });
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(|| {
                    Mutation::inject(self.mutation);
                    loop {
                        let seed = seeds.lock().unwrap_or_else(PoisonError::into_inner).next();
                        let late = self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
                        let Some(seed) = seed.filter(|_| !late && !stop.load(Ordering::Relaxed)) else {
                            return;
                        };
                        if self.tight && !Plan::of(seed).tight {
                            continue;
                        }
                        let result = self.try_seed(seed);
                        let mut outcome = outcome.lock().unwrap_or_else(PoisonError::into_inner);
                        outcome.seeds += 1;
                        match result {
                            Ok(summary) => outcome.summary.add(&summary),
                            Err(failure) => {
                                if self.keeps_going {
                                    println!(
                                        "seed {seed} fails: {}",
                                        first_line(&failure.violation.message, 200)
                                    );
                                } else {
                                    stop.store(true, Ordering::Relaxed);
                                }
                                if outcome.failure.as_ref().is_none_or(|(other, _)| seed < *other) {
                                    outcome.failure = Some((seed, failure));
                                }
                            }
                        }
                        if self.progress && outcome.seeds.is_multiple_of(100) {
                            print_progress(&outcome, started);
                        }
                    }
                });
            }
        });
        let outcome = outcome.into_inner().unwrap_or_else(PoisonError::into_inner);
        if self.progress {
            print_progress(&outcome, started);
        }
        outcome
    }

    /// Runs one seed. If it fails with an injected bug, runs it again without the bug.
    fn try_seed(&self, seed: u64) -> Result<Summary, Failure> {
        let failed = |violation, fails_without_bug| Failure { violation, fails_without_bug };
        let violation = match xsan_sim::run(&Plan::of(seed)) {
            Err(violation) if self.mutation.is_some() => violation,
            result => return result.map_err(|violation| failed(violation, false)),
        };
        Mutation::inject(None);
        let without = xsan_sim::run(&Plan::of(seed));
        Mutation::inject(self.mutation);
        match without {
            Ok(_) => Err(failed(violation, false)),
            Err(violation) => Err(failed(violation, true)),
        }
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    if let Ok(filter) = std::env::var("XSAN_LOG") {
        tracing_subscriber::fmt().with_env_filter(filter).without_time().with_writer(std::io::stderr).init();
    }
    let minutes = |minutes: f64| Instant::now() + Duration::from_secs_f64(minutes * 60.0);
    let (first, seeds) = options.seed.map_or((options.first, options.seeds), |seed| (seed, 1));
    let campaign = Campaign {
        first,
        seeds,
        deadline: options.minutes.map(minutes),
        jobs: options.jobs,
        tight: options.tight,
        mutation: options.mutation,
        progress: true,
        keeps_going: options.keep_going,
    };
    if let Some(mut mutations) = options.mutations {
        if mutations.is_empty() {
            mutations = Mutation::ALL
                .iter()
                .copied()
                .filter(|one| !one.needs_every_crash() && !one.is_of_services() && !one.is_of_mirrors())
                .filter(|one| !one.is_of_guests())
                .collect();
        }
        return find_mutations(&campaign, &mutations);
    }
    // The thread that ran the seed prints the panic's message, so this hook prints only the location.
    std::panic::set_hook(Box::new(|panic| {
        if let Some(location) = panic.location() {
            eprintln!("panic at {location}");
        }
    }));
    let outcome = campaign.run();
    print_counts(&outcome.summary);
    let Some((seed, Failure { violation, fails_without_bug })) = outcome.failure else {
        let missing = faults_missing(&outcome, first);
        if !missing.is_empty() {
            println!("{} seeds ran without these faults: {}", outcome.seeds, missing.join(", "));
        }
        let is_good = outcome.seeds > 0 && missing.is_empty();
        return if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    };
    println!("seed {seed}: {}", violation.message);
    let skip = violation.log.len().saturating_sub(options.log_lines);
    violation.log.iter().skip(skip).for_each(|line| println!("  {line}"));
    let mutation = options.mutation.filter(|_| !fails_without_bug);
    let mutation = mutation.map(|mutation| format!(" --mutation {mutation:?}")).unwrap_or_default();
    println!("replay: tools/sim --seed {seed}{mutation}");
    ExitCode::FAILURE
}

/// Faults that never occurred although enough seeds ran. Such a run proves less than it claims.
fn faults_missing(outcome: &Outcome, first: u64) -> Vec<&'static str> {
    let met = |fault: &&str| outcome.summary.faults.contains_key(fault);
    if outcome.seeds < SEEDS_OF_ALL_FAULTS {
        Vec::new()
    } else {
        let cold = FAULTS_COLD.into_iter().filter(|_| COLD_SEEDS.contains(&first));
        FAULTS.into_iter().chain(cold).filter(|fault| !met(fault)).collect()
    }
}

/// Injects the bugs in turn. Prints a Markdown table of how many seeds each one needed to be found.
fn find_mutations(campaign: &Campaign, mutations: &[Mutation]) -> ExitCode {
    std::panic::set_hook(Box::new(|_| {}));
    println!("| bug | effect | found after seeds | violation |");
    println!("| --- | --- | ---: | --- |");
    let mut missed = 0;
    for &mutation in mutations {
        let first = campaign.first.max(hunt::first_seed(mutation));
        let outcome = Campaign { first, mutation: Some(mutation), progress: false, ..*campaign }.run();
        let found = match outcome.failure {
            Some((seed, failure)) if failure.fails_without_bug => {
                missed += 1;
                format!("seed {seed} fails without the bug | {}", first_line(&failure.violation.message, 80))
            }
            Some((seed, failure)) => {
                format!("{} (seed {seed}) | {}", outcome.seeds, first_line(&failure.violation.message, 80))
            }
            None => {
                missed += 1;
                format!("not after {} | ", outcome.seeds)
            }
        };
        println!("| {mutation:?} | {} | {found} |", mutation.what());
    }
    println!("\n{} of {} found", mutations.len() - missed, mutations.len());
    if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The first line of a message, cut to `max` characters and safe for a Markdown table.
fn first_line(message: &str, max: usize) -> String {
    let line = message.lines().next().unwrap_or_default().replace('|', "/");
    if line.chars().count() > max { line.chars().take(max).chain(['…']).collect() } else { line }
}

/// Prints the faults and the failed operations of all seeds as Markdown tables.
fn print_counts(summary: &Summary) {
    println!("\n| fault | times |\n| --- | ---: |");
    for fault in FAULTS.iter().chain(&FAULTS_RARE).chain(&FAULTS_COLD) {
        println!("| {fault} | {} |", summary.faults.get(fault).copied().unwrap_or(0));
    }
    if !summary.cold_work.is_empty() {
        println!("\n| work on cold data | times |\n| --- | ---: |");
        summary.cold_work.iter().for_each(|(work, count)| println!("| {work} | {count} |"));
    }
    println!("\n| failed operations by error | times |\n| --- | ---: |");
    summary.errors.iter().for_each(|(error, count)| println!("| {error} | {count} |"));
    println!();
}

fn print_progress(outcome: &Outcome, started: Instant) {
    let Outcome { seeds, summary, .. } = outcome;
    println!(
        "{seeds} seeds, {} operations succeeded, {} failed, {} faults, \
         {:.1} h of virtual time in {:.0} s, slowest operation {:.1} s",
        summary.answered,
        summary.failed,
        summary.faults.values().sum::<u64>(),
        summary.virtual_ns as f64 / 3.6e12,
        started.elapsed().as_secs_f64(),
        summary.longest_ns as f64 / 1e9,
    );
}
