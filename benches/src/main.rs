//! `xsan-bench`: the measurements of whole clusters, one for each subcommand. `benches/run` builds and starts it.
//!
//! It starts clusters with the harness of the tests, so it too knows XSAN only from outside.
//! A subcommand is one module with its `Arguments` and `run`. It uses `shared`, and no other subcommand.
//! Its help for users is in `benches/usage.txt`, which the script prints before any build.

mod cold;
mod disks;
mod files;
mod guests;
mod moves;
mod objects;
mod pair;
mod scale;
mod shared;
mod speed;
mod volumes;
mod wide;

use std::process::ExitCode;

use clap::Parser;

/// Measures whole clusters on this host. benches/run --help describes the subcommands
#[derive(Parser)]
#[command(name = "xsan-bench")]
enum Measurement {
    Speed(speed::Arguments),
    Cold(cold::Arguments),
    Disks(disks::Arguments),
    Files(files::Arguments),
    Guests(guests::Arguments),
    Moves(moves::Arguments),
    Objects(objects::Arguments),
    Pair(pair::Arguments),
    Scale(scale::Arguments),
    Volumes(volumes::Arguments),
    Wide(wide::Arguments),
}

fn main() -> ExitCode {
    let result = match Measurement::parse() {
        Measurement::Speed(arguments) => speed::run(&arguments),
        Measurement::Cold(arguments) => cold::run(arguments),
        Measurement::Disks(arguments) => disks::run(arguments),
        Measurement::Files(arguments) => files::run(&arguments),
        Measurement::Guests(arguments) => guests::run(arguments),
        Measurement::Moves(arguments) => moves::run(&arguments),
        Measurement::Objects(arguments) => objects::run(&arguments),
        Measurement::Pair(arguments) => pair::run(arguments),
        Measurement::Scale(arguments) => scale::run(&arguments),
        Measurement::Volumes(arguments) => volumes::run(&arguments),
        Measurement::Wide(arguments) => wide::run(arguments),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xsan-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests;
