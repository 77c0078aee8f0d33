//! Lets scripts repeat commands: `--if-absent`, `--if-present`, and `changed` and `name` in the JSON.
//!
//! `CHANGES` lists the commands, and `conventions` gives them their options. `run` reads the `state` around a command.
//!
//! Invariants
//! - `changed` is false only if the state is known to be the same. In doubt, it is true.
//! - `--if-absent` never changes a thing that exists, so it replaces no secret.
//! - Both options need a leader, so the old state of a node that is cut off never shows or hides a thing.

use std::time::Duration;

use clap::ArgMatches;
use serde_json::{Value, json};
use xsan_client::{ClientError, ControlClient};

use super::Command;
use crate::failure::{Failure, Kind, Shown};

mod asked;
mod state;

pub use asked::{compare, compare_given};
use state::Thing;

/// A state that takes longer to read counts as unknown, so that it does not delay the change much.
const STATE_WAIT: Duration = Duration::from_secs(5);
const UNCHANGED: &str = "nothing changed";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// The cluster refuses a repetition.
    Create,
    /// A creation that may find its thing, and then changes it or leaves it.
    Ensure,
    /// The cluster refuses a repetition.
    Delete,
    /// A deletion that takes time or has several parts. The cluster accepts a repetition.
    Release,
    Set,
    /// Each run is a change, unless the command's own JSON has `changed`.
    Write,
}

/// The commands that create, delete or set something.
const CHANGES: &[(Thing, Verb, &[&str])] = &[
    (Thing::Volume, Verb::Create, &["volume create", "volume clone"]),
    (Thing::Volume, Verb::Set, &["volume set", "volume qos", "volume resize", "volume flatten"]),
    (Thing::Volume, Verb::Delete, &["volume delete"]),
    (Thing::Volume, Verb::Write, &["volume rename", "volume import", "volume map"]),
    (Thing::Snapshots, Verb::Create, &["snapshot create"]),
    (Thing::Snapshots, Verb::Delete, &["snapshot delete"]),
    (Thing::Policy, Verb::Create, &["policy create"]),
    (Thing::Policy, Verb::Set, &["policy set"]),
    (Thing::Policy, Verb::Delete, &["policy delete"]),
    (Thing::Bucket, Verb::Create, &["bucket create"]),
    (Thing::Bucket, Verb::Set, &["bucket set"]),
    (Thing::Bucket, Verb::Delete, &["bucket delete"]),
    (Thing::Object, Verb::Write, &["object put"]),
    (Thing::Object, Verb::Delete, &["object delete"]),
    (Thing::Key, Verb::Create, &["key create", "key import"]),
    (Thing::Key, Verb::Delete, &["key delete"]),
    (Thing::Webhook, Verb::Ensure, &["webhook set"]),
    (Thing::Webhook, Verb::Delete, &["webhook delete"]),
    (Thing::FileSystem, Verb::Create, &["fs create"]),
    (Thing::FileSystem, Verb::Set, &["fs set"]),
    (Thing::FileSystem, Verb::Delete, &["fs delete"]),
    (Thing::FileSnapshot, Verb::Create, &["fs snapshot create"]),
    (Thing::FileSnapshot, Verb::Delete, &["fs snapshot delete"]),
    (Thing::User, Verb::Create, &["user create"]),
    (Thing::User, Verb::Write, &["user export"]),
    (Thing::User, Verb::Delete, &["user delete"]),
    (Thing::Quota, Verb::Set, &["quota set"]),
    (Thing::Quota, Verb::Delete, &["quota delete"]),
    (Thing::Schedule, Verb::Ensure, &["backup schedule create"]),
    (Thing::Schedule, Verb::Delete, &["backup schedule delete"]),
    (Thing::Points, Verb::Delete, &["backup delete"]),
    (Thing::Host, Verb::Ensure, &["nvme host add"]),
    (Thing::Host, Verb::Delete, &["nvme host delete"]),
    (Thing::Export, Verb::Ensure, &["nvme export"]),
    (Thing::Export, Verb::Release, &["nvme unexport"]),
    (Thing::Peer, Verb::Create, &["peer add"]),
    (Thing::Peer, Verb::Set, &["peer set"]),
    (Thing::Peer, Verb::Delete, &["peer delete"]),
    (Thing::Mirror, Verb::Ensure, &["mirror create"]),
    (Thing::Mirror, Verb::Set, &["mirror set", "mirror pause", "mirror resume"]),
    (Thing::Mirror, Verb::Delete, &["mirror delete"]),
    (Thing::Members, Verb::Ensure, &["mirror add"]),
    (Thing::Members, Verb::Release, &["mirror remove"]),
    (Thing::MirrorPoint, Verb::Delete, &["mirror forget"]),
    (Thing::Pool, Verb::Ensure, &["libvirt create-pool"]),
    (Thing::Pool, Verb::Delete, &["libvirt delete-pool"]),
    (Thing::Guest, Verb::Set, &["vm protect", "vm unprotect"]),
    (Thing::GuestSnapshot, Verb::Create, &["vm snapshot"]),
    (Thing::Disk, Verb::Create, &["vm attach"]),
    (Thing::Buses, Verb::Set, &["vm set"]),
    (Thing::Disk, Verb::Delete, &["vm detach"]),
    (Thing::Node, Verb::Set, &["node maintenance", "node vote"]),
    (Thing::Node, Verb::Release, &["node remove"]),
    (Thing::Device, Verb::Create, &["device add"]),
    (Thing::Device, Verb::Write, &["device replace"]),
    (Thing::Device, Verb::Release, &["device remove"]),
    (Thing::Cluster, Verb::Set, &["cluster set"]),
    (Thing::Other, Verb::Create, &["file mkdir"]),
    (Thing::Other, Verb::Delete, &["file rm", "volume unmap"]),
    (Thing::Other, Verb::Write, &["file put", "file mv", "file chmod", "file chown", "file quota"]),
    (Thing::Other, Verb::Write, &["token create", "peer token", "backup create", "backup restore"]),
];

