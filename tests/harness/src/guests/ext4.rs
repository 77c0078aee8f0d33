//! A verifying load on the one NVMe device of a `Host`: fio on ext4.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::guests::host::Host;

/// The shell's word for the device.
pub const DEVICE: &str = "$(lsblk -dnpo NAME | grep nvme)";

impl Host {
    /// Makes ext4, and lets fio write and verify in rounds until `end_load`.
    pub fn begin_load(&mut self) -> Result<()> {
        self.wait(&format!("test -b \"{DEVICE}\""))?;
        self.run(&format!("mkfs.ext4 -q {DEVICE} && mount {DEVICE} /mnt"))?;
        let fio = "fio --name=a --filename=/mnt/a --size=8m --io_size=400m --rw=randrw --bsrange=4k-256k --ioengine=libaio --direct=1 \
            --iodepth=8 --fsync=16 --verify=crc32c --verify_backlog=32 --verify_fatal=1 --rate=2m,2m --runtime=10 --time_based \
            --eta=never --output-format=json --output=/run/fio-$SECONDS.json \
            --name=flushes --filename=/mnt/f --size=1m --rw=write --fsync=1 --thinktime=100ms --runtime=10 --time_based";
        // Linux sends some commands in fio's own thread, without MSG_NOSIGNAL: see docs/limits.md.
        self.run(&format!("(trap '' PIPE; until [ -e /run/stop ]; do {fio} || exit; done) & load=$!"))?;
        self.wait_for_writes()
    }

    pub fn wait_for_writes(&mut self) -> Result<()> {
        let written = "$(cat /sys/fs/ext4/nvme*/session_write_kbytes)";
        self.run(&format!("before={written}"))?;
        self.wait(&format!("[ {written} -gt $((before + 1000)) ]"))
    }

    /// Checks the file system, and returns the longest time of a request in seconds.
    pub fn end_load(&mut self) -> Result<f64> {
        self.run(&format!(
            ": > /run/stop; wait $load && umount /mnt && e2fsck -fn {DEVICE} && ! dmesg | grep 'I/O error'"
        ))?;
        let (reports, mut longest) = (self.run("cat /run/fio-*.json | tr -d ' \\n'")?, None);
        for report in serde_json::Deserializer::from_str(&reports).into_iter::<Value>() {
            let jobs = &report?["jobs"];
            // With libaio, fio can report a flush that is longer than its whole run. So the second job times those.
            for (job, kind) in [(0, "read"), (0, "write"), (1, "write"), (1, "sync")] {
                longest = longest
                    .max(Some(jobs[job][kind]["lat_ns"]["max"].as_u64().context("fio names no time")?));
            }
        }
        Ok(longest.context("fio has left no report")? as f64 / 1e9)
    }
}
