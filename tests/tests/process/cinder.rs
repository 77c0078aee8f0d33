//! The driver for OpenStack Cinder, through `deploy/cinder/tests/test_driver.py`. It needs no Cinder.

use std::env;
use std::path::Path;
use std::process::Command;

use xsan_tests::cluster::node::{NodeOptions, Security, binary_directory};
use xsan_tests::cluster::{Answer, Cluster};

fn run(classes: &[&str]) {
    let options = NodeOptions { security: Security::Secure, ..NodeOptions::small() };
    let cluster = Cluster::start_with(2, options).unwrap();
    cluster.create_user("cinder", &["--role", "tenant", "--prefix", "os-"]).unwrap();
    cluster.create_user("cloud", &["--role", "operator"]).unwrap();
    let driver = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/cinder");
    let mut command = Command::new("python3");
    command.arg("-B").arg(driver.join("tests/test_driver.py")).args(classes);
    command.env("PYTHONPATH", driver.join("src"));
    command.env("PATH", format!("{}:{}", binary_directory().display(), env::var("PATH").unwrap()));
    command.env("XSAN_TENANT", cluster.credentials_file("cinder"));
    command.env("XSAN_OPERATOR", cluster.credentials_file("cloud"));
    Answer::of(&mut command).unwrap().succeeded().unwrap();
}

#[test]
fn the_driver_manages_volumes_and_exports_as_a_tenant() {
    run(&["VolumeTests", "ExportTests"]);
}

#[test]
fn the_driver_recovers_from_a_crash_at_each_step_of_a_clone() {
    run(&["CrashTests"]);
}
