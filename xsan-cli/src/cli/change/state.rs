//! Reads the present state of the thing that a command names.

use serde::Serialize;
use serde_json::{Value, json};
use xsan_client::view::bucket::{BucketView, KeyView, WebhookView};
use xsan_client::view::device::DeviceView;
use xsan_client::view::file_system::{FileSnapshotView, FileSystemView};
use xsan_client::view::mirror::{MirrorView, PeerView, ScheduleView};
use xsan_client::view::nvme::{ConnectView, ExportView};
use xsan_client::view::policy::PolicyView;
use xsan_client::view::security::UserView;
use xsan_client::view::snapshot::SnapshotView;
use xsan_client::view::value;
use xsan_client::view::volume::InfoView;
use xsan_client::{ControlClient, ObjectClient};
use xsan_protocol::error::Code;
use xsan_protocol::objects::file_system_of;
use xsan_protocol::proto::{GuestDisk, TenantQuota, VolumeStatus};
use xsan_transfer::TransferError;
use xsan_transfer::backup::RepositoryError;

use super::{Change, Verb};
use crate::cli::snapshot;
use crate::failure::{Failure, Kind, NO_DISK};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thing {
    Volume,
    Snapshots,
    Policy,
    Bucket,
    Object,
    Key,
    Webhook,
    FileSystem,
    FileSnapshot,
    User,
    Quota,
    Schedule,
    /// Of backups.
    Points,
    /// Of NVMe.
    Host,
    Export,
    Peer,
    Mirror,
    Members,
    MirrorPoint,
    Pool,
    Guest,
    /// The buses of all disks of a guest.
    Buses,
    GuestSnapshot,
    Disk,
    Node,
    Device,
    Cluster,
    /// It has no state to read. The command handles a repetition itself.
    Other,
}

impl Thing {
    /// Its words in messages, and the ids of the arguments that name it. A command has some of these.
    const fn naming(self) -> (&'static str, &'static [&'static str]) {
        match self {
            Self::Volume => ("volume {}", &["argument", "option", "name"]),
            Self::Snapshots => ("snapshot {}", &["names", "name"]),
            Self::Policy => ("policy {}", &["argument", "option"]),
            Self::Bucket => ("bucket {}", &["name"]),
            Self::Object => ("object {}", &["path"]),
            Self::Key => ("key {}", &["name"]),
            Self::Webhook => ("webhook {}", &["name"]),
            Self::FileSystem => ("file system {}", &["name"]),
            Self::FileSnapshot => ("snapshot {}", &["name"]),
            Self::User => ("user {}", &["name"]),
            Self::Quota => ("quota {}", &["prefix"]),
            Self::Schedule => ("backup schedule {}", &["name"]),
            Self::Points => ("a backup of {}", &["source"]),
            Self::Host => ("NVMe host {}", &["name"]),
            Self::Export => ("the export of {} to {}", &["volume", "host"]),
            Self::Peer => ("peer {}", &["name"]),
            Self::Mirror => ("mirror {}", &["name"]),
            Self::Members => {
                ("that member of mirror {}", &["name", "volumes", "guests", "pools", "stores", "prefixes"])
            }
            Self::MirrorPoint => ("in mirror {}, point {}", &["name", "point"]),
            Self::Pool => ("libvirt pool {}", &["pool_name"]),
            Self::Guest | Self::Buses => ("guest {}", &["vm"]),
            Self::GuestSnapshot => ("for guest {}, snapshot {}", &["vm", "name"]),
            Self::Disk => ("in guest {}, disk {}", &["vm", "volume"]),
            Self::Node => ("node {}", &["id"]),
            Self::Device => ("device {} of node {}", &["path", "node"]),
            Self::Cluster | Self::Other => ("", &[]),
        }
    }

    pub const fn arguments(self) -> &'static [&'static str] {
        self.naming().1
    }

    pub fn describe(self, names: &[String]) -> String {
        names.iter().fold(self.naming().0.to_owned(), |text, name| text.replacen("{}", name, 1))
    }
}

