//! Data directories that earlier releases wrote, for tests of this release.
//!
//! `xsan-upgrade --record` writes and packs them. Each holds one node with one volume.
//! The node was killed with SIGKILL, so that its journal has entries to replay.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::cluster::node::{Node, NodeOptions};
use crate::load::nbd::Client;
use crate::load::stamp::{PAGE_SIZE, Stamp};
use crate::support::tools::run;

pub const VOLUME: &str = "released";
/// Numbers of the written pages; `PAGE_STEP` spreads them over all blocks of the volume.
const PAGES: std::ops::Range<u64> = 0..24;
const PAGE_STEP: u64 = 401;
const SEED: u64 = 84;

/// Paths of the packed directories, one for each release.
pub fn archives() -> Result<Vec<PathBuf>> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../released");
    let entries = fs::read_dir(&directory).with_context(|| directory.display().to_string())?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

/// Lets the release in `programs` write a data directory, and packs it into `archive`.
pub fn record(programs: PathBuf, archive: &Path) -> Result<()> {
    let options = NodeOptions {
        programs: Some(programs),
        file_size: "256MiB".to_owned(),
        cores: vec!["0".to_owned()],
        ..NodeOptions::default()
    };
    let mut cluster = Cluster::prepare_recorded(options)?;
    cluster.add_nodes(1)?;
    cluster.create_volume(VOLUME, "40MiB", 1)?;
    write(&mut cluster.connect(0, VOLUME)?, 1, 1)?;
    cluster.stop_node(0)?;
    cluster.restart(0)?;
    write(&mut cluster.connect(0, VOLUME)?, 2, 2)?;
    cluster.kill_node(0)?;
    let (archive, directory) = (archive.display().to_string(), cluster.directory().display().to_string());
    let name = cluster.node(0).name.clone();
    run("tar", ["--exclude=*.sock", "--exclude=*.lock", "-czf", &archive, "-C", &directory, &name])?;
    Ok(())
}

/// Writes every `step`th page.
fn write(client: &mut Client, generation: u64, step: usize) -> Result<()> {
    for page in PAGES.step_by(step).map(|number| number * PAGE_STEP) {
        client.write(page * PAGE_SIZE as u64, &Stamp { page, generation, seed: SEED }.to_page())?;
    }
    Ok(client.flush()?)
}

/// Verifies the pages that `record` wrote.
pub fn verify(client: &mut Client) -> Result<()> {
    let mut bytes = vec![0; PAGE_SIZE];
    for number in PAGES {
        let page = number * PAGE_STEP;
        client.read(page * PAGE_SIZE as u64, &mut bytes)?;
        let found = Stamp::generation_of(&bytes, page, SEED).map_err(anyhow::Error::msg)?;
        let expected = if number % 2 == 0 { 2 } else { 1 };
        anyhow::ensure!(found == expected, "page {page} holds generation {found}, not {expected}");
    }
    Ok(())
}

/// Unpacks a data directory for `node` and adapts the paths in it.
pub fn unpack(archive: &Path, node: &Node) -> Result<()> {
    let directory = node.data_dir.parent().context("a data directory has a parent")?.display().to_string();
    run("tar", ["-xzf", &archive.display().to_string(), "-C", &directory])?;
    let path = node.data_dir.join("node.json");
    let mut known: Value = serde_json::from_slice(&fs::read(&path)?)?;
    known["cluster"]["data_dir"] = json!(node.data_dir);
    known["config_file"] = Value::Null;
    Ok(fs::write(&path, serde_json::to_vec_pretty(&known)?)?)
}
