//! `volumes`: many volumes, limits and snapshots.

mod callgrind;
mod costs;
mod limits;
mod many;
mod mirrors;
mod page;
mod polling;
mod quota;
mod rebuild;
mod scrapes;
mod shards;
mod taking;
mod ways;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, ValueEnum};

use crate::shared::nodes;

#[derive(Clone, Copy, ValueEnum)]
enum Case {
    Many,
    Page,
    Maximum,
    Minimum,
    Tenants,
    Quota,
    Snapshots,
    Pauses,
    Ext4,
    Scrapes,
    Shards,
    Divided,
    Polling,
    Pool,
    Copies,
    Nvme,
    Rebuild,
    Mirrors,
}

#[derive(Args)]
pub struct Arguments {
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "many,page,maximum,minimum,tenants,quota,snapshots,pauses,ext4,scrapes,shards,divided,polling,pool,copies,nvme,rebuild,mirrors"
    )]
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

pub fn run(arguments: &Arguments) -> Result<()> {
    if let Some(programs) = &arguments.programs {
        return costs::plain(programs);
    }
    arguments.cases.iter().try_for_each(|case| match case {
        Case::Many => many::run(arguments.volumes, arguments.snapshots),
        Case::Page => page::run(arguments.volumes),
        Case::Maximum => limits::maximum(&nodes::start("8GiB")?),
        Case::Minimum => limits::minimum(&mut nodes::start("8GiB")?),
        Case::Tenants => limits::tenants(&nodes::start("2GiB")?),
        Case::Quota => quota::run(&nodes::start("9GiB")?),
        Case::Snapshots => costs::snapshots(),
        Case::Pauses => taking::pauses(&nodes::start("2GiB")?),
        Case::Scrapes => scrapes::run(&nodes::start("2GiB")?),
        Case::Shards => shards::run(),
        Case::Divided => shards::run_divided(),
        Case::Polling => polling::run(),
        Case::Pool => ways::pool_file(&nodes::start("2GiB")?),
        Case::Copies => ways::copies(&nodes::start("2GiB")?),
        Case::Nvme => ways::nvme(&nodes::start("2GiB")?),
        Case::Rebuild => rebuild::run(&mut nodes::start("4GiB")?),
        Case::Mirrors => mirrors::run(),
        Case::Ext4 => taking::file_system(&nodes::start("2GiB")?),
    })
}
