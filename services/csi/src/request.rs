//! Checks the arguments of calls: capabilities, sizes and parameters.

use std::collections::HashMap;

use xsan_protocol::limits::VOLUME_BYTES_MAX;
use xsan_protocol::units::PAGE_SIZE;

use crate::error::{Error, Result};
use crate::ids::VolumeId;
use crate::proto::volume_capability::Access;
use crate::proto::{CapacityRange, Mode, VolumeCapability};

const PAGE: u64 = PAGE_SIZE as u64;
const TRANSPORT: &str = "transport";
/// The size of a volume whose request names none.
pub const DEFAULT_BYTES: u64 = 1 << 30;

/// A file system of one host, on a block volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Ext4,
    Xfs,
}

impl Format {
    pub fn named(name: &str) -> Option<Self> {
        [Self::Ext4, Self::Xfs].into_iter().find(|format| format.name() == name)
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }
}

/// The form in which a pod gets a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Device,
    Formatted(Format),
    /// A directory, with the file system that the volume has. An empty block volume gets ext4.
    Directory,
    /// A file system of XSAN.
    Files,
}

#[derive(Clone, Debug)]
pub struct Capability {
    pub form: Form,
    pub is_read_only: bool,
    /// Several hosts may use the volume at the same time.
    pub is_shared: bool,
    pub options: Vec<String>,
    /// The `fsGroup` of the pod.
    pub group: Option<u32>,
    /// A block volume is an NVMe device, and no loop device.
    pub is_nvme: bool,
}

impl Capability {
    pub fn parse(capability: Option<&VolumeCapability>) -> Result<Self> {
        let capability = capability.ok_or(Error::Missing("a capability of the volume"))?;
        let mode = capability.access_mode.ok_or(Error::Missing("the access mode"))?;
        let (is_read_only, is_shared) = match mode.mode() {
            Mode::SingleNodeWriter => (false, false),
            Mode::SingleNodeReaderOnly => (true, false),
            Mode::MultiNodeReaderOnly => (true, true),
            Mode::MultiNodeMultiWriter => (false, true),
            Mode::Unknown => {
                return Err(Error::Invalid(format!("access mode {} is not supported", mode.mode)));
            }
        };
        let Access::Mount(mount) = capability.access.as_ref().ok_or(Error::Missing("the access type"))?
        else {
            return Ok(Self {
                form: Form::Device,
                is_read_only,
                is_shared,
                options: Vec::new(),
                group: None,
                is_nvme: false,
            });
        };
        let (name, has_several_writers) = (mount.fs_type.as_str(), is_shared && !is_read_only);
        let form = match (name, Format::named(name)) {
            ("xsan", _) => Form::Files,
            ("", _) if has_several_writers => Form::Files,
            ("", _) => Form::Directory,
            (_, Some(_)) if has_several_writers => {
                return Err(Error::Invalid(format!(
                    "writers on several hosts would destroy {name}; use xsan"
                )));
            }
            (_, Some(format)) => Form::Formatted(format),
            (_, None) => {
                return Err(Error::Invalid(format!("file system type {name:?} is not ext4, xfs or xsan")));
            }
        };
        let group = Some(&mount.volume_mount_group).filter(|group| !group.is_empty());
        let parse = |group: &String| {
            group.parse().map_err(|_| Error::Invalid(format!("group {group:?} is no number")))
        };
        Ok(Self {
            form,
            is_read_only,
            is_shared,
            options: mount.mount_flags.clone(),
            group: group.map(parse).transpose()?,
            is_nvme: false,
        })
    }

    /// Adds the context of the volume, which `take_transport` has made.
    pub fn in_context(self, context: &HashMap<String, String>) -> Result<Self> {
        Ok(Self { is_nvme: is_nvme(context.get(TRANSPORT))?, ..self })
    }

    pub fn parse_all(capabilities: &[VolumeCapability]) -> Result<Vec<Self>> {
        if capabilities.is_empty() {
            return Err(Error::Missing("a capability of the volume"));
        }
        capabilities.iter().map(|capability| Self::parse(Some(capability))).collect()
    }

