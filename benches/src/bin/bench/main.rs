//! The benchmark: raw fio, an unreplicated qemu-nbd export, and XSAN over NBD, measured in one run.
//!
//! Started by `benches/run`. It can also measure other programs of XSAN, such as those of an earlier commit.
//! The systems take turns: each repeat starts, measures and stops every one of them, in alternating order.
//! So a slow phase of the machine affects all of them.
//! Writes docs/performance.md and the plot beside it, which are never edited by hand.

mod cases;
mod page;
mod results;
mod systems;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use xsan_benches::machine;
use xsan_tests::support::perf;

use crate::cases::Case;
use crate::results::Results;
use crate::systems::{Round, System};

/// Measures XSAN, raw fio and an unreplicated qemu-nbd export, and writes a page with the results
#[derive(Debug, Parser)]
#[command(name = "xsan-bench")]
struct Arguments {
    /// Seconds for each measurement, except the long cases
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=540))]
    seconds: u64,
    /// Number of measurements per result; the page shows their median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=99))]
    repeats: u64,
    /// Measure only these cases, separated by commas
    #[arg(long, value_enum, value_delimiter = ',')]
    cases: Vec<Case>,
    /// Directory with other programs of XSAN to compare with
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Commit of those programs, for the page
    #[arg(long, value_name = "COMMIT", requires = "programs")]
    against: Option<String>,
    /// File to write the results to
    #[arg(long, default_value = "docs/performance.md", overrides_with = "output")]
    output: PathBuf,
}

type Measured = BTreeMap<System, Results>;

fn main() -> ExitCode {
    match bench(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("the benchmark failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn bench(arguments: &Arguments) -> Result<()> {
    let started = Instant::now();
    let directory = PathBuf::from(std::env::var_os("XSAN_WORK_DIR").unwrap_or_else(|| ".".into()));
    let mut systems = vec![System::Raw, System::QemuNbd, System::Xsan];
    systems.extend(arguments.programs.is_some().then_some(System::Other));
    let mut measured: Measured = systems.iter().map(|system| (*system, Results::default())).collect();
    let counts_system_calls = perf::is_usable();
    for repeat in 0..arguments.repeats {
        let round = Round {
            cases: cases::cases_of(repeat, &arguments.cases),
            runtime: Duration::from_secs(arguments.seconds),
            seed: repeat + 1,
            directory: &directory,
            programs: arguments.programs.clone(),
            counts_system_calls: counts_system_calls && repeat == 0,
        };
        for system in &systems {
            println!("repeat {} of {}, {}", repeat + 1, arguments.repeats, arguments.name(*system));
            round.run(*system, measured.entry(*system).or_default())?;
        }
        systems.reverse();
    }
    let machine: Vec<_> = machine::describe(&directory)?.into_iter().chain(machine::tools()?).collect();
    let plot = arguments.output.with_extension("svg");
    let drawing = page::draw(arguments, &measured);
    let page = page::write(arguments, &measured, &machine, drawing.is_some().then_some(plot.as_path()));
    print!("\n{page}");
    if let Some(drawing) = drawing {
        fs::write(&plot, drawing)?;
    }
    fs::write(&arguments.output, &page)?;
    println!("\nwritten to {} after {:.0} s", arguments.output.display(), started.elapsed().as_secs_f64());
    Ok(())
}

impl Arguments {
    /// Name of a system on the page.
    fn name(&self, system: System) -> &str {
        match system {
            System::Raw => "raw fio",
            System::QemuNbd => "qemu-nbd",
            System::Xsan => "XSAN",
            System::Other => self.against.as_deref().unwrap_or("other programs"),
        }
    }

    /// The command that repeats this run.
    fn command(&self) -> String {
        let mut command = format!("benches/run --seconds {} --repeats {}", self.seconds, self.repeats);
        if !self.cases.is_empty() {
            let names: Vec<&str> = self.cases.iter().map(|case| case.name).collect();
            command += &format!(" --cases {}", names.join(","));
        }
        match (&self.against, &self.programs) {
            (Some(commit), _) => command += &format!(" --against {commit}"),
            (None, Some(_)) => command += " --programs DIR",
            (None, None) => {}
        }
        command
    }
}
