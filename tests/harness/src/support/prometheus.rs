//! Debian's Prometheus, which `tools/setup clients` unpacks.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::cluster::SETTLE_DEADLINE;
use crate::support::http;
use crate::support::process::Running;
use crate::support::wait::{Look, until};

/// The path of `prometheus` or `promtool`.
pub fn program(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/prometheus").join(name)
}

pub struct Prometheus {
    address: SocketAddr,
    _running: Running,
}

impl Prometheus {
    /// Starts a server with the text of a configuration. Its files are in `directory`.
    pub fn start(directory: &Path, address: SocketAddr, configuration: &str) -> Result<Self> {
        fs::write(directory.join("prometheus.yml"), configuration)?;
        let (mut command, log) = (Command::new(program("prometheus")), directory.join("prometheus.log"));
        command.env_clear().current_dir(directory).stdin(Stdio::null()).stderr(File::create(&log)?);
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=prometheus"]);
        let running = Running::start(command.arg(format!("--web.listen-address={address}")));
        let server = Self { address, _running: running.context("tools/setup clients unpacks it")? };
        until("Prometheus to start", SETTLE_DEADLINE, || {
            Ok(if server.query("up").is_ok() {
                Look::Done(())
            } else {
                Look::NotYet(fs::read_to_string(&log)?)
            })
        })?;
        Ok(server)
    }

    /// Returns the series of an expression at this moment.
    pub fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let encoded: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let mut answer = http::get_json(&format!("http://{}/api/v1/query?query={encoded}", self.address))?;
        Ok(serde_json::from_value(answer["data"]["result"].take())?)
    }
}