    pub fn check_fits(&self, id: &VolumeId) -> Result<()> {
        match (id, self.form) {
            (VolumeId::Block(_), Form::Files) => Err(Error::Invalid(format!(
                "{id} is a block volume; only a file system of type xsan has writers on several hosts"
            ))),
            (VolumeId::Files(_), Form::Device | Form::Formatted(_)) => {
                Err(Error::Invalid(format!("{id} is a file system of type xsan, and no block volume")))
            }
            _ => Ok(()),
        }
    }

    /// The smallest volume that mkfs accepts, or gives a journal.
    pub const fn bytes_min(&self) -> u64 {
        match self.form {
            Form::Formatted(Format::Xfs) => 300 << 20,
            Form::Formatted(Format::Ext4) | Form::Directory => 16 << 20,
            Form::Device | Form::Files => PAGE,
        }
    }
}

/// The sizes that a request accepts.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// 0: the request names none.
    pub required_bytes: u64,
    limit_bytes: u64,
}

impl Sizes {
    pub fn parse(range: Option<CapacityRange>) -> Result<Self> {
        let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
        let (Ok(required_bytes), Ok(limit_bytes)) =
            (u64::try_from(required_bytes), u64::try_from(limit_bytes))
        else {
            return Err(Error::Invalid("a size is negative".into()));
        };
        let limit_bytes = if limit_bytes == 0 { VOLUME_BYTES_MAX } else { limit_bytes.min(VOLUME_BYTES_MAX) };
        Ok(Self { required_bytes, limit_bytes })
    }

    pub fn accepts(self, size_bytes: u64) -> bool {
        (self.required_bytes..=self.limit_bytes).contains(&size_bytes)
    }

    /// Returns the smallest accepted size in whole pages, from `bytes_min` on.
    /// `default_bytes` counts if the request requires no size.
    pub fn choose(self, bytes_min: u64, default_bytes: u64) -> Result<u64> {
        let limit = self.limit_bytes;
        let wanted = if self.required_bytes == 0 {
            default_bytes.min(limit - limit % PAGE)
        } else {
            self.required_bytes
        };
        let size = wanted.max(bytes_min).next_multiple_of(PAGE);
        if size > limit {
            return Err(Error::OutOfRange(format!(
                "the volume needs {size} bytes, but the limit is {limit}"
            )));
        }
        Ok(size)
    }
}

/// Refuses unknown parameters of a class. Those that the sidecars add are ignored.
pub fn check_parameters(parameters: &HashMap<String, String>, known: &[&str]) -> Result<()> {
    let is_unknown =
        |key: &&String| !known.contains(&key.as_str()) && !key.starts_with("csi.storage.k8s.io/");
    match parameters.keys().find(is_unknown) {
        Some(key) => Err(Error::Invalid(format!("parameter {key:?} is not known; these are: {known:?}"))),
        None => Ok(()),
    }
}

/// Returns the policy that the parameters of a class name.
pub fn policy_in(parameters: &HashMap<String, String>) -> Result<Option<String>> {
    check_parameters(parameters, &["policy"])?;
    Ok(parameters.get("policy").filter(|policy| !policy.is_empty()).cloned())
}

/// Removes the parameter that makes the claims of a class directories, and returns the file system that it names.
pub fn take_file_system(parameters: &mut HashMap<String, String>) -> Result<Option<String>> {
    check_parameters(parameters, &["policy", "fileSystem", TRANSPORT])?;
    match parameters.remove("fileSystem").filter(|name| !name.is_empty()) {
        Some(name) if !crate::ids::is_plain(&name) => {
            Err(Error::Invalid(format!("{name:?} is no name of a file system")))
        }
        name => Ok(name),
    }
}

fn is_nvme(transport: Option<&String>) -> Result<bool> {
    match transport.map_or("", String::as_str) {
        "" | "loop" => Ok(false),
        "nvme" => Ok(true),
        other => Err(Error::Invalid(format!("{TRANSPORT} {other:?} is neither loop nor nvme"))),
    }
}

