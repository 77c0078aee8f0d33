//! Describes the guests of this host, and where the data of their disks comes from.
//!
//! Only `is_leaving` and `failed_disks` wait for the monitor of a guest.

use std::collections::BTreeSet;
use std::ffi::CStr;

use roxmltree::{Document, Node};
use virt::connect::Connect;
use virt::domain::Domain;
use virt::error::{Error, ErrorNumber};
use virt::storage_pool::StoragePool;
use virt::storage_vol::StorageVol;
use virt::sys;
use xsan_control_guests::messages::{Disk, Guest, RAW, Source, State, TPM, VARIABLES, digest};

use crate::{Failure, needs, pools, runs, tpm};

/// Errors of further disks are seen when the guest has been continued.
const DISKS_MAX: usize = 64;
/// libvirt's own limit for a chain of backing files.
const CHAIN_MAX: usize = 200;

/// Lists all guests, also those that are shut off.
pub fn guests(connection: &Connect) -> Result<Vec<Guest>, Failure> {
    let mut guests = Vec::new();
    for found in connection.list_all_domains(0)? {
        match guest(connection, &found, false) {
            // The guest has disappeared meanwhile.
            Err(Failure::Libvirt(error)) if error.code() == ErrorNumber::NoDomain => {}
            result => guests.push(result?),
        }
    }
    Ok(guests)
}

/// `with_backing`: also finds backing files that the description of a guest lacks while it is shut off.
pub fn guest(connection: &Connect, guest: &Domain, with_backing: bool) -> Result<Guest, Failure> {
    let ((state, was_stopped), definition) = (state(guest)?, runs::definition(guest)?);
    let (present, next) = (guest.get_xml_desc(0)?, Document::parse(&definition)?);
    let live = Document::parse(&present)?;
    let mut disks = images(connection, &live);
    let is_unknown = |disk: &&mut Disk| {
        disk.format != RAW && ![VARIABLES, TPM].contains(&disk.target.as_str()) && disk.backing.is_empty()
    };
    for disk in disks.iter_mut().filter(is_unknown).filter(|_| with_backing && state == State::ShutOff) {
        disk.backing = backing_files(connection, &disk.source)?;
    }
    let id = guest.get_id().filter(|_| state != State::ShutOff).unwrap_or_default();
    let has_saved_memory = state == State::ShutOff && guest.has_managed_save(0)?;
    let is_persistent = guest.is_persistent()?;
    let memory_kib = child(live.root_element(), "memory").and_then(|memory| memory.text()?.parse().ok());
    let local_devices = BTreeSet::from_iter([&live, &next].into_iter().flat_map(needs::local_devices));
    Ok(Guest {
        name: guest.get_name()?,
        uuid: guest.get_uuid_string()?,
        id,
        state,
        has_saved_memory,
        was_stopped,
        is_persistent,
        has_autostart: is_persistent && guest.get_autostart()?,
        // SAFETY: the domain is valid for this call.
        has_snapshots: unsafe { sys::virDomainSnapshotNum(guest.as_ptr(), 0) } > 0,
        memory_bytes: memory_kib.unwrap_or(0_u64) << 10,
        disks,
        next_disks: if state == State::ShutOff { Vec::new() } else { images(connection, &next) },
        definition: digest(&definition),
        definition_bytes: definition.len(),
        needs: needs::of(&next),
        local_devices: Vec::from_iter(local_devices),
    })
}

/// Also returns whether the guest was stopped on purpose.
fn state(guest: &Domain) -> Result<(State, bool), Error> {
    const ON_PURPOSE: [u32; 4] = [
        sys::VIR_DOMAIN_SHUTOFF_SHUTDOWN,
        sys::VIR_DOMAIN_SHUTOFF_DESTROYED,
        sys::VIR_DOMAIN_SHUTOFF_SAVED,
        sys::VIR_DOMAIN_SHUTOFF_FROM_SNAPSHOT,
    ];
    let (state, reason) = guest.get_state().map(|(state, reason)| (state, reason.cast_unsigned()))?;
    let state = match (state, reason) {
        (sys::VIR_DOMAIN_PAUSED, sys::VIR_DOMAIN_PAUSED_SAVE) => State::Saving,
        (sys::VIR_DOMAIN_PAUSED, sys::VIR_DOMAIN_PAUSED_STARTING_UP) => State::Starting,
        (sys::VIR_DOMAIN_PAUSED, sys::VIR_DOMAIN_PAUSED_MIGRATION) => State::Migrating,
        (sys::VIR_DOMAIN_PAUSED | sys::VIR_DOMAIN_PMSUSPENDED, _) => State::Paused,
        (sys::VIR_DOMAIN_CRASHED, _) => State::Crashed,
        (sys::VIR_DOMAIN_SHUTOFF, _) => State::ShutOff,
        _ => State::Running,
    };
    Ok((state, state == State::ShutOff && ON_PURPOSE.contains(&reason)))
}

