//! Restores the volumes of a guest, and defines it in the libvirt of this host.
//!
//! Invariants
//! - It changes no complete volume and no guest that exists, and checks all names before its first change.
//! - The definition comes last. A repetition chooses the same names, and keeps the volumes that have their content.
//! - It shares a volume with another guest only if the saved guest did. A commit may change any other backing file.

use std::collections::{BTreeMap, BTreeSet};

use xsan_client::overlay::{Need, NoRoom, rebased, spells};
use xsan_client::{ControlClient, OpenVolume};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::proto::HoldMode;

use super::definition::{self, Target};
use super::virsh::{Virsh, libvirt_uri};
use super::{Content, Image, refusal};
use crate::backup::clock::Clock;
use crate::backup::compare::has_content;
use crate::backup::packing::sha256;
use crate::backup::point::{Point, marking};
use crate::backup::repository::Repository;
use crate::backup::restore::{
    RestoreOptions, RestorePlan, choose_policy, find_chain, restore_volume, while_reading,
};
use crate::backup::source;
use crate::error::backup::{BackupError, Damage};
use crate::error::{About, TransferError};
use crate::job::unblocked;
use crate::monitor::Monitor;
use crate::saved::{GUEST_MARK, PointInfo};
use crate::writer::{is_incomplete, when_closed};

#[derive(Clone, Debug)]
pub struct RestoredGuest {
    pub name: String,
    pub uuid: String,
    /// The node on its host.
    pub node: String,
    pub point: PointInfo,
    /// A backing file comes before its overlay.
    pub images: Vec<RestoredImage>,
}

#[derive(Clone, Debug)]
pub struct RestoredImage {
    pub volume: String,
    /// Its name in the repository.
    pub saved_as: String,
    /// Otherwise it existed with the content of the point.
    pub is_new: bool,
}

/// A volume with its points, and with its new first bytes if its backing file has another path now.
struct Step {
    image: RestoredImage,
    chain: Vec<Point>,
    head: Option<Vec<u8>>,
}

struct Restore<'a> {
    client: &'a ControlClient,
    monitor: &'a Monitor,
    repository: &'a Repository,
    options: &'a RestoreOptions,
    point: &'a Point,
    content: &'a Content,
    name: &'a str,
    uuid: String,
    /// It only makes the checks that read no volume.
    is_dry: bool,
}

/// Restores the guest `options.volume`, and does not start it. The client's first address must be this host's node.
///
/// With another `options.name`, it makes a copy that can run beside the original.
pub fn restore_guest<'a>(
    client: &'a ControlClient,
    monitor: &'a Monitor,
    options: RestoreOptions,
    libvirt_uri: &'a str,
) -> Boxed<'a, Result<RestoredGuest, TransferError>> {
    Box::pin(async move { Ok(run(client, monitor, options, libvirt_uri, false).await?.0) })
}

pub async fn plan_restore(
    client: &ControlClient,
    monitor: &Monitor,
    options: RestoreOptions,
) -> Result<RestorePlan, TransferError> {
    let (guest, definition) = run(client, monitor, options, &libvirt_uri(), true).await?;
    Ok(RestorePlan { point: guest.point, policy: None, continues: false, definition: Some(definition) })
}

/// Also returns the saved definition.
async fn run(
    client: &ControlClient,
    monitor: &Monitor,
    mut options: RestoreOptions,
    libvirt_uri: &str,
    is_dry: bool,
) -> Result<(RestoredGuest, String), TransferError> {
    let host = client.only_at(None);
    options.volume = format!("{GUEST_MARK}{}", source::guest(&options.volume).unwrap_or(&options.volume));
    client.require_level(FeatureLevel::GUESTS, "--guest").await?;
    let status = client.cluster_status().await?;
    let (clock, cluster) = (Clock::of(&status), status.cluster_id);
    let (own_monitor, wanted, own) = (monitor.clone(), options.clone(), cluster.clone());
    let (repository, point, content) = &unblocked(move || {
        let repository = Repository::open(&own_monitor, &wanted.place)?;
        let point =
            find_chain(&own_monitor, &repository, &wanted, &own)?.0.pop().expect("a chain has its point");
        let read = Content::read(&repository, &point);
        let content = if is_dry { read } else { marking(&own_monitor, &repository, &point, read) }?;
        Ok::<_, TransferError>((repository, point, content))
    })
    .await?;
    let name = options.name.as_deref().unwrap_or(&content.name);
    let uuid = match name == content.name {
        true => content.uuid.clone(),
        false => uuid_from(&format!("{cluster} {} {name}", point.name())),
    };
    let restore =
        Restore { client, monitor, repository, options: &options, point, content, name, uuid, is_dry };
    let work = Box::pin(restore.run(&host, libvirt_uri));
    let guest =
        if is_dry { work.await } else { while_reading(monitor, clock, repository, point, work).await };
    Ok((guest?, content.definition.clone()))
}

