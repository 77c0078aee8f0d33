//! The storage plug-in of Proxmox VE, through `deploy/proxmox/tests/plugin.t`. It needs root, for the mount.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use xsan_tests::cluster::node::{binary_directory, program};
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::guests::pool::Host;
use xsan_tests::support::process::Running;
use xsan_tests::support::wait::{Look, until};

/// Serves the pools where the plug-in expects them.
fn serve_pools(cluster: &Cluster, run_directory: &Path) -> Host {
    let directory = run_directory.join("pools");
    let mut command = Command::new(program("xsan-pool"));
    command.arg("--data-dir").arg(&cluster.node(0).data_dir).arg("--directory").arg(&directory);
    let host = Host { server: Running::start(&mut command).unwrap(), directory };
    let entry = format!(" {} ", host.directory.display());
    until("xsan-pool to mount", SETTLE_DEADLINE, || {
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        Ok(if mounts.contains(&entry) { Look::Done(()) } else { Look::NotYet(mounts) })
    })
    .unwrap();
    host
}

#[test]
fn the_plug_in_manages_only_the_disks_of_its_storage() {
    let cluster = Cluster::start_small(2).unwrap();
    let run_directory = cluster.directory().canonicalize().unwrap().join("run");
    let _host = serve_pools(&cluster, &run_directory);
    let mut command = Command::new("perl");
    command.arg("-T").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/proxmox/tests/plugin.t"));
    command.env("PATH", format!("{}:{}", binary_directory().display(), env::var("PATH").unwrap()));
    command.env("XSAN_RUN_DIR", &run_directory);
    print!("{}", Answer::of(&mut command).unwrap().succeeded().unwrap().stdout);
}