/// Whether the guest migrates away from this host.
pub fn is_leaving(guest: &Domain) -> Result<bool, Error> {
    // Without a job, `get_job_stats` of virt 0.4.3 makes a vector from a null pointer.
    Ok(guest.get_job_info()?.r#type.cast_unsigned() != sys::VIR_DOMAIN_JOB_NONE
        && guest.get_job_stats(0)?.operation.map(i32::cast_unsigned)
            == Some(sys::VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT))
}

/// Returns the names of the guest's disks that had an I/O error since the guest was last continued.
pub fn failed_disks(guest: &Domain) -> Result<Vec<String>, Error> {
    const NONE: sys::virDomainDiskError = sys::virDomainDiskError { disk: std::ptr::null_mut(), error: 0 };
    match state(guest)?.0 {
        State::Paused => {}
        // Only the target of a migration refuses this call. It answers no question about disks until the end.
        State::Migrating if guest.get_job_info().is_ok() => {}
        _ => return Ok(Vec::new()),
    }
    let mut errors = [NONE; DISKS_MAX];
    // SAFETY: libvirt writes at most `DISKS_MAX` errors, and the guest is valid as long as `guest` exists.
    let count = unsafe {
        sys::virDomainGetDiskErrors(guest.as_ptr(), errors.as_mut_ptr(), DISKS_MAX as libc::c_uint, 0)
    };
    let count = usize::try_from(count).map_err(|_| Error::last_error())?;
    let names = errors[..count].iter().map(|error| {
        // SAFETY: libvirt has written a string that belongs to the caller, who frees it once.
        unsafe {
            let name = CStr::from_ptr(error.disk).to_string_lossy().into_owned();
            libc::free(error.disk.cast());
            name
        }
    });
    Ok(names.collect())
}

/// Returns the disks of a guest's description.
pub fn disks(connection: &Connect, xml: &str) -> Result<Vec<Disk>, Failure> {
    let document = Document::parse(xml)?;
    Ok(disk_elements(&document).filter_map(|found| disk(connection, found)).collect())
}

/// The disks, the UEFI variables and the TPM.
fn images(connection: &Connect, document: &Document<'_>) -> Vec<Disk> {
    let image = |target: &str, format: &str, source| Disk {
        target: target.to_owned(),
        format: format.to_owned(),
        is_read_only: false,
        is_shareable: false,
        is_empty: false,
        pauses: false,
        reconnects: false,
        source,
        backing: Vec::new(),
        mirror: None,
    };
    let variables = variables(connection, document).map(|source| image(VARIABLES, "pflash", source));
    let tpm = tpm::source(document).map(|source| image(TPM, "swtpm", source));
    disk_elements(document).filter_map(|found| disk(connection, found)).chain(variables).chain(tpm).collect()
}

/// Where a guest has its UEFI variables, if it has any.
pub fn variables(connection: &Connect, document: &Document<'_>) -> Option<Source> {
    let (root, os) = (document.root_element(), child(document.root_element(), "os")?);
    let (nvram, loader) = (child(os, "nvram"), |name| child(os, "loader")?.attribute(name));
    let path = nvram.and_then(|nvram| nvram.text()).map(str::trim).filter(|path| !path.is_empty());
    let named = path.map(|path| Source::File(path.into())).or_else(|| source(connection, nvram?));
    let has_variables = (os.attribute("firmware") == Some("efi") || loader("type") == Some("pflash"))
        && loader("stateless") != Some("yes");
    // libvirt before 9.2 chooses this path only when the guest starts.
    let default = format!("/var/lib/libvirt/qemu/nvram/{}_VARS.fd", child(root, "name")?.text()?);
    named.or_else(|| has_variables.then(|| Source::File(default.into())))
}

/// Other programs may keep elements of the same name in a guest's metadata.
pub fn disk_elements<'a, 'input>(document: &'a Document<'input>) -> impl Iterator<Item = Node<'a, 'input>> {
    let devices = child(document.root_element(), "devices");
    devices.into_iter().flat_map(|devices| devices.children()).filter(|device| device.has_tag_name("disk"))
}

pub fn child<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.has_tag_name(name))
}

