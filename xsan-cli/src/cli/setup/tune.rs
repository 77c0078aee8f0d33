//! `xsan-cli tune`: the plan of this host's cores, and the settings that differ from it.
//!
//! xsan-data makes the plan, with the planner of its start. `settings` derives the wanted values, and `changes` sets them.
//!
//! Invariant: only `--apply`, `--reapply` and `--undo` change the host, and none of them restarts the node.

mod changes;
mod settings;

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use prost::Message;
use serde_json::json;
use xsan_client::view::json;
use xsan_common::config::{DeviceChanges, NodeConfig};
use xsan_common::host::cores::list_of;
use xsan_common::host::nearness;
use xsan_common::logging::output::note;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{CorePlan, CoreReport};

use super::plan::Plan;
use super::{HostOptions, host_failure, service};
use crate::debug::cores::{draw, report_json};
use crate::failure::{Failure, Shown};
use crate::text::{Text, table};
use changes::Changes;
use settings::{Machine, Setting};

#[derive(Clone, Debug, Args)]
#[command(group(clap::ArgGroup::new("mode").args(["apply", "undo", "reapply", "topology"])))]
pub struct TuneOptions {
    /// Make the changes, now and at each start of the node
    #[arg(long)]
    apply: bool,
    /// Restore the values from before --apply
    #[arg(long, conflicts_with_all = ["cores", "devices"])]
    undo: bool,
    /// Set the kernel's values again after a boot, if --apply is in effect. The unit xsan-node does this
    #[arg(long, conflicts_with_all = ["cores", "devices"])]
    reapply: bool,
    /// Use these cores instead of the proposed ones, such as 2-5,8
    #[arg(long, value_name = "LIST", conflicts_with = "topology")]
    cores: Option<String>,
    /// The disks of a host without a node, with commas. With --topology: names in the file, or nvme@N, ssd@N and hdd@N for NUMA node N
    #[arg(long, value_name = "PATH", value_delimiter = ',')]
    devices: Vec<PathBuf>,
    /// Address of a host without a node [default: that of the default route]
    #[arg(long, value_name = "IP", conflicts_with = "topology")]
    bind_ip: Option<IpAddr>,
    /// Plan for another host, from the file that lstopo FILE.xml has written there
    #[arg(long, value_name = "FILE")]
    topology: Option<PathBuf>,
    /// With --topology: the network card, by its name in the file or as card@N
    #[arg(long, value_name = "NAME", requires = "topology")]
    card: Option<String>,
}

pub async fn run(options: TuneOptions, as_json: bool) -> Result<Shown, Failure> {
    let root = Path::new("/");
    if let Some(file) = &options.topology {
        let mut arguments = vec![OsString::from("--topology"), file.into()];
        arguments
            .extend(options.devices.iter().map(|device| format!("--device={}", device.display()).into()));
        arguments.extend(options.card.iter().map(|card| format!("--card={card}").into()));
        let (places, _) = ask(&NodeConfig::default(), arguments).await?;
        let (outcome, advice) = (format!("dataplane.cores would be {}.", cores_of(&places)), None);
        return Ok(show(
            Outcome { places: Some(&places), settings: &[], outcome, advice, is_changed: false },
            as_json,
        ));
    }
    if options.undo || options.reapply && !changes::is_applied(root) {
        let (settings, outcome) = match changes::is_applied(root) {
            true => Changes::open(root)?.undo()?,
            false => (Vec::new(), "This host is not tuned, so nothing was changed.".to_owned()),
        };
        let is_changed = !settings.is_empty();
        return Ok(show(
            Outcome { places: None, settings: &settings, outcome, advice: None, is_changed },
            as_json,
        ));
    }
    let host = HostOptions { devices: options.devices, bind_ip: options.bind_ip, ..HostOptions::default() };
    let mut config = Plan::new(&host, None, None)?.config;
    if config.config_file.is_none() && !options.apply && !options.reapply {
        note(
            "note: this host has no configuration file, so this is the plan for a new node; xsan-debug cores shows a running one",
        );
    }
    let (present, named) = (config.dataplane.cores.clone(), config.dataplane.named_cores());
    if let Some(cores) = &options.cores {
        config.dataplane.cores.clone_from(cores);
        let refused = |problem| {
            host_failure(Code::InvalidArgument, "--cores", problem, "name cores of this host, such as 2-5,8")
        };
        config.validate().map_err(|error| refused(error.problem))?;
    }
    let is_kept = options.reapply || config.dataplane.named_cores().is_some() && options.cores.is_some();
    let (places, reasons) = ask(&config, is_kept.then(|| "--keep-cores".into())).await?;
    let (machine, cores) = (machine(root, &config, &places)?, cores_of(&places));
    let reason = match named.map(|mut named| (named.sort_unstable(), list_of(&named)).1) {
        Some(named) if named == cores => None,
        _ if options.reapply => None,
        _ if is_kept => Some("--cores names them".to_owned()),
        None => {
            Some("auto may choose others at each start, but the other settings need fixed ones".to_owned())
        }
        Some(_) => Some(reasons.join("; ")),
    };
    let cores = reason.map(|reason| Setting {
        subject: "dataplane.cores".to_owned(),
        file: config.config_file.clone().unwrap_or_default(),
        now: present,
        wanted: cores,
        reason,
    });
    let (mut settings, is_changed) = (machine.settings(), options.apply || options.reapply);
    if is_changed {
        if config.config_file.is_none() {
            let remedy = "run xsan-cli init or join first, or start the node once with --config";
            return Err(host_failure(
                Code::ConfigInvalid,
                "this host",
                "it has no configuration file",
                remedy,
            ));
        }
        Changes::open(root)?.apply(cores.as_ref(), &mut settings)?;
    }
    settings.retain(Setting::differs);
    let outcome = match (is_changed, &cores) {
        (_, None) if settings.is_empty() => "The host is as planned.",
        (false, _) => "Nothing was changed. xsan-cli tune --apply makes these changes.",
        (true, None) => {
            "The changes are made on this host. xsan-cli tune --undo restores the earlier values."
        }
        (true, Some(_)) => {
            "The changes are made on this host. The node takes its new cores at its next start; each shard needs a port of its own. \
             xsan-cli tune --undo restores the earlier values."
        }
    };
    let settings = Vec::from_iter(cores.into_iter().chain(settings));
    let (outcome, advice, is_changed) =
        (outcome.to_owned(), machine.advice(), is_changed && !settings.is_empty());
    Ok(show(Outcome { places: Some(&places), settings: &settings, outcome, advice, is_changed }, as_json))
}