/// A UUID of version 8, which is free for such uses.
fn uuid_from(text: &str) -> String {
    let hash = sha256(text.as_bytes());
    format!("{}-{}-8{}-8{}-{}", &hash[..8], &hash[8..12], &hash[12..15], &hash[15..18], &hash[18..30])
}

fn split(volume: &str) -> (&str, &str) {
    volume.split_at(volume.find('/').map_or(0, |slash| slash + 1))
}

/// The name of a volume for another guest. Guests are given by name and UUID. `is_short`: the old name may go.
fn renamed(volume: &str, old: (&str, &str), new: (&str, &str), is_short: bool) -> String {
    let (pool, file) = split(volume);
    let plain = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' };
    let name = String::from_iter(new.0.chars().map(plain));
    match (file.strip_prefix(old.1), file.strip_prefix(old.0)) {
        // Hosts find the state of a TPM by this name.
        (Some(rest), _) if old.1 != new.1 => format!("{pool}{}{rest}", new.1),
        (_, Some(rest)) if is_short && old.0 != new.0 => format!("{pool}{name}{rest}"),
        _ => format!("{pool}{name}-{file}"),
    }
}

impl Restore<'_> {
    fn in_the_way(&self, what: String) -> TransferError {
        BackupError::InTheWay { guest: self.name.to_owned(), what }.into()
    }

    async fn run(&self, host: &ControlClient, uri: &str) -> Result<RestoredGuest, TransferError> {
        let (virsh, node) = (Virsh { uri, guest: self.name }, host.describe_host().await?);
        let own_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        if node.host_name != own_name.trim() {
            let problem = format!("node {} is on another host; ask the node of this one", node.node);
            return Err(refusal(Code::InvalidArgument, self.name, problem));
        } else if self.name.is_empty() || self.name.contains(|c: char| c == '/' || c.is_control()) {
            return Err(refusal(
                Code::InvalidArgument,
                self.name,
                "libvirt takes no such name; give another --name",
            ));
        }
        self.check_absent(&virsh).await?;
        let directories = self.directories(&virsh).await?;
        let path_of = |volume: &str| {
            let (pool, file) = volume.split_once('/')?;
            Some(format!("{}/{file}", directories.get(pool)?))
        };
        let steps = self.plan(&path_of).await?;
        let (name, uuid) = (self.name, self.uuid.as_str());
        let result = |images| RestoredGuest {
            name: name.to_owned(),
            uuid: uuid.to_owned(),
            node: node.node.clone(),
            point: PointInfo::of(self.point),
            images,
        };
        if self.is_dry {
            return Ok(result(Vec::new()));
        }
        for Step { image, chain, head } in steps.iter().filter(|step| step.image.is_new) {
            let volume = (image.volume.as_str(), head.clone());
            restore_volume(self.client, self.monitor, self.repository, chain, self.options, volume).await?;
        }
        let images = Vec::from_iter(steps.into_iter().map(|step| step.image));
        let volumes =
            &BTreeMap::from_iter(images.iter().map(|one| (one.saved_as.clone(), one.volume.clone())));
        let files =
            &BTreeMap::from_iter(volumes.values().filter_map(|one| Some((one.clone(), path_of(one)?))));
        let invalid = |_| self.repository.damaged(Damage::Point { point: self.point.name() });
        let mut sockets = BTreeMap::new();
        for volume in
            definition::with_sockets(self.content).map_err(invalid)?.into_iter().map(|saved| &volumes[saved])
        {
            sockets.insert(volume.clone(), host.open_vhost(volume).await.about("volume", volume)?);
        }
        let target = Target { name, uuid, volumes, files, sockets: &sockets, nbd_socket: &node.nbd_socket };
        let (xml, dropped) = definition::restored(self.content, &target).map_err(invalid)?;
        for disk in dropped {
            self.monitor
                .warn(format_args!("{name} has no disk {disk}, because it would be that of the original"));
        }
        for pool in directories.keys() {
            // libvirt refuses that while it uploads or clones a file.
            if let Err(cause) = virsh.run(&["pool-refresh", "--pool", pool]).await {
                self.monitor.warn(format_args!("{cause}; repeat that before you start the guest"));
            }
        }
        // The copy may have taken hours, and libvirt replaces a definition without a word.
        self.check_absent(&virsh).await?;
        virsh.define(&xml).await?;
        Ok(result(images))
    }

    /// Refuses a name or a UUID that a guest of any host has.
    async fn check_absent(&self, virsh: &Virsh<'_>) -> Result<(), TransferError> {
        for (field, value) in [("name", self.name), ("UUID", &self.uuid)] {
            if virsh.has(&format!("--{}", field.to_lowercase()), value).await? {
                return Err(self.in_the_way(format!("a guest with its {field} on this host")));
            }
        }
        for guest in self.client.list_guests().await?.guests {
            if guest.name == self.name || guest.status.is_some_and(|status| status.uuid == self.uuid) {
                return Err(
                    self.in_the_way(format!("its name or UUID at {}, as guest {},", guest.node, guest.name))
                );
            }
        }
        Ok(())
    }

    /// The directory of each pool that the guest needs.
    async fn directories(&self, virsh: &Virsh<'_>) -> Result<BTreeMap<&str, String>, TransferError> {
        let pools = self.content.images.iter().filter_map(|image| Some(image.volume.split_once('/')?.0));
        let mut directories = BTreeMap::new();
        for pool in BTreeSet::from_iter(pools) {
            let is_ours = !self.client.list_pool(pool, "").await?.parents.is_empty();
            let Some(directory) = virsh.directory_of(pool).await?.filter(|_| is_ours) else {
                let problem =
                    format!("this host has no active pool {pool}; make it with xsan-cli libvirt create-pool");
                return Err(refusal(Code::NotFound, self.name, problem));
            };
            directories.insert(pool, directory);
        }
        Ok(directories)
    }

    /// The images with their points. A backing file comes before its overlay.
    async fn chains(&self) -> Result<Vec<(&Image, Vec<Point>)>, TransferError> {
        let mut all = Vec::new();
        for image in &self.content.images {
            let (monitor, repository) = (self.monitor.clone(), self.repository.clone());
            let (volume, point) = (image.volume.clone(), Some(self.point.id.clone()));
            let wanted = RestoreOptions { volume, point, ..self.options.clone() };
            all.push((image, unblocked(move || find_chain(&monitor, &repository, &wanted, "")).await?.0));
        }
        let bases = BTreeMap::from_iter(
            all.iter().filter_map(|(image, chain)| Some((&image.volume, chain.last()?.backing.clone()?))),
        );
        let depth = |volume| {
            std::iter::successors(bases.get(volume), |base| bases.get(base)).take(bases.len()).count()
        };
        all.sort_by_key(|(image, _)| depth(&image.volume));
        Ok(all)
    }

    /// Chooses the name of each volume, and finds those that need no restore.
    async fn plan(
        &self,
        path_of: &(dyn Fn(&str) -> Option<String> + Sync),
    ) -> Result<Vec<Step>, TransferError> {
        let (old, new) = ((&*self.content.name, &*self.content.uuid), (self.name, &*self.uuid));
        let images = &self.content.images;
        let short_names =
            BTreeSet::from_iter(images.iter().map(|image| renamed(&image.volume, old, new, true)));
        let (mut steps, is_copy) = (Vec::<Step>::new(), old != new);
        for (image, chain) in self.chains().await? {
            let point = chain.last().expect("a chain has its point");
            let lacks = |need: Need| point.missing == Some(need.describe());
            if image.is_written && lacks(Need::DataFile) || is_copy && lacks(Need::Unfollowed) {
                let problem = format!(
                    "{} would use the present content of its other files; restore its volumes one by one, with --alone",
                    image.volume
                );
                return Err(refusal(Code::Unsupported, self.name, problem));
            }
            let base = steps.iter().find(|step| point.backing.as_ref() == Some(&step.image.saved_as));
            let head =
                base.map(|base| self.head_on(image, &base.image.volume, path_of)).transpose()?.flatten();
            let other = renamed(&image.volume, old, new, short_names.len() == images.len());
            let names = match image.is_shared && !image.is_written {
                true => vec![image.volume.clone(), other],
                false => vec![if is_copy { other } else { image.volume.clone() }],
            };
            let mut chosen = None;
            for volume in names.iter().filter(|name| steps.iter().all(|step| step.image.volume != **name)) {
                if let Some(is_new) = self.is_missing(volume, image, &chain, &head).await? {
                    chosen = Some(RestoredImage {
                        volume: volume.clone(),
                        saved_as: image.volume.clone(),
                        is_new,
                    });
                    break;
                }
            }
            let image =
                chosen.ok_or_else(|| self.in_the_way(format!("volume {}", names[names.len() - 1])))?;
            if image.is_new {
                choose_policy(self.client, point, self.options.properties.policy.as_ref()).await?;
            }
            steps.push(Step { image, chain, head });
        }
        Ok(steps)
    }

    /// The first bytes of an overlay on top of the volume `base`, unless the saved ones lead there.
    fn head_on(
        &self,
        image: &Image,
        base: &str,
        path_of: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Option<Vec<u8>>, TransferError> {
        let path = |old: &str| match split(base) {
            (pool, file) if !old.starts_with('/') && pool == split(&image.volume).0 => {
                if spells(&image.volume, old, base) { old.to_owned() } else { format!("./{file}") }
            }
            _ => path_of(base).unwrap_or_default(),
        };
        rebased(&image.head, path).map_err(|NoRoom| {
            let problem = format!(
                "the header of {} has no room for {base}; restore its volumes one by one",
                image.volume
            );
            refusal(Code::Unsupported, self.name, problem)
        })
    }

    /// Whether a volume must be restored, or else has its content already. `None`: its name is taken.
    async fn is_missing(
        &self,
        volume: &str,
        image: &Image,
        chain: &[Point],
        head: &Option<Vec<u8>>,
    ) -> Result<Option<bool>, TransferError> {
        let status = match self.client.get_volume(volume).await {
            Err(error) if error.code() == Code::VolumeNotFound => return Ok(Some(true)),
            found => found.about("volume", volume)?,
        };
        if is_incomplete(&status) {
            return Ok(Some(true));
        }
        let mut holds = status.holds.iter().filter_map(|one| one.hold.as_ref());
        let may_share = image.is_shared && (!image.is_written || volume == image.volume);
        if status.state == "standby"
            || holds.any(|hold| hold.mode() == HoldMode::Exclusive)
            || !(may_share || status.guests.is_empty() && status.nvme_hosts.is_empty())
        {
            return Ok(None);
        }
        // libvirt opens each file of a pool for a moment.
        if !may_share && !volume.contains('/') && !when_closed(self.client, volume).await?.attached.is_empty()
        {
            return Ok(None);
        }
        if self.is_dry {
            let other = if may_share && !image.is_written { "makes another one" } else { "is refused" };
            self.monitor.note(format_args!(
                "volume {volume} exists; unless it has the saved content, the restore {other}"
            ));
            return Ok(Some(false));
        }
        let disk = OpenVolume::open(self.client, volume).await?;
        let is_equal = has_content(&disk, self.repository, chain, head.clone()).await;
        disk.close().await;
        Ok(is_equal?.then_some(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_volumes_of_a_copy_get_its_name_or_its_uuid() {
        let names = ["p/web.qcow2", "p/1111.tpm", "p/base", "data"];
        let new = names.map(|volume| renamed(volume, ("web", "1111"), ("web 2", "2222"), true));
        assert_eq!(new, ["p/web-2.qcow2", "p/2222.tpm", "p/web-2-base", "web-2-data"]);
        assert_eq!(renamed("p/web.base", ("web", "1111"), ("web", "1111"), true), "p/web-web.base");
    }
}
