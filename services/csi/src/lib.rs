//! xsan-csi: the driver for the Container Storage Interface (CSI), by which Kubernetes uses volumes and file systems.
//!
//! A volume is a file of a libvirt pool, which xsan-pool serves, with a loop device on it.
//! xsan-mount serves a file system.
//! Open files break when one of these processes ends. So they run in a pod of their own, and the driver holds nothing:
//! its state is in the cluster, in the kernel, and in one link for each device.
//!
//! - `program`: the command line and the sockets
//! - `identity`, `controller`, `node`: the services of CSI
//! - `mounts`: the process that owns all xsan-mount of a host
//! - `ids`, `request`: names and arguments of the calls
//! - `calls`, `error`: one call at a time for each volume, and its result
//! - `kernel`: mounts and other system calls

mod calls;
mod controller;
mod error;
mod exports;
mod identity;
mod ids;
mod kernel;
mod mounts;
mod node;
mod program;
mod request;

pub use program::{Args, main};

/// The messages, clients and servers that `proto/` describes.
#[expect(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    reason = "tonic writes this code"
)]
pub mod proto {
    tonic::include_proto!("csi.v1");

    pub mod registration {
        tonic::include_proto!("pluginregistration");
    }

    pub mod mounts {
        tonic::include_proto!("xsan.csi.v1");
    }
}
