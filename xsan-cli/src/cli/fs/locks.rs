//! `xsan-cli fs locks` and `fs evict`: who blocks whom, and the end of a session.

use serde_json::json;
use xsan_client::view::file_system::LockView;
use xsan_client::view::json;
use xsan_client::{ControlClient, ObjectClient};
use xsan_common::logging::output::note;
use xsan_protocol::error::Code;
use xsan_protocol::files::escape;

use super::NOUN;
use crate::cli::require;
use crate::failure::{About, Failure};
use crate::text::{Number, Text, count, table};

pub async fn list(client: &ControlClient, name: &str, as_json: bool) -> Result<String, Failure> {
    let reply = ObjectClient::new(client).file_system(name).locks().await?;
    let nodes = client.get_map_of_nodes().await?.nodes;
    let locks = Vec::from_iter(reply.locks.iter().map(|lock| LockView::of(lock, &nodes)));
    if as_json {
        return Ok(json(json!({ "locks": locks, "is_truncated": reply.is_truncated })));
    } else if reply.is_truncated {
        note(format_args!("note: these are only the first {} locks", locks.len()));
    }
    Ok(if locks.is_empty() { "no locks".to_owned() } else { show(&locks) })
}

fn show(locks: &[LockView]) -> String {
    let rows = locks.iter().map(|lock| {
        let blockers = lock.blockers.iter().filter_map(|index| locks.get(*index as usize));
        let blockers = Vec::from_iter(blockers.map(|other| format!("{} on {}", other.pid, other.node)));
        vec![
            lock.path.clone().unwrap_or_else(|| format!("inode {}", lock.inode)),
            if lock.is_exclusive { "exclusive" } else { "shared" }.to_owned(),
            match (lock.first_byte, lock.last_byte) {
                (0, None) => "all".to_owned(),
                (first, None) => format!("from {first}"),
                (first, Some(last)) => format!("{first} to {last}"),
            },
            lock.node.clone(),
            escape(lock.mount_point.unwrap_or_default().as_bytes()),
            lock.pid.to_string(),
            lock.session.to_string(),
            if lock.is_waiting { format!("waits for {}", blockers.join(", ")) } else { "held".to_owned() },
        ]
    });
    let columns = [
        Text("FILE"),
        Text("KIND"),
        Text("BYTES"),
        Text("NODE"),
        Text("MOUNT POINT"),
        Number("PID"),
        Number("SESSION"),
        Text("STATE"),
    ];
    table(&columns, rows)
}

pub async fn evict(
    client: &ControlClient,
    name: &str,
    session: u64,
    yes: bool,
    as_json: bool,
) -> Result<String, Failure> {
    let files = ObjectClient::new(client).file_system(name);
    let clients = files.usage().await.about(NOUN, name)?.clients;
    let Some(found) = clients.iter().find(|one| one.session == session && session != 0) else {
        return Err(Failure::Host {
            code: Code::NotFound,
            object: format!("{NOUN} {name}"),
            message: format!("it has no session {session}"),
            remedy: format!("xsan-cli fs info {name} shows the sessions"),
        });
    };
    let nodes = client.get_map_of_nodes().await?.nodes;
    let node = nodes.iter().find(|node| node.id == found.node).map_or("a removed node", |node| &node.name);
    let place = match found.mount_point.as_str() {
        "" => format!("the commands through {node}"),
        directory => format!("{} on {node}", escape(directory.as_bytes())),
    };
    if !yes {
        let files = count(found.open_files, "open file");
        require(&format!("End the session of {place}, and lose the unsynced writes of its {files}?"))?;
    }
    files.evict(session).await?;
    Ok(if as_json {
        json(json!({ "evicted": session }))
    } else {
        format!("the session of {place} has ended")
    })
}
