//! Hosts for virtual machines, and guests: real ones of libvirt, and one that the harness plays.

pub mod ext4;
pub mod host;
pub mod hypervisor;
pub mod libvirt;
pub mod pool;
pub mod qemu;
pub mod vhost;
