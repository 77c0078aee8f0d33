//! The leader's grants for the quotas of tenants: their rates, and their used space. `state::quotas` has the other limits.
//!
//! In each round, all gateways report their use and get the same grant: the part of each rate that one of them may take.
//! A gateway that wakes up needs no answer first. Until the next round, the tenant can then exceed a rate.
//!
//! The used space is known only by counts, which come late. So a third rate, the *growth*, slows a tenant down near
//! its quota. Its writes could fill the remaining room and half the tolerance in `FILL_SECONDS` at the earliest.
//! Writes fail only after a count has shown the quota full.
//!
//! Rejected: credits of bytes for each gateway. Overwrites would use them up, and then wait for the leader.

use xsan_formats::proto::{MarkQuota, QuotaGrant, QuotaUse, RateGrant, RateUse, TenantQuota};
use xsan_formats::wire::demand::{Use, fair_rate};

/// A tenant stops within this many bytes of its quota, or within a twentieth of it.
const TOLERANCE_BYTES: u64 = 256 << 20;
/// Longer than the way from a write through a count and a commit to the gateways.
const FILL_SECONDS: u64 = 4;
/// A grant of growth is a part of this fixed rate, because a token bucket forgets its debt at a new rate.
const GROWTH_MAX: u64 = 1 << 40;

/// The leader's knowledge of the space of one quota.
#[derive(Clone, Copy, Debug, Default)]
pub struct Budget {
    /// `None`: this leader has not counted yet.
    used_bytes: Option<u64>,
    /// The space that writes may have taken since that count.
    grown_bytes: u64,
    /// The same for about the last `FILL_SECONDS`. Even a new count may lack these writes.
    recent_bytes: u64,
}

/// The largest part of `whole` that each gateway may have, so that all together stay within `allowed`.
fn share(whole: u64, allowed: u64, uses: impl Iterator<Item = RateUse>) -> Option<RateGrant> {
    let mut others =
        Vec::from_iter(uses.map(|one| Use { per_second: one.per_second, wants_more: one.wants_more }));
    others.sort_by_key(|one| (one.wants_more, one.per_second));
    others.pop();
    (whole != 0).then(|| RateGrant {
        per_second: whole,
        part: fair_rate(allowed.min(whole) as f64, &others) / whole as f64,
    })
}

impl Budget {
    /// Takes a count. An incomplete one is a lower bound. Returns the command that the quota needs.
    pub fn on_count(&mut self, quota: &TenantQuota, bytes: u64, is_complete: bool) -> Option<MarkQuota> {
        let (used_bytes_max, is_full) = (quota.used_bytes_max, (1..=bytes).contains(&quota.used_bytes_max));
        let earlier = self.used_bytes.filter(|_| !is_complete);
        (self.used_bytes, self.grown_bytes) = (earlier.max(Some(bytes)), self.recent_bytes);
        (is_full != quota.is_full && (is_full || is_complete)).then(|| MarkQuota {
            prefix: quota.prefix.clone(),
            used_bytes_max,
            is_full,
        })
    }

    /// Whether the writes since the last count may have taken a quarter of the room.
    pub fn needs_count(&self, quota: &TenantQuota) -> bool {
        let is_near = |used| self.grown_bytes >= quota.used_bytes_max.saturating_sub(used) / 4;
        quota.used_bytes_max != 0 && !quota.is_full && self.used_bytes.is_none_or(is_near)
    }

    /// Takes the reports of a round of this length, and returns the grant for the next one.
    pub fn on_round(&mut self, quota: &TenantQuota, uses: &[QuotaUse], seconds: f64) -> QuotaGrant {
        let of = |rate: fn(&QuotaUse) -> Option<RateUse>| uses.iter().filter_map(rate);
        let grown: f64 = of(|one| one.growth).map(|one| one.per_second as f64 * seconds).sum();
        self.grown_bytes = self.grown_bytes.saturating_add(grown as u64);
        self.recent_bytes =
            (self.recent_bytes as f64 * (-seconds / FILL_SECONDS as f64).exp() + grown) as u64;
        let mut grant = QuotaGrant {
            prefix: quota.prefix.clone(),
            operations: share(quota.iops_max, quota.iops_max, of(|one| one.operations)),
            bytes: share(quota.rate_max, quota.rate_max, of(|one| one.bytes)),
            ..QuotaGrant::default()
        };
        if let max @ 1.. = quota.used_bytes_max {
            let (spare, left) =
                (TOLERANCE_BYTES.max(max / 20) / 2, self.used_bytes.map(|used| max.saturating_sub(used)));
            let certain = left.unwrap_or(0).saturating_sub(self.grown_bytes).saturating_add(spare);
            grant.growth = share(GROWTH_MAX, certain / FILL_SECONDS, of(|one| one.growth));
            grant.room_bytes =
                Some(if quota.is_full { 0 } else { left.unwrap_or(max).saturating_add(spare) });
            grant.free_bytes = Some(if quota.is_full { 0 } else { left.unwrap_or(max) });
        }
        grant
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_that_wait_share_the_rest_of_a_rate() {
        let part = |uses: &[(u64, bool)]| {
            let uses = uses.iter().map(|&(per_second, wants_more)| RateUse { per_second, wants_more });
            share(1000, 1000, uses).expect("it has a limit").part
        };
        assert_eq!([part(&[]), part(&[(700, false)]), part(&[(100, false), (700, false)])], [1.0, 1.0, 0.9]);
        assert_eq!(
            [part(&[(900, true), (0, true), (200, false)]), part(&[(800, false), (900, false)])],
            [0.4, 0.5]
        );
    }

    /// Six gateways use their whole grants, in rounds of half a second. Each count is three rounds old.
    #[test]
    fn writers_of_any_speed_stop_within_the_tolerance() {
        for max in [64 << 20, 1 << 30, 5 << 30, 200 << 30] {
            let (mut quota, mut budget) =
                (TenantQuota { used_bytes_max: max, ..TenantQuota::default() }, Budget::default());
            let (mut used, mut uses) = (vec![0; 4], Vec::new());
            budget.on_count(&quota, 0, true);
            while !quota.is_full {
                let rate = budget.on_round(&quota, &uses, 0.5).growth.expect("it has a limit");
                let per_second = (rate.per_second as f64 * rate.part) as u64;
                uses = vec![
                    QuotaUse {
                        growth: Some(RateUse { per_second, wants_more: true }),
                        ..QuotaUse::default()
                    };
                    6
                ];
                used.push(used[used.len() - 1] + 3 * per_second);
                if budget.needs_count(&quota) {
                    quota.is_full = budget.on_count(&quota, used[used.len() - 4], true).is_some();
                }
                assert!(used.len() < 200);
            }
            assert!(
                (max..=max + TOLERANCE_BYTES.max(max / 20)).contains(&used[used.len() - 1]),
                "{max}: {used:?}"
            );
            assert_eq!(budget.on_round(&quota, &uses, 0.5).room_bytes, Some(0));
            assert_eq!(budget.on_count(&quota, 0, false), None, "a silent node frees nothing");
            assert!(budget.on_count(&quota, max - 1, true).is_some_and(|mark| !mark.is_full));
        }
    }
}
