//! Confines tenants to the names with their prefix, in requests and in replies.
//!
//! The table of calls lists plain names. A message that it calls `checked` or `filtered` has a line here.
//!
//! Invariant: a foreign name is refused in the same way whether it exists or not.

use xsan_control_core::state::ClusterState;
use xsan_protocol::health::Check;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::proto::change_in_task_request::Change;
use xsan_protocol::proto::{self, ObjectStoreStatus, StoreKind, TaskKind};
use xsan_trust::Caller;

/// The findings about the whole cluster that a tenant can notice.
const SHARED_CHECKS: [Check; 5] = [
    Check::NoLeader,
    Check::GroupsUnavailable,
    Check::ColdUnavailable,
    Check::GroupsDegraded,
    Check::StoreFull,
];

/// The error is the action that the tenant may not take.
pub type Checked = Result<(), String>;

/// A tenant, and the state in which its ids are looked up.
pub struct Tenant<'a> {
    caller: &'a Caller,
    state: &'a ClusterState,
    /// The first object that a check has accepted.
    pub object: Option<String>,
}

impl<'a> Tenant<'a> {
    pub const fn new(caller: &'a Caller, state: &'a ClusterState) -> Self {
        Self { caller, state, object: None }
    }

    pub fn owns(&self, name: &str) -> bool {
        self.caller.rights.covers(name)
    }

    fn uses(&mut self, noun: &str, name: &str) -> Checked {
        if !self.owns(name) {
            return Err(format!("use {noun} {name}"));
        }
        self.object.get_or_insert_with(|| format!("{noun} {name}"));
        Ok(())
    }

    /// An empty name stands for all objects, or for a default.
    fn may_name(&mut self, noun: &str, name: &str) -> Checked {
        if name.is_empty() { Ok(()) } else { self.uses(noun, name) }
    }

    pub fn host(&mut self, name: &str) -> Checked {
        self.uses("NVMe host", name)
    }

    pub fn file_system(&mut self, name: &str) -> Checked {
        self.uses("file system", name)
    }

    /// A volume or a snapshot.
    pub fn volume(&mut self, name: &str) -> Checked {
        self.uses(if name.contains('@') { "snapshot" } else { "volume" }, name)
    }

    /// The handler reports a task that has ended. Numbers are map versions, so a higher one may still begin.
    fn uses_task(&mut self, number: u64) -> Checked {
        let task = self.state.tasks().get(number);
        match task.and_then(|task| self.state.map().volumes.get(&VolumeId(task.volume))) {
            Some(volume) if self.owns(&volume.name) => self.volume(&volume.name),
            None if task.is_none() && number <= self.state.version().0 => Ok(()),
            _ => Err(format!("use task {number}")),
        }
    }

    /// `object` is a noun and a name, as in events.
    fn owns_object(&self, object: &str) -> bool {
        if let Some(prefix) = object.strip_prefix("quota ") {
            return self.owns(prefix) || self.caller.rights.prefix.starts_with(prefix);
        }
        ["volume ", "bucket ", "file system ", "NVMe host "]
            .iter()
            .any(|noun| object.strip_prefix(noun).is_some_and(|name| self.owns(name)))
    }

    /// Also leaves the buckets of others out of its count.
    fn sees_store(&self, store: &mut ObjectStoreStatus) -> bool {
        let own = self.state.catalog().buckets_in(store.id()).filter(|bucket| self.owns(&bucket.name));
        store.bucket_count = own.count() as u32;
        self.owns(&store.name) || store.kind() == StoreKind::Objects && store.bucket_count > 0
    }

    /// Also gives it the general texts of its check, because its own ones may name the objects of others.
    fn sees_finding(&self, finding: &mut proto::Finding) -> bool {
        let Some(check) = Check::ALL.iter().find(|check| check.code() == finding.code) else { return false };
        (finding.message, finding.remedy) = (check.what().to_owned(), check.remedy().to_owned());
        if SHARED_CHECKS.contains(check) {
            "cluster".clone_into(&mut finding.object);
            "tell an operator if it stays".clone_into(&mut finding.remedy);
            return true;
        }
        let (catalog, object) = (self.state.catalog(), finding.object.as_str());
        // The object of a hidden volume is that of its store, with a word in brackets.
        let store = catalog.stores.iter().find(|store| object.split(" (").next() == Some(&store.describe()));
        self.owns_object(object)
            || store.is_some_and(|store| catalog.buckets_in(store.id).any(|bucket| self.owns(&bucket.name)))
    }

