//! Compares the options of a creation with the thing that exists, for `--if-absent`.
//!
//! An option that is left out matches any value, because a setter may have changed that since.
//! Users, keys, NVMe hosts, exports and schedules have no setter, so their defaults must match too.

use clap::ValueEnum;
use serde_json::{Value, json};
use xsan_client::ControlClient;

use crate::cli::backup::BackupCommand;
use crate::cli::bucket::BucketCommand;
use crate::cli::device::DeviceCommand;
use crate::cli::fs::FsCommand;
use crate::cli::libvirt::LibvirtCommand;
use crate::cli::peer::PeerCommand;
use crate::cli::policy::PolicyCommand;
use crate::cli::vm::VmCommand;
use crate::cli::volume::VolumeCommand;
use crate::cli::webhook::WebhookCommand;
use crate::cli::{Command, backup, key, mirror, nvme, policy, snapshot, user};
use crate::failure::Failure;

/// Describes each field of `asked` that has another value in `present`. The order of a list does not count.
pub fn compare(present: &Value, asked: &Value) -> Vec<String> {
    let shown = |value: &Value| match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            let items = std::collections::BTreeSet::from_iter(items.iter().map(Value::to_string));
            format!("[{}]", crate::text::join(items))
        }
        other => other.to_string(),
    };
    let fields = asked.as_object().into_iter().flatten();
    Vec::from_iter(fields.flat_map(|(field, asked)| match (shown(&present[field]), shown(asked)) {
        _ if asked.is_object() => compare(&present[field], asked),
        (is, wanted) if is == wanted && present[field].is_null() == asked.is_null() => Vec::new(),
        (is, wanted) => vec![format!("{field} is {is}, not {wanted}")],
    }))
}

/// Like `compare`, but null stands for an option that is left out.
pub fn compare_given(present: &Value, mut asked: Value) -> Vec<String> {
    asked.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
    compare(present, &asked)
}

/// The word of an option. The views use the same words.
fn word(option: Option<impl ValueEnum>) -> Option<String> {
    Some(option?.to_possible_value()?.get_name().to_owned())
}

pub async fn differences(
    client: &ControlClient,
    command: &Command,
    present: &Value,
) -> Result<Vec<String>, Failure> {
    let asked = match command {
        Command::Volume { command: VolumeCommand::Create(options) } => json!({
            "size_bytes": options.size.0,
            "replica_count": options.properties.replica_count,
            "policy": options.properties.policy.as_ref().filter(|policy| !policy.is_empty()),
            "durability": word(options.properties.durability),
            "access": word(options.properties.access),
        }),
        Command::Volume { command: VolumeCommand::Clone { snapshot, name, .. } } => {
            let is_clone =
                snapshot::find(client, snapshot).await?.is_some_and(|one| one.clones.contains(name));
            return Ok(Vec::from_iter((!is_clone).then(|| format!("it is no clone of {snapshot}"))));
        }
        Command::Bucket { command: BucketCommand::Create { conflicts, policy, store, .. } } => {
            json!({ "conflicts": word(Some(*conflicts)), "policy": policy, "store": store })
        }
        Command::Fs { command: FsCommand::Create { policy, .. } } => json!({ "policy": policy }),
        Command::Webhook { command: WebhookCommand::Set { url, .. } } => json!({ "url": url }),
        Command::Peer { command: PeerCommand::Add { policy, .. } } => {
            json!({ "policy": policy.as_ref().filter(|policy| !policy.is_empty()) })
        }
        Command::Libvirt { command: LibvirtCommand::CreatePool { volume_name, overcommit, .. } } => {
            json!({ "volume": volume_name, "overcommit_percent": overcommit })
        }
        Command::Vm { command: VmCommand::Attach { volume, bus, target, shared, .. } } => {
            let mut found = compare_given(
                present,
                json!({ "bus": bus.map(crate::cli::vm::Bus::name), "target": target }),
            );
            if *shared && !volume.contains('@') {
                let access = client.get_volume(volume).await?.volume.unwrap_or_default().access();
                found.extend(
                    (access != xsan_protocol::proto::Access::Shared).then(|| "it is not shared".into()),
                );
            }
            return Ok(found);
        }
        Command::Device { command: DeviceCommand::Add(options) } => {
            let stores = present["further_ids"].as_array().map_or(1, |further| further.len() + 1);
            let present = json!({ "role": present["role"], "type": present["media"], "stores": stores });
            let asked = json!({ "role": word(Some(options.role)), "type": word(options.kind), "stores": options.stores });
            return Ok(compare_given(&present, asked));
        }
        Command::Policy { command: PolicyCommand::Create(options) } => {
            return policy::differences(client, options).await;
        }
        Command::Backup { command: BackupCommand::Schedule { command } } => {
            return backup::schedule::differences(client, command).await;
        }
        Command::Key { command } => return key::differences(client, command, present).await,
        Command::User { command } => return Ok(user::differences(command, present)),
        Command::Nvme { command } => return nvme::differences(command, present),
        Command::Mirror { command } => return Ok(mirror::differences(command, present)),
        // A snapshot has only its name.
        _ => Value::Null,
    };
    Ok(compare_given(present, asked))
}
