//! The commands that neither a history nor the mirror's operator draws: NVMe, guests, users, keys, scrubs, settings and recoveries.

use xsan_control_core::sample;
use xsan_control_core::state::command::{Command, KeeperChange};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::change_roster::Change;
use xsan_protocol::proto::command::*;
use xsan_protocol::proto::{self, nvme_report};

use crate::history::commands::History;

pub const KINDS: u32 = 10;
const LOG_END: proto::LogPosition = proto::LogPosition { term: 1, index: 9 };

/// `kind` is below `KINDS`. `None`: the state has no object for it.
pub fn draw(own: &mut History, kind: u32) -> Option<Command> {
    match kind {
        0..2 => of_nvme(own),
        2 if own.state.feature_level() >= FeatureLevel::SAFE_DEFAULTS && own.coin() => of_defaults(own),
        2 => of_user(own),
        3 => of_file(own),
        4 => of_node(own),
        5 => of_group(own),
        6 => of_file_snapshot(own),
        7 => wrapped(own),
        _ => of_guest(own),
    }
}

fn of_defaults(own: &mut History) -> Option<Command> {
    let ((node, _), volume) = (node(own)?, own.volume()?.id.0);
    Some(match own.below(4) {
        0 => Command::SetWrittenCount(SetWrittenCount { node, replica_count: own.below(4) }),
        1 => Command::GrowVolume(GrowVolume { volume }),
        2 if own.coin() => {
            let files = if own.coin() { vec![own.volume()?.name] } else { Vec::new() };
            match own.coin() {
                true => Command::MarkHeaderUnread(proto::command::MarkHeaderUnread { volume }),
                false => {
                    Command::SetNeededFiles(proto::command::SetNeededFiles { volume, files, unread_since: 0 })
                }
            }
        }
        _ => Command::RetireVolume(RetireVolume { volume, unix_ms: sample::NOW_UNIX_MS }),
    })
}

fn of_guest(own: &mut History) -> Option<Command> {
    use proto::guest_command::{Migrate, Nothing, Report, Step};
    let ((node, _), volume) = (node(own)?, own.volume()?.id.0);
    let uuid = format!("{:036}", own.below(2));
    let known = own.state.guests().get(&uuid).cloned().unwrap_or_default();
    let node = if known.node != 0 && own.coin() { known.node } else { node };
    let step = match own.below(18) {
        0 => {
            return Some(Command::SetGuestHost(proto::SetGuestHost {
                node,
                memory_bytes: 1,
                lacks: Vec::new(),
            }));
        }
        1 => {
            return Some(Command::SetHostPhase(proto::SetHostPhase {
                nodes: vec![node],
                phase: own.below(5) as i32,
            }));
        }
        2..4 => {
            let (volume, run) = (known.volumes().next()?.0, own.random());
            let hold = proto::Hold {
                uuid,
                node,
                run,
                mode: own.below(3) as i32,
                is_saved: own.coin(),
                ..Default::default()
            };
            return Some(Command::TakeHold(TakeHold {
                volume,
                hold: Some(hold),
                has_memory: own.coin(),
                ..Default::default()
            }));
        }
        4..9 => {
            let images = vec![proto::GuestImage { volume, ..Default::default() }];
            let seen = Some(proto::GuestSeen { state: own.below(4) as i32, images, ..Default::default() });
            let changed =
                Some(proto::GuestProtection { definition: "<domain/>".into(), ..Default::default() });
            Step::Report(Report { seen, changed, was_stopped: own.coin(), ..Default::default() })
        }
        9..11 => Step::Protect(proto::GuestProtection::default()),
        11 => Step::Unprotect(Nothing {}),
        12 => Step::Start(Nothing {}),
        13 => Step::Restart(Nothing {}),
        14 => Step::ForceStart(Nothing {}),
        15 => Step::Migrate(Migrate { transport: 0, is_evacuation: own.coin() }),
        16 => Step::StartFailed("no".into()),
        _ => Step::Forget(Nothing {}),
    };
    Some(Command::ChangeGuest(proto::GuestCommand { uuid, turn: known.turn, node, step: Some(step) }.into()))
}

fn node(own: &mut History) -> Option<(u32, u64)> {
    let node = own.pick(&Vec::from_iter(own.state.map().nodes.keys().copied()))?;
    Some((node.0, own.state.registered(node)?.0))
}

