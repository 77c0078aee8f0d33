//! Guests that write while their hosts die, are evacuated, or shut down.

use std::time::Instant;

use crate::protection::{Lab, START_NODE, STOP_NODE};
use crate::quick_start::hosts::Console;

const BOOTING: &str = "virt-install --memory 384";
const DISKS: &str = "vda vdb vdc";

fn start(buses: &[&str]) -> (Lab, Console) {
    let lab = Lab::start().unwrap();
    lab.define("web", BOOTING, buses).unwrap();
    lab.run(1, "xsan-cli vm protect web; xsan-cli vm start web").unwrap();
    let console = console(&lab, 1);
    (lab, console)
}

fn console(lab: &Lab, number: u8) -> Console {
    lab.host(number).open_console("virsh console --force web").unwrap()
}

/// Writes a word to the first sector of each disk, and flushes it.
fn write(console: &mut Console, disks: &str, word: &str) {
    console.run(&format!("for disk in {disks}; do echo {word} | dd of=/dev/$disk conv=sync,fsync 2> /dev/null || break; done")).unwrap();
}

#[track_caller]
fn assert_written(console: &mut Console, disks: &str, word: &str) {
    let found = console.run(&format!("for disk in {disks}; do head -n 1 /dev/$disk; done")).unwrap();
    assert_eq!(Vec::from_iter(found.split_whitespace()), Vec::from_iter(disks.split(' ').map(|_| word)));
}

/// Keeps requests in flight on all disks, behind their first sectors. `/tmp/failed` appears if one fails.
fn keep_writing(console: &mut Console) {
    let fio = "fio --name=w --filename=/dev/$disk --offset=1M --size=2M --rw=randwrite --bs=4k --iodepth=4 --ioengine=libaio \
        --direct=1 --rate_iops=50 --verify=crc32c --verify_backlog=16";
    console
        .run(&format!(
            "for disk in {DISKS}; do (while {fio}; do :; done; : > /tmp/failed) > /dev/null 2>&1 & done"
        ))
        .unwrap();
}

#[test]
fn a_guest_has_its_synced_data_after_the_death_and_the_cut_of_its_host() {
    let (mut lab, mut guest) = start(&["nbd", "vhost-user"]);
    lab.run(1, "xsan-cli cluster set guest-restart-delay 30s").unwrap();
    keep_writing(&mut guest);
    write(&mut guest, DISKS, "killed");
    lab.switch_off(1).unwrap();
    let killed = Instant::now();
    let second = lab.wait_elsewhere(2, "web", 1).unwrap();
    println!("the guest ran again {:.1?} after the death of its host", killed.elapsed());
    let mut guest = console(&lab, second);
    assert_written(&mut guest, DISKS, "killed");
    lab.switch_on(1).unwrap();
    lab.run(1, "xsan-cli health --wait; xsan-cli cluster set guest-restart-delay 10s").unwrap();

    // Nothing pauses this run. It overwrites the first sectors for as long as it can.
    let old = format!(
        "for disk in {DISKS}; do (while :; do echo old | dd of=/dev/$disk conv=sync,fsync; done) > /dev/null 2>&1 & done"
    );
    guest.run(&old).unwrap();
    lab.run(second, "kill -STOP $(pgrep -P $(cat /run/node.pid) -x xsan-control)").unwrap();
    let third = lab.wait_elsewhere(1, "web", second).unwrap();
    let mut guest = console(&lab, third);
    write(&mut guest, DISKS, "new");
    // The control process is killed and restarted, so the data process gets a lease again beside the old run.
    lab.run(second, "kill -KILL $(pgrep -P $(cat /run/node.pid) -x xsan-control)").unwrap();
    lab.wait_for_qemu(second, "web", "").unwrap();
    lab.run(second, "xsan-cli health --wait").unwrap();
    assert_written(&mut guest, DISKS, "new");
}

