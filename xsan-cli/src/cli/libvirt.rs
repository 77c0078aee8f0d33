//! `xsan-cli libvirt`: storage pools in which each file is a volume.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde_json::json;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::libvirt::{PoolView, allocated_bytes, limit_bytes};
use xsan_common::config::POOL_DIRECTORY;
use xsan_common::config::size::Size;
use xsan_common::logging::output::note;
use xsan_protocol::proto::{ListPoolReply, Volume};

use crate::failure::{About, Failure};
use crate::text::{Number, Text, facts, size_if_known, table};

#[derive(Clone, Debug, Subcommand)]
pub enum LibvirtCommand {
    /// Create a storage pool, and tell libvirt on this host of it. Each file in the pool is a volume
    #[command(after_help = "Examples:\n  \
        xsan-cli volume create --name vm-storage-001 --size 10TB\n  \
        xsan-cli libvirt create-pool --pool-name xsan-pool --volume-name vm-storage-001\n  \
        virsh vol-create-as xsan-pool vm1-disk.img 50G\n\n\
        Repeat the command on each host that runs guests. A node must run there; it starts xsan-pool.\n\
        The files have the policy of the volume, and together at most its size. Nothing is stored in the volume.")]
    CreatePool {
        /// Name of the pool, for libvirt and for the names of its volumes: POOL/FILE
        #[arg(long, value_name = "NAME")]
        pool_name: String,
        /// The volume that gives the pool its size limit and its policy
        #[arg(long, value_name = "NAME")]
        volume_name: String,
        /// Where xsan-pool serves the pools on this host
        #[arg(long, value_name = "DIR", default_value = POOL_DIRECTORY)]
        directory: PathBuf,
        /// Let the files together be FACTOR times as large as the volume, or any size without FACTOR.
        /// Also changes an existing pool; 1 ends it
        #[arg(long, value_name = "FACTOR", num_args = 0..=1, default_missing_value = "unlimited", value_parser = percent)]
        overcommit: Option<u32>,
    },
    /// List the storage pools of the cluster
    #[command(after_help = "Example:\n  xsan-cli libvirt list-pools")]
    ListPools,
    /// Delete a storage pool without files. libvirt on this host forgets it, and its volume stays
    #[command(after_help = "Example:\n  xsan-cli libvirt delete-pool xsan-pool\n\n\
        Repeat the command on the other hosts.")]
    DeletePool {
        /// Name of the pool
        pool_name: String,
    },
}

/// Parses a factor such as `1.5` into percent. 0: no limit.
fn percent(text: &str) -> Result<u32, String> {
    if text.eq_ignore_ascii_case("unlimited") {
        return Ok(0);
    }
    match text.trim_end_matches(['x', 'X']).parse::<f64>() {
        Ok(factor) if (1.0..=10_000.0).contains(&factor) => Ok((factor * 100.0).round() as u32),
        _ => Err("write a factor from 1 to 10000, such as 1.5, or unlimited".to_owned()),
    }
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: LibvirtCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        LibvirtCommand::CreatePool { pool_name, volume_name, directory, overcommit } => {
            let path = std::path::absolute(directory).map_err(Failure::System)?.join(&pool_name);
            let (parent, is_changed) = create(client, &pool_name, &volume_name, &path, overcommit).await?;
            let pool = client.list_pool(&pool_name, "").await?;
            let created = json!({
                "pool": pool_name,
                "volume": volume_name,
                "size_bytes": parent.size_bytes,
                "limit_bytes": limit_bytes(&parent, &pool),
                "directory": path.display().to_string(),
            });
            let lines = [
                ("Pool", pool_name),
                ("Size limit", format!("{} (volume {volume_name})", limit_text(&parent, &pool))),
                ("Directory", path.display().to_string()),
            ];
            Ok(super::change::reported(created, facts(&lines), is_changed, as_json))
        }
        LibvirtCommand::ListPools => {
            let mut pools = Vec::new();
            for parent in client.list_pool("", "").await?.parents {
                let files = client.list_pool(&parent.libvirt_pool, "").await?;
                pools.push((parent, files));
            }
            let views = pools.iter().map(|(parent, files)| PoolView::of(parent, files));
            Ok(if as_json { json(Vec::from_iter(views)) } else { list(&pools) })
        }
        LibvirtCommand::DeletePool { pool_name } => {
            let found = client.list_pool(&pool_name, "").await?;
            if let Some(parent) = found.parents.first() {
                client.serve_pool(&parent.name, "").await.about("libvirt pool", &pool_name)?;
            }
            // Another host may have deleted the pool, but libvirt still knows it here.
            match client.define_pool(&pool_name, "").await {
                Err(_) if found.parents.is_empty() => {
                    return Err(Failure::PoolNotFound { name: pool_name });
                }
                result => result.about("libvirt pool", &pool_name)?,
            }
            let deleted = json!({ "deleted": pool_name });
            Ok(if as_json { format!("{deleted:#}") } else { format!("libvirt pool {pool_name} deleted") })
        }
    }
}

/// Creates a pool in the cluster and at this host's libvirt. After a failure, a new pool is gone again.
///
/// Also returns whether anything has changed.
async fn create(
    client: &ControlClient,
    pool: &str,
    volume: &str,
    path: &Path,
    overcommit_percent: Option<u32>,
) -> Result<(Volume, bool), Failure> {
    let earlier =
        client.get_volume(volume).await.about("volume", volume)?.volume.unwrap_or_default().libvirt_pool;
    let parent = client.serve_pool(volume, pool).await.about("volume", volume)?;
    let define = async {
        let mut is_changed = earlier != pool;
        if let Some(percent) = overcommit_percent {
            is_changed |= client.list_pool(pool, "").await?.overcommit_percent.unwrap_or(100) != percent;
            client.set_overcommit(pool, percent).await?;
        }
        let was_defined = client.ensure_pool(pool, &path.display().to_string()).await;
        was_defined.map(|was_defined| is_changed || !was_defined)
    };
    let defined = define.await;
    if defined.is_err() && earlier != pool && client.serve_pool(volume, &earlier).await.is_err() {
        note(format_args!("note: the cluster still has pool {pool}; repeat the command, or delete the pool"));
    }
    defined.map(|is_changed| (parent, is_changed)).about("libvirt pool", pool)
}

fn limit_text(parent: &Volume, pool: &ListPoolReply) -> String {
    limit_bytes(parent, pool).map_or_else(|| "none".to_owned(), |bytes| Size(bytes).to_string())
}

fn list(pools: &[(Volume, ListPoolReply)]) -> String {
    let columns = [
        Text("POOL"),
        Text("VOLUME"),
        Number("FILES"),
        Number("PROVISIONED"),
        Number("SIZE"),
        Number("LIMIT"),
        Number("USED"),
    ];
    let rows = pools.iter().map(|(parent, files)| {
        vec![
            parent.libvirt_pool.clone(),
            parent.name.clone(),
            files.files.len().to_string(),
            Size(files.used_bytes).to_string(),
            Size(parent.size_bytes).to_string(),
            limit_text(parent, files),
            size_if_known(allocated_bytes(files)),
        ]
    });
    table(&columns, rows)
}
