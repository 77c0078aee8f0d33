//! The stores that a node expects on its devices: `DATA_DIR/identities.json`.
//!
//! A path such as `/dev/sdb` may name another disk after a boot. So the node remembers the id in each superblock.
//! xsan-node writes the file before it starts the data process. From then on, only the data process writes it.
//! Releases before 0.4.0 ignore the file. They would refuse these fields in `devices.json`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::{Value, json};
use xsan_formats::ids::StoreId;

use super::fields::{Fields, Reading};
use super::{ConfigError, Device, DeviceChanges, FieldError, NodeConfig, decode, encode, replace};

const FILE: &str = "identities.json";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identities {
    pub known: Vec<KnownDevice>,
    /// Stores that were removed, replaced or dropped from the configuration. Their disks may still have them.
    pub retired: Vec<StoreId>,
    /// `DeviceChanges::entries` at the time of the last save. A difference shows an edit of the operator.
    pub entries: Vec<Device>,
    /// The paths for which `--force-format` was used, and which every start has named since.
    pub spent: Vec<PathBuf>,
}

/// A store or a cache device of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownDevice {
    /// `None`: a device of the node is expected here, but its superblock has not been read yet.
    pub id: Option<StoreId>,
    /// Its last path, and its own settings. The configuration may have other settings for that path.
    pub device: Device,
    /// `--force-format` has named it before, so it may be left over in a unit.
    pub is_spared: bool,
    /// The number of its stores. `id` is that of the first.
    pub stores: u8,
}

impl KnownDevice {
    pub fn store_ids(&self) -> impl Iterator<Item = StoreId> + use<> {
        let count = self.stores.into();
        self.id.into_iter().flat_map(move |first| first.of_device(count))
    }
}

impl Identities {
    /// The devices of a node that has served without this file.
    ///
    /// # Errors
    /// The file of added and removed devices is unusable.
    pub fn expected_by(config: &NodeConfig) -> Result<Self, ConfigError> {
        let (changes, _) = DeviceChanges::load(config)?;
        let known = |device| KnownDevice { id: None, device, is_spared: false, stores: 1 };
        let is_retired = |path: &&PathBuf| !changes.leaving.contains(path);
        let retired = changes.removed.iter().filter(is_retired).filter_map(|path| changes.stores.get(path));
        Ok(Self {
            known: changes.devices(config).into_iter().map(known).collect(),
            retired: retired.copied().collect(),
            entries: changes.entries(config),
            spent: Vec::new(),
        })
    }

    /// Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// The file exists, and is not readable and valid.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, ConfigError> {
        let file = data_dir.join(FILE);
        let text = match fs::read(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(ConfigError::Read { file, source }),
        };
        let value = serde_json::from_slice(&text)
            .map_err(|source| ConfigError::Damaged { file: file.clone(), source })?;
        let read = Self::decode(value).map_err(|source| ConfigError::Field { file, line: None, source })?;
        Ok(Some(read.with_paths(|path| data_dir.join(path))))
    }

    /// Ignores unknown fields, so that a later release can add some.
    fn decode(value: Value) -> Result<Self, FieldError> {
        let reading = Reading::exact();
        let mut root = Fields::of(&reading, String::new(), value)?;
        let id = |name: &str, text: String| {
            decode::store_id(&text).map_err(|problem| FieldError::new(name, problem))
        };
        let mut known = Vec::new();
        for mut fields in root.sections("known")? {
            let (mut is_spared, mut stores) = (false, 1);
            fields.integer("stores", 1..=u8::MAX, &mut stores)?;
            fields.boolean("spared", &mut is_spared)?;
            let id = fields.text("id")?.map(|text| id("known", text)).transpose()?;
            known.push(KnownDevice {
                id,
                device: decode::device(fields.section("device")?)?,
                is_spared,
                stores,
            });
        }
        Ok(Self {
            known,
            retired: root
                .texts("retired")?
                .into_iter()
                .map(|text| id("retired", text))
                .collect::<Result<_, _>>()?,
            entries: root.sections("entries")?.into_iter().map(decode::device).collect::<Result<_, _>>()?,
            spent: root.texts("spent")?.into_iter().map(PathBuf::from).collect(),
        })
    }

    /// Replaces the file durably. Paths in the data directory are relative, because that may move.
    ///
    /// # Errors
    /// The data directory is not writable.
    pub fn save(&self, data_dir: &Path) -> Result<(), ConfigError> {
        let Self { known, retired, entries, spent } =
            self.clone().with_paths(|path| path.strip_prefix(data_dir).unwrap_or(path).to_owned());
        let one = |known: &KnownDevice| {
            let id = known.id.map(|id| id.to_string());
            json!({ "id": id, "device": encode::device(&known.device), "spared": known.is_spared, "stores": known.stores })
        };
        let content = json!({
            "known": Vec::from_iter(known.iter().map(one)),
            "retired": Vec::from_iter(retired.iter().map(StoreId::to_string)),
            "entries": Vec::from_iter(entries.iter().map(encode::device)),
            "spent": spent,
        });
        let file = data_dir.join(FILE);
        replace(&file, format!("{content:#}\n").as_bytes())
            .map_err(|source| ConfigError::Write { file, source })
    }

    fn with_paths(mut self, change: impl Fn(&Path) -> PathBuf) -> Self {
        let devices = self.known.iter_mut().map(|known| &mut known.device).chain(&mut self.entries);
        for path in devices.map(|device| &mut device.path).chain(&mut self.spent) {
            *path = change(path);
        }
        self
    }

    /// The device that was last at this path.
    pub fn at(&self, path: &Path) -> Option<&KnownDevice> {
        self.known.iter().find(|known| known.device.path == path)
    }

    pub fn with_id(&self, id: StoreId) -> Option<&KnownDevice> {
        self.known.iter().find(|known| known.id == Some(id))
    }

    /// Notes that the node no longer uses the device at this path.
    pub fn retire(&mut self, path: &Path) {
        let retired = self.known.extract_if(.., |known| known.device.path == path);
        self.retired.extend(retired.filter_map(|known| known.id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_a_data_directory_are_expected_where_it_is_moved() {
        let root = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| root.path().join(name));
        let expected = |data_dir: &Path| {
            let mut config = NodeConfig::default();
            config.cluster.data_dir = data_dir.into();
            let mut identities = Identities::expected_by(&config).unwrap();
            (identities.known[0].id, identities.known[0].is_spared) = (Some(StoreId(u64::MAX)), true);
            Identities { retired: vec![StoreId(7)], spent: vec!["/dev/a".into()], ..identities }
        };
        fs::create_dir(&old).unwrap();
        assert_eq!(Identities::load(&old).unwrap(), None);
        expected(&old).save(&old).unwrap();
        fs::rename(&old, &new).unwrap();
        assert_eq!(Identities::load(&new).unwrap(), Some(expected(&new)));
    }
}
