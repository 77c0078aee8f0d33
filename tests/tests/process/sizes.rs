//! Volumes shrink and grow.

use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::support::wait::{Look, until};

const MIB: usize = 1 << 20;
/// Inside a page, inside a unit, inside a block.
const SHRUNK: usize = 5 * MIB + 70 * 1024 + 512;

/// Regression: a clone that grew showed data that its snapshot did not have, and a shrink freed nothing.
pub fn space_that_a_volume_gains_reads_as_zeroes_and_a_shrink_frees_it(cluster: &Cluster) {
    // The cluster may not know yet that the last client has gone.
    let run = |line: &str| {
        let attempt = || {
            let answer = cluster.cli(&line.split(' ').collect::<Vec<_>>())?;
            let waits = ["VolumeAttached", "VolumeErasing"].iter().any(|name| answer.stderr.contains(name));
            Ok(if waits { Look::NotYet(answer.stderr) } else { Look::Done(answer.succeeded()?) })
        };
        until(line, SETTLE_DEADLINE, attempt).unwrap();
    };
    let ones = |name: &str| {
        let mut bytes = vec![0; 16 * MIB];
        cluster.connect(0, name).unwrap().read(0, &mut bytes).unwrap();
        let ones = bytes.iter().take_while(|byte| **byte == 1).count();
        assert!(bytes[ones..].iter().all(|byte| *byte == 0), "{name} has data behind byte {ones}");
        ones
    };
    for name in ["plain", "kept"] {
        cluster.create_volume(name, "16MiB", 3).unwrap();
        cluster.connect(0, name).unwrap().write(0, &vec![1; 16 * MIB]).unwrap();
    }
    run("snapshot create kept@whole");
    for name in ["plain", "kept"] {
        run(&format!("volume resize {name} --size {SHRUNK} --allow-shrink"));
        run(&format!("snapshot create {name}@small"));
        run(&format!("volume clone {name}@small {name}-clone"));
        for grown in [format!("{name}-clone"), name.to_owned()] {
            run(&format!("volume resize {grown} --size 16MiB"));
            assert_eq!(ones(&grown), SHRUNK, "{grown}");
        }
    }
    assert_eq!(ones("kept@whole"), 16 * MIB);

    cluster.create_volume("large", "16MiB", 3).unwrap();
    cluster.connect(0, "large").unwrap().write(0, &vec![1; 16 * MIB]).unwrap();
    run("volume resize large --size 1MiB --allow-shrink");
    until("the shrink to free the space", RESYNC_DEADLINE, || {
        let used = cluster.control().volume("large")?.used_bytes;
        Ok(if used == Some(MIB as u64) { Look::Done(()) } else { Look::NotYet(format!("{used:?} bytes")) })
    })
    .unwrap();
    for name in ["plain", "kept"] {
        run(&format!("volume delete --yes {name}-clone"));
    }
}
