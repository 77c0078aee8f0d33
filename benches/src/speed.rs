//! `speed`: XSAN beside raw fio, an unreplicated qemu-nbd export and Vitastor, measured in one run.
//!
//! It can also measure other programs of XSAN, such as those of an earlier commit.
//! The systems take turns: each repeat starts, measures and stops them one by one, in alternating order.
//! So a slow phase of the machine affects all of them.
//! A run writes a report with a plot, and fails if a result misses a floor. A whole run also updates the manual.

mod arguments;
mod cases;
mod goals;
mod method;
mod plan;
mod plot;
mod report;
mod results;
mod round;
mod systems;
mod vitastor;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use xsan_tests::support::perf;

use crate::shared::{machine, manual};
pub use crate::speed::arguments::Arguments;
use crate::speed::results::Results;
use crate::speed::round::Round;
use crate::speed::systems::System;

/// The plot of the manual, beside its page.
const MANUAL_PLOT: &str = "performance.svg";

type Measured = BTreeMap<System, Results>;

pub fn run(arguments: &Arguments) -> Result<()> {
    let started = Instant::now();
    let directory = PathBuf::from(std::env::var_os("XSAN_WORK_DIR").unwrap_or_else(|| ".".into()));
    fs::create_dir_all(&directory)?;
    // Missing programs end the run now, and not after minutes of measuring.
    let mut machine: Vec<_> = machine::describe(&directory)?.into_iter().chain(machine::tools()?).collect();
    if let Some(programs) = &arguments.vitastor {
        machine.extend(vitastor::versions(programs)?);
    }
    let mut systems = arguments.systems()?;
    if fs::metadata("/proc/self")?.uid() != 0 && systems.contains(&System::XsanUsual) {
        println!("the usual path is left out, because the mount of a pool needs root");
        systems.retain(|system| *system != System::XsanUsual);
    }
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
    publish(arguments, &measured, &machine)?;
    println!("the run took {} s", started.elapsed().as_secs());
    let missed = report::missed_floors(arguments, &measured);
    ensure!(missed.is_empty(), "floors missed: {}", missed.join("; "));
    Ok(())
}

fn publish(arguments: &Arguments, measured: &Measured, machine: &[(&str, String)]) -> Result<()> {
    let output = manual::report_path(arguments.output.as_deref(), "performance.md");
    let (plot, drawing) = (output.with_extension("svg"), report::draw(arguments, measured));
    manual::write_report(
        &output,
        &report::write(arguments, measured, machine, drawing.as_ref().map(|_| &*plot)),
    )?;
    if let Some(drawing) = &drawing {
        fs::write(&plot, drawing)?;
    }
    if arguments.updates_manual() {
        if let Some(drawing) = &drawing {
            fs::write(manual::page().with_file_name(MANUAL_PLOT), drawing)?;
        }
        let tables = report::summary::write(arguments, measured, drawing.map(|_| MANUAL_PLOT));
        manual::update("speed", &arguments.command(), machine, &tables)?;
    }
    Ok(())
}
