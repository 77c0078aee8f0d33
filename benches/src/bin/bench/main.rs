//! The benchmark: XSAN beside raw fio, an unreplicated qemu-nbd export and Vitastor, measured in one run.
//!
//! Started by `benches/run`. It can also measure other programs of XSAN, such as those of an earlier commit.
//! The systems take turns: each repeat starts, measures and stops them one by one, in alternating order.
//! So a slow phase of the machine affects all of them.
//! Writes docs/performance.md and the plot beside it, which are never edited by hand.

mod arguments;
mod cases;
mod goals;
mod method;
mod page;
mod plan;
mod results;
mod round;
mod systems;
mod table;
mod vhost;
mod vitastor;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use xsan_benches::machine;
use xsan_tests::support::perf;

use crate::arguments::Arguments;
use crate::results::Results;
use crate::round::Round;
use crate::systems::System;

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
    fs::create_dir_all(&directory)?;
    // Missing programs end the run now, and not after minutes of measuring.
    let mut machine: Vec<_> = machine::describe(&directory)?.into_iter().chain(machine::tools()?).collect();
    if let Some(programs) = &arguments.vitastor {
        machine.extend(vitastor::versions(programs)?);
    }
    let mut systems = arguments.systems()?;
    let mut measured = Measured::new();
    let counts_system_calls = perf::is_usable();
    for repeat in 0..arguments.repeats {
        let round = Round {
            arguments,
            seed: repeat + 1,
            directory: &directory,
            counts_system_calls: counts_system_calls && repeat == 0,
        };
        for system in &systems {
            let (name, cases) = (arguments.name(*system), plan::cases_of(arguments, *system, repeat));
            if cases.is_empty() {
                continue;
            }
            let seconds = started.elapsed().as_secs();
            println!("repeat {} of {}, {name} (at {seconds} s)", repeat + 1, arguments.repeats);
            system.run(&round, &cases, measured.entry(*system).or_default()).context(name.to_owned())?;
        }
        systems.reverse();
    }
    ensure!(!measured.is_empty(), "none of these systems measures one of these cases");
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
