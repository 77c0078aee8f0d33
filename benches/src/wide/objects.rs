//! Puts and gets of S3, beside the same bytes in the file of a pool.

use anyhow::Result;
use xsan_tests::cluster::Cluster;
use xsan_tests::guests::pool::Host;
use xsan_tests::load::fio::{Job, Target};

use super::{MIB, Report, random_bytes, timed};
use crate::objects::serve;
use crate::shared::nodes::fio_report;
use crate::shared::rounds::together;

const CLIENTS: usize = 8;
const TOTAL_MIB: usize = 256;

pub fn measure(cluster: &Cluster, host: &Host, report: &mut Report) -> Result<()> {
    let endpoint = serve(cluster)?;
    cluster.create_volume("images/objects", &format!("{TOTAL_MIB}MiB"), 3)?;
    let file = host.path("objects");
    for object_mib in [1, TOTAL_MIB / CLIENTS] {
        let content = random_bytes(object_mib * MIB);
        // A put is stable when it is answered.
        for (method, pattern, body, options) in
            [("PUT", "write", &content[..], &["--sync=dsync"][..]), ("GET", "read", &[], &[])]
        {
            let work = format!("S3: {method} of {TOTAL_MIB} MiB, in objects of {object_mib} MiB");
            report.compare([&work, "a pool's file"], |is_pool| {
                if is_pool {
                    let (target, plain) = (Target::File(&file), Job::plain("", (TOTAL_MIB * MIB) as u64, 1));
                    let job = Job { target, pattern, block_size: "1m", depth: CLIENTS as u32, ..plain };
                    let outcome = job.run_with(options, &fio_report(cluster))?;
                    let rate = outcome.read.operations_per_second + outcome.write.operations_per_second;
                    return Ok(TOTAL_MIB as f64 / rate);
                }
                timed(|| {
                    together(0..CLIENTS, |client| {
                        let mut connection = endpoint.connect(client)?;
                        (0..TOTAL_MIB / CLIENTS / object_mib)
                            .try_for_each(|key| connection.ask(method, &format!("{client}-{key}"), "", body))
                    })
                })
            })?;
        }
    }
    Ok(())
}
