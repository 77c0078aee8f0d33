//! Decodes JSON to `NodeConfig`: the fields of the configuration file and of `node.json`, with their ranges.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use xsan_formats::ids::StoreId;
use xsan_formats::limits::{DEVICE_STORES_MAX, REPLICAS_MAX};

use super::fields::{Fields, Reading, whole_number};
use super::validate::{FILE_SIZE_MAX, FILE_SIZE_MIN, LOG_SIZE_MIN};
use super::{
    Cluster, DataPlane, Device, ELECTION_TIMEOUT_MS_MIN, FieldError, HEARTBEAT_INTERVAL_MS_MAX, Level,
    Logging, Media, Metadata, Network, NodeConfig, Numa, Role, Startup, Storage, Web, WriteCache,
};

/// Format of `node.json`. A newer format is refused.
pub(super) const NODE_FILE_FORMAT: u32 = 1;

/// Decodes a configuration file. Missing fields of the section `cluster` keep the values of `cluster`.
pub(super) fn config_file(
    value: Value,
    cluster: Cluster,
    reading: &Reading,
) -> Result<NodeConfig, FieldError> {
    let mut root = Fields::of(reading, String::new(), value)?;
    let config = sections(&mut root, NodeConfig { cluster, ..NodeConfig::default() })?;
    root.end()?;
    Ok(config)
}

pub(super) fn node_file(value: Value) -> Result<NodeConfig, FieldError> {
    let reading = Reading::exact();
    let is_recovered = value.get("founding_of_stores").is_some();
    let mut root = Fields::of(&reading, String::new(), value)?;
    let mut format = 0;
    root.integer("format", 1..=u32::MAX, &mut format)?;
    if format != NODE_FILE_FORMAT {
        return Err(
            root.wrong("format", format!("{format} is not the format {NODE_FILE_FORMAT} of this release"))
        );
    }
    let mut config = sections(&mut root, NodeConfig::default())?;
    root.integer("numeric_id", 0..=u32::MAX, &mut config.numeric_id.0)?;
    config.instance = root.hexadecimal("instance")?;
    config.founding = root.hexadecimal("founding")?;
    config.founding_of_stores = is_recovered.then(|| root.hexadecimal("founding_of_stores")).transpose()?;
    root.boolean("established", &mut config.established)?;
    if let Some(path) = root.text("config_file")? {
        config.config_file = Some(PathBuf::from(path));
    }
    config.overridden = root.texts("overridden")?;
    config.force_format = root.texts("force_format")?.into_iter().map(PathBuf::from).collect();
    let given_up = root.texts("given_up")?.iter().map(|id| store_id(id)).collect::<Result<_, _>>();
    config.given_up = given_up.map_err(|problem| root.wrong("given_up", problem))?;
    let mut startup = root.section("startup")?;
    config.startup = match startup.choice("mode", &[("init", false), ("join", true)])? {
        None => return Err(startup.wrong("mode", "is missing")),
        Some(false) => Startup::Init,
        Some(true) => match startup.parsed("address", "an address and port, for example 10.0.0.1:8080")? {
            Some(address) => Startup::Join { address },
            None => return Err(startup.wrong("address", "is missing")),
        },
    };
    startup.end()?;
    root.end()?;
    Ok(config)
}

/// Reads the id of a device's store as commands show it. A divided device has `+` and a count behind it.
///
/// # Errors
/// The text is no such id.
pub fn store_id(text: &str) -> Result<StoreId, String> {
    let id = u64::from_str_radix(text.split_once('+').map_or(text, |(first, _)| first), 16);
    id.map(StoreId).map_err(|_| format!("{text:?} is not the id of a store"))
}

fn sections(root: &mut Fields, mut config: NodeConfig) -> Result<NodeConfig, FieldError> {
    cluster(root.section("cluster")?, &mut config)?;
    storage(root.section("storage")?, &mut config.storage)?;
    network(root.section("network")?, &mut config.network)?;
    data_plane(root.section("dataplane")?, &mut config.dataplane)?;
    metadata(root.section("metadata")?, &mut config.metadata)?;
    web(root.section("web")?, &mut config.web)?;
    logging(root.section("logging")?, &mut config.logging)?;
    Ok(config)
}

