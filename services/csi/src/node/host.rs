//! Stages, publishes and measures the volumes of this host. All functions block.
//!
//! Invariants
//! - A device is detached only while no mount shows it. A pod would otherwise reach the next volume with its number.
//! - A stage that fails leaves no device, and so no lock.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use xsan_client::ControlClient;

use super::device::{Device, remove_file};
use super::format::{self, Origin};
use super::{group, nvme};
use crate::error::{At, Error, Result};
use crate::ids::VolumeId;
use crate::kernel::{self, FUSE_KIND, Mount};
use crate::mounts;
use crate::proto::{Unit, VolumeCondition, VolumeStats, VolumeUsage};
use crate::request::{Capability, Form, Format};

/// How long a change through another node may take to show here: a new volume or size, or the end of a lock.
const SETTLE_WAIT: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(50);

pub struct Host {
    /// The name of the host in Kubernetes.
    pub name: String,
    client: ControlClient,
    /// The mount of xsan-pool.
    pools: PathBuf,
    links: PathBuf,
    /// The links of views: second, read-only devices. A read-only mount of a device would not stop writes.
    views: PathBuf,
    mounts_socket: PathBuf,
}

/// A volume that is staged on this host.
enum Staged {
    Device(Device),
    /// The name of the file system.
    Files(String),
}

impl Staged {
    fn is_behind(&self, mount: &Mount) -> bool {
        match self {
            Self::Device(device) => device.is_behind(mount),
            Self::Files(name) => mount.kind == FUSE_KIND && mount.source == *name,
        }
    }

    /// Fails with `Broken` unless the volume answers. It is mounted at `path`.
    fn check(&self, id: &VolumeId, path: &Path) -> Result<()> {
        let Self::Device(device) = self else {
            return kernel::space(path)
                .map(drop)
                .map_err(|source| Error::Broken { id: id.to_string(), source });
        };
        device.check()?;
        let mount = kernel::mount_at(path)?.filter(|mount| device.is_behind(mount));
        match mount.and_then(|mount| Format::named(&mount.kind)) {
            Some(_) => format::check(path).map_err(|source| Error::Broken { id: id.to_string(), source }),
            None => Ok(()),
        }
    }
}

/// Repeats an attempt for `SETTLE_WAIT` while it returns `None`.
fn settled<T>(mut attempt: impl FnMut() -> Result<Option<T>>) -> Result<Option<T>> {
    let started = Instant::now();
    loop {
        match attempt()? {
            None if started.elapsed() < SETTLE_WAIT => std::thread::sleep(RETRY),
            result => return Ok(result),
        }
    }
}

fn differs(path: &Path, difference: &str) -> Error {
    Error::Differs { object: format!("the mount {}", path.display()), difference: difference.to_owned() }
}

impl Host {
    pub fn new(name: String, client: ControlClient, directory: &Path) -> Result<Self> {
        let links = directory.join("devices");
        let views = links.join("read-only");
        fs::create_dir_all(&views).at(&views)?;
        let directory = directory.canonicalize().at(directory)?;
        Ok(Self {
            name,
            client,
            pools: directory.join("pools"),
            links,
            views,
            mounts_socket: directory.join(mounts::SOCKET),
        })
    }

    fn device(&self, name: &str) -> Result<Option<Device>> {
        Device::find(&self.links, name, None)
    }

    fn exported<'a>(&'a self, name: &'a str) -> nvme::Volume<'a> {
        nvme::Volume { client: &self.client, host: &self.name, name }
    }

    fn view(&self, name: &str) -> Result<Option<Device>> {
        match Device::find(&self.views, name, self.device(name)?.as_ref())? {
            // After a crash, the link may name the next device of the same volume.
            Some(view) if view.is_read_only()? => Ok(Some(view)),
            _ => Ok(None),
        }
    }

    /// The devices of a volume on this host. The one with the lock comes last.
    fn devices(&self, name: &str) -> Result<Vec<Device>> {
        let mut devices = Vec::from_iter(self.view(name)?.into_iter().chain(self.device(name)?));
        devices.dedup_by(|one, other| one.path == other.path);
        Ok(devices)
    }

