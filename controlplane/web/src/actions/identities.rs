//! Ties a change to the things that its dry run has seen. A dialog can stay open while another thing takes a name.

use std::collections::BTreeMap;

use xsan_control_api::observe::fan_out;
use xsan_control_core::state::ClusterState;
use xsan_protocol::error::Code;
use xsan_protocol::proto::Role;

use super::fields::Fields;
use crate::caller::{Caller, Failure};

/// The fields that can name an existing thing.
const FIELDS: [&str; 7] = ["name", "snapshot", "volume", "bucket", "host", "node", "schedule"];

/// For each field, an id for each kind of thing with that name. Ids are texts, because JavaScript would round them.
pub type Identities = BTreeMap<String, BTreeMap<String, String>>;

/// No list of a tenant shows these.
const OF_OPERATORS: [&str; 4] = ["user", "schedule", "mirror", "node"];

fn of_name(state: &ClusterState, name: &str) -> BTreeMap<String, String> {
    let (map, catalog) = (state.map(), state.catalog());
    let all: [(&str, Option<u64>); _] = [
        (
            if name.contains('@') { "snapshot" } else { "volume" },
            map.volume_named(name).map(|volume| volume.id.0.into()),
        ),
        (
            "file system",
            catalog
                .file_system(name)
                .filter(|store| !store.is_snapshot())
                .map(|store| store.data_volume.into()),
        ),
        ("file snapshot", state.file_snapshot(name).ok().map(|snapshot| snapshot.data.id.0.into())),
        ("bucket", catalog.bucket(name).map(|bucket| bucket.created_unix_ms)),
        ("key", catalog.keys.iter().find(|key| key.name == name).map(|key| key.created_unix_ms)),
        ("user", state.roster().user(name).map(|user| user.created_unix_ms)),
        ("NVMe host", state.nvme().host_named(name).map(|host| host.created_unix_ms)),
        ("schedule", state.backup_schedule(name).ok().map(|schedule| schedule.created_unix_ms)),
        ("mirror", state.mirrors().named(name).ok().map(|mirror| mirror.id)),
        ("node", map.node_named(name).map(|node| node.id.0.into())),
    ];
    all.into_iter().filter_map(|(noun, id)| Some((noun.to_owned(), id?.to_string()))).collect()
}

pub fn replaced(noun: &str, name: &str) -> Failure {
    Failure::new(
        Code::NameReused,
        format!("{noun} {name} is no longer the one that you have chosen; it is not changed"),
    )
}

/// Returns the present identities of a request's names. Refuses it if its field `identities` has others.
pub async fn check(caller: &Caller, fields: &mut Fields) -> Result<Identities, Failure> {
    let seen: Identities = fields.or_default("identities")?;
    let state = fan_out::catch_up(&caller.context).await.unwrap_or_else(|| caller.context.handle.state());
    let (rights, mut all) = (caller.identify().rights, Identities::new());
    for field in FIELDS {
        let Some(name) = fields.peek(field).filter(|name| rights.covers(name)) else { continue };
        let mut present = of_name(&state, name);
        present.retain(|noun, _| rights.role() != Role::Tenant || !OF_OPERATORS.contains(&noun.as_str()));
        let differs = |(noun, id): &(&String, &String)| present.get(*noun).is_some_and(|now| now != *id);
        if let Some((noun, _)) = seen.get(field).into_iter().flatten().find(differs) {
            return Err(replaced(noun, name));
        }
        all.insert(field.to_owned(), present);
    }
    Ok(all)
}
