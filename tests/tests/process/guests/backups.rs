//! A guest that is saved while it runs, and boots in another cluster.

use crate::guest_backups::Site;

#[test]
fn a_guest_with_a_chain_of_overlays_boots_in_a_new_cluster() {
    let repository = tempfile::tempdir().unwrap();
    let site = Site::start(&repository);
    site.lab.define("web", "virt-install --memory 384", &["nbd", "vhost-user"]).unwrap();
    site.run(1, "truncate -s 256M $P/web; virsh start web");
    let mut guest = site.lab.host(1).open_console("virsh console --force web").unwrap();
    let system = "cp -a /bin /lib* /usr /init /mnt; mkdir /mnt/dev /mnt/proc /mnt/sys /mnt/run /mnt/tmp; : > /mnt/on-disk";
    guest.run(&format!("/bin/mke2fs -q -t ext4 /dev/vda && mount /dev/vda /mnt && {system}; sync")).unwrap();
    guest.run("for disk in vdb vdc; do echo $disk | dd of=/dev/$disk conv=sync,fsync; done").unwrap();
    let overlay = "virsh snapshot-create-as web --disk-only --no-metadata --diskspec vdb,snapshot=no --diskspec vdc,snapshot=no";
    site.run(1, &format!("{overlay} --name first"));
    guest.run("echo first > /mnt/first; sync").unwrap();
    site.run(2, "xsan-cli backup schedule create night --guests all $R --node host-2; xsan-cli backup schedule run night");
    site.run(1, &format!("{overlay} --name second"));
    // Only the agent makes the guest write this file.
    guest.run("echo second > /mnt/second").unwrap();
    site.run(2, "xsan-cli backup schedule run night");
    assert!(!site.run(3, "xsan-cli backup list $R").contains("not frozen"));
    guest.run("echo thawed > /mnt/third; sync").unwrap();
    let uuid = site.run(1, "virsh domuuid web");
    drop((guest, site));

    // The volumes get other ids here. The copy has other backing files than the headers named.
    let site = Site::start(&repository);
    site.run(2, "for name in a b c; do xsan-cli volume create --name $name --size 1MiB; done");
    for (number, name) in [(2, "web"), (3, "twin")] {
        let restore = format!("xsan-cli backup restore --guest web --name {name} $R; virsh domstate {name}");
        site.shows(number, &restore, &["shut off"]);
        assert_eq!(site.run(number, &format!("virsh domuuid {name}")) == uuid, name == "web");
        site.shows(
            number,
            &format!("qemu-img info --backing-chain $P/{name}.second"),
            &[&format!("/{name}.first\n"), &format!("/{name}\n")],
        );
        site.run(number, &format!("xsan-cli vm protect {name}; xsan-cli vm start {name}"));
        let mut guest = site.lab.host(number).open_console(&format!("virsh console --force {name}")).unwrap();
        let found = guest
            .run("[ -e /on-disk ] && [ ! -e /third ] && cat /first /second && head -qn 1 /dev/vdb /dev/vdc")
            .unwrap();
        assert_eq!(Vec::from_iter(found.split_whitespace()), ["first", "second", "vdb", "vdc"]);
    }
}
