//! The changed blocks of snapshots, as the sidecar for backup programs asks for them.

use std::fs::File;
use std::os::unix::fs::FileExt;

use tonic::{Code, Response, Status};
use xsan_csi::proto::snapshot_metadata_client::SnapshotMetadataClient;
use xsan_csi::proto::{AllocatedRequest, DeltaRequest, RangeKind};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::{NodeOptions, Security};
use xsan_tests::support::tools::run;

use super::host::{Host, MIB, mounted, raw, request};
use super::{WRITER, WRITERS, assert_refused};

const UNIT: i64 = 64 << 10;

/// Returns the size of the snapshot, and offset and length of each range.
fn ranges(
    host: &Host,
    base: Option<&str>,
    target: &str,
    start: i64,
) -> Result<(i64, Vec<(i64, i64)>), Status> {
    host.call("csi.sock", async |channel| {
        let (mut client, starting_offset, max_results) = (SnapshotMetadataClient::new(channel), start, 2);
        let mut stream = if let Some(base) = base {
            let (base_snapshot_id, target_snapshot_id) = (base.into(), target.into());
            let request = DeltaRequest { base_snapshot_id, target_snapshot_id, starting_offset, max_results };
            client.get_metadata_delta(request).await?.into_inner()
        } else {
            let request = AllocatedRequest { snapshot_id: target.into(), starting_offset, max_results };
            client.get_metadata_allocated(request).await?.into_inner()
        };
        let (mut size_bytes, mut all) = (0, Vec::new());
        while let Some(message) = stream.message().await? {
            assert!(message.ranges.len() <= 2 && message.kind() == RangeKind::VariableLength, "{message:?}");
            size_bytes = message.capacity_bytes;
            all.extend(message.ranges.iter().map(|range| (range.offset, range.size_bytes)));
        }
        Ok(Response::new((size_bytes, all)))
    })
}

#[test]
fn a_backup_learns_the_data_and_the_changes_of_snapshots() {
    let options =
        NodeOptions { file_size: "256MiB".into(), security: Security::Secure, ..NodeOptions::default() };
    let cluster = Cluster::start_with(2, options).unwrap();
    let host = Host::start(&cluster, 0);
    let claim = host.claim(request("db", 64 * MIB, &raw(WRITER)));
    let device = host.start_pod(&claim);
    let snapshot_after = |name: &str, written: &[(i64, i64)]| {
        let file = File::options().write(true).open(&device).unwrap();
        for (offset, length) in written {
            file.write_all_at(&vec![name.as_bytes()[0]; *length as usize], *offset as u64).unwrap();
        }
        file.sync_all().unwrap();
        host.snapshot(&claim.id, name).unwrap().snapshot_id
    };
    // The second range crosses the end of a block.
    let data = [(0, UNIT), (4 * MIB - UNIT, 2 * UNIT), (9 * MIB, UNIT), (20 * MIB, UNIT), (63 * MIB, MIB)];
    let first = snapshot_after("first", &data);
    host.expand(&claim, 128 * MIB);
    run("blkdiscard", ["-f", "--offset=9M", "--length=64K", &device.display().to_string()]).unwrap();
    let second = snapshot_after("second", &[(0, UNIT), (100 * MIB, UNIT)]);
    let third = snapshot_after("third", &[]);
    host.stop_pod(&claim);
    // Snapshots outlast their claim.
    host.delete(&claim.id).unwrap();

    assert_eq!(ranges(&host, None, &first, 0).unwrap(), (64 * MIB, data.into()));
    assert_eq!(ranges(&host, None, &first, 9 * MIB + UNIT + 1).unwrap().1, data[3..]);
    assert_eq!(ranges(&host, None, &first, 64 * MIB).unwrap(), (64 * MIB, vec![]));
    let changes = vec![(0, UNIT), (9 * MIB, UNIT), (100 * MIB, UNIT)];
    assert_eq!(ranges(&host, Some(&first), &third, 0).unwrap(), (128 * MIB, changes.clone()));
    assert_eq!(ranges(&host, Some(&first), &second, UNIT).unwrap().1, changes[1..]);
    assert_eq!(ranges(&host, Some(&second), &third, 0).unwrap(), (128 * MIB, vec![]));
    host.delete_snapshot(&second);
    assert_eq!(ranges(&host, Some(&first), &third, 0).unwrap().1, changes);

    let [blocks, files] =
        [("other", raw(WRITER)), ("home", mounted("", WRITERS))].map(|(name, capability)| {
            host.snapshot(&host.claim(request(name, 8 * MIB, &capability)).id, name).unwrap().snapshot_id
        });
    assert_refused(ranges(&host, Some(&second), &third, 0), Code::NotFound, "@second");
    assert_refused(ranges(&host, Some(&third), &first, 0), Code::InvalidArgument, "no earlier snapshot");
    assert_refused(ranges(&host, Some(&first), &blocks, 0), Code::InvalidArgument, "no earlier snapshot");
    assert_refused(ranges(&host, None, &files, 0), Code::InvalidArgument, "has files");
    assert_refused(ranges(&host, None, "", 0), Code::InvalidArgument, "lacks the id");
    for start in [-1, 64 * MIB + 1] {
        assert_refused(ranges(&host, None, &first, start), Code::OutOfRange, "67108864 bytes");
    }
    host.delete_snapshot(&first);
    host.delete_snapshot(&third);
}