/// Removes the parameter that chooses the devices of a class, and returns the context of its volumes.
pub fn take_transport(parameters: &mut HashMap<String, String>) -> Result<HashMap<String, String>> {
    let transport = parameters.remove_entry(TRANSPORT);
    let is_nvme = is_nvme(transport.as_ref().map(|(_, value)| value))?;
    Ok(transport.filter(|_| is_nvme).into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{AccessMode, MountAccess};

    #[test]
    fn a_size_is_whole_pages_within_its_range() {
        let choose = |required_bytes, limit_bytes, bytes_min| {
            let sizes = Sizes::parse(Some(CapacityRange { required_bytes, limit_bytes })).ok()?;
            sizes.choose(bytes_min, DEFAULT_BYTES).ok()
        };
        assert_eq!(choose(0, 0, PAGE), Some(DEFAULT_BYTES));
        assert_eq!(choose(0, 10_000, PAGE), Some(8192));
        assert_eq!(choose(5000, 0, PAGE), Some(8192));
        assert_eq!(choose(5000, 0, 1 << 20), Some(1 << 20));
        for (required_bytes, limit_bytes) in [(5000, 6000), (0, 100), (8192, 4096), (-1, 0), (i64::MAX, 0)] {
            assert_eq!(choose(required_bytes, limit_bytes, PAGE), None, "{required_bytes} to {limit_bytes}");
        }
    }

    fn mounted(fs_type: &str, mode: i32) -> Result<Capability> {
        let access = Some(Access::Mount(MountAccess { fs_type: fs_type.into(), ..MountAccess::default() }));
        Capability::parse(Some(&VolumeCapability { access, access_mode: Some(AccessMode { mode }) }))
    }

    /// The numbers are those of the CSI specification. The driver does not offer the modes 4, 6 and 7.
    #[test]
    fn each_access_mode_has_its_rights() {
        let rights = |mode| mounted("", mode).ok().map(|one| (one.is_read_only, one.is_shared));
        assert_eq!(
            [1, 2, 3, 5].map(rights),
            [(false, false), (true, false), (true, true), (false, true)].map(Some)
        );
        assert_eq!([0, 4, 6, 7].map(rights), [None; 4]);
    }

    #[test]
    fn writers_on_several_hosts_get_no_file_system_of_one_host() {
        let (block, files) = (VolumeId::Block("k/a".into()), VolumeId::Files("a".into()));
        for (fs_type, mode, expected) in [
            ("", Mode::SingleNodeWriter, [true, true]),
            ("xfs", Mode::MultiNodeReaderOnly, [true, false]),
            ("xsan", Mode::SingleNodeWriter, [false, true]),
            ("", Mode::MultiNodeMultiWriter, [false, true]),
            ("ext4", Mode::MultiNodeMultiWriter, [false, false]),
            ("xfs", Mode::MultiNodeMultiWriter, [false, false]),
            ("btrfs", Mode::SingleNodeWriter, [false, false]),
        ] {
            let fits = |id| mounted(fs_type, mode.into()).and_then(|one| one.check_fits(id)).is_ok();
            assert_eq!([&block, &files].map(fits), expected, "{fs_type:?} {mode:?}");
        }
    }

    #[test]
    fn a_class_has_only_known_parameters_and_those_of_the_sidecars() {
        let class = |key: &str, value: &str| HashMap::from([(key.to_owned(), value.to_owned())]);
        assert_eq!(policy_in(&class("csi.storage.k8s.io/pvc/name", "a")).unwrap(), None);
        assert_eq!(take_file_system(&mut class("fileSystem", "claims")).unwrap().unwrap(), "claims");
        assert_eq!(take_transport(&mut class("transport", "nvme")).unwrap(), class("transport", "nvme"));
        // A class of attributes cannot change these two.
        policy_in(&class("transport", "nvme")).unwrap_err();
        policy_in(&class("fileSystem", "claims")).unwrap_err();
        take_file_system(&mut class("filesystem", "claims")).unwrap_err();
        take_file_system(&mut class("fileSystem", "claims:/other")).unwrap_err();
        take_transport(&mut class("transport", "iscsi")).unwrap_err();
    }
}