/// Returns the plan of xsan-data, and its reasons for other cores.
async fn ask(
    config: &NodeConfig,
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<(CoreReport, Vec<String>), Failure> {
    let answer = service::ask_data_plane(config, arguments.into_iter().chain(["--plan".into()])).await?;
    let plan = CorePlan::decode(&answer[..]).ok().and_then(|plan| Some((plan.places?, plan.reasons)));
    plan.ok_or_else(|| service::failure_of("xsan-data", ""))
}

fn numbers_of(places: &CoreReport) -> Vec<usize> {
    std::collections::BTreeSet::from_iter(places.shards.iter().map(|shard| shard.core as usize))
        .into_iter()
        .collect()
}

fn cores_of(places: &CoreReport) -> String {
    list_of(&numbers_of(places))
}

fn machine(root: &Path, config: &NodeConfig, places: &CoreReport) -> Result<Machine, Failure> {
    let devices = DeviceChanges::load(config).map_err(Failure::File)?.0.devices(config).into_iter();
    Ok(Machine {
        root: root.to_owned(),
        shards: numbers_of(places),
        disks: devices
            .flat_map(|device| {
                nearness::queues(&device.path).into_iter().map(move |queue| (queue, device.media))
            })
            .collect(),
        interface: nearness::interface(config.cluster.bind_ip),
        card_numa_node: places.card_numa_node,
    })
}

struct Outcome<'a> {
    places: Option<&'a CoreReport>,
    settings: &'a [Setting],
    outcome: String,
    advice: Option<String>,
    is_changed: bool,
}

fn show(Outcome { places, settings, outcome, advice, is_changed }: Outcome<'_>, as_json: bool) -> Shown {
    if as_json {
        let setting = |Setting { subject, file, now, wanted, reason }: &Setting| json!({ "setting": subject, "file": file, "from": now, "to": wanted, "reason": reason });
        return json(json!({
            "cores": places.map(cores_of),
            "plan": places.map(|places| report_json(places, &[])),
            "differences": Vec::from_iter(settings.iter().map(setting)),
            "changed": is_changed,
            "outcome": outcome,
            "advice": advice,
        }))
        .into();
    }
    // A card has many interrupts, and a node many cores. One line stands for equal changes.
    let is_alike =
        |a: &Setting, b: &Setting| (&a.subject, &a.wanted, &a.reason) == (&b.subject, &b.wanted, &b.reason);
    let rows = settings.chunk_by(is_alike).map(|alike| {
        let Setting { subject, now, wanted, reason, .. } = alike[0].clone();
        let now = if alike.iter().all(|other| other.now == now) { now } else { "various".to_owned() };
        vec![
            if alike.len() > 1 { format!("{subject} ({})", alike.len()) } else { subject },
            now,
            wanted,
            reason,
        ]
    });
    let differences = (!settings.is_empty())
        .then(|| table(&[Text("SETTING"), Text("FROM"), Text("TO"), Text("REASON")], rows));
    let parts = [places.map(|places| draw(places, &[])), differences, advice, Some(outcome)];
    Vec::from_iter(parts.iter().flatten().map(|part| part.trim_end())).join("\n\n").into()
}
