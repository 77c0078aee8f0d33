//! Libvirt pools: `xsan-pool` serves volumes as files. The tests need root, for the mounts.

use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;
use xsan_tests::pool::Host;

fn names(host: &Host) -> Vec<String> {
    let files = fs::read_dir(host.path("")).unwrap();
    let mut names: Vec<String> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

pub fn cluster_with_pool(node_count: usize) -> Cluster {
    let cluster = Cluster::start(node_count).unwrap();
    cluster.create_volume("parent", "64MiB", 2).unwrap();
    // Nothing serves this directory, so libvirt does not hear of the pool.
    let create = ["libvirt", "create-pool", "--pool-name", "images", "--volume-name", "parent"];
    let create = [&create[..], &["--directory", "/nonexistent"]].concat();
    cluster.cli(&create).unwrap().refused_with(&[Code::LibvirtFailed], &["images", "xsan-pool"]).unwrap();
    cluster
}

pub fn create(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).create_new(true).open(path).unwrap()
}

#[test]
fn volumes_are_files_on_all_hosts() {
    let cluster = cluster_with_pool(2);
    let (here, there) = (Host::start(&cluster, 0).unwrap(), Host::start(&cluster, 1).unwrap());
    let path = here.path("Büro 10.img");
    let file = create(&path);
    file.set_len(8 << 20).unwrap();
    let error = OpenOptions::new().write(true).create_new(true).open(there.path("Büro 10.img")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);

    // Any offset and length, also across sectors, blocks and requests.
    let content: Vec<u8> = (0..3_000_001u32).map(|index| (index * 7 + index / 251) as u8).collect();
    let offset = (4 << 20) - 1_500_123;
    file.write_all_at(&content, offset).unwrap();
    file.sync_all().unwrap();
    let mut read = vec![0; content.len() + 2];
    let other = File::open(there.path("Büro 10.img")).unwrap();
    other.read_exact_at(&mut read, offset - 1).unwrap();
    assert!(read[1..=content.len()] == content[..]);
    assert_eq!((read[0], read[content.len() + 1]), (0, 0));

    let shown = cluster.cli_json(&["volume", "info", "images/Büro 10.img"]).unwrap();
    assert_eq!((shown["size_bytes"].as_u64(), shown["replica_count"].as_u64()), (Some(8 << 20), Some(2)));
    let error = create(&here.path("large.img")).set_len(60 << 20).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull, "the parent has 64 MiB");

    // Commands for volumes take the name of a file. A clone is a file, too.
    let snapshot = "images/Büro 10.img@monday";
    cluster.cli(&["snapshot", "create", snapshot]).unwrap().succeeded().unwrap();
    let clone = ["volume", "clone", snapshot, "images/clone, too.img"];
    cluster.cli(&clone).unwrap().succeeded().unwrap();
    File::open(there.path("clone, too.img")).unwrap().read_exact_at(&mut read, offset - 1).unwrap();
    assert!(read[1..=content.len()] == content[..]);
    fs::remove_file(here.path("clone, too.img")).unwrap();
    cluster.cli(&["snapshot", "delete", snapshot, "--yes"]).unwrap().succeeded().unwrap();
    // A hole behind the end changes nothing.
    let punch = ["--punch-hole", "--offset", "1GiB", "--length", "4096"];
    let punched = Command::new("fallocate").args(punch).arg(&path).status().unwrap();
    assert!(punched.success() && file.metadata().unwrap().len() == 8 << 20);
    // A file that another host uses keeps its content.
    let client = cluster.connect(1, "images/Büro 10.img").unwrap();
    let error = File::create(&path).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ResourceBusy);
    file.read_exact_at(&mut read, offset - 1).unwrap();
    assert!(read[1..=content.len()] == content[..]);
    drop(client);

    // A shorter file loses its end for good, also when it grows again.
    drop(other);
    file.set_len(3 << 20).unwrap();
    file.set_len(8 << 20).unwrap();
    file.read_exact_at(&mut read[..4096], 3 << 20).unwrap();
    assert!(read[..4096].iter().all(|byte| *byte == 0));
    // An open file keeps its volume, whatever its name is. Once it was read, it cannot be renamed.
    drop(file);
    let file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
    fs::rename(&path, here.path("kept.img")).unwrap();
    let other = create(&path);
    file.write_all_at(b"kept", 0).unwrap();
    assert_eq!(other.metadata().unwrap().len(), 0);
    file.read_exact_at(&mut read[..4], 0).unwrap();
    assert_eq!(&read[..4], b"kept");
    drop((file, other));
    fs::remove_file(&path).unwrap();
    fs::remove_file(there.path("large.img")).unwrap();
    assert_eq!((names(&here), names(&there)), (vec!["kept.img".to_owned()], vec!["kept.img".to_owned()]));
    let in_use = ["libvirt", "delete-pool", "images"];
    cluster.cli(&in_use).unwrap().refused_with(&[Code::PoolInUse], &["kept.img"]).unwrap();
}

#[test]
fn an_open_file_outlives_its_node() {
    let mut cluster = cluster_with_pool(2);
    let host = Host::start(&cluster, 0).unwrap();
    let file = create(&host.path("vm.img"));
    file.set_len(4 << 20).unwrap();
    for round in 1..=3u8 {
        file.write_all_at(&[round; 4096], 8192).unwrap();
        match round {
            1 => drop(cluster.kill_data(0).unwrap()),
            2 => drop(cluster.kill_control(0).unwrap()),
            _ => {
                cluster.kill_node(0).unwrap();
                cluster.restart(0).unwrap();
            }
        }
        let mut read = [0; 4096];
        file.read_exact_at(&mut read, 8192).unwrap();
        assert_eq!(read, [round; 4096]);
    }
    file.sync_all().unwrap();
}
