//! Measures many volumes, limits and snapshots: see `benches/volumes`.

mod costs;
mod limits;
mod many;
mod scrapes;
mod taking;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;

#[derive(Clone, Copy, ValueEnum)]
enum Case {
    Many,
    Maximum,
    Minimum,
    Snapshots,
    Pauses,
    Ext4,
    Scrapes,
}

#[derive(Parser)]
struct Arguments {
    #[arg(long, value_delimiter = ',', default_value = "many,maximum,minimum,snapshots,pauses,ext4,scrapes")]
    cases: Vec<Case>,
    #[arg(long, default_value_t = 20_000)]
    volumes: usize,
    /// Snapshots of one volume, in the case `many`.
    #[arg(long, default_value_t = 1000)]
    snapshots: usize,
    /// Compares the costs without snapshots with those of the programs in this directory, instead of the cases.
    #[arg(long, conflicts_with = "cases")]
    programs: Option<PathBuf>,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if let Some(programs) = &arguments.programs {
        return costs::plain(programs);
    }
    let cluster = |size: &str| {
        Cluster::start_with(3, NodeOptions { file_size: size.into(), ..NodeOptions::one_shard() })
    };
    arguments.cases.iter().try_for_each(|case| match case {
        Case::Many => many::run(arguments.volumes, arguments.snapshots),
        Case::Maximum => limits::maximum(&cluster("8GiB")?),
        Case::Minimum => limits::minimum(&mut cluster("8GiB")?),
        Case::Snapshots => costs::snapshots(),
        Case::Pauses => taking::pauses(&cluster("2GiB")?),
        Case::Scrapes => scrapes::run(&cluster("2GiB")?),
        Case::Ext4 => taking::file_system(&cluster("2GiB")?),
    })
}
