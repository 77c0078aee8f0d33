//! The text of the report that explains a run: its method, and the guarantees of each system.

use crate::speed::systems::System;
use crate::speed::vitastor::PG_COUNT;
use crate::speed::{Arguments, Measured};

/// Marks a figure that was measured once in a run with several repeats.
pub const ONCE: &str = "¹";

pub fn introduction(arguments: &Arguments) -> String {
    let Arguments { seconds, long_seconds, repeats, gib, .. } = arguments;
    let mut text = format!(
        "# Performance\n\n\
         Written by `{}`; not edited by hand.\n\n\
         - All nodes and clients run on the loopback of one host. All devices are files on one disk.\n\
         - Each system was measured alone, after its region of {gib} GiB was filled. The systems took turns.\n\
         - Each case starts when the data of earlier cases is in its final place, and the disk is flushed.\n\
         - A measurement takes {seconds} s, and twice as long for large writes.\n\
         - Sustained writes take {long_seconds} s. The rate of 4 KiB writes leaves out the first quarter, in which \
         journals fill.\n\
         - Latencies include the submission of a request.\n",
        arguments.command()
    );
    if *repeats > 1 {
        text += &format!("- {}\n", medians(*repeats));
    }
    text + "- Figures differ between machines, so compare only figures of this report.\n"
}

pub fn medians(repeats: u64) -> String {
    format!("A figure is the median of {repeats} measurements. One with {ONCE} was measured once.")
}

/// Describes the measured systems.
pub fn systems(arguments: &Arguments, measured: &Measured) -> String {
    let mut text = "\n## Systems and their guarantees\n\n\
                    | system | copies | checksums of data | flushes |\n| --- | ---: | --- | --- |\n"
        .to_owned();
    for system in measured.keys() {
        let copies = if system.is_xsan() || system.is_vitastor() { 3 } else { 1 };
        let checksums = if system.is_xsan() { "yes" } else { "no" };
        text += &format!("| {} | {copies} | {checksums} | {} |\n", arguments.name(*system), flushes(*system));
    }
    text += "\nXSAN has one shard on each node and the profile `dist`. fio reaches it over NBD on TCP.\n";
    if measured.contains_key(&System::XsanUsual) {
        text += "With \"usual\", the cluster is secure, and the volume is the file of a pool. fio uses that file.\n";
    }
    if measured.contains_key(&System::XsanHome) {
        text += "With \"home\", the policy has `--locality home`: a volume's primaries are on its client's node.\n";
    }
    if measured.contains_key(&System::XsanNoCache) {
        text += "With \"no cache\", the nodes have `storage.write_cache` set to `none`.\n";
    }
    if measured.keys().any(|system| system.is_vitastor()) {
        text += &format!(
            "\n[Vitastor](https://github.com/vitalif/vitastor) has three OSDs with its new store, {PG_COUNT} fixed \
             placement groups and no monitor.\n\
             Its objects have the default size of 128 KiB, and its optional checksums are off, as by default.\n\
             With \"tuned\", its automatic flushes are rarer: an OSD starts one after 8,192 writes. \
             Zero-copy sends are off then, because loopback copies anyway.\n\
             With \"no cache\", its `immediate_commit` is \"all\".\n\
             A client reads from the OSD of its own host (`local_reads`), and has no write-back cache.\n\
             fio uses Vitastor's own engine, which talks to the OSDs without a gateway.\n"
        );
    }
    text
}

const fn flushes(system: System) -> &'static str {
    match system {
        System::Raw => "Only in the case with fsync.",
        System::RawFlushed => {
            "After 8 MiB of 4 KiB writes, 64 MiB of 64 KiB writes, and 256 MiB of 1 MiB writes. \
             A store needs such flushes to reuse its journal."
        }
        System::QemuNbd => "A client's flush reaches the disk.",
        System::XsanUsual
        | System::Xsan
        | System::XsanHome
        | System::Other
        | System::Vitastor
        | System::VitastorTuned => {
            "A client's flush reaches the disks of all copies. Flushed writes survive a power failure."
        }
        System::XsanNoCache | System::VitastorNoCache => {
            "A client's flush never reaches a disk. On a disk with a volatile cache, a power failure loses data."
        }
    }
}
