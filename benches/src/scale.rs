//! `scale`: a large store, many nodes, an old cluster, the cost of an idle one, and the decisions for 200 nodes.

mod aged;
mod churn;
mod deciders;
mod nodes;
mod records;
mod store;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};

#[derive(Clone, Copy, ValueEnum)]
enum Case {
    Store,
    Nodes,
    Idle,
    Deciders,
    Growth,
    Aged,
    /// Many clones that take and drop a snapshot each minute, for `--seconds`.
    Churn,
}

#[derive(Args)]
pub struct Arguments {
    #[arg(long, value_delimiter = ',', default_value = "store,nodes,idle,deciders,growth,aged,churn")]
    cases: Vec<Case>,
    #[arg(long, default_value_t = 1500, value_parser = clap::value_parser!(u64).range(100..=17_000))]
    gb: u64,
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u8).range(4..=250))]
    nodes: u8,
    #[arg(long, default_value_t = 300)]
    seconds: u64,
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(20..=4095))]
    clones: u16,
    /// The cases `idle`, `aged` and `churn` also measure the programs in this directory.
    #[arg(long)]
    programs: Option<PathBuf>,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let programs = || arguments.programs.clone().map(Some).into_iter().chain([None]);
    arguments.cases.iter().try_for_each(|case| match case {
        Case::Store => store::run(arguments.gb * 1_000_000_000),
        Case::Nodes => nodes::many(arguments.nodes.into(), Duration::from_secs(arguments.seconds)),
        Case::Deciders => deciders::run(),
        Case::Growth => nodes::growth(),
        Case::Idle => programs().try_for_each(nodes::idle),
        Case::Aged => programs().try_for_each(|programs| aged::run(arguments.clones.into(), programs)),
        Case::Churn => programs().try_for_each(|programs| {
            churn::run(arguments.clones.into(), Duration::from_secs(arguments.seconds), programs)
        }),
    })
}