fn cluster(mut fields: Fields, config: &mut NodeConfig) -> Result<(), FieldError> {
    let cluster = &mut config.cluster;
    fields.set_text("cluster_id", &mut cluster.cluster_id)?;
    fields.set_text("node_id", &mut cluster.node_id)?;
    if let Some(ip) = fields.parsed("bind_ip", "an IP address, for example 192.168.1.10")? {
        cluster.bind_ip = ip;
    }
    if let Some(texts) = fields.text_or_texts("client_ip")? {
        let wrong = |text| {
            fields.wrong("client_ip", format!("{text:?} is not an IP address, for example 192.168.2.10"))
        };
        cluster.client_ips =
            texts.iter().map(|text| text.parse().map_err(|_| wrong(text))).collect::<Result<_, _>>()?;
    }
    fields.integer("bind_port", 1..=u16::MAX, &mut cluster.bind_port)?;
    if let Some(path) = fields.text("data_dir")? {
        cluster.data_dir = PathBuf::from(path);
    }
    fields.set_text("failure_domain", &mut cluster.failure_domain)?;
    fields.end()
}

fn storage(mut fields: Fields, storage: &mut Storage) -> Result<(), FieldError> {
    storage.devices = fields.sections("devices")?.into_iter().map(device).collect::<Result<_, _>>()?;
    storage.write_cache = write_cache(&mut fields)?.unwrap_or_default();
    if let Some(bytes) = fields.size("block_size")? {
        storage.block_size = bytes;
    }
    fields.limited("default_replica_count", 1..=REPLICAS_MAX as u8, &mut storage.default_replica_count)?;
    storage.key_command = fields.text("key_command")?;
    if storage.key_command.as_ref().is_some_and(String::is_empty) {
        return Err(
            fields.wrong("key_command", "is empty; leave the field out for stores without encryption")
        );
    }
    storage.key_fingerprint = fields.text("key_fingerprint")?.map(|text| text.trim().to_ascii_lowercase());
    let is_digest = |text: &String| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !storage.key_fingerprint.as_ref().is_none_or(is_digest) {
        return Err(
            fields.wrong("key_fingerprint", "must be the 64 digits that sha256sum prints for the key")
        );
    }
    if fields.word("smart_command", "off") {
        storage.smart_command = None;
    } else if let Some(command) = fields.text("smart_command")? {
        storage.smart_command = Some(command).filter(|command| !command.trim().is_empty());
    }
    fields.boolean("discard", &mut storage.discard)?;
    fields.milliseconds("compress_after", 1_000..=30 * 86_400_000, &mut storage.compress_after)?;
    fields.end()
}

pub(super) fn device(mut fields: Fields) -> Result<Device, FieldError> {
    let Some(path) = fields.text("path")? else {
        return Err(fields.wrong("path", "is missing"));
    };
    let media = fields.choice("type", &[("ssd", Media::Ssd), ("hdd", Media::Hdd), ("nvme", Media::Ssd)])?;
    let role = fields.choice("role", &[("cache", Role::Cache), ("capacity", Role::Capacity)])?;
    let (write_cache, mut core) = (write_cache(&mut fields)?, u16::MAX);
    fields.integer("core", 0..=u16::MAX - 1, &mut core)?;
    let mut stores = 0;
    if !fields.word("stores", "auto") {
        fields.integer("stores", 1..=DEVICE_STORES_MAX, &mut stores)?;
    }
    fields.end()?;
    Ok(Device {
        path: PathBuf::from(path),
        media: media.unwrap_or(Media::Ssd),
        role: role.unwrap_or(Role::Capacity),
        write_cache,
        core: Some(core).filter(|core| *core != u16::MAX),
        stores: Some(stores).filter(|count| *count != 0),
    })
}

fn write_cache(fields: &mut Fields) -> Result<Option<WriteCache>, FieldError> {
    fields.choice("write_cache", &[("auto", WriteCache::Auto), ("none", WriteCache::None)])
}