/// Sends a command to the guest's TPM, with the owner's empty password. Returns the text of the answer.
///
/// Source: TPM 2.0 Library, part 3.
fn tpm(console: &mut Console, code: u16, handles: &[u32], parameters: &[u8]) -> String {
    const PASSWORD: [u8; 13] = [0, 0, 0, 9, 0x40, 0, 0, 9, 0, 0, 0, 0, 0];
    let handles = Vec::from_iter(handles.iter().flat_map(|handle| handle.to_be_bytes()));
    let body = [&u32::from(code).to_be_bytes()[..], &handles, &PASSWORD, parameters].concat();
    let command = [&[0x80, 2][..], &(body.len() as u32 + 6).to_be_bytes(), &body].concat();
    let escaped = String::from_iter(command.iter().map(|byte| format!("\\{byte:03o}")));
    let send = "(cat /tmp/command >&4; dd bs=4096 count=1 of=/tmp/answer <&4) 4<> /dev/tpm0 2> /dev/null";
    let result =
        console.run(&format!("printf '{escaped}' > /tmp/command; {send}; od -An -tx1 -j6 -N4 /tmp/answer"));
    assert_eq!(result.unwrap().trim(), "00 00 00 00", "command {code:x}");
    console.run("tr -cd a-z < /tmp/answer").unwrap()
}

#[test]
fn a_guest_has_its_last_uefi_variable_and_tpm_secret_after_a_move_and_the_death_of_its_host() {
    const OWNER: u32 = 0x4000_0001;
    const INDEX: u32 = 0x0150_0000;
    const VARIABLE: &str = "/mnt/Kept-c7a5fdbd-edaf-9455-926a-d65c16db1809";
    const MOUNT: &str = "modprobe efivarfs && mount -t efivarfs none /mnt";
    let write_secret = |guest: &mut Console, secret: &[u8; 8]| {
        tpm(guest, 0x137, &[OWNER, INDEX], &[&[0, 8][..], secret, &[0, 0]].concat());
    };
    let secret = |guest: &mut Console| tpm(guest, 0x14e, &[OWNER, INDEX], &[0, 8, 0, 0]);

    let mut lab = Lab::start().unwrap();
    let uefi = "--boot uefi,firmware.feature0.name=secure-boot,firmware.feature0.enabled=no --tpm emulator";
    lab.define("web", &format!("{BOOTING} {uefi}"), &[]).unwrap();
    lab.run(1, "xsan-cli cluster set guest-restart-delay 30s; virsh start web").unwrap();
    let mut guest = console(&lab, 1);
    // Eight bytes that the owner reads and writes.
    let place = [&[0, 0, 0, 14][..], &INDEX.to_be_bytes(), &[0, 0xb, 0, 2, 0, 2, 0, 0, 0, 8]].concat();
    tpm(&mut guest, 0x12a, &[OWNER], &place);
    write_secret(&mut guest, b"unshared");
    lab.run(1, "virsh destroy web; xsan-cli vm protect web; xsan-cli vm start web --on host-2").unwrap();
    let mut guest = console(&lab, 2);
    assert_eq!(secret(&mut guest), "unshared");

    write_secret(&mut guest, b"premoved");
    lab.run(1, "xsan-cli vm move web --to host-3 --transport tcp; xsan-cli health --wait").unwrap();
    let mut guest = console(&lab, 3);
    assert_eq!(secret(&mut guest), "premoved");
    // The four bytes are the variable's attributes.
    guest.run(&format!(r"{MOUNT} && printf '\7\0\0\0variable' > {VARIABLE}")).unwrap();
    write(&mut guest, "vda", "killed");
    lab.run(1, "! xsan-cli health | grep DISK_DISCONNECTED").unwrap();
    write_secret(&mut guest, b"lastword");
    lab.switch_off(3).unwrap();
    let killed = Instant::now();
    let next = lab.wait_elsewhere(1, "web", 3).unwrap();
    println!("the guest ran again {:.1?} after the death of its host", killed.elapsed());
    let mut guest = console(&lab, next);
    assert_written(&mut guest, "vda", "killed");
    assert_eq!(secret(&mut guest), "lastword");
    assert_eq!(guest.run(&format!("{MOUNT} && tail -c 8 {VARIABLE}")).unwrap(), "variable");
}