    /// Returns a volume if the newest mount at a path shows it, and that mount.
    fn mounted(&self, id: &VolumeId, path: &Path) -> Result<Option<(Staged, Mount)>> {
        let staged = match id {
            VolumeId::Block(name) => self.devices(name)?.into_iter().map(Staged::Device).collect(),
            VolumeId::Files(name) => vec![Staged::Files(name.clone())],
        };
        let Some(mount) = kernel::mount_at(path)? else { return Ok(None) };
        Ok(staged.into_iter().find(|staged| staged.is_behind(&mount)).map(|staged| (staged, mount)))
    }

    fn staged(&self, id: &VolumeId, staging: &Path, form: Form) -> Result<Option<Staged>> {
        if form == Form::Device {
            return Ok(self.device(id.name())?.map(Staged::Device));
        }
        Ok(self.mounted(id, staging)?.map(|(staged, _)| staged))
    }

    /// Also replaces a stage that has failed once no pod has it.
    pub fn stage(&self, id: &VolumeId, staging: &Path, capability: &Capability) -> Result<()> {
        capability.check_fits(id)?;
        let mount = kernel::mount_at(staging)?;
        match self.staged(id, staging, capability.form)? {
            None if mount.is_some() => return Err(differs(staging, "another volume")),
            None => {}
            Some(staged) => match staged.check(id, staging) {
                // The driver has ended during the replay of a journal. A writer's lock must not outlast it.
                Ok(()) if is_replay(&staged, staging, capability)? => self.unstage(id, staging)?,
                Ok(()) => return check_stage(&staged, staging, mount.as_ref(), capability),
                Err(broken @ Error::Broken { .. }) => match self.unstage(id, staging) {
                    Err(Error::Published { .. }) => return Err(broken),
                    result => result.inspect(|()| tracing::warn!("{id} had failed, and is staged again"))?,
                },
                Err(error) => return Err(error),
            },
        }
        match id {
            VolumeId::Block(_) => self.stage_block(id, staging, capability),
            VolumeId::Files(name) => {
                if !id.is_snapshot() {
                    Handle::current()
                        .block_on(self.client.get_file_system(crate::ids::split_directory(name).0))?;
                }
                // A class has one list for both kinds of claims, and a file system always frees its space.
                let options = capability.options.iter().flat_map(|list| list.split(','));
                let options = options.filter(|option| !["discard", "nodiscard"].contains(option));
                let mut options = Vec::from_iter(options.map(str::to_owned));
                options.extend(capability.is_read_only.then(|| "ro".to_owned()));
                Handle::current().block_on(mounts::request(&self.mounts_socket, name, staging, options))
            }
        }
    }

    fn stage_block(&self, id: &VolumeId, staging: &Path, capability: &Capability) -> Result<()> {
        let result = self.attach_and_mount(id, staging, capability);
        if !matches!(&result, Err(Error::Program { program, .. }) if program == "mount" && capability.is_read_only)
        {
            return result;
        }
        // The clone of a mounted volume needs a replay of its journal, which only a writer can do.
        tracing::info!("{id} cannot be mounted read-only; replaying its journal");
        let writer = Capability { is_read_only: false, is_shared: false, ..capability.clone() };
        self.attach_and_mount(id, staging, &writer)?;
        self.unstage(id, staging)?;
        self.attach_and_mount(id, staging, capability)
    }

