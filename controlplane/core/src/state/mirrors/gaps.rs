//! Finds what a failover would lack although points arrive. `health`, the peer and a promotion report it.
//!
//! Nothing here changes the state.

use std::collections::BTreeSet;

use xsan_formats::ids::VolumeId;
use xsan_formats::limits::MIRROR_MEMBERS_MAX;
use xsan_formats::map::Volume;
use xsan_formats::objects::describe_volume;
use xsan_formats::proto::{
    Backing, HoldMode, MemberKind, Mirror, MirrorMember, MirrorRole, PointItem, StoreKind,
};
use xsan_formats::selection::Patterns;

use super::bounded;
use super::incoming::{is_placeholder, own_store_name};
use super::members::present_volumes;
use crate::state::ClusterState;

impl ClusterState {
    /// Why the newest point of a standby cannot take the place of the primary.
    pub fn standby_problem(&self, mirror: &Mirror) -> Option<String> {
        let point = mirror.history().next_back().filter(|_| mirror.role() == MirrorRole::Standby)?;
        if !self.is_intact(point) {
            return Some(
                "the newest point of the standby is damaged; the next one copies all data".to_owned(),
            );
        }
        let items = if point.is_received { &point.content().items[..] } else { &[] };
        let present = items.iter().filter(|item| mirror.member(item.member).is_some());
        self.taken_names(mirror, present, ", so its copy has a different name")
    }

