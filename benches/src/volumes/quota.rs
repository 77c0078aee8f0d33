//! Measures where a tenant stops that writes at full speed through a volume, S3 and a mount, each on its own node.
//!
//! The quota is so large that its tolerance is the 5 %. The process tests cover the 256 MiB of small ones.

use std::fs::File;
use std::io::Write;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::load::files::Mount;

use crate::objects::{BUCKET, serve};
use crate::shared::until_ok;

const QUOTA_MIB: u64 = 6 << 10;

/// Writes one MiB after another, until that fails with this text. Returns their number.
fn until_refused(reason: &str, mut write: impl FnMut(u64) -> Result<()>) -> Result<u64> {
    let failure = (0..2 * QUOTA_MIB).find_map(|mib| Some((mib, write(mib).err()?)));
    let (mib, error) = failure.context("a writer was never refused")?;
    ensure!(format!("{error:?}").contains(reason), "{error:?}");
    Ok(mib)
}

pub fn run(cluster: &Cluster) -> Result<()> {
    let (endpoint, name) = (serve(cluster)?, format!("{BUCKET}-own"));
    cluster.create_volume(&name, "1TiB", 3)?;
    cluster.run(&format!("fs create {name} --policy three-fs"))?;
    cluster.run(&format!("quota set {BUCKET} --used {QUOTA_MIB}MiB"))?;
    let mount = Mount::start(cluster, 2, &name)?;
    let (mut volume, mut s3, mut file) =
        (cluster.connect(0, &name)?, endpoint.connect(1)?, File::create(mount.path("file"))?);
    let (data, start) = (vec![1; 1 << 20], Instant::now());
    let [of_volume, of_bucket, of_file] = thread::scope(|scope| {
        [
            scope.spawn(|| until_refused("28", |mib| Ok(volume.write(mib << 20, &data)?))),
            scope.spawn(|| until_refused("QuotaExceeded", |mib| s3.ask("PUT", &mib.to_string(), "", &data))),
            scope.spawn(|| until_refused("quota exceeded", |_| Ok(file.write_all(&data)?))),
        ]
        .map(|writer| writer.join().expect("a writer does not panic"))
    });
    let (written, seconds) = ([of_volume?, of_bucket?, of_file?], start.elapsed().as_secs());
    file.sync_all()?;
    let used_mib = until_ok("a count", SETTLE_DEADLINE, || {
        let used = cluster.cli_json(&["quota", "list"])?[0]["used_bytes"].as_u64();
        used.map(|bytes| bytes >> 20).filter(|mib| *mib >= written.iter().sum()).context("it lacks writes")
    })?;
    println!("\nMiB of the volume, the bucket and the file after {seconds} s: {written:?}");
    println!("{used_mib} MiB of {QUOTA_MIB} are used: {:.3}", used_mib as f64 / QUOTA_MIB as f64);
    Ok(())
}
