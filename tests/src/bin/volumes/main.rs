//! Measures many volumes, limits and snapshots: see `benches/volumes`.

mod limits;
mod many;
mod snapshots;
mod taking;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use xsan_tests::cluster::Cluster;
use xsan_tests::node::NodeOptions;

#[derive(Clone, Copy, ValueEnum)]
enum Case {
    Many,
    Maximum,
    Minimum,
    Snapshots,
    Pauses,
    Ext4,
}

#[derive(Parser)]
struct Arguments {
    #[arg(long, value_delimiter = ',', default_value = "many,maximum,minimum,snapshots,pauses,ext4")]
    cases: Vec<Case>,
    #[arg(long, default_value_t = 20_000)]
    volumes: usize,
    /// Snapshots of one volume, in the case `many`.
    #[arg(long, default_value_t = 1000)]
    snapshots: usize,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let cluster = |size: &str| {
        Cluster::start_with(3, NodeOptions { file_size: size.into(), ..NodeOptions::one_shard() })
    };
    arguments.cases.iter().try_for_each(|case| match case {
        Case::Many => many::run(arguments.volumes, arguments.snapshots),
        Case::Maximum => limits::maximum(&cluster("8GiB")?),
        Case::Minimum => limits::minimum(&mut cluster("8GiB")?),
        Case::Snapshots => snapshots::run(&cluster("8GiB")?),
        Case::Pauses => taking::pauses(&cluster("2GiB")?),
        Case::Ext4 => taking::file_system(&cluster("2GiB")?),
    })
}
