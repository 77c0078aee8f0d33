//! Pools of type `dir`, whose directories `xsan-pool` serves.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use roxmltree::Document;
use virt::connect::Connect;
use virt::error::ErrorNumber;
use virt::storage_pool::StoragePool;
use virt::sys;
use xsan_control_guests::messages::LibvirtPool;

use crate::describe::child;
use crate::{Failure, escape};

static KNOWN: Mutex<Vec<LibvirtPool>> = Mutex::new(Vec::new());

/// The pools as [`update`] has last seen them.
pub fn known() -> Vec<LibvirtPool> {
    KNOWN.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Lists the pools again. Returns whether they have changed.
pub fn update(connection: &Connect) -> bool {
    // A host may lack libvirt's driver for storage.
    let Ok(mut pools) = list(connection) else { return false };
    pools.sort_by(|one, other| one.name.cmp(&other.name));
    std::mem::replace(&mut *KNOWN.lock().unwrap_or_else(PoisonError::into_inner), pools.clone()) != pools
}

/// The directory of the pool with this name. libvirt is asked only if the pool is not known.
pub fn directory_of(connection: &Connect, name: &str) -> Option<PathBuf> {
    match known().into_iter().find(|pool| pool.name == name) {
        Some(pool) => Some(pool.directory),
        None => directory(&StoragePool::lookup_by_name(connection, name).ok()?).ok()?,
    }
}

/// Lists all pools of type `dir`.
fn list(connection: &Connect) -> Result<Vec<LibvirtPool>, Failure> {
    let describe = |pool: &StoragePool| -> Result<LibvirtPool, Failure> {
        Ok(LibvirtPool {
            name: pool.get_name()?,
            directory: directory(pool)?.unwrap_or_default(),
            is_active: pool.is_active()?,
            has_autostart: pool.get_autostart()?,
        })
    };
    connection.list_all_storage_pools(sys::VIR_CONNECT_LIST_STORAGE_POOLS_DIR)?.iter().map(describe).collect()
}

/// The directory of a pool of type `dir`.
fn directory(pool: &StoragePool) -> Result<Option<PathBuf>, Failure> {
    let xml = pool.get_xml_desc(0)?;
    let document = Document::parse(&xml)?;
    let root = Some(document.root_element()).filter(|root| root.attribute("type") == Some("dir"));
    Ok(root.and_then(|root| child(child(root, "target")?, "path")?.text()).map(PathBuf::from))
}

/// Defines and starts a pool. A failure leaves no new pool behind. Returns whether nothing has changed.
pub fn define(connection: &Connect, name: &str, wanted: &Path) -> Result<bool, Failure> {
    let (pool, is_new) = match StoragePool::lookup_by_name(connection, name) {
        Ok(pool) if directory(&pool)?.as_deref() == Some(wanted) => (pool, false),
        Ok(_) => return Err(Failure::Other(format!("it has another pool {name}; choose another name"))),
        Err(error) if error.code() == ErrorNumber::NoStoragePool => {
            let (name, path) = (escape(name), escape(&wanted.to_string_lossy()));
            let xml =
                format!("<pool type='dir'><name>{name}</name><target><path>{path}</path></target></pool>");
            (StoragePool::define_xml(connection, &xml, 0)?, true)
        }
        Err(error) => return Err(error.into()),
    };
    let is_unchanged = !is_new && pool.is_active()? && pool.get_autostart()?;
    let started = pool.set_autostart(true).map_err(Failure::from).and_then(|_| start(connection, name));
    if started.is_err() && is_new {
        pool.undefine()?;
    }
    started.map(|()| is_unchanged)
}

pub fn start(connection: &Connect, name: &str) -> Result<(), Failure> {
    let pool = StoragePool::lookup_by_name(connection, name)?;
    if pool.is_active()? { pool.refresh(0) } else { pool.create(0) }?;
    Ok(())
}

pub fn remove(connection: &Connect, name: &str) -> Result<(), Failure> {
    let pool = StoragePool::lookup_by_name(connection, name)?;
    if pool.is_active()? {
        pool.destroy()?;
    }
    Ok(pool.undefine()?)
}