fn network(mut fields: Fields, network: &mut Network) -> Result<(), FieldError> {
    let interval = &mut network.heartbeat_interval;
    fields.milliseconds("heartbeat_interval", 50..=HEARTBEAT_INTERVAL_MS_MAX, interval)?;
    let least = if fields.is_exact() {
        // Release 84ba24b stored the given value, and treated values below 400 as 400.
        200
    } else {
        ELECTION_TIMEOUT_MS_MIN.max(3 * interval.as_millis() as u64)
    };
    network.election_timeout = network.election_timeout.max(3 * *interval);
    fields.milliseconds("election_timeout", least..=10_000, &mut network.election_timeout)?;
    fields.limited("max_connections", 1..=65_536, &mut network.max_connections)?;
    fields.boolean("discovery", &mut network.discovery)?;
    fields.end()
}

fn data_plane(mut fields: Fields, dataplane: &mut DataPlane) -> Result<(), FieldError> {
    cores(&mut fields, &mut dataplane.cores)?;
    fields.integer("shards_per_core", 1..=8, &mut dataplane.shards_per_core)?;
    if let Some(numa) = fields.choice("numa", &[("auto", Numa::Auto), ("off", Numa::Off)])? {
        dataplane.numa = numa;
    }
    dataplane.memory = fields.size("memory")?;
    if dataplane.memory == Some(0) {
        return Err(fields.wrong("memory", "0 is not allowed; leave the field out for the default"));
    }
    if !fields.is_exact()
        && let Some((bytes, warning)) = dataplane.memory_raised(dataplane.shard_count().unwrap_or(1))
    {
        dataplane.memory = Some(bytes);
        fields.warn("memory", warning.problem);
    }
    dataplane.checksum_cache = fields.size("checksum_cache")?;
    if let Some(bytes) = dataplane.checksum_cache.as_mut().filter(|bytes| **bytes < 1 << 20) {
        *bytes = 1 << 20;
        fields.warn("checksum_cache", "is below the limit; the node uses 1 MiB".to_owned());
    }
    poll(&mut fields, &mut dataplane.poll)?;
    fields.integer("port", 1..=u16::MAX, &mut dataplane.port)?;
    fields.integer("nbd_port", 1..=u16::MAX, &mut dataplane.nbd_port)?;
    fields.integer("nvme_port", 0..=u16::MAX, &mut dataplane.nvme_port)?;
    fields.integer("nvme_discovery_port", 0..=u16::MAX, &mut dataplane.nvme_discovery_port)?;
    fields.limited("stores", 0..=64, &mut dataplane.stores)?;
    fields.limited_size("file_size", FILE_SIZE_MIN..=FILE_SIZE_MAX, &mut dataplane.file_size)?;
    fields.end()
}

/// Reads `true`, `false`, a time such as `"200us"` or `"1ms"`, or a number of microseconds.
fn poll(fields: &mut Fields, target: &mut Duration) -> Result<(), FieldError> {
    /// Longer than a write takes on flash, so that a client with one request at a time finds the shard awake.
    const USUAL_US: u64 = 500;
    const US_MAX: u64 = 10_000;
    let Some(value) = fields.take("poll") else { return Ok(()) };
    let text = value.as_str().map_or_else(|| value.to_string(), |text| text.trim().to_lowercase());
    let us = match text.as_str() {
        "true" | "on" | "yes" => Some(USUAL_US),
        "false" | "off" | "no" => Some(0),
        text => [("us", 1.0), ("µs", 1.0), ("μs", 1.0), ("ms", 1e3), ("", 1.0)]
            .into_iter()
            .find_map(|(unit, us)| Some(text.strip_suffix(unit)?.trim().parse::<f64>().ok()? * us))
            .filter(|us| (0.0..=US_MAX as f64).contains(us))
            .map(|us| us.round() as u64),
    };
    let problem = || format!("{value} is not true, false, or a time of at most 10 ms, for example \"200us\"");
    *target = Duration::from_micros(us.ok_or_else(|| fields.wrong("poll", problem()))?);
    Ok(())
}

