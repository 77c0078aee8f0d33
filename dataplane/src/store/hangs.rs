//! Hangs: finds a device that has operations in flight and completes none of them, without any error.
//!
//! Reads and writes count apart, because a device may stop only one kind. Discards do not count: they may take long.
//! A busy device with a long queue still completes operations, so it does not hang.

use crate::io::{DeviceRole, DiskAction};

/// A device hangs after this time. That is just before a primary finds a member stalled (`primary::members`),
/// so that one change of the acting set is enough.
const HANGS_AFTER_NS: u64 = 1_800_000_000;
/// Most time that one turn adds. A process that was stopped has not seen the completions of that time.
const STEP_MAX_NS: u64 = 500_000_000;
const ROLES: [DeviceRole; 3] = [DeviceRole::Capacity, DeviceRole::Cache, DeviceRole::ReadCache];

/// The reads of one device, or its writes and flushes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lane(u8);

impl Lane {
    /// `None`: the operation may take any time, or no request waits for it.
    pub fn of(action: &DiskAction) -> Option<Self> {
        let first = 2 * action.device() as u8;
        match action {
            DiskAction::Read { .. } => Some(Self(first)),
            DiskAction::Discard { .. } => None,
            _ => (action.device() != DeviceRole::ReadCache).then_some(Self(first + 1)),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    in_flight: u32,
    /// Whether an operation has completed since the last turn.
    has_moved: bool,
    stalled_ns: u64,
}

#[derive(Debug, Default)]
pub(super) struct Hangs {
    lanes: [Progress; 2 * ROLES.len()],
    turn_ns: u64,
    hanging: Option<DeviceRole>,
}

impl Hangs {
    pub const fn on_submitted(&mut self, lane: Lane) {
        self.lanes[lane.0 as usize].in_flight += 1;
    }

    pub const fn on_completed(&mut self, lane: Lane) {
        let progress = &mut self.lanes[lane.0 as usize];
        (progress.in_flight, progress.has_moved) = (progress.in_flight - 1, true);
    }

    /// Call it after the completions of a turn, and before its submissions.
    pub fn on_turn(&mut self, now_ns: u64) {
        let step_ns = now_ns.saturating_sub(std::mem::replace(&mut self.turn_ns, now_ns)).min(STEP_MAX_NS);
        self.hanging = None;
        for (index, lane) in self.lanes.iter_mut().enumerate() {
            let is_stalled = !std::mem::take(&mut lane.has_moved) && lane.in_flight > 0;
            lane.stalled_ns = if is_stalled { lane.stalled_ns + step_ns } else { 0 };
            if lane.stalled_ns >= HANGS_AFTER_NS {
                self.hanging = Some(ROLES[index / 2]);
            }
        }
    }

    pub const fn hanging(&self) -> Option<DeviceRole> {
        self.hanging
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lane_without_any_completion_hangs() {
        let (mut hangs, mut now_ns) = (Hangs::default(), 0);
        let mut after = |hangs: &mut Hangs, turns: u64, step_ns: u64| {
            for _ in 0..turns {
                now_ns += step_ns;
                hangs.on_turn(now_ns);
            }
            hangs.hanging()
        };
        let lane = Lane::of(&DiskAction::Flush { id: 0, device: DeviceRole::Cache }).unwrap();
        assert_eq!(after(&mut hangs, 10, HANGS_AFTER_NS), None, "an idle device");
        (0..3).for_each(|_| hangs.on_submitted(lane));
        assert_eq!(after(&mut hangs, 1, 10 * HANGS_AFTER_NS), None, "a stopped process");
        hangs.on_completed(lane);
        assert_eq!(after(&mut hangs, 10, HANGS_AFTER_NS / 10), None, "a long queue");
        assert_eq!(after(&mut hangs, 1, HANGS_AFTER_NS / 10), Some(DeviceRole::Cache));
        hangs.on_completed(lane);
        assert_eq!(after(&mut hangs, 1, 1), None);
    }
}
