//! The guests of this host, and where the data of their disks comes from.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use roxmltree::{Document, Node};
use serde_json::{Value, json};
use virt::connect::Connect;
use virt::domain::Domain;
use virt::error::{Error, ErrorNumber};
use virt::storage_pool::StoragePool;
use virt::storage_vol::StorageVol;
use virt::sys;

use crate::Failure;

/// A file system is thawed after this time at the latest.
const FROZEN_MAX: Duration = Duration::from_secs(30);

/// Lists all guests, also those that are shut off.
pub fn list(connection: &Connect) -> Result<Value, Failure> {
    let mut guests = Vec::new();
    for guest in connection.list_all_domains(0)? {
        let state = match guest.get_state() {
            Ok((state, _)) => state_name(state),
            // The guest has disappeared meanwhile.
            Err(_) => continue,
        };
        let Ok(xml) = guest.get_xml_desc(0) else { continue };
        let disks = disks(connection, &xml)?;
        guests.push(json!({ "name": guest.get_name()?, "uuid": guest.get_uuid_string()?, "state": state, "disks": disks }));
    }
    Ok(guests.into())
}

/// The phase of a guest that has this NBD export as a disk. A paused guest counts as running.
///
/// QEMU may be waiting for the export, during a start or a hot plug. libvirt then answers no question about jobs.
pub fn phase(connection: &Connect, name: &str, export: &str) -> Result<&'static str, Failure> {
    let guest = match Domain::lookup_by_name(connection, name) {
        Err(error) if error.code() == ErrorNumber::NoDomain => return Ok("absent"),
        found => found?,
    };
    Ok(match guest.get_state().map(|(state, reason)| (state, reason.cast_unsigned()))? {
        (sys::VIR_DOMAIN_SHUTOFF, _) => "absent",
        (sys::VIR_DOMAIN_PAUSED, sys::VIR_DOMAIN_PAUSED_STARTING_UP) => "starting",
        (sys::VIR_DOMAIN_PAUSED, sys::VIR_DOMAIN_PAUSED_MIGRATION) => "migrating",
        // A hot-plugged disk is listed once QEMU has opened it.
        _ if disks(connection, &guest.get_xml_desc(0)?)?.iter().all(|disk| disk["export"] != export) => {
            "absent"
        }
        _ if is_leaving(&guest)? => "migrating",
        _ => "running",
    })
}

fn is_leaving(guest: &Domain) -> Result<bool, Error> {
    // Without a job, `get_job_stats` of virt 0.4.3 makes a vector from a null pointer.
    Ok(guest.get_job_info()?.r#type.cast_unsigned() != sys::VIR_DOMAIN_JOB_NONE
        && guest.get_job_stats(0)?.operation.map(i32::cast_unsigned)
            == Some(sys::VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT))
}

const fn state_name(state: sys::virDomainState) -> &'static str {
    match state {
        sys::VIR_DOMAIN_RUNNING | sys::VIR_DOMAIN_BLOCKED => "running",
        sys::VIR_DOMAIN_PAUSED | sys::VIR_DOMAIN_PMSUSPENDED => "paused",
        sys::VIR_DOMAIN_CRASHED => "crashed",
        _ => "shut off",
    }
}

/// Returns the disks of a guest's description, each with its source.
pub fn disks(connection: &Connect, xml: &str) -> Result<Vec<Value>, Failure> {
    let document = Document::parse(xml).map_err(|error| Failure::Other(format!("libvirt's XML: {error}")))?;
    let disks = document.descendants().filter(|node| node.has_tag_name("disk"));
    Ok(disks.filter_map(|disk| describe(connection, disk)).collect())
}

fn child<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.has_tag_name(name))
}

fn describe(connection: &Connect, disk: Node<'_, '_>) -> Option<Value> {
    let target = child(disk, "target")?.attribute("dev")?;
    let source = child(disk, "source")?;
    let pauses = child(disk, "driver").is_some_and(|driver| driver.attribute("error_policy") == Some("stop"));
    let path = match disk.attribute("type")? {
        "network" if source.attribute("protocol") == Some("nbd") => {
            let host = child(source, "host")?;
            return Some(json!({
                "target": target,
                "bus": "nbd",
                "pauses": pauses,
                "export": source.attribute("name"),
                "path": host.attribute("socket"),
                "host": host.attribute("name"),
            }));
        }
        "vhostuser" => {
            return Some(json!({ "target": target, "bus": "vhost-user", "path": source.attribute("path")? }));
        }
        "file" => source.attribute("file")?.to_owned(),
        "volume" => {
            let pool = StoragePool::lookup_by_name(connection, source.attribute("pool")?).ok()?;
            StorageVol::lookup_by_name(&pool, source.attribute("volume")?).ok()?.get_path().ok()?
        }
        _ => return None,
    };
    Some(
        json!({ "target": target, "bus": "file", "pauses": pauses, "path": path, "volume": volume_of(Path::new(&path)) }),
    )
}

/// Whether the guest sees the bytes of the disk's source unchanged. libvirt calls LUKS images raw, too.
pub fn is_raw(xml: &str, target: &str) -> bool {
    let Ok(document) = Document::parse(xml) else { return false };
    let is_meant = |disk: &Node<'_, '_>| {
        disk.has_tag_name("disk")
            && child(*disk, "target").and_then(|found| found.attribute("dev")) == Some(target)
    };
    document.descendants().find(is_meant).is_some_and(|disk| {
        child(disk, "driver").and_then(|driver| driver.attribute("type")) == Some("raw")
            && !disk.descendants().any(|part| matches!(part.tag_name().name(), "encryption" | "slices"))
    })
}

/// Returns the volume that a file is, or `None` if xsan-pool does not serve it.
///
/// Only the table of mounts is read: a file whose node is away would make this process wait.
fn volume_of(file: &Path) -> Option<String> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
    // The type of the mount, behind the dash, may name the program too: fuse.xsan.
    let is_pool = |line: &&str| {
        line.split_once(" - fuse").is_some_and(|(_, mount)| mount.split(' ').nth(1) == Some("xsan"))
    };
    let pools = mounts.lines().filter(is_pool);
    // Spaces in a path are written as octal numbers.
    let directories = pools.filter_map(|line| Some(line.split(' ').nth(4)?.replace("\\040", " ")));
    let mut found = directories.filter_map(|directory| Some(file.strip_prefix(directory).ok()?.to_owned()));
    found.next()?.into_os_string().into_string().ok()
}

/// Lets the agent in the guest write its file systems' data, and stops writes to them until stdin is closed.
///
/// They are also thawed when the program that waits for this one has ended.
pub fn freeze(connection: &Connect, guest: &str) -> Result<(), Error> {
    let guest = Domain::lookup_by_name(connection, guest)?;
    // SAFETY: the guest is valid as long as `guest` exists, and no list of mount points is given.
    let count = unsafe { sys::virDomainFSFreeze(guest.as_ptr(), std::ptr::null_mut(), 0, 0) };
    if count < 0 {
        return Err(Error::last_error());
    }
    println!("frozen");
    let (sender, ended) = channel::<()>();
    thread::spawn(move || {
        let _ = io::stdin().read_to_end(&mut Vec::new());
        drop(sender);
    });
    let _ = ended.recv_timeout(FROZEN_MAX);
    // SAFETY: as above.
    let count = unsafe { sys::virDomainFSThaw(guest.as_ptr(), std::ptr::null_mut(), 0, 0) };
    if count < 0 { Err(Error::last_error()) } else { Ok(()) }
}
