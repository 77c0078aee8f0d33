//! A file system with many files: the memory of the service and of a mount, and the time of a takeover.

use std::fs::{self, File};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use xsan_common::config::NodeConfig;
use xsan_common::net::sockets::META_SOCKET;
use xsan_meta_core::files::{DIRECTORY, REGULAR, ROOT};
use xsan_meta_core::proto::MakeName;
use xsan_meta_gateway::{Gateway, Link, NbdSocket, Place};
use xsan_tests::cluster::node::Node;
use xsan_tests::load::files::Mount;
use xsan_tests::load::objects::service_node;
use xsan_tests::support::process;

use crate::files::{NAME, start};
use crate::shared::takeovers::STALL_MAX;

const DIRECTORY_FILES: u64 = 1_000_000;
/// Creates in flight.
const FILL_DEPTH: usize = 1024;

/// Creates empty files as a client of the service. Through a mount, that would take several times as long.
async fn fill(node: &Node, count: u64) -> Result<()> {
    let config = NodeConfig::load(&node.data_dir)?;
    let link = Link::new(&node.data_dir.join(META_SOCKET))?;
    let (cluster, mount_point) = (config.cluster_id().digest(), String::new());
    let place = Place {
        cluster,
        node: config.numeric_id.0,
        run: 0,
        mount_point,
        mounted_path: String::new(),
        cache: None,
    };
    let gateway = Gateway::new(place, link.clone(), None, Arc::new(NbdSocket(config.cluster.nbd_socket())));
    tokio::spawn(async move { while link.report(None, Vec::new()).await.is_ok() {} });
    let files = gateway.file_system(NAME).await?;
    let make = |directory, name: String, mode| {
        files.inode(MakeName { directory, name: name.into(), mode, ..MakeName::default() })
    };
    for (number, first) in (0..count).step_by(DIRECTORY_FILES as usize).enumerate() {
        let directory = make(ROOT, number.to_string(), DIRECTORY | 0o755).await?.id;
        let names = stream::iter(first..count.min(first + DIRECTORY_FILES)).map(Ok);
        names
            .try_for_each_concurrent(FILL_DEPTH, |file| {
                make(directory, format!("file-{file}"), REGULAR | 0o644).map_ok(drop)
            })
            .await?;
    }
    gateway.close().await;
    Ok(())
}

pub fn measure(count: u64) -> Result<()> {
    let cluster = start(&format!("{}MiB", 1024 + count / 1200))?;
    let node = service_node(&cluster)?;
    let began = Instant::now();
    tokio::runtime::Runtime::new()?.block_on(fill(cluster.node(node), count))?;
    let rate = count as f64 / began.elapsed().as_secs_f64();
    let mount = Mount::start(&cluster, (node + 1) % 3, NAME)?;
    let listed = fs::read_dir(mount.path("0"))?.count();
    ensure!(listed as u64 == count.min(DIRECTORY_FILES), "the first directory lists {listed} names");
    let service = cluster.node(node).child("xsan-meta")?;
    let [memory, client] = [process::usage(service.pid)?, process::usage(mount.server.pid())?]
        .map(|usage| usage.resident_bytes >> 20);
    println!("{count} files at {rate:.0} a second; the service's process has {memory} MiB");
    println!("a mount that has listed a directory of {listed} names has {client} MiB");
    let began = Instant::now();
    service.kill()?;
    File::create_new(mount.path("0/next"))?;
    println!("first create after the death of the service: {:.2?}", began.elapsed());
    ensure!(began.elapsed() < STALL_MAX, "the takeover is longer than {STALL_MAX:?}");
    Ok(())
}