fn disk(connection: &Connect, disk: Node<'_, '_>) -> Option<Disk> {
    let driver = |name: &str| child(disk, "driver")?.attribute(name);
    let has = |name: &str| child(disk, name).or_else(|| child(child(disk, "source")?, name)).is_some();
    // libvirt calls encrypted images and parts of a file raw, too.
    let format = match driver("type") {
        Some(RAW) if has("encryption") => "luks",
        Some(RAW) if has("slices") => "slice",
        format => format.unwrap_or("unknown"),
    };
    let reconnect = child(disk, "source").and_then(|source| child(source, "reconnect"));
    let chain = std::iter::successors(child(disk, "backingStore"), |above| child(*above, "backingStore"));
    Some(Disk {
        target: child(disk, "target")?.attribute("dev")?.to_owned(),
        format: format.to_owned(),
        is_read_only: has("readonly"),
        is_shareable: has("shareable"),
        is_empty: child(disk, "source").is_none_or(|source| {
            source.attributes().all(|one| ["index", "startupPolicy"].contains(&one.name()))
        }),
        pauses: driver("error_policy") == Some("stop"),
        reconnects: reconnect.is_some_and(|element| element.attribute("enabled") != Some("no")),
        source: source(connection, disk).unwrap_or(Source::Other),
        // An empty element ends the chain.
        backing: chain.filter_map(|image| source(connection, image)).collect(),
        mirror: child(disk, "mirror").and_then(|image| source(connection, image)),
    })
}

/// Returns the source of a disk, or of another image of it. `None`: it has none.
fn source(connection: &Connect, image: Node<'_, '_>) -> Option<Source> {
    let source = child(image, "source")?;
    let known = || {
        Some(match image.attribute("type")? {
            "network" if source.attribute("protocol") == Some("nbd") => {
                let (host, export) = (child(source, "host")?, source.attribute("name")?.to_owned());
                match host.attribute("socket") {
                    Some(socket) => Source::NbdSocket { socket: socket.into(), export },
                    None => Source::NbdHost { host: host.attribute("name")?.to_owned(), export },
                }
            }
            "vhostuser" => Source::VhostUser(source.attribute("path")?.into()),
            "file" => Source::File(source.attribute("file")?.into()),
            "volume" => {
                // The pool may be inactive, and then knows none of its files.
                Source::File(
                    pools::directory_of(connection, source.attribute("pool")?)?
                        .join(source.attribute("volume")?),
                )
            }
            _ => return None,
        })
    };
    Some(known().unwrap_or(Source::Other))
}

/// Follows the backing files of an image, as libvirt's pools know them.
fn backing_files(connection: &Connect, source: &Source) -> Result<Vec<Source>, Failure> {
    let Source::File(path) = source else { return Ok(Vec::new()) };
    let (mut path, mut chain) = (path.clone(), Vec::new());
    while chain.len() < CHAIN_MAX {
        let directory = path.parent().and_then(|directory| directory.to_str()).unwrap_or_default();
        let Ok(pool) = StoragePool::lookup_by_target_path(connection, directory) else { break };
        // libvirt reads the headers of images only then.
        pool.refresh(0)?;
        let xml = StorageVol::lookup_by_path(connection, &path.to_string_lossy())?.get_xml_desc(0)?;
        let document = Document::parse(&xml)?;
        let Some(below) = child(document.root_element(), "backingStore") else { break };
        let Some(next) = child(below, "path").and_then(|path| path.text()) else { break };
        path = next.into();
        chain.push(Source::File(path.clone()));
        // The guest may have written anything to the beginning of a raw file.
        if child(below, "format")
            .and_then(|format| format.attribute("type"))
            .is_none_or(|format| format == RAW)
        {
            break;
        }
    }
    Ok(chain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_top_image_is_raw() {
        let connection = Connect::open(Some("test:///default")).unwrap();
        let xml = "<domain><metadata><disk><target dev='no'/></disk></metadata><devices>\
            <disk type='file'><driver type='qcow2'/><source file='/top'/><target dev='vda'/>\
              <backingStore type='file'><format type='raw'/><source file='/base'/><backingStore/></backingStore></disk>\
            <disk type='file'><driver type='raw'/><source file='/a'><encryption format='luks'/></source>\
              <target dev='vdb'/></disk>\
            <disk type='file'><driver type='raw'/><source file='/b'><slices/></source><target dev='vdc'/></disk>\
            <disk type='file'><driver type='raw'/><source file='/c'/><target dev='sda'/><readonly/></disk>\
            </devices></domain>";
        let disks = disks(&connection, xml).unwrap();
        let formats: Vec<_> = disks.iter().map(|disk| (disk.format.as_str(), disk.is_read_only)).collect();
        assert_eq!(formats, [("qcow2", false), ("luks", false), ("slice", false), (RAW, true)]);
        assert_eq!(disks[0].backing, [Source::File("/base".into())]);
    }
}
