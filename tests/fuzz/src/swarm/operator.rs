//! The commands that a history of one cluster lacks: those of mirrors, schedules and tenants, and the loss of pages.

use std::collections::BTreeSet;

use xsan_control_core::sample;
use xsan_control_core::state::command::{
    Command, DeleteVolume, NewVolume, RenameVolume, ServePool, SetAccess, SetPolicy,
};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_protocol::proto::command::RecordDamage;
use xsan_protocol::proto::mirror_command::{Add, Create, ForcePromotion, Step};
use xsan_protocol::proto::{
    BackupCommand, BackupPlan, GroupDamage, LostPages, MetaProcess, MirrorRole, MirrorSelection,
    NamePatterns, PolicyChange, SetBackupScheduleRequest, SetTenantQuotaRequest, backup_command,
};

use super::{NAMES, World};
use crate::history::commands::History;

pub const KINDS: u32 = 16;
const DAY_MS: u64 = 24 * 3600 * 1000;
const FILES: [&str; 3] = ["pool/d", "pool/e", "pool/f"];

/// A cluster with encrypted stores, xsan-meta and a peer.
pub fn found(seed: u64, peer: &str, level: FeatureLevel) -> History {
    let mut site = History::new(seed);
    for mut command in History::beginning() {
        if let Command::DataStarted(started) = &mut command {
            started
                .process
                .iter_mut()
                .flat_map(|process| &mut process.stores)
                .for_each(|store| store.encrypted = true);
        }
        site.state.apply(&command);
    }
    let process = MetaProcess { node: 1, run: 1, address: "127.0.0.1:9001".into(), ..Default::default() };
    site.state.apply(&Command::SetMetaProcess(process));
    let secret = PolicyChange {
        name: "secret".into(),
        replica_count: Some(2),
        encrypted: Some(true),
        ..Default::default()
    };
    site.state.apply(&Command::CreatePolicy(secret));
    // Its pool would otherwise be large, and slow.
    let new = NewVolume { policy: "secret".into(), group_count: 2, ..sample::new_volume("sealed", 0) };
    site.state.apply(&Command::CreateVolume(new.into()));
    sample::add_peer(&mut site.state, peer);
    site.state = sample::at_level(&site.state, level);
    site
}

impl World {
    fn create(&mut self, site: usize, name: &str, size_bytes: u64) -> Option<u32> {
        let new = NewVolume {
            size_bytes,
            request: self.sites[site].random(),
            group_count: 2,
            ..sample::new_volume(name, 2)
        };
        self.commit(site, &Command::CreateVolume(new.into())).then(|| self.named(site, name))?
    }

    fn named(&self, site: usize, name: &str) -> Option<u32> {
        self.state(site).map().volume_named(name).map(|volume| volume.id.0)
    }

    /// Two files of the usual size fill it.
    fn create_pool(&mut self, site: usize, pool: &str) {
        if let Some(volume) = self.create(site, &format!("{pool}-parent"), 1 << 30) {
            self.commit(site, &Command::ServePool(ServePool { volume, pool: pool.into() }));
        }
    }

    pub(super) fn create_mirror(&mut self) {
        self.create_pool(0, "pool");
        self.create(0, "a", 1 << 28);
        self.create(0, FILES[0], 1 << 29);
        self.commit(0, &sample::add_bucket("photos", "", ""));
        self.commit(0, &sample::add_file_system("home", ""));
        let one = |name: &str| vec![name.to_owned()];
        let selection = Some(MirrorSelection {
            volumes: one("a"),
            file_systems: one("home"),
            object_stores: one("default"),
            pools: one("pool"),
            guests: Vec::new(),
            patterns: Some(NamePatterns { prefixes: one("b"), all: false }),
        });
        let members = Some(Add { selection, ..Add::default() });
        assert!(self.step(
            0,
            Step::Create(Create { name: "all".into(), peer: NAMES[1].into(), settings: None, members })
        ));
        self.settle();
        assert_eq!(self.mirror(1).map(|mirror| mirror.points.len()), Some(1));
    }

    /// A member that is one volume.
    fn member(&mut self, site: usize) -> Option<Volume> {
        let members = self.mirror(site)?.members.iter().filter(|member| member.volumes.len() == 1);
        let ids = Vec::from_iter(members.map(|member| VolumeId(member.volumes[0])));
        let id = self.sites[site].pick(&ids)?;
        Some(self.state(site).map().volumes[&id].clone())
    }