fn of_nvme(own: &mut History) -> Option<Command> {
    let (hosts, name) = (own.state.nvme().hosts.clone(), own.word(&["left", "right"]));
    let Some(host) = own.pick(&hosts).filter(|_| own.below(8) > 0) else {
        let new =
            proto::NvmeHost { nqn: format!("nqn.{name}"), name, request: own.random(), ..Default::default() };
        return Some(Command::AddNvmeHost(AddNvmeHost {
            host: Some(new),
            replaces: own.coin(),
            subsystem: "nqn.s".into(),
        }));
    };
    let ((node, incarnation), volume) = (node(own)?, own.volume()?.id.0);
    Some(match own.below(9) {
        0..2 => Command::ExportVolume(ExportVolume {
            volume,
            host: host.name,
            read_only: own.coin(),
            uuid: vec![1; 16],
            migrates: own.state.feature_level() >= FeatureLevel::SAFE_DEFAULTS && own.coin(),
        }),
        2..5 => Command::UnexportVolume(UnexportVolume { volume: own.pick(&host.volumes)?, host: host.name }),
        5 => {
            let serial = own.state.nvme().gateway(NodeId(node)).map_or(0, |gateway| gateway.last_serial) + 1;
            let portal = own.state.map().nodes[&NodeId(node)].address.to_string();
            let address = own.word(&["192.0.2.1", "192.0.2.2"]);
            let path = Some(proto::NvmePath { node, portal, address, host_id: vec![own.coin().into(); 16] });
            let (is_new, is_steady) = (own.coin(), own.coin());
            let open = vec![nvme_report::Open {
                serial,
                host: host.id,
                revision: host.revision,
                path,
                is_new,
                is_steady,
            }];
            let report = Some(proto::NvmeReport { last_serial: serial, open, ..Default::default() });
            Command::ReportNvme(ReportNvme { node, incarnation, report })
        }
        6 => Command::EndNvmePaths(EndNvmePaths { nodes: vec![node] }),
        7 => Command::ConfirmNvme(ConfirmNvme { version: own.state.version().0 }),
        _ if own.coin() => Command::ForgetNvmePaths(proto::ForgetNvmePathsRequest { name }),
        _ => Command::RemoveNvmeHost(proto::DeleteNvmeHostRequest { name }),
    })
}

fn of_user(own: &mut History) -> Option<Command> {
    let (name, prefix) = (own.word(&["red", "blue"]), own.word(&["a", "pool/", "m"]));
    let rights = Some(proto::Rights {
        role: proto::Role::Tenant.into(),
        prefix: prefix.clone(),
        ..Default::default()
    });
    let user = proto::User { name: name.clone(), rights, created_unix_ms: 1, ..Default::default() };
    let roster = |change| Command::ChangeRoster(proto::ChangeRoster { change: Some(change) });
    Some(match own.below(10) {
        0 => roster(Change::AddUser(user)),
        1 => roster(Change::RemoveUser(user)),
        2 => Command::AddKey(proto::AccessKey {
            access_key: name.clone(),
            user: name.clone(),
            name,
            ..Default::default()
        }),
        3 => Command::RemoveKey(RemoveKey { access_key: name }),
        4 => {
            Command::SetWebhook(proto::Webhook { name, url: "http://localhost".into(), ..Default::default() })
        }
        5 => Command::RemoveWebhook(proto::DeleteWebhookRequest { name }),
        6 => {
            let is_blocked = own.coin();
            Command::BlockPublicAccess(BlockPublicAccess { is_blocked, unblocks_new_buckets: !is_blocked })
        }
        7 => Command::MarkLocks(proto::MarkLocksRequest {
            store: own.pick(&own.state.catalog().stores.clone())?.id,
        }),
        8 => Command::MarkQuota(proto::MarkQuota { prefix, used_bytes_max: 0, is_full: own.coin() }),
        _ => Command::RemoveQuota(proto::DeleteTenantQuotaRequest { prefix }),
    })
}

fn of_file(own: &mut History) -> Option<Command> {
    let (one, (node, incarnation)) = (own.volume()?, node(own)?);
    let (volume, lineage) = (one.id.0, one.lineage.0);
    Some(match own.below(11) {
        0 => {
            let (size_bytes, kind) = (u64::from(own.below(4)) << 28, own.below(4) as i32);
            let (token, ahead_bytes) = (own.below(3).into(), u64::from(own.below(3)) << 20);
            Command::ResizeFile(proto::ResizeFileRequest {
                volume,
                size_bytes,
                kind,
                run: 0,
                token,
                ahead_bytes,
            })
        }
        1 => {
            let owner = Some(proto::FileOwner { uid: own.below(3), gid: 0, mode: 0o600 });
            Command::SetFileOwner(proto::SetFileOwnerRequest { volume, owner })
        }
        2 => Command::SetOvercommit(proto::SetOvercommitRequest {
            pool: "pool".into(),
            percent: 100 * own.below(3),
        }),
        3 => Command::BeginErasure(BeginErasure { volume }),
        4 => Command::MoveHome(MoveHome { lineage, home: 0 }),
        5 => Command::MoveToSuccessors(MoveToSuccessors { lineages: vec![lineage] }),
        6 => Command::Attach(Attach { volume: one.name, node, incarnation }),
        7..9 => {
            Command::LeaveFamily(proto::command::LeaveFamily { volume, policy: own.word(&["", "", "gold"]) })
        }
        9 => {
            let (name, locality) = (own.word(&["default", "gold"]), Some(proto::Locality::Auto.into()));
            Command::ChangePolicy(proto::PolicyChange { name, locality, ..Default::default() })
        }
        _ => Command::FenceGateway(proto::FenceGatewayRequest {
            store: own.pick(&own.state.catalog().stores.clone())?.id,
            node,
        }),
    })
}