    fn has_key(&self, key: &proto::AccessKey) -> bool {
        self.caller.user.as_ref() == Some(&key.user)
    }
}

/// The paths of disks have their serial numbers.
fn hide_devices(node: &mut proto::Node) {
    node.data.iter_mut().flat_map(|data| &mut data.stores).for_each(|store| store.device.clear());
}

/// A request of the API.
pub trait Request {
    fn check(&self, tenant: &mut Tenant) -> Checked;

    /// Whether the check looks something up, and so needs the newest state.
    const HAS_IDS: bool;
}

/// A reply of the API.
pub trait Reply {
    /// Removes the objects of others.
    fn filter(&mut self, tenant: &Tenant);
}

macro_rules! requests {
    (has_ids: $has_ids:literal; $( $($message:ident)+ => |$request:pat_param, $tenant:pat_param| $check:expr; )+) => {$(
        requests!(@each $has_ids, |$request, $tenant| $check, $($message)+);
    )+};
    (@each $has_ids:literal, |$request:pat_param, $tenant:pat_param| $check:expr, $($message:ident)+) => {$(
        impl Request for proto::$message {
            fn check(&self, $tenant: &mut Tenant) -> Checked {
                let $request = self;
                $check
            }

            const HAS_IDS: bool = $has_ids;
        }
    )+};
}

requests! {
    has_ids: false;
    // The loss of an object store concerns the buckets of others too.
    AcceptLossRequest => |r, tenant| match r.kind.map(StoreKind::try_from) {
        None => tenant.volume(&r.name),
        Some(Ok(StoreKind::Files)) => tenant.file_system(&r.name),
        Some(_) => Err("accept the loss of an object store".to_owned()),
    };
    CheckSnapshotsRequest => |r, tenant| r.names.iter().chain(&r.of_file_systems).try_for_each(|name| tenant.volume(name));
    CreateSnapshotsRequest => |r, tenant| r.names.iter().try_for_each(|name| tenant.volume(name));
    ListSnapshotsRequest => |r, tenant| tenant.may_name("volume", &r.volume);
    BeginTaskRequest => |r, tenant| {
        r.create.as_ref().map_or(Ok(()), |create| tenant.volume(&create.name))?;
        std::iter::once(&r.volume).chain(&r.snapshots).try_for_each(|name| tenant.may_name("volume", name))
    };
    CreateBucketRequest => |r, tenant| tenant.uses("bucket", &r.name).and(tenant.may_name("object store", &r.store));
    MeasureStoreRequest => |r, tenant| tenant.uses(if r.kind() == StoreKind::Files { "file system" } else { "bucket" }, &r.name);
    ListBucketsRequest => |r, tenant| tenant.may_name("bucket", &r.name);
    FlushSnapshotRequest
        => |r, tenant| if r.is_of_file_system { tenant.file_system(&r.name) } else { tenant.volume(&r.name) };
    ListFileSnapshotsRequest => |r, tenant| tenant.may_name("file system", &r.file_system);
    CreateKeyRequest => |r, tenant| {
        // A key ends with its user. A network is none.
        tenant.caller.user.as_ref().ok_or("create keys without credentials")?;
        tenant.uses("key", &r.name)?;
        r.buckets.iter().try_for_each(|pattern| tenant.uses("buckets", pattern))
    };
}

requests! {
    has_ids: true;
    ReportTaskRequest EndTaskRequest => |r, tenant| tenant.uses_task(r.task);
    ChangeInTaskRequest => |r, tenant| {
        tenant.uses_task(r.task)?;
        match &r.change {
            Some(Change::Resize(resize)) => tenant.volume(&resize.name),
            Some(Change::RollBack(back)) => tenant.volume(&back.snapshot),
            Some(Change::Snapshots(snapshots)) => snapshots.check(tenant),
            None => Ok(()),
        }
    };
    CancelTaskRequest => |r, tenant| match TaskKind::parse(&r.id) {
        Some((TaskKind::Import | TaskKind::Restore | TaskKind::Export, number)) => tenant.uses_task(number),
        _ => Err(format!("cancel task {}", r.id)),
    };
    DeleteFileSystemRequest => |r, tenant| match tenant.state.catalog().store(r.store) {
        Some(store) if tenant.owns(&store.name) => tenant.file_system(&store.name),
        _ => Err(format!("use the file system with the id {}", r.store)),
    };
    DeleteKeyRequest => |r, tenant| {
        tenant.uses("key", &r.name)?;
        match tenant.state.catalog().keys.iter().find(|key| key.name == r.name) {
            Some(key) if !tenant.has_key(key) => Err(format!("delete key {}, which another user has created", r.name)),
            _ => Ok(()),
        }
    };
}

