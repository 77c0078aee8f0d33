//! The devices that `xsan-cli device` has added to a node or removed from it: `DATA_DIR/devices.json`.
//!
//! The configuration file belongs to the operator, and is read again at each start. So the changes lie beside it.
//! An entry ends when the configuration says the same. Only the data process writes the file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::json;
use xsan_formats::ids::StoreId;

use super::fields::{Fields, Reading};
use super::{ConfigError, Device, FieldError, Media, NodeConfig, decode, encode, replace};

const FILE: &str = "devices.json";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceChanges {
    pub added: Vec<Device>,
    /// Devices whose replicas move away.
    pub leaving: Vec<PathBuf>,
    /// Devices of the configuration that the node does not use any more.
    pub removed: Vec<PathBuf>,
    /// The stores that leaving and removed devices had. A path such as `/dev/sdb` may name another disk after a boot.
    pub stores: BTreeMap<PathBuf, StoreId>,
}

impl DeviceChanges {
    /// Reads the changes, without those that the configuration has taken over. Also returns whether there were such.
    ///
    /// # Errors
    /// The file exists, and is not readable and valid.
    pub fn load(config: &NodeConfig) -> Result<(Self, bool), ConfigError> {
        let file = config.cluster.data_dir.join(FILE);
        let text = match fs::read(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Default::default()),
            Err(source) => return Err(ConfigError::Read { file, source }),
        };
        let value = serde_json::from_slice(&text)
            .map_err(|source| ConfigError::Damaged { file: file.clone(), source })?;
        let stored = Self::decode(value).map_err(|source| ConfigError::Field { file, line: None, source })?;
        let (mut changes, configured) = (stored.clone(), configured(config));
        changes.removed.retain(|path| configured.iter().any(|device| is_same(&device.path, path)));
        let kept = Self { added: Vec::new(), ..changes.clone() }.devices(config);
        changes.added.retain(|added| !kept.iter().any(|device| is_same(&device.path, &added.path)));
        let devices = changes.devices(config);
        let renamed =
            |path: &PathBuf| Some(devices.iter().find(|device| is_same(&device.path, path))?.path.clone());
        changes.leaving = changes.leaving.iter().filter_map(renamed).collect();
        let is_noted = |path: &PathBuf| changes.leaving.contains(path) || changes.removed.contains(path);
        let stores = stored
            .stores
            .iter()
            .map(|(path, store)| (renamed(path).filter(is_noted).unwrap_or(path.clone()), *store));
        changes.stores = stores.filter(|(path, _)| is_noted(path)).collect();
        let is_changed = changes != stored;
        Ok((changes, is_changed))
    }

    fn decode(value: serde_json::Value) -> Result<Self, FieldError> {
        let reading = Reading::exact();
        let mut root = Fields::of(&reading, String::new(), value)?;
        let added = root.sections("added")?.into_iter().map(decode::device).collect::<Result<_, _>>()?;
        let mut paths = |name| Ok(Vec::from_iter(root.texts(name)?.into_iter().map(PathBuf::from)));
        let (leaving, removed) = (paths("leaving")?, paths("removed")?);
        let store = |text: String| {
            let (id, path) = text.split_once(' ')?;
            Some((PathBuf::from(path), StoreId(u64::from_str_radix(id, 16).ok()?)))
        };
        let stores = root.texts("stores")?.into_iter().map(store).collect::<Option<_>>();
        let stores =
            stores.ok_or_else(|| FieldError::new("stores", "has an entry that is not an id and a path"))?;
        root.end().map(|()| Self { added, leaving, removed, stores })
    }

    /// Replaces the file durably.
    ///
    /// # Errors
    /// The data directory is not writable.
    pub fn save(&self, data_dir: &Path) -> Result<(), ConfigError> {
        let added = Vec::from_iter(self.added.iter().map(encode::device));
        let stores = Vec::from_iter(
            self.stores.iter().map(|(path, store)| format!("{:016x} {}", store.0, path.display())),
        );
        let text = format!(
            "{:#}\n",
            json!({ "added": added, "leaving": self.leaving, "removed": self.removed, "stores": stores })
        );
        let file = data_dir.join(FILE);
        replace(&file, text.as_bytes()).map_err(|source| ConfigError::Write { file, source })
    }

    /// The devices that the node uses.
    pub fn devices(&self, config: &NodeConfig) -> Vec<Device> {
        let is_kept = |device: &Device| !self.removed.iter().any(|path| is_same(&device.path, path));
        configured(config).into_iter().filter(is_kept).chain(self.added.iter().cloned()).collect()
    }

    /// The configured devices, also the removed ones, and the added ones.
    pub fn entries(&self, config: &NodeConfig) -> Vec<Device> {
        [configured(config), self.added.clone()].concat()
    }

    /// Notes that a device of the node is at a path that was removed, or never listed.
    pub fn bring_back(&mut self, config: &NodeConfig, device: Device) {
        let names = configured(config).iter().filter(|other| is_same(&other.path, &device.path)).count();
        // Otherwise the list would have the disk twice.
        match self.removed.iter().position(|path| *path == device.path).filter(|_| names == 1) {
            Some(index) => drop(self.removed.remove(index)),
            None => self.added.push(device),
        }
    }

    /// Notes that the node no longer uses a device.
    pub fn remove(&mut self, path: &Path) {
        self.leaving.retain(|other| other != path);
        match self.added.iter().position(|device| device.path == path) {
            Some(index) => drop(self.added.remove(index)),
            None => self.removed.push(path.to_owned()),
        }
    }
}

/// The devices of the configuration, or else the files in the data directory.
fn configured(config: &NodeConfig) -> Vec<Device> {
    let file = |path| Device::new(path, Media::Ssd);
    match config.storage.devices.is_empty() {
        true => config.store_files().into_iter().map(file).collect(),
        false => config.storage.devices.clone(),
    }
}

/// Whether two paths name one device, also through symbolic links.
pub fn is_same(a: &Path, b: &Path) -> bool {
    a == b || fs::canonicalize(a).is_ok_and(|a| fs::canonicalize(b).is_ok_and(|b| a == b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_outlast_the_configuration_until_it_says_the_same() {
        let directory = tempfile::tempdir().unwrap();
        let device = |name: &str| Device {
            path: name.into(),
            media: Media::Hdd,
            role: crate::config::Role::Capacity,
            write_cache: None,
            core: None,
            stores: None,
        };
        let mut config = NodeConfig::default();
        config.cluster.data_dir = directory.path().into();
        config.storage.devices = vec![device("/a"), device("/b")];
        let mut changes =
            DeviceChanges { added: vec![device("/c")], leaving: vec!["/a".into()], ..Default::default() };
        changes.stores.insert("/b".into(), StoreId(0xab));
        changes.remove(Path::new("/a"));
        changes.added.push(device("/a"));
        changes.remove(Path::new("/b"));
        changes.save(directory.path()).unwrap();
        assert_eq!(DeviceChanges::load(&config).unwrap(), (changes.clone(), false));
        assert_eq!(changes.devices(&config), [device("/c"), device("/a")]);

        config.storage.devices = vec![device("/c")];
        let (changes, is_changed) = DeviceChanges::load(&config).unwrap();
        assert_eq!(
            (changes, is_changed),
            (DeviceChanges { added: vec![device("/a")], ..Default::default() }, true)
        );
    }
}
