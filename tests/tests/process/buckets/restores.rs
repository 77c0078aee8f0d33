//! Restores that end between the creation of their bucket or file system and their first write.
//!
//! Both looked complete. `health` was silent, and the next backup saved the empty thing as the newest point.

use xsan_client::{ControlClient, Options};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{CreateBucketRequest, CreateFileSystemRequest};
use xsan_tests::cluster::Cluster;

use super::{addresses, block_on, cli, done, piped, put};

#[test]
fn a_restore_that_is_killed_after_its_creation_is_reported() {
    let cluster = &Cluster::start_small(3).unwrap();
    let repository = cluster.directory().join("repository");
    std::fs::create_dir(&repository).unwrap();
    let words = |line: &'static str| Vec::from_iter(line.split(' '));
    let backup =
        |line| cli(cluster, &[&["backup"], &words(line)[..], &["-r", repository.to_str().unwrap()]].concat());
    done(cluster, &words("bucket create saved"));
    done(cluster, &words("fs create saved"));
    put(cluster, 0, "saved/key", b"object", &[]);
    // Only the oldest name of the root is a mark.
    done(cluster, &words("file mkdir saved:/directory"));
    let put_file = words("file put - saved:/XSAN-RESTORE-INCOMPLETE");
    piped(cluster.node(0).control, &put_file, b"file").0.succeeded().unwrap();
    backup("create saved/ saved:").succeeded().unwrap();

    // The first call of each restore.
    block_on(async {
        let control = ControlClient::new(addresses(cluster), Options::default());
        let (name, is_restored) = (|| "killed".to_owned(), true);
        let bucket = CreateBucketRequest { name: name(), is_restored, ..Default::default() };
        control.create_bucket(bucket).await.unwrap();
        let files = CreateFileSystemRequest { name: name(), is_restored, ..Default::default() };
        control.create_file_system_with(files).await.unwrap();
    });
    for (noun, save, restore, delete) in [
        ("bucket killed", "create killed/", "restore saved/ --name killed", "bucket delete killed"),
        ("file system killed", "create killed:", "restore saved: --name killed", "fs delete killed --yes"),
    ] {
        for line in [save, restore] {
            backup(line).refused_with(&[Code::VolumeIncomplete], &[noun, "delete"]).unwrap();
        }
        cluster.wait_finding("RESTORE_UNFINISHED", noun, true).unwrap();
        done(cluster, &words(delete));
        backup(restore).succeeded().unwrap();
        backup(save).succeeded().unwrap();
        cluster.wait_finding("RESTORE_UNFINISHED", noun, false).unwrap();
    }
    assert_eq!(done(cluster, &words("object get killed/key -")).stdout, "object");
    assert_eq!(done(cluster, &words("file cat killed:/XSAN-RESTORE-INCOMPLETE")).stdout, "file");
    block_on(async {
        let control = ControlClient::new(addresses(cluster), Options::default());
        assert!(control.get_bucket("killed").await.unwrap().bucket.unwrap().is_restored);
        assert!(control.get_file_system("killed").await.unwrap().entry.unwrap().is_restored);
    });

    // A bucket whose objects are deleted later is not taken for an unfinished one.
    done(cluster, &words("object delete killed/key"));
    backup("create killed/").succeeded().unwrap();
}
