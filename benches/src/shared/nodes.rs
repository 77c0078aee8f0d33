//! The usual cluster of a measurement: three nodes with one shard each, and three replicas.

use std::path::PathBuf;

use anyhow::Result;
use xsan_protocol::proto::ServePoolRequest;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::guests::pool::call;

/// A node with one shard, and one store of this size.
pub fn options(file_size: &str) -> NodeOptions {
    NodeOptions { file_size: file_size.to_owned(), ..NodeOptions::one_shard() }
}

pub fn start(file_size: &str) -> Result<Cluster> {
    Cluster::start_with(3, options(file_size))
}

/// Creates the only bucket or the only file system of a cluster, with three replicas. `noun` is `bucket` or `fs`.
pub fn create_replicated(cluster: &Cluster, noun: &str, name: &str) -> Result<()> {
    cluster.run(&format!("policy create three-{noun} --replica-count 3"))?;
    cluster.run(&format!("{noun} create {name} --policy three-{noun}")).map(drop)
}

/// The processes of this name of all nodes.
pub fn children(cluster: &Cluster, name: &str) -> Result<Vec<u32>> {
    cluster.nodes().iter().map(|node| Ok(node.child(name)?.pid)).collect()
}

/// The file for the report of fio, while only one runs on the cluster.
pub fn fio_report(cluster: &Cluster) -> PathBuf {
    cluster.directory().join("fio.json")
}

/// The volume behind the file `disk` of the pool that `create_pool_file` makes.
pub const POOL_FILE: &str = "images/disk";

/// Creates a libvirt pool with one file. That has three replicas, and otherwise the default policy.
pub fn create_pool_file(cluster: &Cluster, bytes: u64) -> Result<()> {
    cluster.create_volume("parent", &bytes.to_string(), 3)?;
    let request = ServePoolRequest { volume: "parent".into(), pool: "images".into() };
    call(cluster, async |mut client| client.serve_pool(request).await)?;
    cluster.create_volume(POOL_FILE, &bytes.to_string(), 3)
}
