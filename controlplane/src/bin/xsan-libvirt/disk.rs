//! Attaches, detaches and resizes disks of guests, also while these run.

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use virt::connect::Connect;
use virt::domain::Domain;
use virt::sys;

use crate::{Failure, escape, guests};

/// How long a running guest may take to give up a disk.
const DETACH_WAIT: Duration = Duration::from_secs(20);
/// How long QEMU's requests wait for a new connection before the guest is paused. libvirt 9.1 and older ignore it.
const RECONNECT_S: u32 = 60;
/// The longest serial number of a disk at the virtio bus.
const SERIAL_MAX: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Bus {
    Nbd,
    VhostUser,
}

#[derive(Debug, Args)]
pub struct NewDisk {
    guest: String,
    #[arg(long)]
    bus: Bus,
    /// The Unix socket that serves the disk
    #[arg(long)]
    socket: String,
    /// The name of the NBD export
    #[arg(long)]
    export: String,
    /// The serial number that the guest sees, if it is short and simple enough
    #[arg(long)]
    serial: String,
    #[arg(long)]
    read_only: bool,
    /// Name in the guest, for example vdb. The next free one if absent
    #[arg(long)]
    target: Option<String>,
}

pub fn attach(connection: &Connect, disk: &NewDisk) -> Result<Value, Failure> {
    let guest = Domain::lookup_by_name(connection, &disk.guest)?;
    let present = guests::disks(connection, &guest.get_xml_desc(0)?)?;
    let is_free = |name: &String| present.iter().all(|disk| disk["target"] != **name);
    let target = match &disk.target {
        Some(target) if !is_free(target) => {
            return Err(Failure::Other(format!("guest {} has a disk {target} already", disk.guest)));
        }
        Some(target) => target.clone(),
        None => ('a'..='z')
            .map(|letter| format!("vd{letter}"))
            .find(is_free)
            .ok_or_else(|| Failure::Other(format!("guest {} has no free name for a disk", disk.guest)))?,
    };
    guest.attach_device_flags(&xml(disk, &target), scope(&guest)?)?;
    Ok(json!({ "target": target }))
}

pub fn detach(connection: &Connect, guest: &str, target: &str) -> Result<(), Failure> {
    let guest = Domain::lookup_by_name(connection, guest)?;
    let has_disk = || -> Result<bool, Failure> {
        let disks = guests::disks(connection, &guest.get_xml_desc(0)?)?;
        Ok(disks.iter().any(|disk| disk["target"] == target))
    };
    let xml = guest.get_xml_desc(0)?;
    let document = roxmltree::Document::parse(&xml).map_err(|error| Failure::Other(error.to_string()))?;
    let is_meant = |disk: &roxmltree::Node<'_, '_>| {
        let mut children = disk.children();
        disk.has_tag_name("disk")
            && children.any(|child| child.has_tag_name("target") && child.attribute("dev") == Some(target))
    };
    let disk = document.descendants().find(is_meant);
    let disk = disk.ok_or_else(|| Failure::Other(format!("the guest has no disk {target}")))?;
    guest.detach_device_flags(&xml[disk.range()], scope(&guest)?)?;
    // libvirt answers before the guest has given up the disk.
    let started = Instant::now();
    while has_disk()? {
        if started.elapsed() > DETACH_WAIT {
            let text = format!("the guest still uses {target}: unmount it in the guest, then try again");
            return Err(Failure::Other(text));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Enlarges a raw disk. The size of an image in another format is not that of its disk: QEMU would cut the disk.
pub fn resize(connection: &Connect, guest: &str, target: &str, size_bytes: u64) -> Result<(), Failure> {
    let guest = Domain::lookup_by_name(connection, guest)?;
    if guests::is_raw(&guest.get_xml_desc(0)?, target)
        && guest.get_block_info(target, 0)?.capacity <= size_bytes
    {
        guest.block_resize(target, size_bytes, sys::VIR_DOMAIN_BLOCK_RESIZE_BYTES)?;
    }
    Ok(())
}

/// A change holds for the running guest, and for its next starts if libvirt keeps its description.
fn scope(guest: &Domain) -> Result<u32, Failure> {
    let live = if guest.is_active()? { sys::VIR_DOMAIN_AFFECT_LIVE } else { 0 };
    let config = if guest.is_persistent()? { sys::VIR_DOMAIN_AFFECT_CONFIG } else { 0 };
    Ok(live | config)
}

fn xml(disk: &NewDisk, target: &str) -> String {
    let (socket, export) = (escape(&disk.socket), escape(&disk.export));
    let is_simple = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let serial = match disk.serial.as_str() {
        serial if serial.len() <= SERIAL_MAX && serial.bytes().all(is_simple) => {
            format!("<serial>{serial}</serial>")
        }
        _ => String::new(),
    };
    let read_only = if disk.read_only { "<readonly/>" } else { "" };
    match disk.bus {
        // After an I/O error the guest waits, and is continued when its storage is back.
        Bus::Nbd => format!(
            "<disk type='network' device='disk'>\
             <driver name='qemu' type='raw' cache='none' error_policy='stop' rerror_policy='stop' discard='unmap'/>\
             <source protocol='nbd' name='{export}'><host transport='unix' socket='{socket}'/>\
             <reconnect delay='{RECONNECT_S}'/></source>\
             <target dev='{target}' bus='virtio'/>{serial}{read_only}</disk>",
            target = escape(target)
        ),
        Bus::VhostUser => format!(
            "<disk type='vhostuser' device='disk'><driver name='qemu' type='raw'/>\
             <source type='unix' path='{socket}'><reconnect enabled='yes' timeout='1'/></source>\
             <target dev='{target}' bus='virtio'/>{read_only}</disk>",
            target = escape(target)
        ),
    }
}
