//! The settings of the cluster: their values, defaults and bounds.
//!
//! Operators change them with `Command::ChangeSettings`. Read by `placement`, `scrub` and `api`.

use std::time::Duration;

use xsan_formats::feature::FeatureLevel;

use super::command::{ChangeSettings, Reply, SettingsChange, milliseconds};
use super::error::StateError;
use super::{ClusterState, Touched};
use crate::timing::{
    DEEP_SCRUB_INTERVAL, DOWN_OUT_MAX, DOWN_OUT_MIN, GROUP_COUNT_DELAY, GUEST_RESTART_DELAY,
    GUEST_RESTART_DELAY_MAX, GUEST_RESTART_DELAY_MIN, HOME_DELAY, HOME_DELAY_MAX, HOME_DELAY_MIN,
    LINK_TRUST_DELAY, LINK_TRUST_DELAY_MAX, LINK_TRUST_DELAY_MIN, OUT_AFTER, SCRUB_INTERVAL,
    SCRUB_INTERVAL_MAX, SCRUB_INTERVAL_MIN, SCRUB_RATE, SCRUB_RATE_MAX, SCRUB_RATE_MIN,
};

/// Default fill limit: placement fills a store with new replicas up to this percentage.
/// The rest is reserved for client writes.
pub const FILL_LIMIT_PERCENT: u8 = 90;
/// Smallest and largest fill limit that an operator may set.
const FILL_LIMIT_MIN_PERCENT: u8 = 10;
const FILL_LIMIT_MAX_PERCENT: u8 = 95;
/// Weights begin at 1, which is also their default.
const WEIGHT_MAX: u32 = 100;

/// The settings of the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// After this time, the replicas of a node that is down are rebuilt on other nodes.
    pub down_out_interval: Duration,
    /// Rate at which each shard scrubs the groups that it leads.
    pub scrub_bytes_per_second: u64,
    /// Zero turns periodic scrubs off.
    pub scrub_interval: Duration,
    pub deep_scrub_interval: Duration,
    /// Whether much slower nodes lose their roles: they neither lead nor act in a group.
    /// Slow nodes keep their roles in groups that would have too few members without them.
    pub demote_slow_nodes: bool,
    /// New replicas are placed only on stores that stay below this limit.
    pub fill_limit_percent: u8,
    /// The share that rebuilds and moves get beside busy clients, and that of scrubs.
    pub rebuild_weight: u32,
    pub scrub_weight: u32,
    /// A home follows the writers of its lineage after they have stayed elsewhere for this time.
    pub home_delay: Duration,
    /// A link that was broken is used again after it has worked for this time.
    pub link_trust_delay: Duration,
    /// A pool gets another number of groups after it has needed that for this time. Zero: never.
    pub group_count_delay: Duration,
    /// Protected guests restart elsewhere after their node has had no lease for this time.
    pub guest_restart_delay: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            down_out_interval: OUT_AFTER,
            scrub_bytes_per_second: SCRUB_RATE,
            scrub_interval: SCRUB_INTERVAL,
            deep_scrub_interval: DEEP_SCRUB_INTERVAL,
            demote_slow_nodes: false,
            fill_limit_percent: FILL_LIMIT_PERCENT,
            rebuild_weight: 1,
            scrub_weight: 1,
            home_delay: HOME_DELAY,
            link_trust_delay: LINK_TRUST_DELAY,
            group_count_delay: GROUP_COUNT_DELAY,
            guest_restart_delay: GUEST_RESTART_DELAY,
        }
    }
}

impl ClusterState {
    pub const fn settings(&self) -> Settings {
        self.settings
    }