macro_rules! replies {
    ($( $($message:ident)+ => |$reply:pat_param, $tenant:pat_param| $filter:expr; )+) => {$(
        replies!(@each |$reply, $tenant| $filter, $($message)+);
    )+};
    (@each |$reply:pat_param, $tenant:pat_param| $filter:expr, $($message:ident)+) => {$(
        impl Reply for proto::$message {
            fn filter(&mut self, $tenant: &Tenant) {
                let $reply = self;
                $filter
            }
        }
    )+};
}

replies! {
    ClusterStatusReply => |r, tenant| {
        r.findings.retain_mut(|finding| tenant.sees_finding(finding));
        r.findings.dedup();
        r.volume_count = tenant.state.map().volumes.values().filter(|one| tenant.owns(&one.name) && !one.name.contains('@') && !tenant.state.properties().is_retired(one.id)).count() as u32;
        r.object_stores.retain_mut(|store| tenant.sees_store(store));
        r.file_systems.retain_mut(|store| tenant.sees_store(store));
        r.security.iter_mut().for_each(|security| security.networks.clear());
        for node in &mut r.nodes {
            node.node.iter_mut().for_each(hide_devices);
            (node.caches, node.erasures, node.disks, node.cores) = Default::default();
            for store in &mut node.stores {
                (store.device, store.cache_device, store.read_cache_device, store.problem) = Default::default();
                store.underuse.clear();
            }
        }
    };
    ClusterMap => |r, tenant| {
        r.volumes.retain(|volume| tenant.owns(&volume.name));
        (r.groups, r.layers, r.moves) = Default::default();
        r.nodes.iter_mut().for_each(hide_devices);
    };
    ListVolumesReply => |r, tenant| r.volumes.retain(|one| one.volume.as_ref().is_some_and(|volume| tenant.owns(&volume.name)));
    ListSnapshotsReply => |r, tenant| {
        r.snapshots.retain(|one| one.snapshot.as_ref().is_some_and(|snapshot| tenant.owns(&snapshot.name)));
        r.snapshots.iter_mut().for_each(|one| one.clones.retain(|clone| tenant.owns(clone)));
    };
    ListPoliciesReply => |r, _| r.policies.iter_mut().for_each(|policy| (policy.volumes, policy.stores) = (0, 0));
    ListTasksReply => |r, tenant| r.tasks.retain(|task| tenant.owns_object(&task.object));
    ListBucketsReply => |r, tenant| r.buckets.retain(|one| one.bucket.as_ref().is_some_and(|bucket| tenant.owns(&bucket.name)));
    ListObjectStoresReply => |r, tenant| r.stores.retain_mut(|store| tenant.sees_store(store));
    ListFileSnapshotsReply => |r, tenant| r.snapshots.retain(|snapshot| tenant.owns(&snapshot.name));
    NvmeHostStatus => |r, tenant| {
        r.exports.retain(|export| tenant.owns(&export.volume));
        r.host.iter_mut().for_each(|host| host.volumes.clear());
    };
    ListNvmeHostsReply => |r, tenant| {
        r.hosts.retain(|one| one.host.as_ref().is_some_and(|host| tenant.owns(&host.name)));
        r.hosts.iter_mut().for_each(|host| host.filter(tenant));
    };
    // A quota with a shorter prefix limits the tenant too, but its use is also that of others.
    ListTenantQuotasReply => |r, tenant| r.quotas.retain_mut(|one| {
        one.overlaps.retain(|other| tenant.owns(other));
        one.quota.as_ref().is_some_and(|quota| tenant.owns(&quota.prefix))
    });
    ListKeysReply => |r, tenant| r.keys.retain(|key| tenant.has_key(key));
    ListUsersReply => |r, tenant| r.users.retain(|user| tenant.caller.user.as_ref() == Some(&user.name));
    // An operator's restore names its repository, and the other sources of its point.
    ListEventsReply => |r, tenant| {
        r.events.retain(|event| tenant.owns_object(&event.object) && !event.kind.starts_with("restore-"));
    };
    PerfStatsReply => |r, tenant| for node in &mut r.nodes {
        node.volumes.retain(|volume| tenant.owns(&volume.name));
        node.waits.retain(|wait| node.volumes.iter().any(|volume| volume.volume == wait.volume));
        (node.latencies, node.counters, node.shards) = Default::default();
    };
}