pub struct State {
    /// The JSON of a repeated creation. `asked` compares the options with its fields.
    pub view: Value,
    /// All values that commands set, and none that changes by itself. `None`: the cluster hides some of them.
    pub settings: Option<String>,
}

impl State {
    fn new(view: impl Serialize, settings: impl std::fmt::Debug) -> Self {
        Self { view: value(view), settings: Some(format!("{settings:?}")) }
    }

    /// For a thing with secrets, or with a part on this host. Its command says whether it has changed.
    fn of_view(view: impl Serialize) -> Self {
        Self { view: value(view), settings: None }
    }

    fn hidden_if(self, is_hidden: bool) -> Self {
        Self { settings: self.settings.filter(|_| !is_hidden), ..self }
    }
}

impl Change<'_> {
    /// `None`: the thing does not exist.
    pub(super) async fn state(&self) -> Result<Option<State>, Failure> {
        let [name, second] = [0, 1].map(|index| self.names.get(index).map_or("", String::as_str));
        match Box::pin(self.read_storage(name, second)).await {
            Err(failure) if failure.kind() == Kind::Missing => Ok(None),
            state => state,
        }
    }

    /// A node lists a device under its stable name, which its refusal shows.
    pub(super) async fn take_listed_path(&mut self, failure: &Failure) -> Result<(), Failure> {
        if let (Thing::Device, [path, node]) = (self.thing, &mut self.names[..]) {
            let (node, message) = (self.client.get_node(node).await?, failure.to_string());
            let listed =
                DeviceView::of(&node).filter_map(|view| value(view)["device"].as_str().map(str::to_owned));
            if let Some(listed) = listed.filter(|one| message.contains(one)).max_by_key(String::len) {
                *path = listed;
            }
        }
        Ok(())
    }

    /// Whether a deletion has failed because its own thing is missing.
    pub(super) async fn is_absent(&self, failure: &Failure) -> bool {
        let is_snapshot = self.names.first().is_some_and(|name| name.contains('@'));
        match self.thing {
            _ if failure.kind() != Kind::Missing => false,
            // The name is that of another kind of thing, which may exist.
            Thing::Volume | Thing::FileSystem if is_snapshot => false,
            Thing::Snapshots if !is_snapshot => false,
            Thing::Object => true,
            Thing::Points => matches!(
                failure,
                Failure::Transfer(TransferError::Repository { source: RepositoryError::NoPoint { .. }, .. })
            ),
            Thing::MirrorPoint => failure.code() == Code::MirrorRefused,
            Thing::Device => failure.code() == Code::DeviceNotFound,
            Thing::Disk => failure.to_string().contains(NO_DISK),
            // The refusal has kept all other members that the command names.
            Thing::Members => {
                self.names.len() + usize::from(self.has("all")) == 2
                    && matches!(self.state().await, Ok(Some(_)))
            }
            Thing::Other => false,
            _ => matches!(self.state().await, Ok(None)),
        }
    }

    async fn read_storage(&self, name: &str, second: &str) -> Result<Option<State>, Failure> {
        let client = self.client;
        Ok(match self.thing {
            Thing::Volume => {
                let (status, map) = (client.get_volume(name).await?, client.get_map_of_nodes().await?);
                let mut settings = vec![volume_settings(&status)];
                if self.has("related") {
                    let lineage = |one: &VolumeStatus| one.volume.as_ref().map(|volume| volume.lineage);
                    let all = client.list_volumes().await?;
                    settings.extend(
                        all.iter().filter(|one| lineage(one) == lineage(&status)).map(volume_settings),
                    );
                }
                Some(State::new(InfoView::of(&status, &map), settings))
            }
            // Only the command knows the volumes that it selects.
            Thing::Snapshots if !name.contains('@') => None,
            Thing::Snapshots => snapshots(client, &self.names).await?.map(|views| State::new(views, ())),
            Thing::Policy => {
                let all = client.list_policies().await?;
                let found = all.iter().find(|one| one.policy.as_ref().is_some_and(|own| own.name == name));
                found.map(|status| State::new(PolicyView::of(status), &status.policy))
            }
            Thing::Bucket => {
                let view = BucketView::of(&client.get_bucket(name).await?);
                let (mut rules, mut is_hidden) = (None, false);
                // A new policy must not wait for the service of the store.
                if self.verb == Verb::Set && !self.arguments.contains_id("policy") {
                    let usage = ObjectClient::new(client).bucket(name).usage().await?;
                    // A node of release 0.4.0 has no checksum.
                    is_hidden =
                        usage.access_checksum.is_none() && (self.has("private") || self.has("public_read"));
                    rules = Some((
                        usage.quota_bytes,
                        usage.versioning,
                        usage.access_checksum,
                        usage.has_access_policy,
                    ));
                }
                Some(State::new(&view, (&view.policy, rules)).hidden_if(is_hidden))
            }
            Thing::FileSystem => {
                let store = client.get_file_system(name).await?;
                Some(State::new(FileSystemView::of(&store), &store.policy))
            }
            Thing::FileSnapshot => {
                let all = client.name_file_snapshots(Some(file_system_of(name))).await?;
                all.iter().find(|one| one.name == name).map(|one| State::new(FileSnapshotView::of(one), ()))
            }
            Thing::Schedule => {
                let reply = client.list_backup_schedules().await?;
                let found = reply.schedules.iter().find(|one| one.name() == name);
                found.map(|one| State::of_view(ScheduleView::of(one, reply.unix_ms)))
            }
            Thing::Mirror | Thing::Members => {
                let status = client.get_mirror(name).await?;
                let members = Vec::from_iter(status.members.iter().map(|one| (&one.name, one.has_left)));
                let selection = (&status.pools, &status.guests, &status.patterns, &status.exceptions);
                Some(State::new(MirrorView::of(&status), (status.settings, members, selection)))
            }
            _ => return self.read_access(name, second).await,
        })
    }

    async fn read_access(&self, name: &str, second: &str) -> Result<Option<State>, Failure> {
        let client = self.client;
        Ok(match self.thing {
            Thing::User => {
                let reply = client.list_users().await?;
                let found = reply.users.iter().find(|user| user.name == name);
                found.map(|user| State::new(UserView::of(user, &reply.authority), ()))
            }
            Thing::Key => {
                let all = client.list_keys().await?;
                all.iter().find(|key| key.name == name).map(|key| State::new(KeyView::of(key), ()))
            }
            Thing::Quota => {
                let mut all =
                    client.list_tenant_quotas().await?.into_iter().filter_map(|status| status.quota);
                let found = all.find(|quota| quota.prefix == name);
                found.map(|quota| State::new((), TenantQuota { is_full: false, ..quota }))
            }
            Thing::Webhook => {
                let all = client.list_webhooks().await?;
                all.iter().find(|one| one.name == name).map(|one| State::of_view(WebhookView::of(one)))
            }
            Thing::Host => {
                let status = client.get_nvme_host(name, false).await?;
                let view = ConnectView::of(&status);
                let settings = (view.host.nqn, view.host.networks, view.secret, view.controller_secret);
                Some(State::new(&view, settings))
            }
            Thing::Export => {
                let all = client.list_nvme_hosts().await?;
                let found =
                    all.iter().flat_map(ExportView::all).find(|one| (one.volume, one.host) == (name, second));
                found.map(|view| State::new(&view, (view.uuid, view.read_only)))
            }
            Thing::Peer => {
                let all = client.list_peers().await?;
                let found = all.iter().map(PeerView::of).find(|view| view.name == name);
                found.map(|view| State::new(&view, view.policy))
            }
            _ => return self.read_hosts(name, second).await,
        })
    }

    async fn read_hosts(&self, name: &str, second: &str) -> Result<Option<State>, Failure> {
        let client = self.client;
        Ok(match self.thing {
            Thing::Cluster => Some(State::new((), client.cluster_status().await?.settings)),
            Thing::Node => {
                let node = client.get_node(name).await?;
                Some(State::new((), (node.maintenance, node.leaving, node.lost, node.voting)))
            }
            // The command may name its device by another path than the node.
            Thing::Device if self.verb == Verb::Release => {
                let node = client.get_node(second).await?;
                let stores = Vec::from_iter(node.stores.iter().map(|store| (&store.device, store.leaving)));
                Some(State::new((), (stores, DeviceView::of(&node).count())))
            }
            Thing::Device => {
                let node = client.get_node(second).await?;
                let is_leaving = node.stores.iter().any(|store| store.device == name && store.leaving);
                let found = DeviceView::of(&node).map(value).find(|view| view["device"] == name);
                // `device add` cancels a removal.
                found.filter(|_| !is_leaving).map(|view| State::new(view, ()))
            }
            Thing::Pool => {
                let pool = client.list_pool(name, "").await?;
                let percent = pool.overcommit_percent.unwrap_or(100);
                let view = pool
                    .parents
                    .first()
                    .map(|one| json!({ "volume": one.name, "overcommit_percent": percent }));
                view.map(State::of_view)
            }
            Thing::Guest => {
                let status = client.get_guest(name).await?.status.unwrap_or_default();
                Some(State::new((), (status.is_protected, status.priority, status.apart_from)))
            }
            Thing::Buses => {
                let buses = disks(client, name).await?.into_iter().map(|disk| (disk.target, disk.bus));
                Some(State::new((), Vec::from_iter(buses)))
            }
            Thing::Disk => disks(client, name).await?.iter().find(|disk| disk.volume == second).map(|disk| {
                State::new(
                    json!({ "vm": name, "volume": second, "target": disk.target, "bus": disk.bus }),
                    (),
                )
            }),
            Thing::GuestSnapshot => {
                let volumes = disks(client, name).await?.into_iter().map(|disk| disk.volume);
                // No reply says which disks are read-only. Any other such disk counts as a difference.
                let writable =
                    volumes.filter(|one| !(one.is_empty() || one.contains('@') || one.ends_with(".iso")));
                let names = Vec::from_iter(writable.map(|volume| format!("{volume}@{second}")));
                let views = snapshots(client, &names).await?;
                views.map(|views| State::new(json!({ "vm": name, "snapshots": views }), ()))
            }
            _ => None,
        })
    }
}

