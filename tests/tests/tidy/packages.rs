//! Checks the graph of packages, as cargo resolves it: direction, features and levels of optimisation.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use super::{assert_none, root};

/// Packages, each with the prefixes of those that it must not depend on, however indirectly.
const FORBIDDEN: &[(&str, &str)] = &[
    ("xsan-formats xsan-s3-rights", "xsan- tonic tokio"),
    ("xsan-dataplane xsan-common xsan-trust", "xsan-protocol xsan-control xsan-meta tonic"),
    ("xsan-control-core xsan-meta-core", "xsan-protocol xsan-common xsan-trust xsan-control xsan-meta"),
    ("xsan-protocol xsan-client xsan-tests", "xsan-common xsan-control xsan-meta xsan-client"),
    ("xsan-controlplane", "xsan-dataplane xsan-meta xsan-transfer"),
    ("xsan-cli xsan-node xsan-csi xsan-transfer", "xsan-dataplane xsan-control xsan-meta"),
    ("xsan-meta xsan-mount", "xsan-dataplane xsan-control"),
];

/// The features that only tests enable.
const FOR_TESTS: [(&str, &str); 3] =
    [("tokio", "test-util"), ("vhost", "vhost-user-frontend"), ("xsan-dataplane", "testing")];

/// The features of each package and version that `cargo tree` lists.
fn tree(arguments: &str) -> BTreeMap<(String, String), BTreeSet<String>> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(root()).args(["tree", "--locked", "--prefix=none", "--format={f} {p}"]);
    let output = cargo.args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    for line in String::from_utf8(output.stdout).unwrap().lines() {
        if let [features, name, version, ..] = Vec::from_iter(line.split(' '))[..] {
            found
                .entry((name.to_owned(), version.to_owned()))
                .or_default()
                .extend(features.split_terminator(',').map(str::to_owned));
        }
    }
    assert!(found.len() > 1, "{arguments}: the search is broken");
    found
}

fn dependencies(package: &str) -> impl Iterator<Item = String> {
    let found = tree(&format!("--package={package} --edges=normal,no-proc-macro"));
    found.into_keys().map(|(name, _)| name).filter(move |name| name != package)
}

#[test]
fn packages_depend_in_one_direction() {
    let mut broken = Vec::new();
    for (packages, prefixes) in FORBIDDEN {
        for package in packages.split(' ') {
            let wrong = dependencies(package)
                .filter(|name| prefixes.split(' ').any(|prefix| name.starts_with(prefix)));
            broken.extend(wrong.map(|name| format!("{package} depends on {name}")));
        }
    }
    assert_none("dependencies against the direction", &broken);
}

/// `cargo install xsan-cli` failed, because only another package enabled the feature `parsing` of `time`.
///
/// With the same features, a package compiles alone as it does here. `tools/test alone` really compiles them.
#[test]
fn each_package_has_the_same_features_alone_as_in_the_workspace() {
    let (together, mut broken) = (tree("--workspace --edges=normal,dev,no-proc-macro"), Vec::new());
    for (package, _) in tree("--depth=0").into_keys() {
        for (dependency, alone) in
            tree(&format!("--package={package} --edges=normal,no-proc-macro --depth=1"))
        {
            let name = dependency.0.as_str();
            let missing = together[&dependency]
                .difference(&alone)
                .filter(|feature| !FOR_TESTS.contains(&(name, feature)));
            broken.extend(missing.map(|feature| format!("{package}: {name}/{feature}")));
        }
    }
    assert_none("features that only other packages enable; name them in the workspace's Cargo.toml", &broken);
}

/// One such dependency made the data plane and the simulator use unoptimised iterators, and all tests slow.
#[test]
fn no_dependency_of_a_plane_is_built_without_optimisation() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let is_unoptimised = |name: &String| manifest.contains(&format!("\n{name}.opt-level = 0"));
    assert!(is_unoptimised(&"s3s".to_owned()), "the search is broken");
    let needed = ["xsan-dataplane", "xsan-control-api"].into_iter().flat_map(dependencies);
    assert_none("dependencies of a plane at opt-level 0", &Vec::from_iter(needed.filter(is_unoptimised)));
}

/// A release builds the default members. A crate of tests among them would enable `xsan-dataplane/testing`.
#[test]
fn the_default_members_are_the_product() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let list = |key: &str| -> Vec<&str> {
        let (_, rest) = manifest.split_once(&format!("\n{key} = [")).unwrap();
        rest.split(']').next().unwrap().split('"').skip(1).step_by(2).collect()
    };
    let mut product = list("members");
    product.retain(|member| !["tests", "benches", "deploy"].iter().any(|other| member.starts_with(other)));
    assert_eq!(list("default-members"), product);
}

#[test]
fn the_package_xsan_has_all_programs() {
    let output = Command::new(env!("CARGO"))
        .current_dir(root())
        .args(["metadata", "--no-deps", "--format-version=1"])
        .output()
        .unwrap();
    let workspace: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let list = |value: &serde_json::Value| value.as_array().unwrap().clone();
    let programs = |is_wanted: &dyn Fn(&serde_json::Value) -> bool| {
        let targets = list(&workspace["packages"])
            .into_iter()
            .filter(is_wanted)
            .flat_map(|package| list(&package["targets"]));
        BTreeSet::from_iter(
            targets.filter(|target| target["kind"][0] == "bin").map(|target| target["name"].to_string()),
        )
    };
    let product = programs(&|package| list(&workspace["workspace_default_members"]).contains(&package["id"]));
    assert!(product.len() >= 10);
    assert_eq!(programs(&|package| package["name"] == "xsan"), product);
}
