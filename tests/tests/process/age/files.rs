//! A cluster that files have filled.

use std::fs::{self, File};
use std::io::{self, Write};

use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::load::files::Mount;
use xsan_tests::support::wait::{Look, until};

const MIB: usize = 1 << 20;
const WRITERS: usize = 8;

fn write(mount: &Mount, name: &str, bytes: usize) -> io::Result<()> {
    let mut file = File::create(mount.path(name))?;
    file.write_all(&vec![7; bytes]).and_then(|()| file.sync_all())
}

/// Returns the number of files that fit.
fn fill(mount: &Mount, bytes: usize) -> usize {
    let count_of = |writer: usize| {
        let mut results =
            (0..).map(|number| (number, write(mount, &format!("many/{writer}-{number}"), bytes)));
        let (count, refusal) = results.find(|(_, result)| result.is_err()).unwrap();
        assert_eq!(refusal.unwrap_err().raw_os_error(), Some(libc::ENOSPC));
        count
    };
    std::thread::scope(|scope| {
        let writers = Vec::from_iter((0..WRITERS).map(|writer| scope.spawn(move || count_of(writer))));
        writers.into_iter().map(|writer| writer.join().unwrap()).sum()
    })
}

/// The smallest files lie in the database, and the next ones share units.
#[test]
fn files_of_any_size_give_their_space_back_in_a_full_cluster() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.run("policy create one --replica-count 1").unwrap();
    cluster.run("fs create home --policy one").unwrap();
    let mount = Mount::start(&cluster, 0, "home").unwrap();
    write(&mount, "ballast", 96 * MIB).unwrap();
    for bytes in [4000, 44 << 10, 2 * MIB] {
        fs::create_dir(mount.path("many")).unwrap();
        // The space of the last file may still be on its way back.
        let count = until("room for the files", RESYNC_DEADLINE, || {
            let count = fill(&mount, bytes);
            Ok(if count * bytes > 4 * MIB { Look::Done(count) } else { Look::NotYet(format!("{count} fit")) })
        })
        .unwrap();
        println!("{count} files of {bytes} bytes");
        fs::remove_dir_all(mount.path("many")).unwrap();
        until("the space to return", RESYNC_DEADLINE, || {
            Ok(write(&mount, "again", count * bytes / 2)
                .map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
        })
        .unwrap();
        fs::remove_file(mount.path("again")).unwrap();
    }
    assert!(fs::read(mount.path("ballast")).unwrap() == vec![7; 96 * MIB]);
}
