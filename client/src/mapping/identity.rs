//! Finds this machine among the NVMe hosts of the cluster.
//!
//! An NQN alone does not do. Machines from one image share it, nvme-cli makes a new one at its installation,
//! and a container does not see the file that has it.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use xsan_protocol::checksum::crc64;
use xsan_protocol::nvme::{UUID_BYTES, nqn_of, uuid_from, uuid_text};
use xsan_protocol::proto::{NvmeHost, NvmeHostStatus};

use super::{CONTROLLERS, DEVICE_CHECKED, Initiator, MapError, entries, line, source_towards, unusable};
use crate::{ClientError, ControlClient};

/// The cluster shows the paths of a host for some seconds after its reset.
const SILENCE_CHECKS: u32 = 20;

fn uuid_of(text: &str) -> [u8; UUID_BYTES] {
    let halves =
        ["xsan-1", "xsan-2"].map(|salt| crc64(format!("{text}{salt}{text}").as_bytes()).to_le_bytes());
    uuid_from(<[u8; UUID_BYTES]>::try_from(halves.as_flattened()).expect("two halves make a UUID"))
}

pub(super) fn record(status: &NvmeHostStatus) -> &NvmeHost {
    static NONE: LazyLock<NvmeHost> = LazyLock::new(NvmeHost::default);
    status.host.as_ref().unwrap_or(&NONE)
}

/// The controllers that the kernel has for a host.
pub(super) fn controllers(status: &NvmeHostStatus) -> Vec<PathBuf> {
    let has = |one: &PathBuf, file, value: &str| line(one.join(file)).is_some_and(|found| found == value);
    let is_its =
        |one: &PathBuf| has(one, "subsysnqn", &status.subsystem) && has(one, "hostnqn", &record(status).nqn);
    entries(CONTROLLERS).filter(is_its).collect()
}

pub(super) fn is_live(controller: &Path) -> bool {
    line(controller.join("state")).is_some_and(|state| state == "live")
}

/// Whether a host is connected from this machine, or was so at its last start.
fn is_here(status: &NvmeHostStatus) -> bool {
    let mut addresses = record(status).paths.iter().filter_map(|path| path.address.parse().ok());
    !controllers(status).is_empty() || addresses.any(|address| source_towards(address) == Some(address))
}

impl Initiator {
    /// Takes the identity of nvme-cli if the host has one. Otherwise it follows from `name`, or from the host's name.
    pub fn of_this_host(name: Option<&str>) -> Self {
        Self {
            is_named: name.is_some(),
            name: name.map(str::to_owned).or_else(|| line("/proc/sys/kernel/hostname")).unwrap_or_default(),
            own_nqn: line("/etc/nvme/hostnqn"),
        }
    }

    fn derived_nqn(&self) -> String {
        nqn_of(&uuid_of(&self.name))
    }

    pub(super) fn nqn_for_new_host(&self) -> String {
        self.own_nqn.clone().unwrap_or_else(|| self.derived_nqn())
    }

    /// The kernel allows one id for each NQN.
    pub(super) fn id_for(&self, nqn: &str) -> String {
        let in_use = entries(CONTROLLERS).find(|one| line(one.join("hostnqn")).as_deref() == Some(nqn));
        in_use
            .and_then(|controller| line(controller.join("hostid")))
            .or_else(|| line("/etc/nvme/hostid").filter(|_| self.own_nqn.as_deref() == Some(nqn)))
            .or_else(|| Some(nqn.split_once(":uuid:")?.1.to_owned()))
            .unwrap_or_else(|| uuid_text(&uuid_of(nqn)))
    }