fn volume_settings(status: &VolumeStatus) -> String {
    let own = status.volume.clone().unwrap_or_default();
    let policy = (&own.policy, status.policy_is_label, &status.own_values, own.compression, own.priority);
    let values = (own.size_bytes, own.durability, own.limits, own.access);
    format!("{:?}", (policy, values, (own.pool, own.cloned_from, own.is_leaving, &status.moving_to)))
}

async fn disks(client: &ControlClient, vm: &str) -> Result<Vec<GuestDisk>, Failure> {
    let guests = client.list_guests().await?.guests.into_iter();
    let named = guests.filter(|one| one.name == vm || one.status.as_ref().is_some_and(|own| own.uuid == vm));
    Ok(named.flat_map(|guest| guest.disks).collect())
}

/// The views of snapshots that belong to one point in time. Fails if only some of them exist.
async fn snapshots(client: &ControlClient, names: &[String]) -> Result<Option<Value>, Failure> {
    let (mut views, mut differences) = (Vec::new(), Vec::new());
    for name in names {
        match snapshot::find(client, name).await? {
            Some(status) => views.push(value(SnapshotView::of(&status))),
            None => differences.push(format!("{name} is missing")),
        }
    }
    let is_later = |view: &&Value| view["created_unix_ms"] != views[0]["created_unix_ms"];
    let names = views.iter().filter(is_later).filter_map(|view| view["name"].as_str());
    differences.extend(names.map(|name| format!("{name} is from another point in time")));
    match views.first().and_then(|view| view["name"].as_str()) {
        None => Ok(None),
        Some(_) if differences.is_empty() => Ok(Some(views.into())),
        Some(name) => Err(Failure::Differs { object: format!("snapshot {name}"), differences }),
    }
}