    fn attach_and_mount(&self, id: &VolumeId, staging: &Path, capability: &Capability) -> Result<()> {
        // A process may have ended between the device and its mount.
        self.unstage(id, staging)?;
        let mount = |device: Device, origin: &dyn Origin| {
            let wanted = match capability.form {
                Form::Device if capability.is_read_only => return Ok(()),
                Form::Device => return origin.unmark(),
                Form::Formatted(format) => Some(format),
                Form::Directory | Form::Files => None,
            };
            let found = format::prepare(id.name(), origin, &device, wanted)?;
            format::mount(&device, found, staging, &capability.options)
        };
        let result = if capability.is_nvme {
            let volume = self.exported(id.name());
            volume.attach(&self.links, staging, capability).and_then(|device| mount(device, &volume))
        } else {
            let (file, path) = (self.open_locked(id.name(), capability)?, self.pools.join(id.name()));
            Device::attach(&self.links, id.name(), &file, None)
                .and_then(|device| mount(device, &(&file, &*path)))
        };
        result.inspect_err(|_| {
            if let Err(error) = self.unstage(id, staging) {
                tracing::error!(code = error.code().number(), "{id} stays locked by this host: {error}");
            }
        })
    }

    fn open(&self, name: &str, is_writable: bool) -> Result<File> {
        let no_server = |reason: String| Error::NoServer { path: self.pools.clone(), reason };
        if !kernel::mount_at(&self.pools)?.is_some_and(|mount| mount.kind.starts_with("fuse")) {
            return Err(no_server("it is not mounted".into()));
        }
        let path = self.pools.join(name);
        let found = settled(|| {
            match File::options().read(true).write(is_writable).custom_flags(libc::O_DIRECT).open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) if error.kind() == io::ErrorKind::NotConnected => {
                    Err(no_server(error.to_string()))
                }
                opened => opened.map(Some).at(&path),
            }
        });
        found?.ok_or_else(|| Error::NotFound(format!("volume {name}")))
    }

    /// If a silent host has the lock, this waits until the cluster has fenced that host.
    fn open_locked(&self, name: &str, capability: &Capability) -> Result<File> {
        // xsan-pool would wait for a node that is away, and could not report the reason.
        let holders = Handle::current().block_on(self.client.get_volume(name))?.locked_by;
        let is_shared = capability.is_shared || capability.is_read_only;
        if !capability.is_read_only {
            Handle::current().block_on(self.take_from_stopped_nodes(name, &holders))?;
        }
        let (file, path) = (self.open(name, !capability.is_read_only)?, self.pools.join(name));
        // KubeVirt shares a disk only to migrate. Its guest on a silent host must not write beside the next one.
        if capability.is_shared && !capability.is_read_only {
            kernel::challenge_locks(&file).at(&path)?;
        }
        if settled(|| Ok(kernel::try_lock(&file, is_shared).at(&path)?.then_some(())))?.is_none() {
            let nodes = Handle::current().block_on(self.client.get_volume(name))?.locked_by.join(", ");
            return Err(Error::InUse { id: name.to_owned(), nodes });
        }
        // The device takes its size from the kernel's cache, which this refreshes.
        kernel::present_attributes(&file).at(&path)?;
        Ok(file)
    }

    /// A node that has stopped cleanly keeps its locks. Kubernetes stages such a claim elsewhere only after it has given that host up.
    async fn take_from_stopped_nodes(&self, name: &str, holders: &[String]) -> Result<()> {
        for node in holders {
            if self.client.get_node(node).await?.state != "down" {
                return Ok(());
            }
        }
        if !holders.is_empty() {
            xsan_client::once_closed(|| self.client.take_over_volume(name, "")).await?;
        }
        Ok(())
    }

    pub fn unstage(&self, id: &VolumeId, staging: &Path) -> Result<()> {
        if let VolumeId::Files(_) = id {
            // The mounts of pods keep their own process, so they do not mind.
            return self.mounted(id, staging)?.map_or(Ok(()), |_| unmount_everywhere(staging));
        }
        let (devices, mut mounts) = (self.devices(id.name())?, kernel::mounts()?);
        mounts.retain(|mount| devices.iter().any(|device| device.is_behind(mount)));
        if let Some(other) = mounts.iter().find(|mount| mount.path != staging) {
            return Err(Error::Published { id: id.to_string(), path: other.path.clone() });
        }
        mounts.iter().try_for_each(|mount| unmount_everywhere(&mount.path))?;
        devices.into_iter().try_for_each(|device| {
            if device.is_nvme() {
                self.exported(id.name()).end()?;
            }
            device.detach()
        })?;
        kernel::mount_at(staging)?.map_or_else(|| self.exported(id.name()).end_marked(staging), |_| Ok(()))
    }

    pub fn publish(
        &self,
        id: &VolumeId,
        staging: &Path,
        target: &Path,
        capability: &Capability,
        is_read_only: bool,
    ) -> Result<()> {
        match self.mounted(id, target)? {
            Some((_, mount)) if mount.is_read_only == is_read_only => return Ok(()),
            // The flag does not propagate to the host, so the driver's next container does not see it.
            Some(_) if is_read_only => {
                return format::run("mount", &["-o", "remount,bind,ro"], &[target]).map(drop);
            }
            Some(_) if id.is_snapshot() || capability.options.iter().any(|option| option == "ro") => {
                return Ok(());
            }
            Some(_) => return Err(differs(target, "read-only access")),
            None if kernel::mount_at(target)?.is_some() => return Err(differs(target, "another volume")),
            None => {}
        }
        // kubelet does not stage again for a pod that follows another one at once.
        self.stage(id, staging, capability)?;
        let source = match self.staged(id, staging, capability.form)? {
            None => return Err(Error::NotMounted { id: id.to_string(), path: staging.to_owned() }),
            Some(Staged::Device(device)) if capability.form == Form::Device => {
                File::options().create(true).append(true).open(target).at(target)?;
                match self.view(id.name())? {
                    _ if !is_read_only || device.is_read_only()? => device.path,
                    Some(view) => view.path,
                    None => {
                        let file = match device.is_nvme() {
                            true => File::options()
                                .read(true)
                                .custom_flags(libc::O_DIRECT)
                                .open(&device.path)
                                .at(&device.path)?,
                            false => self.open(id.name(), false)?,
                        };
                        Device::attach(&self.views, id.name(), &file, Some(&device))?.path
                    }
                }
            }
            Some(staged) => {
                let is_writable =
                    !is_read_only && kernel::mount_at(staging)?.is_some_and(|mount| !mount.is_read_only);
                match (capability.group.filter(|_| is_writable), staged) {
                    (None, _) => {}
                    (Some(gid), Staged::Device(_)) => group::give_all(staging, gid).at(staging)?,
                    (Some(gid), Staged::Files(_)) => group::give_if_new(staging, gid).at(staging)?,
                }
                fs::create_dir_all(target).map(|()| staging.to_owned()).at(target)?
            }
        };
        format::run("mount", &["-o", if is_read_only { "bind,ro" } else { "bind" }], &[&source, target])
            .map(drop)
    }

    pub fn stats(&self, id: &VolumeId, path: &Path) -> Result<VolumeStats> {
        let not_mounted = || Error::NotMounted { id: id.to_string(), path: path.to_owned() };
        let (staged, mount) = self.mounted(id, path)?.ok_or_else(not_mounted)?;
        let (abnormal, message) = match staged.check(id, path) {
            Ok(()) => (false, "the volume answers".to_owned()),
            Err(broken @ Error::Broken { .. }) => (true, broken.to_string()),
            Err(error) => return Err(error),
        };
        let amounts = |unit: Unit, total: u64, used: u64, available: u64| {
            let [total, used, available] = [total, used, available].map(u64::cast_signed);
            VolumeUsage { available, total, used, unit: unit.into() }
        };
        let usage = match &staged {
            Staged::Device(device) if abnormal || Format::named(&mount.kind).is_none() => {
                vec![amounts(Unit::Bytes, device.size_bytes()?, 0, 0)]
            }
            // kubelet ignores a reply without amounts.
            Staged::Files(_) if abnormal => vec![amounts(Unit::Bytes, 0, 0, 0)],
            _ => {
                let space = kernel::space(path).at(path)?;
                let [total, free, available] =
                    [space.f_blocks, space.f_bfree, space.f_bavail].map(|blocks| blocks * space.f_frsize);
                vec![
                    amounts(Unit::Bytes, total, total - free, available),
                    amounts(Unit::Inodes, space.f_files, space.f_files - space.f_ffree, space.f_ffree),
                ]
            }
        };
        Ok(VolumeStats { usage, condition: Some(VolumeCondition { abnormal, message }) })
    }

    /// Lets a device and its file system follow the size of their volume, and returns it.
    pub fn expand(&self, id: &VolumeId, path: &Path, required_bytes: u64) -> Result<u64> {
        let not_mounted = || Error::NotMounted { id: id.to_string(), path: path.to_owned() };
        let (device, kind) = match self.mounted(id, path)? {
            Some((Staged::Device(device), mount)) => (device, mount.kind),
            Some((Staged::Files(_), _)) => return Ok(required_bytes),
            // kubelet may name a link to a raw device, or its empty staging directory.
            None if path.exists() && matches!(id, VolumeId::Block(_)) => {
                (self.device(id.name())?.ok_or_else(not_mounted)?, String::new())
            }
            None => return Err(not_mounted()),
        };
        let file = (!device.is_nvme()).then(|| self.open(id.name(), false)).transpose()?;
        let size_bytes = || match &file {
            Some(file) => Ok(kernel::present_attributes(file).at(path)?.stx_size),
            None => device.size_bytes(),
        };
        let has_grown = || Ok((size_bytes()? >= required_bytes).then_some(()));
        settled(has_grown)?
            .ok_or_else(|| Error::OutOfRange(format!("{id} has fewer than {required_bytes} bytes")))?;
        self.devices(id.name())?.iter().try_for_each(Device::follow_size)?;
        // The path may be the read-only mount of a pod.
        let writable =
            kernel::mounts()?.into_iter().find(|mount| device.is_behind(mount) && !mount.is_read_only);
        if let Some((found, mount)) = Format::named(&kind).zip(writable) {
            format::grow(&device, found, &mount.path)?;
        }
        device.size_bytes()
    }
}