    pub(super) fn change_settings(
        &mut self,
        command: &ChangeSettings,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let change = &SettingsChange::try_from(command)?;
        check_delay("down-out-interval", change.down_out_interval, DOWN_OUT_MIN, DOWN_OUT_MAX)?;
        check_scrub_settings(change)?;
        let percents = FILL_LIMIT_MIN_PERCENT..=FILL_LIMIT_MAX_PERCENT;
        // The first release does not know this setting and ignores it.
        // Below level `SPACE`, this release must reach the same state, so it ignores the setting too.
        let fill_limit_percent =
            change.fill_limit_percent.filter(|_| self.feature_level() >= FeatureLevel::SPACE);
        if let Some(percent) = fill_limit_percent.filter(|percent| !percents.contains(percent)) {
            return Err(StateError::SettingInvalid {
                field: "fill-limit",
                value: u64::from(percent),
                unit: "%",
                min: u64::from(FILL_LIMIT_MIN_PERCENT),
                max: u64::from(FILL_LIMIT_MAX_PERCENT),
            });
        }
        let before = self.settings;
        let SettingsChange {
            down_out_interval,
            scrub_bytes_per_second,
            scrub_interval,
            deep_scrub_interval,
            demote_slow_nodes,
            fill_limit_percent: _,
            rebuild_weight,
            scrub_weight,
            home_delay,
            link_trust_delay,
            group_count_delay,
            guest_restart_delay,
        } = *change;
        let home_delay = home_delay.filter(|_| self.feature_level() >= FeatureLevel::HOMES);
        check_delay("home-delay", home_delay, HOME_DELAY_MIN, HOME_DELAY_MAX)?;
        let link_trust_delay = link_trust_delay.filter(|_| self.feature_level() >= FeatureLevel::GUARDS);
        check_delay("link-trust-delay", link_trust_delay, LINK_TRUST_DELAY_MIN, LINK_TRUST_DELAY_MAX)?;
        let group_count_delay =
            group_count_delay.filter(|_| self.feature_level() >= FeatureLevel::GROUP_COUNTS);
        let delay = group_count_delay.filter(|delay| !delay.is_zero());
        check_delay("group-count-delay", delay, HOME_DELAY_MIN, HOME_DELAY_MAX)?;
        let guest_restart_delay =
            guest_restart_delay.filter(|_| self.feature_level() >= FeatureLevel::GUESTS);
        check_delay(
            "guest-restart-delay",
            guest_restart_delay,
            GUEST_RESTART_DELAY_MIN,
            GUEST_RESTART_DELAY_MAX,
        )?;
        self.settings = Settings {
            guest_restart_delay: guest_restart_delay.unwrap_or(before.guest_restart_delay),
            down_out_interval: down_out_interval.unwrap_or(before.down_out_interval),
            scrub_bytes_per_second: scrub_bytes_per_second.unwrap_or(before.scrub_bytes_per_second),
            scrub_interval: scrub_interval.unwrap_or(before.scrub_interval),
            deep_scrub_interval: deep_scrub_interval.unwrap_or(before.deep_scrub_interval),
            demote_slow_nodes: demote_slow_nodes.unwrap_or(before.demote_slow_nodes),
            fill_limit_percent: fill_limit_percent.unwrap_or(before.fill_limit_percent),
            rebuild_weight: self
                .check_weight("rebuild-weight", rebuild_weight)?
                .unwrap_or(before.rebuild_weight),
            scrub_weight: self.check_weight("scrub-weight", scrub_weight)?.unwrap_or(before.scrub_weight),
            home_delay: home_delay.unwrap_or(before.home_delay),
            link_trust_delay: link_trust_delay.unwrap_or(before.link_trust_delay),
            group_count_delay: group_count_delay.unwrap_or(before.group_count_delay),
        };
        touched.settings = self.settings != before;
        Ok(Reply::Done)
    }

    /// Returns the new weight. Below its feature level there is none, as in the releases that do not know it.
    fn check_weight(&self, field: &'static str, weight: Option<u32>) -> Result<Option<u32>, StateError> {
        match weight.filter(|_| self.feature_level() >= FeatureLevel::POLICIES) {
            Some(weight) if !(1..=WEIGHT_MAX).contains(&weight) => Err(StateError::SettingInvalid {
                field,
                value: weight.into(),
                unit: "shares",
                min: 1,
                max: WEIGHT_MAX.into(),
            }),
            weight => Ok(weight),
        }
    }
}

fn check_delay(
    field: &'static str,
    delay: Option<Duration>,
    min: Duration,
    max: Duration,
) -> Result<(), StateError> {
    match delay.filter(|delay| !(min..=max).contains(delay)) {
        Some(delay) => {
            let all = [delay, min, max].map(milliseconds);
            let (unit, unit_ms) =
                if all.iter().all(|ms| ms.is_multiple_of(1000)) { ("s", 1000) } else { ("ms", 1) };
            let [value, min, max] = all.map(|ms| ms / unit_ms);
            Err(StateError::SettingInvalid { field, value, unit, min, max })
        }
        None => Ok(()),
    }
}

/// Checks the bounds of the scrub settings.
fn check_scrub_settings(change: &SettingsChange) -> Result<(), StateError> {
    let rates = SCRUB_RATE_MIN..=SCRUB_RATE_MAX;
    if let Some(rate) = change.scrub_bytes_per_second.filter(|rate| !rates.contains(rate)) {
        return Err(StateError::SettingInvalid {
            field: "scrub-rate",
            value: rate,
            unit: "bytes a second",
            min: SCRUB_RATE_MIN,
            max: SCRUB_RATE_MAX,
        });
    }
    let intervals =
        [("scrub-interval", change.scrub_interval), ("deep-scrub-interval", change.deep_scrub_interval)];
    for (field, interval) in intervals {
        let possible = |interval: &Duration| {
            interval.is_zero() || (SCRUB_INTERVAL_MIN..=SCRUB_INTERVAL_MAX).contains(interval)
        };
        if let Some(interval) = interval.filter(|interval| !possible(interval)) {
            return Err(StateError::SettingInvalid {
                field,
                value: milliseconds(interval),
                unit: "ms",
                min: milliseconds(SCRUB_INTERVAL_MIN),
                max: milliseconds(SCRUB_INTERVAL_MAX),
            });
        }
    }
    Ok(())
}
