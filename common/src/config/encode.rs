//! Encodes `NodeConfig` as the JSON of `node.json`: configuration fields and the node's own state.

use serde_json::{Value, json};

use super::decode::NODE_FILE_FORMAT;
use super::{Device, Level, Media, Metadata, NodeConfig, Numa, Role, Startup, Web, WriteCache};

pub(super) fn node_file(config: &NodeConfig) -> Value {
    let NodeConfig { cluster, storage, network, dataplane, metadata, logging, .. } = config;
    let devices = Vec::from_iter(storage.devices.iter().map(device));
    let mut file = json!({
        "format": NODE_FILE_FORMAT,
        "numeric_id": config.numeric_id.0,
        "instance": format!("{:016x}", config.instance),
        "founding": format!("{:016x}", config.founding),
        "established": config.established,
        "startup": match &config.startup {
            Startup::Init => json!({"mode": "init"}),
            Startup::Join { address } => json!({"mode": "join", "address": address.to_string()}),
        },
        "force_format": config.force_format,
        "config_file": config.config_file,
        "overridden": config.overridden,
        "cluster": {
            "cluster_id": cluster.cluster_id,
            "node_id": cluster.node_id,
            "bind_ip": cluster.bind_ip.to_string(),
            "bind_port": cluster.bind_port,
            "data_dir": cluster.data_dir,
            "failure_domain": cluster.failure_domain,
        },
        "storage": {
            "devices": devices,
            "block_size": storage.block_size,
        },
        "network": {
            "heartbeat_interval": network.heartbeat_interval.as_millis() as u64,
            "election_timeout": network.election_timeout.as_millis() as u64,
            "max_connections": network.max_connections,
        },
        "dataplane": {
            "cores": dataplane.cores,
            "numa": match dataplane.numa { Numa::Auto => "auto", Numa::Off => "off" },
            "memory": dataplane.memory,
            "port": dataplane.port,
            "nbd_port": dataplane.nbd_port,
            "stores": dataplane.stores,
            "file_size": dataplane.file_size,
        },
        "logging": {
            "level": logging.level.word(),
            "file": logging.file,
            "max_size": logging.max_size,
            "max_files": logging.max_files,
            "json": logging.json,
        },
    });
    // Release 0.2.0 refuses these fields, and a node may go back to it until the upgrade is finished.
    if storage.write_cache == WriteCache::None {
        file["storage"]["write_cache"] = "none".into();
    }
    let defaults = NodeConfig::default().storage;
    if storage.default_replica_count != 0 {
        file["storage"]["default_replica_count"] = storage.default_replica_count.into();
    }
    if let Some(command) = &storage.key_command {
        file["storage"]["key_command"] = json!(command);
    }
    if let Some(fingerprint) = &storage.key_fingerprint {
        file["storage"]["key_fingerprint"] = json!(fingerprint);
    }
    if storage.smart_command != defaults.smart_command {
        file["storage"]["smart_command"] = storage.smart_command.as_deref().unwrap_or("off").into();
    }
    if storage.discard != defaults.discard {
        file["storage"]["discard"] = storage.discard.into();
    }
    if storage.compress_after != defaults.compress_after {
        file["storage"]["compress_after"] = (storage.compress_after.as_millis() as u64).into();
    }
    if let Some(bytes) = dataplane.checksum_cache {
        file["dataplane"]["checksum_cache"] = bytes.into();
    }
    if dataplane.shards_per_core > 1 {
        file["dataplane"]["shards_per_core"] = dataplane.shards_per_core.into();
    }
    if !dataplane.poll.is_zero() {
        file["dataplane"]["poll"] = (dataplane.poll.as_micros() as u64).into();
    }
    if dataplane.nvme_port != xsan_formats::nvme::PORT {
        file["dataplane"]["nvme_port"] = dataplane.nvme_port.into();
    }
    if dataplane.nvme_discovery_port != xsan_formats::nvme::DISCOVERY_PORT {
        file["dataplane"]["nvme_discovery_port"] = dataplane.nvme_discovery_port.into();
    }
    if !cluster.client_ips.is_empty() {
        file["cluster"]["client_ip"] = json!(cluster.client_ips);
    }
    if !network.discovery {
        file["network"]["discovery"] = false.into();
    }
    if *metadata != Metadata::default() {
        file["metadata"] =
            json!({ "port": metadata.port, "s3_port": metadata.s3_port, "s3_domains": metadata.s3_domains });
        if let Some((certificate, key)) = &metadata.s3_tls {
            (file["metadata"]["s3_certificate"], file["metadata"]["s3_key"]) =
                (json!(certificate), json!(key));
        }
    }
    if config.web != Web::default() {
        file["web"] = json!({ "port": config.web.port, "domains": config.web.domains });
        if let Some((certificate, key)) = &config.web.tls {
            (file["web"]["certificate"], file["web"]["key"]) = (json!(certificate), json!(key));
        }
    }
    if !config.force_format.is_empty() && !config.given_up.is_empty() {
        file["given_up"] = config.given_up.iter().map(ToString::to_string).collect();
    }
    if let Some(founding) = config.founding_of_stores {
        file["founding_of_stores"] = format!("{founding:016x}").into();
    }
    file
}

pub(super) fn device(device: &Device) -> Value {
    let mut fields = json!({
        "path": device.path,
        "type": device.media.word(),
        "role": match device.role { Role::Cache => "cache", Role::Capacity => "capacity" },
    });
    // Release 0.2.0 refuses this field.
    if let Some(cache) = device.write_cache {
        fields["write_cache"] = if cache == WriteCache::None { "none" } else { "auto" }.into();
    }
    if let Some(core) = device.core {
        fields["core"] = core.into();
    }
    if let Some(stores) = device.stores {
        fields["stores"] = stores.into();
    }
    fields
}

impl Media {
    pub const fn word(self) -> &'static str {
        match self {
            Self::Ssd => "ssd",
            Self::Hdd => "hdd",
        }
    }
}

impl Level {
    pub const fn word(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Debug => "debug",
            Self::Trace => "trace",
        }
    }
}