    /// Describes the names of these items that something else has at the standby. `effect` follows the first.
    pub(super) fn taken_names<'a>(
        &self,
        mirror: &Mirror,
        items: impl Iterator<Item = &'a PointItem>,
        effect: &str,
    ) -> Option<String> {
        let mut taken = Vec::new();
        for item in items {
            let holder = self.map.volume_named(&item.name).filter(|_| item.kind() == MemberKind::Volume);
            if let Some(holder) = holder.filter(|holder| self.mirrors.number_of(holder.id) != mirror.number) {
                let remedy = match self.mirrors.of(holder.id) {
                    Some(other) => {
                        format!("run xsan-cli mirror remove {} {} there, and delete", other.name, holder.name)
                    }
                    None => "rename or delete".to_owned(),
                };
                taken.push((format!("volume named {}", holder.name), remedy));
            }
            let own = mirror.member(item.member).and_then(|member| self.store_of_member(member));
            let kind = item
                .kind()
                .store_kind()
                .filter(|_| own.is_none_or(|own| is_placeholder(&own.name, item.member)));
            let own = own.map(|store| store.id);
            let stores =
                kind.and_then(|kind| self.catalog.store_named(kind, &own_store_name(&mirror.peer, item)));
            let stores = stores
                .filter(|holder| Some(holder.id) != own)
                .map(|holder| (holder.kind().noun(), &holder.name));
            let buckets = item.buckets.iter().filter_map(|bucket| self.catalog.bucket(&bucket.name));
            let buckets =
                buckets.filter(|holder| Some(holder.store) != own).map(|holder| ("bucket", &holder.name));
            taken.extend(
                stores
                    .into_iter()
                    .chain(buckets)
                    .map(|(noun, name)| (format!("{noun} named {name}"), "delete".to_owned())),
            );
        }
        let ((first, remedy), others) = taken.split_first()?;
        let names = Vec::from_iter(others.iter().take(5).map(|(name, _)| name.as_str()));
        let more = match others.len() {
            0 => String::new(),
            count => format!("; the same holds for {count} more, such as the {}", names.join(", the ")),
        };
        Some(bounded(&format!("the standby has another {first}{effect}; {remedy} one of the two{more}")))
    }

    /// Why a standby must not take over while the primary is well.
    pub fn failover_problem(&self, mirror: &Mirror) -> Option<String> {
        let of_damage = self.damaged_member(mirror).filter(|_| mirror.role() == MirrorRole::Standby).map(|member| {
            let remedy = match self.keeps_whole() {
                true => "delete the damaged points with xsan-cli mirror forget, and run xsan-cli scrub start --deep",
                false => "run xsan-cli cluster upgrade finish, after which the standby repairs itself",
            };
            format!("{} has lost pages here; {remedy}", self.describe_member(member))
        });
        self.standby_problem(mirror).or(of_damage)
    }

    /// Describes what the members of this site lack.
    pub fn mirror_gaps(&self, mirror: &Mirror) -> Vec<String> {
        match mirror.role() {
            MirrorRole::Primary => self.gaps_of_primary(mirror),
            MirrorRole::Standby => [self.baseless_overlays(mirror), self.plain_members(mirror)].concat(),
            MirrorRole::Demoted | MirrorRole::Diverged => Vec::new(),
        }
    }

    /// A guest can write any header to a raw disk, so such a file is only reported, and stops no failover.
    fn baseless_overlays(&self, mirror: &Mirror) -> Vec<String> {
        let describe = |member: &MirrorMember| {
            let Backing { path, file } = member.backing.as_ref().filter(|_| !member.has_left)?;
            // A file that has left the mirror leaves its pool at a failover.
            let has_left = |id: u32| mirror.members.iter().any(|one| one.has_left && one.volumes == [id]);
            (!file.is_empty() && self.map.volume_named(file).is_none_or(|base| has_left(base.id.0))).then(|| {
                let (name, path) = (self.member_name(member), path.escape_debug());
                format!(
                    "{name} needs the backing file {path}, which the newest point lacks; add it to the mirror at {}",
                    mirror.peer
                )
            })
        };
        mirror.members.iter().filter_map(describe).collect()
    }

    /// The founder cannot tell whether an operator has encrypted a member during a failover, or the peer's policies have.
    fn plain_members(&self, mirror: &Mirror) -> Vec<String> {
        let is_chosen = self.peer(&mirror.peer).is_ok_and(|peer| !peer.policy.is_empty());
        let items = mirror.history().next_back().into_iter().flat_map(|point| &point.content().items);
        let members = items
            .filter(|item| item.is_encrypted && !is_chosen)
            .filter_map(|item| mirror.member(item.member));
        let is_plain =
            |id: u32| !self.map.pools[&self.destination(&self.map.volumes[&VolumeId(id)])].encrypted;
        let describe = |member| {
            let (member, peer) = (self.describe_member(member), &mirror.peer);
            format!(
                "{member} is encrypted at {peer}, but not here; change its policy, or accept that with xsan-cli peer set {peer} --policy"
            )
        };
        members.filter(|member| is_plain(member.volumes[0])).map(describe).collect()
    }

    fn gaps_of_primary(&self, mirror: &Mirror) -> Vec<String> {
        let (mut gaps, mut readers) = (Vec::new(), BTreeSet::new());
        let mut writers = BTreeSet::new();
        for volume in present_volumes(mirror).iter().map(|id| &self.map.volumes[id]) {
            let pool = &volume.libvirt_pool;
            if !pool.is_empty() && !mirror.pools.contains(pool) && !mirror.covers(&format!("{pool}/")) {
                gaps.push(format!("it has the parent {}, but not the files of --pool {pool}", volume.name));
            }
            for hold in self.holds.valid(volume.id) {
                match hold.mode() {
                    HoldMode::Read => readers.insert((&hold.guest, &volume.name)),
                    _ => writers.insert(&hold.guest),
                };
            }
        }
        // A mirror follows the disks of its own guests, and the new files of its pools.
        let is_followed = |guest: &String, name: &str| {
            mirror.guests.iter().any(|own| own.name == *guest) || name.contains('/') && mirror.covers(name)
        };
        let is_template = |name: &String| readers.iter().filter(|(_, other)| *other == name).count() > 1;
        let readers = readers.iter().filter(|(guest, name)| {
            !writers.contains(guest) && !is_followed(guest, name) && !is_template(name)
        });
        gaps.extend(readers.map(|(guest, name)| {
            format!("guest {guest} only reads {name}, as below an overlay, and writes to no member; add --guest {guest}")
        }));
        if mirror.members.len() >= MIRROR_MEMBERS_MAX {
            let is_lacked =
                |one: &&Volume| self.mirrors.of(one.id).is_none() && !mirror.own_files.contains(&one.id.0);
            let first = self.covered_outsiders(mirror).find(is_lacked);
            gaps.extend(first.map(|one| {
                format!(
                    "it has {MIRROR_MEMBERS_MAX} members, and no room for {}; split it into several mirrors",
                    describe_volume(&one.name)
                )
            }));
        }
        // `--all` selects every store.
        for bucket in
            mirror.name_patterns().prefixes.iter().flat_map(|one| self.catalog.buckets_with_prefix(one))
        {
            let store = self
                .catalog
                .store(bucket.store)
                .filter(|store| !store.is_mirrored && !mirror.covers(&store.name));
            gaps.extend(store.filter(|_| bucket.created_unix_ms >= mirror.promoted_unix_ms).map(|store| {
                format!(
                    "bucket {} has its prefix, but lies in a store that is no member; add --store {}",
                    bucket.name, store.name
                )
            }));
        }
        let unnamed =
            mirror.members.iter().filter(|member| is_placeholder(self.member_name(member), member.id));
        gaps.extend(unnamed.map(|member| {
            let remedy =
                if member.kind() == MemberKind::Volume { "rename it" } else { "it has its name at the peer" };
            format!("{} has not got its name, which was taken; {remedy}", self.describe_member(member))
        }));
        gaps
    }

    /// The things of a promoted site that lie where the peer's would be mirrored.
    pub fn mirror_outsiders(&self, mirror: &Mirror) -> Vec<String> {
        if mirror.role() != MirrorRole::Primary || mirror.promoted_unix_ms == 0 {
            return Vec::new();
        }
        let own = mirror.own_files.iter().filter_map(|id| self.map.volumes.get(&VolumeId(*id)));
        let patterns = Patterns { pools: &mirror.pools, all: false, ..mirror.name_patterns() };
        // A file system keeps its name when it leaves, unlike a volume. The site's other things are normal beside `--all`.
        let describe = |volume: &Volume| match self.store_of(volume.id) {
            Some(store) => (patterns.cover(&store.name)
                || store.kind() == StoreKind::Files && mirror.covers(&store.name))
            .then(|| store.describe()),
            None => patterns.cover(&volume.name).then(|| {
                format!("{} {}", if volume.name.contains('/') { "file" } else { "volume" }, volume.name)
            }),
        };
        let mut all =
            Vec::from_iter(own.filter(|one| self.mirrors.of(one.id).is_none()).filter_map(describe));
        for store in self.catalog.stores.iter().filter(|store| store.kind() == StoreKind::Objects) {
            if !store.is_mirrored && self.stand_in(mirror, &store.name).is_some() {
                let new = self
                    .catalog
                    .buckets_in(store.id)
                    .filter(|one| one.created_unix_ms >= mirror.promoted_unix_ms);
                all.extend(new.map(|bucket| format!("bucket {} of store {}", bucket.name, store.name)));
            }
        }
        all
    }

    /// The limits of this site at which the members' writes would fail after a promotion.
    pub fn failover_warnings(&self, mirror: &Mirror) -> Vec<String> {
        let present = mirror.members.iter().filter(|member| !member.has_left);
        let mut names = Vec::from_iter(present.clone().map(|member| self.member_name(member)));
        let stores = present.filter_map(|member| self.store_of_member(member));
        names.extend(stores.flat_map(|store| self.catalog.buckets_in(store.id)).map(|one| one.name.as_str()));
        let mut all = Vec::from_iter(self.failover_problem(mirror));
        all.extend(self.baseless_overlays(mirror).into_iter().take(10));
        for quota in self.catalog.quotas.iter().filter(|quota| quota.is_full) {
            if names.iter().any(|name| name.starts_with(&quota.prefix)) {
                all.push(format!(
                    "quota {} is used up here, so its writes fail; raise it with xsan-cli quota set",
                    quota.prefix
                ));
            }
        }
        let left = mirror.members.iter().filter(|member| member.has_left);
        let left = BTreeSet::from_iter(left.map(|member| VolumeId(member.volumes[0])));
        for pool in BTreeSet::from_iter(names.iter().filter_map(|name| Some(name.split_once('/')?.0))) {
            let files = self.pool_files(pool).filter(|file| !left.contains(&file.id));
            let wanted = files.map(|file| file.size_bytes).fold(0, u64::saturating_add);
            if let Some(parent) =
                self.pool_parent(pool).filter(|one| wanted > self.pool_limit(one, one.size_bytes))
            {
                all.push(format!(
                    "libvirt pool {pool} is full here, so no file can grow; resize volume {}",
                    parent.name
                ));
            }
        }
        all
    }
}
