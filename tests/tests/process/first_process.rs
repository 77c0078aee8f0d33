//! `xsan-node` as the first process of a container.

use std::process::Command;

use anyhow::{Result, ensure};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::support::process::{Handle, Running, children};
use xsan_tests::support::tools::run;
use xsan_tests::support::wait::{Look, until};

/// Regression: each orphan stayed as a zombie.
#[test]
fn it_reaps_orphans_and_stops_at_sigterm() -> Result<()> {
    let mut cluster = Cluster::start_small(1)?;
    cluster.stop_node(0)?;
    let (node, mut unshare) = (cluster.node(0).later_command(&[]), Command::new("unshare"));
    unshare
        .args(["--pid", "--fork", "--kill-child", "--mount-proc"])
        .arg(node.get_program())
        .args(node.get_args());
    unshare.envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let mut container = Running::start(&mut unshare)?;
    until("the node", RESYNC_DEADLINE, || {
        Ok(cluster
            .cli_at(0, &["cluster", "status"])
            .map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
    })?;

    let first = children(container.pid())?[0];
    let before = children(first)?;
    run("nsenter", ["--pid", "--target", &first.to_string(), "sh", "-c", "sleep 0.2 &"])?;
    until("the end of the orphan", SETTLE_DEADLINE, || {
        let now = children(first)?;
        Ok(if now == before { Look::Done(()) } else { Look::NotYet(format!("{now:?}")) })
    })?;
    Handle::open(first)?.signal(libc::SIGTERM)?;
    ensure!(container.wait(RESYNC_DEADLINE)?.success());
    Ok(())
}
