//! OpenTofu with the AWS provider 6 manages the bucket of `bucket.tf`. `tools/setup opentofu` installs both.
//!
//! Regression: the provider failed on tags in `CreateBucket`, and waited in vain for a header of the expiry rules.

use std::fs;
use std::path::Path;

use xsan_tests::cluster::{Answer, Cluster};

use super::{NodeOptions, Servers};

pub fn manage_a_bucket() {
    let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/opentofu");
    if !installed.join("bin/tofu").exists() {
        return println!(
            "SKIPPED: Debian has no OpenTofu; with micromamba, tools/setup opentofu installs it"
        );
    }
    let options = NodeOptions { file_size: "512MiB".to_owned(), ..NodeOptions::default() };
    let cluster = Cluster::start_with(3, options).unwrap();
    let (servers, directory) = (Servers::start(&cluster), cluster.directory().join("tofu"));
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("bucket.tf"), include_str!("bucket.tf")).unwrap();
    let tofu = |words: &[&str]| {
        let mut command = servers.client(installed.join("bin/tofu"));
        command.current_dir(&directory).args(words).args(["-no-color", "-input=false"]);
        // This is the endpoint of all services, so no request leaves the cluster.
        command.env("AWS_ENDPOINT_URL", &servers.endpoints[0]).env("CHECKPOINT_DISABLE", "1");
        command.env("AWS_ACCESS_KEY_ID", &servers.key[0]).env("AWS_SECRET_ACCESS_KEY", &servers.key[1]);
        Answer::of(&mut command).unwrap().succeeded().unwrap();
    };
    tofu(&["init", &format!("-plugin-dir={}", installed.join("plugins").display())]);
    for tags in [r#"-var=tags={team="a & b",old="1"}"#, r#"-var=tags={team="c"}"#] {
        tofu(&["apply", "-auto-approve", tags]);
        tofu(&["plan", "-detailed-exitcode", tags]);
    }
    assert!(cluster.run("bucket list").unwrap().contains("managed"));
    tofu(&["destroy", "-auto-approve"]);
    assert!(!cluster.run("bucket list").unwrap().contains("managed"));
}
