//! `xsan-cli vm set`: changes how a guest reaches its disks.

use clap::{Args, ValueEnum};
use serde_json::json;
use xsan_client::ControlClient;
use xsan_protocol::proto::{DiskBusChange, GuestBus, SetGuestBusRequest};

use crate::failure::{About, Failure};
use crate::text::{Text, table};

#[derive(Clone, Debug, Args)]
pub struct SetOptions {
    /// Name of the virtual machine in libvirt
    vm: String,
    /// How its disks reach their volumes from its next start on
    #[arg(long, value_enum, ignore_case = true)]
    bus: Bus,
    /// Only show the changes, also while it runs
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Bus {
    /// Shared memory
    VhostUser,
    /// Disks with vhost-user become files of their pools again. Other volumes get NBD
    File,
}

const LIBVIRT_REFUSES: &str = "With vhost-user, libvirt refuses its own snapshots, block jobs and iotune. \
                               Use xsan-cli vm snapshot and volume qos.";
const SHARED_MEMORY: &str = "The virtual machine gets shared memory.";
const SMALL_PAGES: &str = "Shared memory gets no huge pages on this host, which can slow the virtual machine. \
                           Boot the host with transparent_hugepage_shmem=advise, or write advise to \
                           /sys/kernel/mm/transparent_hugepage/shmem_enabled.";
const OLD_QEMU: &str = "QEMU 7.2 can miss a restart of the node; see docs/operations/vhost.md.";

pub async fn set(
    client: &ControlClient,
    SetOptions { vm, bus, dry_run }: SetOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let bus = if bus == Bus::VhostUser { GuestBus::VhostUser } else { GuestBus::File };
    let request = SetGuestBusRequest { guest: vm.clone(), bus: bus.into(), dry_run };
    let reply = client.set_guest_bus(request).await.about("guest", &vm)?;
    let differs = reply.disks.iter().any(|disk| disk.bus != disk.earlier_bus);
    let disks = reply.disks.iter().map(|DiskBusChange { target, volume, earlier_bus, bus, obstacle }| {
        let obstacle = Some(obstacle).filter(|text| !text.is_empty());
        json!({ "target": target, "volume": volume, "earlier_bus": earlier_bus, "bus": bus, "obstacle": obstacle })
    });
    let view = json!({
        "vm": vm, "disks": Vec::from_iter(disks), "dry_run": dry_run, "adds_shared_memory": reply.adds_shared_memory,
        "lacks_huge_pages": reply.lacks_huge_pages, "has_old_qemu": reply.has_old_qemu,
    });
    let rows = reply.disks.iter().map(|DiskBusChange { target, volume, earlier_bus, bus, obstacle }| {
        [target, volume, earlier_bus, bus, obstacle].map(String::clone).to_vec()
    });
    let mut text =
        table(&[Text("DISK"), Text("VOLUME"), Text("BEFORE"), Text("BUS"), Text("STAYS BECAUSE")], rows);
    for (holds, line) in [
        (reply.adds_shared_memory, SHARED_MEMORY),
        (differs && bus == GuestBus::VhostUser, LIBVIRT_REFUSES),
        (reply.lacks_huge_pages, SMALL_PAGES),
        (reply.has_old_qemu, OLD_QEMU),
    ] {
        text.extend(holds.then(|| format!("\n{line}")));
    }
    Ok(if as_json { format!("{view:#}") } else { text })
}