    pub(super) fn operate(&mut self, site: usize, kind: u32) {
        match kind {
            0..3 => {
                self.step(site, Step::AskForPoint(true));
                self.settle();
            }
            3..5 => self.hand_over(site),
            5 => self.force(site),
            6 => self.lose_pages(site),
            7 => {
                self.create_pool(site, "pool-test");
                let point =
                    self.mirror(site).and_then(|mirror| mirror.history().next_back()).map(|point| point.id());
                self.step(site, Step::Rehearse(point.unwrap_or_default()));
                self.step(site, Step::EndRehearsal(true));
            }
            8..10 => {
                let name = self.sites[site].word(&FILES);
                match self.named(site, &name) {
                    Some(volume) => drop(self.commit(site, &Command::DeleteVolume(DeleteVolume { volume }))),
                    None => drop(self.create(site, &name, 1 << 29)),
                }
            }
            _ => {
                if let Some(command) = self.draw(site, kind) {
                    self.commit(site, &command);
                }
            }
        }
    }

    fn draw(&mut self, site: usize, kind: u32) -> Option<Command> {
        let (member, own) = (self.member(site)?, &mut self.sites[site]);
        let volume = member.id.0;
        Some(match kind {
            10 => sample::add_bucket(&own.word(&["logs", "mail", "news", "video", "music", "texts"]), "", ""),
            11 => Command::SetAccess(SetAccess { volume, access: own.below(3) as i32 }),
            12 if site == 0 => Command::SetPolicy(SetPolicy {
                volume,
                policy: "secret".into(),
                related: true,
                replica_count: 0,
            }),
            13 => Command::RenameVolume(RenameVolume { volume, name: own.word(&["a", "b", "v2", "pool/f"]) }),
            14 => {
                let volumes =
                    BTreeSet::from([member.name, own.volume().filter(|one| one.snapshot_of.is_none())?.name]);
                let plan = Some(BackupPlan {
                    name: "nightly".into(),
                    volumes: volumes.into_iter().collect(),
                    repository: "s3://backups".into(),
                    every_ms: DAY_MS,
                    late_after_ms: 2 * DAY_MS,
                    chain_max: 30,
                    ..BackupPlan::default()
                });
                let step = Some(backup_command::Step::Set(SetBackupScheduleRequest { plan, replaces: true }));
                Command::ChangeBackup(Box::new(BackupCommand { name: "nightly".into(), unix_ms: 1, step }))
            }
            _ => {
                let (prefix, names_max) = (own.word(&["a", "pool/", "m"]), Some(own.below(4).into()));
                Command::SetQuota(SetTenantQuotaRequest { prefix, names_max, ..Default::default() })
            }
        })
    }

    /// `mirror promote`, with the refusals of the API.
    fn hand_over(&mut self, site: usize) {
        // Names that are taken meanwhile do not stop a failover that has begun.
        self.step(1 - site, Step::AskForPoint(true));
        self.settle();
        let (state, Some(mirror)) = (self.state(site), self.mirror(site)) else { return };
        let is_ready = state.common_point(mirror).is_some() && state.failover_problem(mirror).is_none();
        let is_current = self.mirror(1 - site).is_some_and(|theirs| {
            theirs.role() == MirrorRole::Primary && !theirs.is_due && theirs.order() == mirror.order()
        });
        if mirror.role() == MirrorRole::Standby
            && is_ready
            && is_current
            && self.step(1 - site, Step::Demote(false))
        {
            self.step(site, Step::AwaitPromotion(true));
            (0..2).for_each(|_| self.settle());
        }
    }

    /// A failover while the primary is dead for two days. Then that rejoins.
    fn force(&mut self, site: usize) {
        if self.role(site) == MirrorRole::Diverged {
            self.step(site, Step::Rejoin(true));
        }
        let (state, Some(mirror)) = (self.state(site), self.mirror(site)) else { return };
        let point = state.usable_points(mirror).next_back().filter(|_| mirror.role() == MirrorRole::Standby);
        let Some(point) = point.map(|point| point.id()) else { return };
        if self.step(site, Step::ForcePromotion(ForcePromotion { point, peer_term: 0 })) {
            self.unix_ms += 2 * DAY_MS;
            (0..20).for_each(|_| self.lead(site, false));
            self.model.check_expired(&self.sites[site].state, self.unix_ms);
            self.settle();
            self.step(1 - site, Step::Rejoin(true));
            (0..2).for_each(|_| self.settle());
        }
    }

    fn lose_pages(&mut self, site: usize) {
        let Some(volume) = self.member(site).filter(|_| self.role(site) == MirrorRole::Standby) else {
            return;
        };
        let Some(group) = self.state(site).map().pools[&volume.pool].groups().next() else { return };
        let mut blocks = self.state(site).histories().damage(group).to_vec();
        blocks.push(LostPages { lineage: volume.lineage.0, block: blocks.len() as u32, first: 0, last: 0 });
        if blocks.len() < 20 {
            self.model.on_pages_lost(site, &self.sites[site].state);
            self.commit(
                site,
                &Command::RecordDamage(RecordDamage { groups: vec![GroupDamage { group: group.0, blocks }] }),
            );
        }
    }
}
