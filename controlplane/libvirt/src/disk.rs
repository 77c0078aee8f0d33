//! Attaches, detaches and resizes disks of guests, also while these run.

use std::path::Path;
use std::time::{Duration, Instant};

use virt::connect::Connect;
use virt::domain::Domain;
use virt::sys;
use xsan_control_guests::messages::{NewDisk, RAW, Source};

use crate::{Failure, describe, escape, existing};

/// How long a running guest may take to give up a disk.
const DETACH_WAIT: Duration = Duration::from_secs(20);
/// How long QEMU's requests wait for a new connection before the guest is paused. libvirt 9.1 and older ignore it.
const RECONNECT_S: u32 = 60;

/// Returns the name of the new disk.
pub fn attach(connection: &Connect, guest: &str, disk: &NewDisk) -> Result<String, Failure> {
    let guest = existing(connection, guest)?;
    let present = describe::disks(connection, &guest.get_xml_desc(0)?)?;
    let is_free = |name: &String| present.iter().all(|disk| disk.target != *name);
    let target = match &disk.target {
        Some(target) if !is_free(target) => {
            return Err(Failure::Other(format!("the guest has a disk {target} already")));
        }
        Some(target) => target.clone(),
        None => ('a'..='z')
            .map(|letter| format!("vd{letter}"))
            .find(is_free)
            .ok_or_else(|| Failure::Other("the guest has no free name for a disk".to_owned()))?,
    };
    let place =
        Place { children: format!("<target dev='{}' bus='virtio'/>", escape(&target)), ..Place::default() };
    guest.attach_device_flags(&xml(disk, &place)?, scope(&guest)?)?;
    Ok(target)
}

pub fn detach(connection: &Connect, guest: &str, target: &str) -> Result<(), Failure> {
    let guest = existing(connection, guest)?;
    let has_disk = || -> Result<bool, Failure> {
        Ok(describe::disks(connection, &guest.get_xml_desc(0)?)?.iter().any(|disk| disk.target == target))
    };
    let xml = guest.get_xml_desc(0)?;
    let document = roxmltree::Document::parse(&xml)?;
    let is_meant = |disk: &roxmltree::Node<'_, '_>| {
        describe::child(*disk, "target").and_then(|found| found.attribute("dev")) == Some(target)
    };
    let disk = describe::disk_elements(&document).find(is_meant);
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

/// Enlarges a raw disk. An external snapshot may have put another image in its place since the caller looked.
pub fn enlarge(
    connection: &Connect,
    guest: &str,
    target: &str,
    source: &Source,
    size_bytes: u64,
) -> Result<(), Failure> {
    let guest = existing(connection, guest)?;
    let disks = describe::disks(connection, &guest.get_xml_desc(0)?)?;
    let is_raw =
        disks.iter().any(|disk| disk.target == target && disk.source == *source && disk.format == RAW);
    if is_raw && guest.get_block_info(target, 0)?.capacity < size_bytes {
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

/// The parts of a disk's XML that say how the guest sees it.
#[derive(Default)]
pub struct Place {
    pub attributes: String,
    pub driver_attributes: String,
    pub children: String,
}

pub fn xml(
    disk: &NewDisk,
    Place { attributes, driver_attributes, children }: &Place,
) -> Result<String, Failure> {
    // After an I/O error the guest waits, and is continued when its storage is back.
    const PAUSING: &str = " cache='none' error_policy='stop' rerror_policy='stop' discard='unmap'";
    let text = |path: &Path| escape(&path.to_string_lossy());
    let (kind, options, source) = match &disk.source {
        Source::File(path) => {
            ("file", format!("{PAUSING} io='native'"), format!("<source file='{}'/>", text(path)))
        }
        Source::NbdSocket { socket, export } => {
            let (export, socket) = (escape(export), text(socket));
            let source = format!(
                "<source protocol='nbd' name='{export}'><host transport='unix' socket='{socket}'/>\
                 <reconnect delay='{RECONNECT_S}'/></source>"
            );
            ("network", PAUSING.to_owned(), source)
        }
        Source::VhostUser(socket) => {
            let source = format!(
                "<source type='unix' path='{}'><reconnect enabled='yes' timeout='1'/></source>",
                text(socket)
            );
            ("vhostuser", String::new(), source)
        }
        other => return Err(Failure::Other(format!("{other:?} is no source for a new disk"))),
    };
    let is_simple = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    // With vhost-user, the node tells the guest its serial number.
    let has_serial = kind != "vhostuser" && disk.serial.bytes().all(is_simple);
    let serial = if has_serial { format!("<serial>{}</serial>", disk.serial) } else { String::new() };
    let read_only = if disk.is_read_only { "<readonly/>" } else { "" };
    Ok(format!(
        "<disk type='{kind}' device='disk'{attributes}><driver name='qemu' type='raw'{options}{driver_attributes}/>\
         {source}{children}{serial}{read_only}</disk>"
    ))
}
