//! All fuzz targets. Each decoder of XSAN has one.

mod catalog;
pub(crate) mod cluster;
mod config;
mod connection;
mod disk;
mod mirrors;
mod nbd;
mod nvme;
mod policy;
mod records;
mod store;
mod trust;
mod wire;

use crate::target::Target;

/// All targets, in the order in which they run.
pub fn all() -> impl Iterator<Item = &'static Target> {
    [wire::TARGETS, connection::TARGETS, disk::TARGETS, cluster::TARGETS, records::TARGETS, nbd::TARGETS]
        .into_iter()
        .chain([
            config::TARGETS,
            mirrors::TARGETS,
            nvme::TARGETS,
            policy::TARGETS,
            store::TARGETS,
            trust::TARGETS,
        ])
        .flatten()
}

pub fn find(name: &str) -> Option<&'static Target> {
    all().find(|target| target.name == name)
}
