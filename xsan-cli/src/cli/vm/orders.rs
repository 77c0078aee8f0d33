//! The commands that give orders to the hosts of guests, and wait for their end. An order outlives its command.

use std::time::Duration;

use clap::ValueEnum;
use serde_json::json;
use xsan_client::view::json;
use xsan_client::view::vm::{VmView, priority_name};
use xsan_client::{ClientError, ControlClient};
use xsan_common::config::size::Size;
use xsan_common::logging::output::{escape, notes};
use xsan_common::process::exit;
use xsan_protocol::error::Code;
use xsan_protocol::proto::move_guests_request::Guests;
use xsan_protocol::proto::{
    Guest, GuestMove, GuestStatus, GuestTransport, MoveGuestsRequest, RollBackGuestRequest, ShutDownRequest,
};

use crate::cli::require;
use crate::failure::{About, Failure, Shown};
use crate::text::{Text, count, facts, join, some_of, table};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
pub const TRANSPORT_VARIABLE: &str = "XSAN_TRANSPORT";

/// How the libvirtd of one host reaches that of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Transport {
    /// Encrypted. root must log in to the other node's address without a password
    Ssh,
    /// Encrypted. libvirtd must listen for TLS, with a certificate for the node's address
    Tls,
    /// NOT encrypted: the network sees the guest's memory. libvirtd must listen for TCP
    Tcp,
}

