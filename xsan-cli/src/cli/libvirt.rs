//! Commands for libvirt: storage pools in which each file is a volume.

use std::path::Path;

use serde_json::{Value, json};
use xsan_client::ControlClient;
use xsan_nodekit::size::Size;
use xsan_protocol::proto::{ListPoolReply, Volume};

use super::args::LibvirtCommand;
use super::show::size_if_known;
use crate::failure::{About, Failure};
use crate::text::{Number, Text, facts, table};

pub async fn run(client: &ControlClient, command: LibvirtCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        LibvirtCommand::CreatePool { pool_name, volume_name, directory, overcommit } => {
            let path = std::path::absolute(directory).map_err(Failure::System)?.join(&pool_name);
            let parent = create(client, &pool_name, &volume_name, &path, overcommit).await?;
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
            Ok(if as_json { format!("{created:#}") } else { facts(&lines) })
        }
        LibvirtCommand::ListPools => {
            let mut pools = Vec::new();
            for parent in client.list_pool("", "").await?.parents {
                let files = client.list_pool(&parent.libvirt_pool, "").await?;
                pools.push((parent, files));
            }
            let json = || Value::from_iter(pools.iter().map(fields));
            Ok(if as_json { format!("{:#}", json()) } else { list(&pools) })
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
async fn create(
    client: &ControlClient,
    pool: &str,
    volume: &str,
    path: &Path,
    overcommit_percent: Option<u32>,
) -> Result<Volume, Failure> {
    let earlier =
        client.get_volume(volume).await.about("volume", volume)?.volume.unwrap_or_default().libvirt_pool;
    let parent = client.serve_pool(volume, pool).await.about("volume", volume)?;
    let define = async {
        if let Some(percent) = overcommit_percent {
            client.set_overcommit(pool, percent).await?;
        }
        client.define_pool(pool, &path.display().to_string()).await
    };
    let defined = define.await;
    if defined.is_err() && earlier != pool && client.serve_pool(volume, &earlier).await.is_err() {
        eprintln!("note: the cluster still has pool {pool}; repeat the command, or delete the pool");
    }
    defined.map(|()| parent).about("libvirt pool", pool)
}

/// The most that the files of a pool may have together. `None`: any size.
fn limit_bytes(parent: &Volume, pool: &ListPoolReply) -> Option<u64> {
    let percent = Some(pool.overcommit_percent.unwrap_or(100)).filter(|percent| *percent != 0)?;
    u64::try_from(u128::from(parent.size_bytes) * u128::from(percent) / 100).ok()
}

fn limit_text(parent: &Volume, pool: &ListPoolReply) -> String {
    limit_bytes(parent, pool).map_or_else(|| "none".to_owned(), |bytes| Size(bytes).to_string())
}

/// The data of all files, of one replica. `None`: unknown.
fn allocated_bytes(pool: &ListPoolReply) -> Option<u64> {
    pool.files.iter().map(|file| pool.allocated_bytes.get(&file.id)).sum()
}

fn fields((parent, files): &(Volume, ListPoolReply)) -> Value {
    json!({
        "pool": parent.libvirt_pool,
        "volume": parent.name,
        "size_bytes": parent.size_bytes,
        "used_bytes": files.used_bytes,
        "allocated_bytes": allocated_bytes(files),
        "limit_bytes": limit_bytes(parent, files),
        "files": files.files.len(),
    })
}

fn list(pools: &[(Volume, ListPoolReply)]) -> String {
    let columns = [
        Text("POOL"),
        Text("VOLUME"),
        Number("FILES"),
        Number("USED"),
        Number("SIZE"),
        Number("LIMIT"),
        Number("ALLOCATED"),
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