/// Whether a reader finds a writer's stage that no pod has.
fn is_replay(staged: &Staged, staging: &Path, capability: &Capability) -> Result<bool> {
    let Staged::Device(device) = staged else { return Ok(false) };
    let is_published = kernel::mounts()?.iter().any(|mount| device.is_behind(mount) && mount.path != staging);
    Ok(capability.is_read_only && capability.form != Form::Device && !device.is_read_only()? && !is_published)
}

/// Refuses a stage of an earlier request that differs.
fn check_stage(
    staged: &Staged,
    staging: &Path,
    mount: Option<&Mount>,
    capability: &Capability,
) -> Result<()> {
    let Staged::Device(device) = staged else { return Ok(()) };
    if device.is_read_only()? != capability.is_read_only {
        return Err(differs(staging, "another access mode"));
    }
    match (capability.form, mount) {
        (Form::Device, Some(mount)) => Err(differs(staging, &mount.kind)),
        (Form::Formatted(format), Some(mount)) if format.name() != mount.kind => {
            Err(differs(staging, &mount.kind))
        }
        _ => Ok(()),
    }
}

/// Unmounts a staging directory, also in mount namespaces that have a private copy of it.
/// Such a copy would keep the volume in use. The kernel drops it when the directory is removed.
fn unmount_everywhere(staging: &Path) -> Result<()> {
    kernel::unmount(staging)?;
    let permissions = fs::metadata(staging).at(staging)?.permissions();
    match fs::remove_dir(staging) {
        // It has another mount, or files that the driver has not made.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENOTEMPTY)) => return Ok(()),
        result => result.at(staging)?,
    }
    fs::create_dir(staging).and_then(|()| fs::set_permissions(staging, permissions)).at(staging)
}

/// Removes a mount, and the empty file or directory below it.
pub fn unpublish(target: &Path) -> Result<()> {
    while kernel::mount_at(target)?.is_some() {
        kernel::unmount(target)?;
    }
    match fs::symlink_metadata(target) {
        Ok(found) if found.is_dir() => fs::remove_dir(target).at(target),
        _ => remove_file(target),
    }
}
