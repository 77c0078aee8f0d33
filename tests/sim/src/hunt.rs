//! Which seeds to try for an injected bug.
//!
//! The choice only saves time: every chosen seed is also a seed of the campaigns without a bug.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::MapVersion;
use xsan_formats::mutation::Mutation;

use crate::plan::{
    AGED_SEEDS, BlackoutAt, COLD_SEEDS, LASTING_SEEDS, LEAVING_SEEDS, MS, PATH_SEEDS, Plan, RETURN_SEEDS, US,
};

/// The first seed of the family that was made for the bug; 1 without such a family.
pub fn first_seed(bug: Mutation) -> u64 {
    let families = [
        (Mutation::CooledUnstable, Mutation::SwitchedUnstable, COLD_SEEDS),
        (Mutation::LeaseWithoutMaps, Mutation::LeaderStays, LASTING_SEEDS),
        (Mutation::PathUnconfirmed, Mutation::PathUnconfirmed, PATH_SEEDS),
        (Mutation::StoreReturnsUnnoticed, Mutation::StoreReturnsUnnoticed, RETURN_SEEDS),
        (Mutation::SharedLayersLeft, Mutation::FamilyFollowsMarks, LEAVING_SEEDS),
        (Mutation::RunMergedUnordered, Mutation::InterleavedUnrotated, AGED_SEEDS),
    ];
    let family = families
        .into_iter()
        .find(|(first, last, _)| (*first as usize..=*last as usize).contains(&(bug as usize)));
    family.map_or(1, |(.., seeds)| seeds.start)
}

/// Whether the plan has the faults and the load that the bug needs.
pub fn suits(bug: Mutation, plan: &Plan) -> bool {
    let weights = &plan.weights;
    let needs_flushes = !plan.every_write && plan.write_through == 0 && weights.damage == 0;
    let is_busy = plan.think_ns <= 100 * US && plan.clients * plan.depth >= 4;
    let has_blackouts = |at| plan.blackout_at == at && plan.parts >= 3;
    match bug {
        Mutation::FlushOfPrimaryOnly => needs_flushes && plan.watches_flushes(),
        Mutation::FlushCoversLaterWrites | Mutation::FlushServesLateComers => {
            needs_flushes && is_busy && plan.watches_flushes()
        }
        Mutation::PromotedUnflushed => needs_flushes && plan.blackout_at == BlackoutAt::SoleMember,
        Mutation::RecordBeforeData | Mutation::CheckpointBeforeRecords => {
            let destages = plan.cycle_pages(0) <= 512;
            destages && (has_blackouts(BlackoutAt::Destage) || has_blackouts(BlackoutAt::Checkpoint))
        }
        Mutation::StaleBatchReplayed => plan.parts >= 5 && weights.damage == 0,
        Mutation::DamageLeft => !plan.keeps_payloads(),
        Mutation::PushUnlocked => is_busy && plan.blocks <= 6 && plan.part_ns >= 100 * MS,
        Mutation::OldEpochFollowed => weights.takeover > 0,
        Mutation::FencedWriterKept => weights.reopen >= 100 || plan.seed >= PATH_SEEDS.start,
        Mutation::RemovedMemberServes => weights.drop_member > 0,
        Mutation::WhiteoutDropped | Mutation::FrozenLayerUnshared => weights.snapshot >= 300,
        Mutation::FrozenWritten => {
            let has_several_groups = plan.blocks >= 2 && plan.group_count >= 2;
            weights.snapshot > 0 && weights.late_maps > 0 && has_several_groups && plan.think_ns <= 2 * MS
        }
        Mutation::CopyUnlocked => {
            weights.snapshot >= 300 && plan.level_of_data_plane(MapVersion(0)) < FeatureLevel::WHOLE_COPIES
        }
        Mutation::MoveFillIgnored | Mutation::MoveTurnedUncleared => plan.crowded.is_some(),
        Mutation::MoveUnflushed => needs_flushes && has_blackouts(BlackoutAt::BlockMoved),
        Mutation::MoveUnconfirmed | Mutation::MovePlacedLate => {
            weights.move_data > 0 && weights.late_maps >= 100
        }
        Mutation::TargetSpaceIgnored => plan.tight,
        _ => true,
    }
}
