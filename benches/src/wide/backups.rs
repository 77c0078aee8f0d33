//! A full backup of a volume, its verification and its restore, beside plain `zstd` on the same bytes.

use std::fs;

use anyhow::Result;
use xsan_tests::cluster::Cluster;

use super::{Report, shell, timed};

pub fn measure(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let directory = cluster.directory();
    // Programs and libraries compress as the disk of a guest does.
    shell("tar c -C /usr bin lib 2>/dev/null | head -c 192M >system.raw", directory)?;
    cluster.run(&format!(
        "volume import system {}/system.raw --format raw --replica-count 3",
        directory.display()
    ))?;
    let path = directory.join("repository");
    let backup =
        |line: &str| timed(|| cluster.run(&format!("backup {line} --repository {}", path.display())));
    fs::create_dir(&path)?;
    report.compare(["a full backup of 192 MiB", "zstd"], |is_zstd| match is_zstd {
        true => shell("zstd -qf system.raw; sync system.raw.zst", directory),
        false => {
            fs::remove_dir_all(&path).and_then(|()| fs::create_dir(&path))?;
            backup("create system --new-repository")
        }
    })?;
    report.compare(["its verification", "zstd -t"], |is_zstd| match is_zstd {
        true => shell("zstd -qt system.raw.zst", directory),
        false => backup("verify"),
    })?;
    report.compare(["its restore", "zstd -d"], |is_zstd| {
        if is_zstd {
            return shell("zstd -qdf system.raw.zst -o copy.raw; sync copy.raw", directory);
        }
        let seconds = backup("restore system --name restored")?;
        cluster.run_in_the_end("volume delete restored --yes")?;
        Ok(seconds)
    })
}