/// Reads a text such as `auto` or `0-3,6`, a list such as `[0, 1]`, or a number of cores.
fn cores(fields: &mut Fields, target: &mut String) -> Result<(), FieldError> {
    let Some(value) = fields.take("cores") else { return Ok(()) };
    let part = |value: &Value| match value {
        Value::String(text) => Some(text.trim().to_ascii_lowercase()),
        value => whole_number(value).map(|core| core.to_string()),
    };
    let text = match &value {
        Value::Number(_) => whole_number(&value).filter(|count| *count > 0).map(|count| {
            let cores = if count == 1 { String::from("0") } else { format!("0-{}", count - 1) };
            let problem = format!(
                "{count} means {count} cores, \"{cores}\"; for core number {count} alone, write \"{count}\""
            );
            fields.warn("cores", problem);
            cores
        }),
        Value::Array(entries) => {
            entries.iter().map(part).collect::<Option<Vec<_>>>().map(|cores| cores.join(","))
        }
        value => part(value),
    };
    *target = text.ok_or_else(|| {
        fields
            .wrong("cores", format!("{value} is neither \"auto\" nor a list of cores, for example \"0-3,6\""))
    })?;
    Ok(())
}

fn metadata(mut fields: Fields, metadata: &mut Metadata) -> Result<(), FieldError> {
    fields.integer("port", 1..=u16::MAX, &mut metadata.port)?;
    fields.integer("s3_port", 0..=u16::MAX, &mut metadata.s3_port)?;
    if metadata.s3_port == metadata.port {
        return Err(
            fields.wrong("s3_port", format!("{} is also metadata.port; choose another", metadata.port))
        );
    }
    metadata.s3_domains = domains(&mut fields, "s3_domains")?;
    metadata.s3_tls = certificate_files(&mut fields, "s3_certificate", "s3_key")?;
    fields.end()
}

fn domains(fields: &mut Fields, name: &'static str) -> Result<Vec<String>, FieldError> {
    let domains = Vec::from_iter(fields.texts(name)?.iter().map(|domain| domain.to_ascii_lowercase()));
    let is_label =
        |label: &str| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    match domains.iter().find(|domain| !domain.split('.').all(is_label)) {
        Some(wrong) => {
            Err(fields.wrong(name, format!("{wrong:?} is not a domain, for example xsan.example.org")))
        }
        None => Ok(domains),
    }
}

fn web(mut fields: Fields, web: &mut Web) -> Result<(), FieldError> {
    fields.integer("port", 0..=u16::MAX, &mut web.port)?;
    web.domains = domains(&mut fields, "domains")?;
    web.tls = certificate_files(&mut fields, "certificate", "key")?;
    fields.end()
}

fn certificate_files(
    fields: &mut Fields,
    certificate: &'static str,
    key: &'static str,
) -> Result<Option<(PathBuf, PathBuf)>, FieldError> {
    match (fields.text(certificate)?.map(PathBuf::from), fields.text(key)?.map(PathBuf::from)) {
        (None, None) => Ok(None),
        (Some(first), Some(second)) if first.is_absolute() && second.is_absolute() => {
            Ok(Some((first, second)))
        }
        (first, _) => {
            let field = if first.is_some_and(|path| path.is_absolute()) { key } else { certificate };
            Err(fields.wrong(field, format!("{certificate} and {key} both need an absolute path")))
        }
    }
}

fn logging(mut fields: Fields, logging: &mut Logging) -> Result<(), FieldError> {
    let levels = [
        ("fatal", Level::Error),
        ("error", Level::Error),
        ("warn", Level::Warn),
        ("warning", Level::Warn),
        ("info", Level::Info),
        ("debug", Level::Debug),
        ("trace", Level::Trace),
    ];
    if let Some(level) = fields.choice("level", &levels)? {
        logging.level = level;
    }
    if let Some(path) = fields.text("file")? {
        logging.file = Some(PathBuf::from(path));
    }
    fields.limited_size("max_size", LOG_SIZE_MIN..=u64::MAX, &mut logging.max_size)?;
    fields.limited("max_files", 1..=1_000, &mut logging.max_files)?;
    fields.boolean("json", &mut logging.json)?;
    fields.end()
}