#[test]
fn all_hosts_are_evacuated_and_restarted_under_a_writing_guest() {
    let (mut lab, mut guest) = start(&["nbd", "vhost-user"]);
    keep_writing(&mut guest);
    write(&mut guest, DISKS, "kept");
    for number in 1..=3 {
        let (other, evacuate) =
            (number % 3 + 1, format!("xsan-cli node evacuate host-{number} --transport tcp"));
        lab.run(other, &format!("{evacuate}; xsan-cli node safe-to-stop host-{number} --wait 1min")).unwrap();
        lab.run(number, &format!("xsan-cli node announce-shutdown; {STOP_NODE}")).unwrap();
        lab.switch_off(number).unwrap();
        lab.switch_on(number).unwrap();
        lab.run(number, "xsan-cli health --wait").unwrap();
        lab.wait_for(other, &format!("{evacuate} --back && echo done"), "done").unwrap();
        lab.run(other, &format!("xsan-cli vm move web --to host-{other} --transport tcp")).unwrap();
    }
    let mut guest = console(&lab, 1);
    // No fio runs for a moment between two rounds.
    guest
        .run("until [ -e /tmp/failed ] || grep -qs fio /proc/*/comm; do sleep 1; done; ! [ -e /tmp/failed ]")
        .unwrap();
    assert_written(&mut guest, DISKS, "kept");
}

/// The idle hosts took the quorum along. The guest on the last one hung in `sync`, and lost its file.
#[test]
fn a_shutdown_of_all_hosts_or_of_the_cluster_loses_no_write() {
    let (mut lab, mut guest) = start(&["nbd"]);
    lab.on_all("xsan-cli node announce-shutdown").unwrap();
    std::thread::scope(|scope| {
        let lab = &lab;
        let idle = [2, 3].map(|number| scope.spawn(move || lab.run(number, STOP_NODE)));
        for number in [2, 3] {
            lab.wait_for(number, "cat /var/log/node.log", "the stop waits for the guests of").unwrap();
        }
        write(&mut guest, "vda vdb", "last");
        lab.run(1, &format!("virsh destroy web; {STOP_NODE}")).unwrap();
        idle.into_iter().for_each(|thread| drop(thread.join().unwrap().unwrap()));
    });
    (1..=3).for_each(|number| lab.switch_off(number).unwrap());
    lab.switch_all_on().unwrap();
    // The record has the state from before the shutdown, until its host reports.
    lab.wait_for(1, "virsh domstate web", "running").unwrap();
    let mut guest = console(&lab, 1);
    assert_written(&mut guest, "vda vdb", "last");

    // This guest is not protected, and cannot shut down while it is paused.
    lab.define("plain", "/usr/bin/virt-install --memory 64", &[]).unwrap();
    lab.run(1, "virsh start --paused plain; xsan-cli fs create home; mkdir home; xsan-mount home home")
        .unwrap();
    lab.refuses(2, "xsan-cli cluster shutdown --yes", "file system home is mounted");
    lab.run(1, "umount home").unwrap();
    lab.wait_for(2, "xsan-cli --json cluster shutdown --dry-run", "\"other_clients\": []").unwrap();
    std::thread::scope(|scope| {
        let shutdown = scope.spawn(|| lab.run(2, "xsan-cli cluster shutdown --yes"));
        lab.wait_for(3, "cat /var/log/node.log", "the stop waits for the guests of host-1").unwrap();
        write(&mut guest, "vda vdb", "again");
        // The guest has no program for its power button.
        guest.run("(sleep 1; poweroff -f) > /dev/null & :").unwrap();
        shutdown.join().unwrap().unwrap();
    });
    lab.on_all(&format!("flock /var/lib/xsan/node.lock rm /run/node.pid; {START_NODE}")).unwrap();
    lab.wait_for(1, "virsh domstate web", "running").unwrap();
    lab.wait_for(1, "virsh domstate plain", "paused").unwrap();
    assert_written(&mut console(&lab, 1), "vda vdb", "again");
    lab.run(1, "xsan-cli health --wait").unwrap();
}