    /// The host with its name, if anything shows that it is this machine. Otherwise the one with its NQN.
    fn choose<'a>(&self, hosts: &'a [NvmeHostStatus]) -> Option<&'a NvmeHostStatus> {
        let (nqn, derived) = (self.nqn_for_new_host(), self.derived_nqn());
        let is_this = |one: &&NvmeHostStatus| [&nqn, &derived].contains(&&record(one).nqn) || is_here(one);
        let named = hosts.iter().find(|one| record(one).name == self.name);
        named.filter(is_this).or_else(|| hosts.iter().find(|one| record(one).nqn == nqn))
    }

    /// This host in the cluster, with its exports.
    pub async fn find(&self, client: &ControlClient) -> Result<Option<NvmeHostStatus>, ClientError> {
        Ok(self.choose(&client.list_nvme_hosts().await?).cloned())
    }

    /// Like `find`. Fails if this machine has the volume as another host: one device would have two active paths.
    pub(super) async fn find_for(
        &self,
        client: &ControlClient,
        volume: &str,
    ) -> Result<Option<NvmeHostStatus>, MapError> {
        let hosts = client.list_nvme_hosts().await?;
        let is_other = |one: &&NvmeHostStatus| {
            record(one).name != self.name
                && one.exports.iter().any(|export| export.volume == volume)
                && !controllers(one).is_empty()
        };
        match hosts.iter().find(is_other) {
            Some(other) => Err(unusable(
                format!("this machine has it already, under the name {}", record(other).name),
                "give that name with --host",
            )),
            None => Ok(self.choose(&hosts).cloned()),
        }
    }

    /// The host through which this machine has a volume. Fails if that host may be another machine.
    pub(super) async fn find_with(
        &self,
        client: &ControlClient,
        volume: &str,
    ) -> Result<Option<NvmeHostStatus>, MapError> {
        let hosts = client.list_nvme_hosts().await?;
        let has_it = |one: &&NvmeHostStatus| one.exports.iter().any(|export| export.volume == volume);
        let (chosen, mut with_it) = (self.choose(&hosts), hosts.iter().filter(has_it));
        let connected = with_it.clone().find(|one| !self.is_named && !controllers(one).is_empty());
        let Some(found) = chosen.filter(has_it).or(connected) else {
            return match with_it.find(|one| record(one).name == self.name) {
                Some(other) => Err(unusable(
                    format!(
                        "it is exported to NVMe host {}, whose NQN {} is not this machine's",
                        self.name,
                        record(other).nqn
                    ),
                    "run the command on that host; if that host is gone, use xsan-cli nvme unexport",
                )),
                None => Ok(chosen.cloned()),
            };
        };
        if !is_here(found) && !record(found).paths.is_empty() {
            self.check_name(found)?;
        }
        check_no_twin(client, found.clone()).await.map(Some)
    }

    /// A tenant can add a host with any NQN, and knows the secret of that host. A twin has the NQN of its original.
    pub(super) fn check_name(&self, found: &NvmeHostStatus) -> Result<(), MapError> {
        let name = &record(found).name;
        if *name == self.name {
            return Ok(());
        }
        Err(unusable(
            format!("the cluster has the NQN of this host, {}, under the name {name}", self.name),
            "a machine from an image needs its own /etc/nvme/hostnqn; if that NVMe host is this machine and you trust those who manage it, confirm its name with --host",
        ))
    }
}

/// Fails if the host is connected, but not by this kernel. Returns its present status.
pub(super) async fn check_no_twin(
    client: &ControlClient,
    mut status: NvmeHostStatus,
) -> Result<NvmeHostStatus, MapError> {
    for _ in 0..SILENCE_CHECKS {
        if status.active.is_empty() || controllers(&status).iter().any(|one| is_live(one)) {
            return Ok(status);
        }
        tokio::time::sleep(25 * DEVICE_CHECKED).await;
        status = client.get_nvme_host(&record(&status).name, true).await?;
    }
    let host = record(&status);
    let at = host.paths.last().map(|path| format!(" at {}", path.address)).unwrap_or_default();
    Err(unusable(
        format!("another machine{at} is connected as NVMe host {}", host.name),
        "a machine from an image needs its own host name, /etc/nvme/hostnqn and /etc/nvme/hostid",
    ))
}
