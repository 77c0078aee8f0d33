//! The part of the harness for secure clusters: tokens, users, and the ways of clients that have no credentials.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xsan_rpc::{Credentials, Dialer};
use xsan_trust::Directory;

use crate::cluster::node::{Security, program};
use crate::cluster::{Answer, Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use crate::load::nbd::Gateway;
use crate::support::process::Running;

const ADMIN: &str = "admin";

/// A command that changes the keys of all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Secure,
    Rotate,
}

impl Change {
    pub const fn arguments(self) -> &'static [&'static str] {
        match self {
            Self::Secure => &["cluster", "secure", "--yes"],
            Self::Rotate => &["cluster", "rotate"],
        }
    }
}

impl Cluster {
    /// Kills a node as soon as another one has a new key. Then restarts the node, and repeats the command.
    ///
    /// Returns whether the first command has failed.
    pub fn interrupt(&mut self, change: Change, victim: usize) -> Result<bool> {
        let witness = Directory::of(&self.node((victim + 1) % self.nodes.len()).data_dir);
        let files =
            || fs::read_dir(witness.path()).into_iter().flatten().flatten().map(|file| file.file_name());
        let before = BTreeSet::from_iter(files());
        let mut first = Running::start(self.root_command(change.arguments()).stdout(Stdio::null()))?;
        let started = Instant::now();
        // The steps of a change take a few milliseconds each.
        while files().all(|file| before.contains(&file)) {
            ensure!(started.elapsed() < SETTLE_DEADLINE, "{change:?} has made no key");
            std::thread::sleep(Duration::from_millis(1));
        }
        self.nodes[victim].kill()?;
        let has_failed = !first.wait(SETTLE_DEADLINE)?.success();
        self.restart(victim)?;
        Answer::of(&mut self.root_command(change.arguments()))?.succeeded()?;
        if self.admin.is_none() {
            self.log_in()?;
        }
        self.wait_healthy(RESYNC_DEADLINE).map(|_| has_failed)
    }

    /// Returns the options with which the next node joins a secure cluster.
    pub(super) fn entry_options(&self) -> Result<Vec<OsString>> {
        if self.admin.is_some() {
            let token = self.directory().join("token");
            self.cli(&["token", "create", "--out", &token.display().to_string()])?.succeeded()?;
            return Ok(vec!["--token-file".into(), token.into()]);
        }
        Ok(Vec::new())
    }

    /// `xsan-cli` of root on the host of a node: it has neither an address nor credentials.
    pub fn root_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program("xsan-cli"));
        command.env("XSAN_RUN_DIR", self.directory().join("run")).args(arguments);
        command
    }

    /// Creates the operator as which the harness asks a secure cluster from now on.
    pub fn log_in(&mut self) -> Result<()> {
        let file = self.credentials_file(ADMIN);
        let mut create = self.root_command(&["user", "create", ADMIN, "--role", "operator", "--out"]);
        Answer::of(create.arg(&file))?.succeeded()?;
        self.admin = Some(Credentials::read(&file)?);
        if self.options.security == Security::Open {
            self.options.security = Security::Secure;
        }
        Ok(())
    }

    pub fn credentials_file(&self, user: &str) -> PathBuf {
        self.directory().join(format!("{user}.xsan"))
    }

    /// Creates a user with these options of `user create`.
    pub fn create_user(&self, name: &str, options: &[&str]) -> Result<Credentials> {
        let file = self.credentials_file(name);
        let out = file.to_str().context("the path is no text")?;
        self.cli(&[&["user", "create", name, "--out", out], options].concat())?.succeeded()?;
        Ok(Credentials::read(&file)?)
    }

    /// Runs `xsan-cli` with the credentials of a user of `create_user`.
    pub fn cli_as(&self, user: &str, arguments: &[&str]) -> Result<Answer> {
        Answer::of(
            Command::new(program("xsan-cli"))
                .arg("--credentials")
                .arg(self.credentials_file(user))
                .args(arguments),
        )
    }

    /// Makes connections with all rights.
    pub fn dialer(&self) -> Dialer {
        self.admin.as_ref().map(Credentials::dialer).unwrap_or_default()
    }

    /// Where a client without credentials reaches the volumes of a node.
    pub fn gateway(&self, index: usize) -> Gateway {
        let node = self.node(index);
        if self.admin.is_some() { node.socket() } else { node.nbd.into() }
    }
}