fn row(path: &str) -> Option<(Thing, Verb)> {
    let covers =
        |own: &&str| path.strip_prefix(own).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '));
    CHANGES.iter().find(|(.., paths)| paths.iter().any(covers)).map(|(thing, verb, _)| (*thing, *verb))
}

/// The verb of a command such as `volume create`. `None`: it only reads, or is an action such as a failover.
pub fn verb(path: &str) -> Option<Verb> {
    row(path).map(|(_, verb)| verb)
}

/// One run of a command of `CHANGES`.
struct Change<'a> {
    client: &'a ControlClient,
    thing: Thing,
    verb: Verb,
    arguments: &'a ArgMatches,
    /// The values of `Thing::arguments`.
    names: Vec<String>,
    as_json: bool,
}

/// Runs a command through `work`, unless its result exists already. Adds to the output whether anything has changed.
pub async fn run(
    client: &ControlClient,
    (command, mut arguments): (&Command, &ArgMatches),
    as_json: bool,
    work: impl Future<Output = Result<Shown, Failure>>,
) -> Result<Shown, Failure> {
    let mut path = Vec::new();
    while let Some((word, inner)) = arguments.subcommand() {
        path.push(word);
        arguments = inner;
    }
    let shown = match row(&path.join(" ")) {
        Some((thing, verb)) => {
            let values = thing.arguments().iter().filter_map(|id| arguments.try_get_raw(id).ok().flatten());
            let names = values.flatten().map(|value| value.to_string_lossy().into_owned()).collect();
            Change { client, thing, verb, arguments, names, as_json }.run(command, work).await?
        }
        None => work.await?,
    };
    // The released views of these nouns call the name otherwise.
    let field = match path[..] {
        ["vm", ..] | ["node", "evacuate"] if as_json => "vm",
        ["libvirt", ..] if as_json => "pool",
        ["quota", ..] if as_json => "prefix",
        _ => return Ok(shown),
    };
    Ok(with_field(shown, "name", |view| view.get(field).cloned()))
}

/// The JSON of a command that knows by itself whether it has changed anything.
pub fn with_changed(view: impl serde::Serialize, is_changed: bool) -> Value {
    let mut view = xsan_client::view::value(view);
    view["changed"] = is_changed.into();
    view
}

/// The output of such a command, as JSON or as text.
pub fn reported(view: impl serde::Serialize, text: String, is_changed: bool, as_json: bool) -> String {
    match (as_json, is_changed) {
        (true, _) => format!("{:#}", with_changed(view, is_changed)),
        (false, true) => text,
        (false, false) => say_unchanged(&text),
    }
}

/// Adds a field to the JSON object of an output, or to each object of its list, unless that has the field.
fn with_field(shown: Shown, field: &str, value: impl Fn(&Value) -> Option<Value>) -> Shown {
    let Ok(mut all) = serde_json::from_str::<Value>(&shown.text) else { return shown };
    let views = match &mut all {
        Value::Array(views) => &mut views[..],
        view => std::slice::from_mut(view),
    };
    for view in views {
        if let Some((value, fields)) = value(view).zip(view.as_object_mut()) {
            fields.entry(field).or_insert(value);
        }
    }
    Shown { text: format!("{all:#}"), ..shown }
}

