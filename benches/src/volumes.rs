//! `volumes`: many volumes, limits and snapshots.

mod callgrind;
mod costs;
mod limits;
mod many;
mod mirrors;
mod page;
mod paths;
mod polling;
mod quota;
mod rebuild;
mod scrapes;
mod shards;
mod taking;
mod ways;

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};

use self::paths::Way;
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
    Best,
    Usual,
    Six,
    Instructions,
}

#[derive(Args)]
pub struct Arguments {
    /// Without any, all of them.
    #[arg(long, value_delimiter = ',')]
    cases: Vec<Case>,
    #[arg(long, default_value_t = 20_000)]
    volumes: usize,
    /// Snapshots of one volume, in the case `many`.
    #[arg(long, default_value_t = 1000)]
    snapshots: usize,
    /// Other programs, for the cases `best`, `usual`, `six` and `instructions`. Without cases, it compares the costs at depth 1.
    #[arg(long)]
    programs: Option<PathBuf>,
    /// Keeps the profiles of the case `instructions` in this directory.
    #[arg(long)]
    profiles: Option<PathBuf>,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let others = arguments.programs.as_deref();
    let cases = match (&arguments.cases[..], others) {
        ([], Some(others)) => return costs::plain(others),
        ([], None) => Case::value_variants(),
        (cases, _) => cases,
    };
    let compares =
        cases.iter().all(|case| matches!(case, Case::Best | Case::Usual | Case::Six | Case::Instructions));
    ensure!(
        others.is_none() || compares,
        "only the cases best, usual, six and instructions measure other programs"
    );
    cases.iter().try_for_each(|case| match case {
        Case::Best => paths::run(Way::Best, others),
        Case::Usual => paths::run(Way::Usual, others),
        Case::Six => [Way::Six, Way::SixAnywhere].into_iter().try_for_each(|way| paths::run(way, others)),
        Case::Instructions => paths::instructions(others, arguments.profiles.as_deref()),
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
