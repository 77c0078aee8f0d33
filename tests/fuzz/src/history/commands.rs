//! Draws the commands of a random history, above all those that the cluster simulator rarely or never sends.
//!
//! Each command names objects that exist, as the API and the leader do. Many are refused all the same.

use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;
use xsan_protocol::map::{Member, Volume};
use xsan_protocol::objects::is_internal;
use xsan_protocol::placement::hash;
use xsan_protocol::proto::command::*;
use xsan_protocol::proto::{self, Hold, PolicyChange, StoreKind, Task, TaskKind, VolumeClient};

use xsan_control_core::sample;
use xsan_control_core::state::command::{Command, GroupChange, NewVolume};
use xsan_control_core::state::{ClusterState, Departure};

const NODES: u32 = 5;

pub struct History {
    pub state: ClusterState,
    seed: u64,
    draws: u64,
}

impl History {
    pub const KINDS: u32 = 16;

    pub fn new(seed: u64) -> Self {
        Self { state: ClusterState::default(), seed, draws: 0 }
    }

    /// The commands that found the cluster, at the feature level of this release.
    pub fn beginning() -> Vec<Command> {
        let mut commands = Vec::from_iter((1..=NODES).flat_map(|node| sample::joining(node, "default")));
        // The last node gets no replicas, so that it can be removed.
        let failed = StoreFailed { node: NODES, incarnation: NODES.into(), store: NODES.into() };
        commands.push(Command::StoreFailed(failed));
        // Stores take these pools too. Their own ones would be large, and slow down every check.
        for replica_count in [2, 3] {
            let new = NewVolume {
                group_count: 2,
                ..sample::new_volume(&format!("v{replica_count}"), replica_count)
            };
            commands.push(Command::CreateVolume(new.into()));
        }
        commands
    }

    pub fn random(&mut self) -> u64 {
        self.draws += 1;
        hash(&[self.seed, self.draws])
    }

    pub fn below(&mut self, end: u32) -> u32 {
        (self.random() % u64::from(end)) as u32
    }

    pub fn coin(&mut self) -> bool {
        self.below(2) == 0
    }