impl Change<'_> {
    async fn run(
        &mut self,
        command: &Command,
        work: impl Future<Output = Result<Shown, Failure>>,
    ) -> Result<Shown, Failure> {
        let if_absent = self.has("if_absent");
        // A repository needs no cluster.
        if if_absent || self.has("if_present") && self.thing != Thing::Points {
            self.client.get_current_nodes().await?;
        }
        if if_absent && let Some(shown) = self.existing(command).await? {
            return Ok(shown);
        }
        let is_compared =
            matches!(self.verb, Verb::Ensure | Verb::Release | Verb::Set) && !self.has("dry_run");
        let before = if is_compared { self.settings().await? } else { None };
        let shown = match work.await {
            Ok(shown) => shown,
            // An attempt without an answer may have made the change.
            Err(failure) if failure.is_uncertain() => return Err(failure),
            // Another script may have been faster, or the node lists a device under another path.
            Err(failure) if if_absent && failure.kind() == Kind::Exists => {
                self.take_listed_path(&failure).await?;
                return self.existing(command).await?.ok_or(failure);
            }
            Err(failure) if self.has("if_present") && self.is_absent(&failure).await => {
                let view = if self.thing == Thing::Points { json!([]) } else { json!({}) };
                return Ok(self.unchanged(&view, "does not exist"));
            }
            Err(failure) => return Err(failure),
        };
        let is_same = before.is_some() && before == self.settings().await.unwrap_or_default();
        Ok(match (self.as_json, is_same) {
            (true, _) => self.marked(shown, !is_same && !self.has("dry_run")),
            (false, true) => Shown { text: say_unchanged(&shown.text), ..shown },
            (false, false) => shown,
        })
    }

    /// Whether the command line has this switch.
    fn has(&self, id: &str) -> bool {
        matches!(self.arguments.try_get_one::<bool>(id), Ok(Some(true)))
    }

    /// The words for the thing in messages, such as `volume vm-1`.
    fn object(&self) -> String {
        self.thing.describe(&self.names)
    }

    /// The output for a thing that exists as the command asks for it. `None`: the command must run.
    async fn existing(&self, command: &Command) -> Result<Option<Shown>, Failure> {
        let Some(present) = self.state().await? else { return Ok(None) };
        let differences = asked::differences(self.client, command, &present.view).await?;
        if !differences.is_empty() {
            return Err(Failure::Differs { object: self.object(), differences });
        }
        // The libvirt of this host may lack the pool, and the mirror some of the members.
        let is_complete = !matches!(self.thing, Thing::Pool | Thing::Members);
        Ok(is_complete.then(|| self.unchanged(&present.view, "exists already")))
    }

    /// A text that changes with each setting of the thing, and is empty without the thing. `None`: unknown.
    async fn settings(&self) -> Result<Option<String>, Failure> {
        match tokio::time::timeout(STATE_WAIT, self.state()).await {
            Ok(Ok(state)) => Ok(state.map_or(Some(String::new()), |state| state.settings)),
            // The change would wait for a connection again.
            Ok(Err(failure @ Failure::Cluster { source: ClientError::Unreachable { .. }, .. })) => {
                Err(failure)
            }
            _ => Ok(None),
        }
    }

    fn unchanged(&self, view: &Value, reason: &str) -> Shown {
        match self.as_json {
            true => self.marked(view.to_string().into(), false),
            false => format!("{} {reason}; {UNCHANGED}", self.object()).into(),
        }
    }

    fn marked(&self, shown: Shown, is_changed: bool) -> Shown {
        let name = self.names.first().filter(|_| shown.text.starts_with('{'));
        let shown = with_field(shown, "changed", |_| Some(is_changed.into()));
        with_field(shown, "name", |_| name.map(|name| json!(name)))
    }
}

/// Corrects a headline such as `volume vm-1 changed`, or else adds a line.
fn say_unchanged(text: &str) -> String {
    let parts = text.split_once("\n\n").and_then(|(headline, facts)| {
        Some((headline.strip_suffix(" changed").or(headline.strip_suffix(" resized"))?, facts))
    });
    match parts {
        Some((object, facts)) => format!("{object}: {UNCHANGED}\n\n{facts}"),
        None => format!("{}\n{UNCHANGED}", text.trim_end()),
    }
}

#[cfg(test)]
mod tests;