impl From<Transport> for GuestTransport {
    fn from(transport: Transport) -> Self {
        match transport {
            Transport::Ssh => Self::Ssh,
            Transport::Tls => Self::Tls,
            Transport::Tcp => Self::Tcp,
        }
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct MoveOptions {
    /// How libvirtd and the guest's memory reach the other host
    #[arg(long, value_enum, ignore_case = true, default_value = "ssh", env = TRANSPORT_VARIABLE)]
    transport: Transport,
    /// Change nothing. Only show where each virtual machine would go
    #[arg(long)]
    dry_run: bool,
}

fn status_of(guest: &Guest) -> GuestStatus {
    guest.status.clone().unwrap_or_default()
}

pub fn show(guest: &Guest, as_json: bool) -> String {
    if as_json {
        return json(VmView::of(guest));
    }
    let status = status_of(guest);
    let saved = if guest.has_saved_memory { ", with saved memory" } else { "" };
    let state =
        format!("{}{saved}{}", guest.state, if status.is_starting { "; it is being started" } else { "" });
    let protection = match (status.is_protected, status.obstacles.is_empty()) {
        (false, _) => "no".to_owned(),
        (true, true) => format!("yes, with {} priority", priority_name(status.priority())),
        (true, false) => format!("yes, but it would not restart: {}", status.obstacles.join(", ")),
    };
    let mut lines = vec![
        ("VM", guest.name.clone()),
        ("UUID", status.uuid.clone()),
        ("Node", guest.node.clone()),
        ("State", state),
        ("Memory", Size(status.memory_bytes).to_string()),
        ("Protected", protection),
        ("Apart from", status.apart_from.join(", ")),
        ("Moving to", status.moving_to),
        ("Move failed", status.move_error),
        ("Evacuated", status.evacuated_from),
    ];
    lines.extend(status.failures.into_iter().map(|failure| ("Start failed", failure)));
    lines.extend(guest.disks.iter().map(|disk| {
        let volumes = [&disk.volume].into_iter().chain(&disk.backing).filter(|name| !name.is_empty());
        ("Disk", format!("{}: {} ({}, {})", disk.target, join(volumes), disk.bus, disk.format))
    }));
    lines.retain(|(_, text)| !text.is_empty());
    facts(&lines)
}

/// Returns the guest once its order has ended. A host that dies ends the wait, too.
async fn follow(
    client: &ControlClient,
    uuid: &str,
    goes_on: impl Fn(&Guest, &GuestStatus) -> bool,
) -> Result<Guest, Failure> {
    loop {
        let guest = client.get_guest(uuid).await.about("guest", uuid)?;
        if !goes_on(&guest, &status_of(&guest)) || guest.state == "unknown" {
            return Ok(guest);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn failed(guest: &Guest, problem: &str) -> Failure {
    let object = format!("guest {}", guest.name);
    ClientError::refused(Code::LibvirtFailed, object.clone(), &format!("{object} {problem}")).into()
}

pub async fn start(
    client: &ControlClient,
    vm: &str,
    node: &str,
    force: bool,
    as_json: bool,
) -> Result<String, Failure> {
    const START_WAIT: Duration = Duration::from_secs(300);
    let ordered = client.start_guest(vm, node, force).await.about("guest", vm)?;
    let uuid = status_of(&ordered).uuid;
    let started =
        tokio::time::timeout(START_WAIT, follow(client, &uuid, |_, status| status.is_starting)).await;
    let guest = started
        .map_err(|_| failed(&ordered, "has not started yet; the order stays, see xsan-cli vm info"))??;
    match status_of(&guest).failures.join("; ") {
        _ if guest.state == "running" || guest.state == "paused" => {}
        failures if failures.is_empty() => return Err(failed(&guest, "has stopped again")),
        failures => return Err(failed(&guest, &format!("does not start {failures}"))),
    }
    Ok(if as_json { show(&guest, true) } else { format!("{} runs at {}", escape(&guest.name), guest.node) })
}

pub async fn roll_back(
    client: &ControlClient,
    vm: &str,
    name: &str,
    yes: bool,
    as_json: bool,
) -> Result<String, Failure> {
    let request = |dry_run| RollBackGuestRequest { guest: vm.to_owned(), snapshot: name.to_owned(), dry_run };
    let unchanged = |left_out: &[String]| {
        String::from_iter(left_out.iter().map(|one| format!("\nunchanged: {}", escape(one))))
    };
    if !yes {
        let plan = client.roll_back_guest(request(true)).await.about("guest", vm)?;
        let (snapshots, left_out) = (join(&plan.snapshots), unchanged(&plan.left_out));
        require(&format!(
            "{} returns to {snapshots}{left_out}\nDelete all data written since then?",
            escape(vm)
        ))?;
    }
    let done = client.roll_back_guest(request(false)).await.about("guest", vm)?;
    let left_out = unchanged(&done.left_out);
    Ok(match as_json {
        true => json(json!({ "vm": vm, "snapshots": done.snapshots, "left_out": done.left_out })),
        false => format!("{} rolled back to {}{left_out}", escape(vm), join(&done.snapshots)),
    })
}

pub async fn move_guests(
    client: &ControlClient,
    (guests, to, force): (Guests, String, bool),
    MoveOptions { transport, dry_run }: MoveOptions,
    as_json: bool,
) -> Result<Shown, Failure> {
    let transport = GuestTransport::from(transport);
    let is_single = matches!(guests, Guests::Guest(_));
    let request = MoveGuestsRequest { guests: Some(guests), to, transport: transport.into(), force, dry_run };
    let mut moves = client.move_guests(request).await?;
    for one in moves.iter_mut().filter(|one| one.problem.is_empty() && !dry_run) {
        let guest = follow(client, &one.uuid, |_, status| !status.moving_to.is_empty()).await?;
        if guest.node != one.to {
            let error = Some(status_of(&guest).move_error).filter(|error| !error.is_empty());
            one.problem = error
                .unwrap_or_else(|| "its node or libvirtd does not answer; see xsan-cli vm info".to_owned());
            if is_single {
                return Err(failed(&guest, &format!("stays at {}: {}", guest.node, one.problem)));
            }
        }
    }
    let exit_code = if moves.iter().all(|one| one.problem.is_empty()) { exit::DONE } else { exit::REFUSED };
    let view = |one: &GuestMove| {
        let problem = Some(&one.problem).filter(|problem| !problem.is_empty());
        json!({ "vm": one.guest, "from": one.from, "to": one.to, "moved": problem.is_none() && !dry_run, "problem": problem })
    };
    let row = |one: &GuestMove| {
        let done = if dry_run { "would move" } else { "moved" };
        let result = if one.problem.is_empty() { done.to_owned() } else { format!("stays: {}", one.problem) };
        vec![one.guest.clone(), one.from.clone(), one.to.clone(), result]
    };
    let text = match moves.is_empty() {
        _ if as_json => json(Vec::from_iter(moves.iter().map(view))),
        true => "no virtual machine has to move".to_owned(),
        false => table(&[Text("VM"), Text("FROM"), Text("TO"), Text("RESULT")], moves.iter().map(row)),
    };
    Ok(Shown { text, exit_code })
}

#[derive(Clone, Debug, clap::Args)]
pub struct ShutdownOptions {
    /// Also stop under mounts and other clients, which lose their unflushed writes
    #[arg(long)]
    force: bool,
    /// Change nothing. Only show what runs
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

pub async fn shut_down(
    client: &ControlClient,
    options: ShutdownOptions,
    as_json: bool,
) -> Result<Shown, Failure> {
    let request = |dry_run| ShutDownRequest { whole_cluster: true, force: options.force, dry_run };
    let plan = client.shut_down(request(true)).await?;
    let guests = count(plan.guests.len() as u64, "virtual machine");
    let shown = |text: String| match as_json {
        true => json(
            json!({ "guests": plan.guests, "other_clients": plan.other_clients, "dry_run": options.dry_run }),
        ),
        false => text,
    };
    if options.dry_run {
        let or_none = |names: &[String]| if names.is_empty() { "none".to_owned() } else { join(names) };
        let lines =
            [("Guests to stop", or_none(&plan.guests)), ("Other clients", or_none(&plan.other_clients))];
        let is_refused = !plan.other_clients.is_empty() && !options.force;
        let verdict = if is_refused {
            "\nIt would be refused: stop the other clients first, or give --force."
        } else {
            ""
        };
        let exit_code = if is_refused { exit::REFUSED } else { exit::DONE };
        return Ok(Shown { text: shown(format!("{}{verdict}", facts(&lines).trim_end())), exit_code });
    } else if !options.yes {
        require(&format!("Shut down {guests} and stop all nodes?"))?;
    }
    let (mut running, mut last) = (client.shut_down(request(false)).await?.guests, Vec::new());
    while !running.is_empty() {
        if running != last && !as_json {
            notes(format!("waiting for {}", escape(&some_of(&running))));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        last = running;
        running = match client.shut_down(request(true)).await.map_err(Failure::from) {
            Ok(plan) => plan.guests,
            // A node stops only after the guests of all hosts.
            Err(failure) if matches!(failure.exit_code(), exit::UNREACHABLE | exit::NO_ANSWER) => Vec::new(),
            Err(failure) => return Err(failure),
        };
    }
    Ok(shown(format!(
        "{guests} stopped, and the nodes stop now; at their next start, the virtual machines return"
    ))
    .into())
}