    pub fn pick<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        items.get(self.below(items.len().max(1) as u32) as usize).cloned()
    }

    pub fn word(&mut self, words: &[&str]) -> String {
        self.pick(words).expect("there are words").to_owned()
    }

    fn node(&mut self) -> u32 {
        1 + self.below(NODES)
    }

    /// A volume or snapshot that users can name.
    pub fn volume(&mut self) -> Option<Volume> {
        let shown = self.state.map().volumes.values().filter(|volume| !is_internal(&volume.name));
        self.pick(&Vec::from_iter(shown.cloned()))
    }

    fn name(&mut self) -> String {
        self.word(&["a", "b", "c", "pool/d", "pool/e"])
    }

    fn policy(&mut self) -> String {
        self.word(&["default", "gold", "bulk"])
    }

    fn size_bytes(&mut self) -> u64 {
        u64::from(1 + self.below(4)) << 28
    }

    fn new_volume(&mut self) -> CreateVolume {
        let (name, policy, request) = (self.name(), self.policy(), self.random());
        let (size_bytes, access) = (self.size_bytes(), self.below(3) as i32);
        CreateVolume {
            name,
            policy,
            request,
            size_bytes,
            access,
            group_count: 2,
            default_replica_count: 2,
            ..Default::default()
        }
    }

    fn new_snapshot(&mut self, volume: u32) -> Command {
        let (snapshots, request) =
            (vec![NewSnapshot { volume, name: self.word(&["s", "t"]) }], self.random());
        Command::BeginSnapshot(BeginSnapshot { snapshots, request, ..Default::default() })
    }

    /// `None`: the state has no object for the kind that was drawn.
    pub fn draw(&mut self) -> Option<Command> {
        let kind = self.below(Self::KINDS);
        self.draw_kind(kind)
    }

    /// Like `draw`, for a number below `KINDS`.
    pub fn draw_kind(&mut self, kind: u32) -> Option<Command> {
        match kind {
            0..4 => self.of_volume(),
            4..7 => self.of_client(),
            7 => self.of_guest(),
            8 => self.of_task(),
            9 => self.of_policy(),
            10 => self.of_store(),
            11 => self.of_node(),
            _ => self.of_leader(),
        }
    }

    fn of_volume(&mut self) -> Option<Command> {
        let Some(one) = self.volume().filter(|_| self.below(8) > 0) else {
            return Some(Command::CreateVolume(self.new_volume()));
        };
        let (volume, name, size_bytes) = (one.id.0, self.name(), self.size_bytes());
        Some(match self.below(14) {
            0..3 => Command::DeleteVolume(DeleteVolume { volume }),
            3..5 => self.new_snapshot(volume),
            5 => Command::CloneSnapshot(CloneSnapshot {
                snapshot: volume,
                name,
                request: self.random(),
                created_unix_ms: 1,
            }),
            6 => Command::RollBack(RollBack { snapshot: volume }),
            7 => Command::Flatten(Flatten { volume }),
            8 => Command::RenameVolume(RenameVolume { volume, name }),
            9 => Command::ResizeVolume(ResizeVolume { name: one.name, size_bytes, allow_shrink: true }),
            10 => Command::ServePool(ServePool { volume, pool: self.word(&["", "pool", "pool"]) }),
            11 => Command::SetAccess(SetAccess { volume, access: self.below(3) as i32 }),
            12 => {
                let iops_max = Some(u64::from(self.below(3)) * 1000);
                Command::LimitVolume(LimitVolume {
                    volume,
                    change: Some(proto::LimitsChange { iops_max, ..Default::default() }),
                })
            }
            _ => {
                let groups = one.lost_groups.iter().map(|group| group.0).collect();
                Command::AcceptLoss(AcceptLoss { volumes: vec![one.snapshot_of.unwrap_or(one.id).0], groups })
            }
        })
    }

    fn of_client(&mut self) -> Option<Command> {
        let (one, owner) = (self.volume()?, self.word(&["x", "y"]));
        let node =
            self.pick(&one.attached_nodes).filter(|_| self.below(4) > 0).unwrap_or(NodeId(self.node()));
        let (volume, incarnation) = (one.id.0, self.state.registered(node)?.0);
        let Some(token) = one.token_for(node).map(|token| token.0) else {
            return Some(match self.below(3) {
                0 => {
                    let is_local = owner == "x" && self.state.feature_level() >= FeatureLevel::AUTO_HOMES;
                    Command::Open(Open { volume: one.name, node: node.0, incarnation, owner, is_local })
                }
                _ => Command::TakeOver(TakeOver { volume, owner: self.word(&["", "", "x"]) }),
            });
        };
        let client = Some(VolumeClient {
            node: node.0,
            token,
            owner,
            run: self.below(3).into(),
            ..Default::default()
        });
        Some(match self.below(6) {
            0 => Command::AddClient(ClientOfVolume { volume, client }),
            1 => Command::ForgetClient(ClientOfVolume { volume, client }),
            2 => Command::Fence(Fence { volume, nodes: vec![node.0], names: vec![token] }),
            _ => Command::Detach(Detach {
                volume,
                node: node.0,
                incarnation,
                name: token,
                is_forced: self.coin(),
            }),
        })
    }

    fn of_guest(&mut self) -> Option<Command> {
        let (volume, node, guest) = (self.volume()?.id.0, self.node(), self.below(2));
        let (server, run) = (self.state.nodes().pool_server(NodeId(node)), u64::from(node * 2 + guest));
        Some(match self.below(8) {
            0 => {
                let (uuid, mode, origin) = (guest.to_string(), self.below(2) as i32, self.below(3) as i32);
                let hold =
                    Some(Hold { guest: uuid.clone(), uuid, node, run, mode, origin, ..Hold::default() });
                Command::TakeHold(TakeHold {
                    volume,
                    hold,
                    joins: Vec::new(),
                    has_arrived: self.coin(),
                    has_memory: false,
                })
            }
            1 => Command::ClaimHolds(ClaimHolds { volume, nodes: vec![node] }),
            2 => {
                Command::SetPoolServer(SetPoolServer { node, server: self.below(4).into(), replaces: server })
            }
            3..5 => {
                let records = self.state.image().volumes;
                let record = records.iter().find(|record| !record.holds.is_empty())?;
                let Hold { node, run, .. } = self.pick(&record.holds)?;
                Command::EndHold(EndHold { volume: record.volume.as_ref()?.id, node, run })
            }
            _ => {
                let (start, action) = (u64::from(self.below(6)), self.below(6) as i32);
                let request =
                    proto::LockFileRequest { server, volume, owner: run, start, end: start + 2, action };
                Command::LockFile(LockFile { node, request: Some(request) })
            }
        })
    }

    fn of_task(&mut self) -> Option<Command> {
        let (tasks, one) = (self.state.image().head?.tasks, self.volume()?);
        let Some(known) = self.pick(&tasks).filter(|_| self.below(5) > 0) else {
            let kind = self.pick(&[TaskKind::Import, TaskKind::Restore, TaskKind::Export])?;
            let create = (kind != TaskKind::Export && self.coin()).then(|| self.new_volume());
            let snapshots = Vec::from_iter(one.snapshot_of.filter(|_| create.is_none()).map(|_| one.id.0));
            let (volume, request) = (one.snapshot_of.unwrap_or(one.id).0, self.random());
            let task = Some(Task { kind: kind.into(), volume, snapshots, request, ..Task::default() });
            return Some(Command::BeginTask(BeginTask { task, create, ..Default::default() }));
        };
        let task = known.number;
        let inner = match self.below(5) {
            0 => self.new_snapshot(known.volume),
            1 => Command::RollBack(RollBack { snapshot: *known.snapshots.first()? }),
            2 => {
                let report = Some(proto::ReportTaskRequest { task, percent: 1, writes: true });
                return Some(Command::ReportTask(ReportTask { report, unix_ms: 1 }));
            }
            _ => {
                return Some(Command::EndTask(EndTask {
                    task,
                    ending: self.below(4) as i32,
                    reports: known.reports,
                }));
            }
        };
        Some(Command::InTask(Box::new(InTask { task, command: Some(Box::new(inner.into())) })))
    }

    fn of_policy(&mut self) -> Option<Command> {
        let name = self.policy();
        let (data, parity) = if name == "bulk" && self.coin() { (2, 1) } else { (0, 0) };
        let (replica_count, locality) = (Some(2 + self.below(2)), Some(self.below(2) as i32));
        let change =
            PolicyChange { name: name.clone(), replica_count, locality, ..sample::bulk(data, parity) };
        Some(match self.below(6) {
            0 => Command::CreatePolicy(change),
            1 => Command::ChangePolicy(change),
            2 => Command::DeletePolicy(DeletePolicy { name }),
            3 => {
                let moving = Vec::from_iter(self.state.map().moves.keys().map(|lineage| lineage.0));
                Command::CancelMove(CancelMove { lineage: self.pick(&moving)? })
            }
            _ => Command::SetPolicy(SetPolicy {
                volume: self.volume()?.id.0,
                policy: if self.below(4) == 0 { String::new() } else { name },
                related: self.coin(),
                replica_count: if self.coin() { 0 } else { self.below(5) },
            }),
        })
    }

    fn of_store(&mut self) -> Option<Command> {
        let (catalog, request) = (self.state.catalog().clone(), self.random());
        let Some(one) = self.pick(&catalog.stores).filter(|_| self.below(8) > 0) else {
            let is_bucket = self.coin();
            return Some(if is_bucket {
                sample::add_bucket("photos", "", "")
            } else {
                sample::add_file_system("home", "")
            });
        };
        let (store, name) = (one.id, self.word(&["home@s", "home@t"]));
        let snapshots = Vec::from_iter(self.state.file_snapshots(&one).map(|snapshot| snapshot.known()));
        let new = NewFileSnapshot { name, request, ..Default::default() };
        Some(match self.below(7) {
            0 if !one.is_snapshot() => {
                Command::SetStorePolicy(SetStorePolicy { store, policy: self.policy(), related: true })
            }
            1 => Command::Appoint(Appoint { store, replaces: one.appointment, node: self.node() }),
            _ if one.is_snapshot() => {
                Command::CloseFileSnapshot(proto::ResignRequest { store, appointment: one.appointment })
            }
            _ if one.kind() == StoreKind::Objects => match catalog.buckets.first() {
                Some(bucket) => {
                    Command::RemoveBucket(proto::RemoveBucketRequest { bucket: bucket.id, store: 0 })
                }
                None => Command::RemoveObjectStore(RemoveObjectStore { store }),
            },
            2 => Command::BeginFileSnapshot(new),
            3 => Command::OpenFileSnapshot(new),
            4 => Command::RollBackFileSystem(self.pick(&snapshots)?),
            5 => Command::RemoveFileSnapshot(self.pick(&snapshots)?),
            _ => Command::RemoveFileSystem(proto::DeleteFileSystemRequest { store, ..Default::default() }),
        })
    }

    fn of_node(&mut self) -> Option<Command> {
        let node = NodeId(self.node());
        let mut process = self.state.map().nodes.get(&node)?.data.clone()?;
        let replaces = process.incarnation.0;
        process.incarnation.0 += 1;
        // Three nodes stay, so that every pool can be placed.
        let departure = self.pick(&[Departure::Stays, Departure::Leaving, Departure::Lost])?.to_message();
        Some(match self.below(12) {
            0 => Command::LeaveNode(LeaveNode { node: NODES - self.below(2), departure }),
            1 => Command::RemoveNode(RemoveNode { node: NODES }),
            2..4 => Command::DataStarted(DataStarted {
                node: node.0,
                process: Some((&process).into()),
                replaces,
                ..Default::default()
            }),
            _ if node.0 == NODES => return None,
            _ => {
                let groups = Vec::from_iter(self.state.map().groups.values().cloned());
                let group = self.pick(&groups)?;
                let joining = Member { node, store: process.stores[0].id, ..group.members[0] };
                // A group loses its data if all members leave, and one of them is lost.
                let staying = group.members.iter().skip(1 + self.below(3) as usize);
                let members = Vec::from_iter(staying.copied().chain([joining]));
                let (primary, settle) = (Some(members[0].node), self.coin());
                let change = GroupChange { group: group.id, expected: group.epoch, primary, members, settle };
                Command::ReconfigureGroups([change].into_iter().collect())
            }
        })
    }

    /// Ends or advances the oldest work of one kind.
    fn of_leader(&mut self) -> Option<Command> {
        let (head, map, granted) = (self.state.image().head?, self.state.map().clone(), self.below(4) > 0);
        Some(match self.below(9) {
            0 => {
                Command::EndSnapshot(EndSnapshot { request: head.snapshots.first()?.request, taken: granted })
            }
            1..3 => {
                let proto::Claim { volume, node, owner, .. } = head.claims.first()?.clone();
                Command::EndOpen(EndOpen { volume, node, owner, granted })
            }
            3 => {
                let proto::LockClaim { volume, nodes, .. } = head.lock_claims.first()?.clone();
                Command::EndLockClaim(EndLockClaim { volume, nodes, granted })
            }
            4 => {
                let merges = xsan_protocol::map::Merges::of(&map);
                let (lineage, from, _) = merges.running().last()?;
                if granted && map.feature_level >= FeatureLevel::JOINT_MERGES {
                    let layers = merges
                        .running()
                        .map(|(of, layer, _)| xsan_protocol::map::layer_message((&(of, layer), &None)));
                    return Some(Command::DropLayers(proto::command::DropLayers {
                        layers: layers.collect(),
                    }));
                }
                Command::DropLayer(DropLayer {
                    lineage: lineage.0,
                    from: from.0,
                    into: map.layers.parent(lineage, from)?.0,
                })
            }
            5 => {
                let (volume, since) =
                    map.volumes.values().find_map(|one| Some((one.id.0, one.erasing_since?.0)))?;
                Command::EndErasure(EndErasure { volume, since })
            }
            6 => {
                // A store would create a large pool in place of one without a code or a home.
                let mut unused = self.state.unused_pools().into_iter().map(|id| &map.pools[&id]);
                let pool = unused.find(|pool| pool.code.is_some() || pool.home.is_some())?;
                Command::RemovePool(RemovePool { pool: pool.id.0.into() })
            }
            _ => {
                let (lineage, one) = map.moves.get_min()?;
                Command::AdvanceMove(AdvanceMove {
                    lineage: lineage.0,
                    stage: one.stage as u32,
                    since: one.since.0,
                })
            }
        })
    }
}
