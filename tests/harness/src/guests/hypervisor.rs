//! A host for guests, set up as the manual says: a node, `xsan-pool` and libvirtd with the pool `xsan-pool`.

use anyhow::Result;

use crate::cluster::Cluster;
use crate::guests::libvirt::Libvirt;
use crate::guests::pool::Host;

/// The way from a guest to its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bus {
    Nbd,
    VhostUser,
    PoolFile,
}

impl Bus {
    pub const ALL: [Self; 3] = [Self::Nbd, Self::VhostUser, Self::PoolFile];

    /// The name in `xsan-cli vm`. [`Hypervisor::add_disk`] gives it to the volume or file, too.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Nbd => "nbd",
            Self::VhostUser => "vhost-user",
            Self::PoolFile => "file",
        }
    }

    /// The name of the volume that [`Hypervisor::add_disk`] creates.
    pub const fn volume(self) -> &'static str {
        match self {
            Self::PoolFile => "xsan-pool/file",
            bus => bus.name(),
        }
    }
}

/// The programs beside one node.
#[derive(Debug)]
pub struct Hypervisor {
    // Fields are dropped in order: guests end before their files.
    pub libvirt: Libvirt,
    pub pool: Host,
}

fn replica_count(cluster: &Cluster) -> usize {
    cluster.nodes().len().min(3)
}

impl Hypervisor {
    /// Sets up the host of node 0.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        cluster.create_volume("vm-storage-001", "100GiB", replica_count(cluster))?;
        let pool = Host::start(cluster, 0)?;
        let first = Self { libvirt: Libvirt::start(cluster.directory(), 0, &[])?, pool };
        first.create_pool(cluster, 0)?;
        Ok(first)
    }

    /// Sets up the host of another node. Its guests find their own sockets and files at the paths of this host.
    pub fn start_other(&self, cluster: &Cluster, index: usize) -> Result<Self> {
        let pool = Host::start(cluster, index)?;
        let sockets = (cluster.node(index).data_dir.as_path(), cluster.node(0).data_dir.as_path());
        let files = (pool.directory.as_path(), self.pool.directory.as_path());
        let libvirt = Libvirt::start(cluster.directory(), index, &[sockets, files])?;
        self.create_pool(cluster, index)?;
        Ok(Self { libvirt, pool })
    }

    fn create_pool(&self, cluster: &Cluster, index: usize) -> Result<()> {
        let create =
            ["libvirt", "create-pool", "--pool-name", "xsan-pool", "--volume-name", "vm-storage-001"];
        let directory = self.pool.directory.display().to_string();
        cluster.cli_at(index, &[&create[..], &["--directory", &directory]].concat()).map(drop)
    }

    /// Gives a guest on the host of node 0 a new disk, with a name such as `vda`. Only vhost-user needs it shut off.
    pub fn add_disk(&self, cluster: &Cluster, guest: &str, bus: Bus, target: &str, size: &str) -> Result<()> {
        let name = bus.name();
        if bus != Bus::PoolFile {
            cluster.create_volume(name, size, replica_count(cluster))?;
            return cluster
                .cli_at(0, &["vm", "attach", guest, name, "--bus", name, "--target", target])
                .map(drop);
        }
        self.libvirt.virsh(&["vol-create-as", "xsan-pool", name, size])?;
        self.attach_file(guest, name, "raw", target)
    }

    /// Makes a file of the pool a disk of a guest, also while it runs.
    pub fn attach_file(&self, guest: &str, file: &str, format: &str, target: &str) -> Result<()> {
        let path = self.libvirt.virsh(&["vol-path", file, "--pool", "xsan-pool"])?;
        let options = ["--persistent", "--subdriver", format, "--cache", "none", "--io", "native"];
        self.libvirt.virsh(&[&["attach-disk", guest, &path, target], &options[..]].concat()).map(drop)
    }
}
