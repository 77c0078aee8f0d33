//! Defines, starts and moves guests, on the orders of the cluster.
//!
//! Invariant: nothing here deletes UEFI variables or the state of a TPM. Other hosts may need them.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use roxmltree::Document;
use virt::connect::Connect;
use virt::domain::Domain;
use virt::storage_pool::StoragePool;
use virt::storage_vol::StorageVol;
use virt::sys;
use xsan_control_guests::messages::Source;

use crate::describe::{self, child};
use crate::{Failure, escape, existing, find};

/// The XML with which a guest starts next. Without its passwords, a restarted guest would have an open console.
pub fn definition(guest: &Domain) -> Result<String, Failure> {
    Ok(guest.get_xml_desc(sys::VIR_DOMAIN_XML_INACTIVE | sys::VIR_DOMAIN_XML_SECURE)?)
}

/// Defines a protected guest, unless `xml` is missing. XSAN replaces its autostart.
pub fn install(connection: &Connect, guest: &str, xml: Option<&str>) -> Result<(), Failure> {
    let guest = match xml {
        Some(xml) => Domain::define_xml(connection, xml)?,
        None => existing(connection, guest)?,
    };
    Ok(guest.set_autostart(false).map(drop)?)
}

/// Removes the definition of a guest that has left this host, unless it runs here again.
pub fn undefine(connection: &Connect, guest: &str) -> Result<(), Failure> {
    let Some(guest) = find(connection, guest)? else { return Ok(()) };
    if guest.is_active()? {
        return Err(Failure::Other("the guest runs on this host".to_owned()));
    }
    // A definition that stays could start on files that have become backing files. The snapshots keep their data.
    let lists = sys::VIR_DOMAIN_UNDEFINE_SNAPSHOTS_METADATA | sys::VIR_DOMAIN_UNDEFINE_CHECKPOINTS_METADATA;
    let flags = sys::VIR_DOMAIN_UNDEFINE_MANAGED_SAVE | sys::VIR_DOMAIN_UNDEFINE_KEEP_NVRAM | lists;
    // libvirt deletes only the link to a protected guest's TPM.
    Ok(guest.undefine_flags(flags)?)
}

/// Lets libvirt's pools see files that other hosts have made.
pub fn find_files(connection: &Connect, files: &[(String, String)]) -> Result<(), Failure> {
    for (pool, file) in files {
        let pool = StoragePool::lookup_by_name(connection, pool)?;
        if StorageVol::lookup_by_name(&pool, file).is_err() {
            pool.refresh(0)?;
        }
    }
    Ok(())
}

pub fn start(connection: &Connect, guest: &str, drops_save: bool) -> Result<(), Failure> {
    let guest = existing(connection, guest)?;
    if !guest.is_active()? {
        guest.create_with_flags(if drops_save { sys::VIR_DOMAIN_START_FORCE_BOOT } else { 0 })?;
    }
    Ok(())
}

/// The caller has checked that all disks are volumes. libvirt does not know that the files of pools are shared.
pub fn migrate(
    connection: &Connect,
    guest: &str,
    uri: &str,
    memory_uri: Option<&str>,
) -> Result<(), Failure> {
    let guest = existing(connection, guest)?;
    let live = sys::VIR_MIGRATE_LIVE | sys::VIR_MIGRATE_PEER2PEER | sys::VIR_MIGRATE_AUTO_CONVERGE;
    let moved = sys::VIR_MIGRATE_PERSIST_DEST | sys::VIR_MIGRATE_UNDEFINE_SOURCE;
    let tunnelled = if memory_uri.is_none() { sys::VIR_MIGRATE_TUNNELLED } else { 0 };
    let flags = live | tunnelled | sys::VIR_MIGRATE_UNSAFE | if guest.is_persistent()? { moved } else { 0 };
    Ok(guest.migrate_to_uri2(Some(uri), memory_uri, None, flags, None, 0)?)
}

/// Copies the UEFI variables of a guest that is shut off to `to`, and lets it use that file. The old one stays.
pub fn move_variables(connection: &Connect, guest: &str, to: &Path) -> Result<(), Failure> {
    let guest = existing(connection, guest)?;
    let mut xml = definition(&guest)?;
    let document = Document::parse(&xml)?;
    let (Some(Source::File(from)), false) = (describe::variables(connection, &document), guest.is_active()?)
    else {
        return Err(Failure::Other("the guest runs, or has no file with UEFI variables".to_owned()));
    };
    let copy = |mut from: File| {
        let mut file = File::create(to)?;
        fs::set_permissions(to, from.metadata()?.permissions())?;
        io::copy(&mut from, &mut file).and_then(|_| file.sync_all())
    };
    let copied = match File::open(&from) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(Failure::Other("it has no UEFI variables yet; start it once with virsh".to_owned()));
        }
        _ if from == to => return Err(Failure::Other(format!("{} is no volume", to.display()))),
        opened => opened.and_then(copy),
    };
    copied.map_err(|error| Failure::Other(format!("{} to {}: {error}", from.display(), to.display())))?;
    let os = child(document.root_element(), "os").expect("the variables were found in it");
    let (old, end) = (child(os, "nvram"), os.range().end - "</os>".len());
    let kept = old.iter().flat_map(|old| old.attributes()).filter(|attribute| attribute.name() != "type");
    let attributes = String::from_iter(kept.map(|one| format!(" {}='{}'", one.name(), escape(one.value()))));
    let range = old.map_or(end..end, |old| old.range());
    xml.replace_range(range, &format!("<nvram{attributes}>{}</nvram>", escape(&to.to_string_lossy())));
    Ok(Domain::define_xml(connection, &xml).map(drop)?)
}