fn of_node(own: &mut History) -> Option<Command> {
    let ((node, incarnation), log_end) = (node(own)?, Some(LOG_END));
    Some(match own.below(13) {
        // A repetition, since the level of the site stays.
        0 => Command::RaiseFeatureLevel(RaiseFeatureLevel {
            level: own.state.feature_level().number(),
            nodes: vec![node],
        }),
        1 => own.pick(&History::beginning()[..10])?,
        2 => Command::DataFlushed(DataFlushed { node, incarnation }),
        3 => Command::SetMaintenance(SetMaintenance { node, on: own.coin(), force: own.coin() }),
        4 => Command::SetVoting(SetVoting { node, voting: own.below(3) as i32 }),
        5 => Command::SetAddress(SetAddress { node, address: format!("127.0.9.{node}"), control_port: 9 }),
        6 => Command::SetClientAddresses(SetClientAddresses {
            node,
            addresses: vec![format!("127.0.8.{node}")],
        }),
        7 => Command::SetDistrust(proto::Distrust {
            links: Vec::new(),
            isolated: Vec::from_iter(own.coin().then_some(node)),
        }),
        8 => Command::ChangeSettings(ChangeSettings {
            fill_limit_percent: 80 + own.below(10),
            ..Default::default()
        }),
        9 => Command::Recover(Recover { node, log_end, clusters: vec![7] }),
        10 => {
            let instance = own.state.nodes().instance(NodeId(node));
            Command::Rejoin(proto::RejoinRequest { node, instance, log_end, founding: 7 })
        }
        11 => Command::StoreFailed(StoreFailed { node: 5, incarnation, store: 5 }),
        _ => Command::SetMetaProcess(proto::MetaProcess {
            node,
            run: own.random(),
            address: "127.0.0.1:9001".into(),
            ..Default::default()
        }),
    })
}

fn of_group(own: &mut History) -> Option<Command> {
    let group = own.pick(&Vec::from_iter(own.state.map().groups.values().cloned()))?;
    let (pool, deep) = (u32::from(group.id.pool().0), own.coin());
    Some(match own.below(6) {
        0 => Command::WishScrubs(WishScrubs {
            groups: vec![group.id.0],
            wish: Some(proto::ScrubWish { deep, unix_ms: 5 }),
        }),
        1 => {
            let number = own.state.histories().scrubs(group.id).order_number(deep);
            let order = Some(proto::ScrubOrder { group: group.id.0, deep, number });
            let scrubs = vec![proto::ScrubReport { order, findings: Some(proto::ScrubFindings::default()) }];
            Command::EndScrubs(EndScrubs { unix_ms: 6, scrubs })
        }
        2 => Command::ChangeKeepers([KeeperChange::of(&group)].into_iter().collect()),
        3 => Command::ChangeGroupCount(ChangeGroupCount { pool, group_count: 2 << own.below(2) }),
        4 => Command::RemovePool(RemovePool { pool }),
        _ => Command::RestoreMinimum(RestoreMinimum { pool }),
    })
}

/// Takes, opens or closes one snapshot. A history draws these too rarely in their order.
fn of_file_snapshot(own: &mut History) -> Option<Command> {
    let new = NewFileSnapshot { name: "home@u".into(), request: own.random(), ..Default::default() };
    own.state.catalog().file_system("home")?;
    Some(match own.state.catalog().file_system(&new.name) {
        Some(open) => {
            Command::CloseFileSnapshot(proto::ResignRequest { store: open.id, appointment: open.appointment })
        }
        None if own.state.file_snapshot(&new.name).is_ok() => Command::OpenFileSnapshot(new),
        None => Command::BeginFileSnapshot(new),
    })
}

/// The commands with which the API wraps others.
fn wrapped(own: &mut History) -> Option<Command> {
    let (kind, down) = (own.below(3), vec![node(own)?.0]);
    let inner = own.draw_kind(if kind == 0 { 9 } else { 0 })?;
    let is_creation = matches!(inner, Command::CreateVolume(_) | Command::CloneSnapshot(_));
    let is_snapshot = matches!(inner, Command::BeginSnapshot(_));
    let command = Some(Box::new(inner.into()));
    Some(match kind {
        0 => Command::Reschedule(Box::new(Reschedule { command, unix_ms: 1, delete_snapshots: Vec::new() })),
        _ if is_creation => Command::OnLiveNodes(Box::new(OnLiveNodes { command, down })),
        _ if is_snapshot => Command::BeyondQuota(Box::new(BeyondQuota { command })),
        _ => return None,
    })
}
