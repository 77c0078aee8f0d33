//! The quotas of tenants in one gateway: the data process, xsan-meta or a mount.
//!
//! The gateway reports the use of each quota, and obeys the leader's grants. It reads no clock.
//! Grants end unless they are renewed. So a gateway that has missed the deletion of a quota does not keep it.

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use xsan_formats::proto::{QuotaGrant, QuotaUse, RateGrant, RateUse};

use crate::rates::token_bucket::TokenBucket;

/// Longer than the election of a leader.
pub const GRANTS_VALID_NS: u64 = 10_000_000_000;
/// One huge write of zeroes delays the next write by at most this. By then a count has it.
const GROWTH_DEBT_SECONDS: f64 = 4.0;
/// A shorter time says little about a rate.
const USE_WINDOW_NS: u64 = 400_000_000;

/// The amounts that a request takes from each rate.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    pub operations: u64,
    pub bytes: u64,
    /// The space that it takes at most.
    pub growth_bytes: u64,
}

/// The state of a quota that outlasts its grants.
#[derive(Debug, Default)]
struct Meter {
    /// In the order of `Cost`.
    buckets: [TokenBucket; 3],
    upload_bytes: AtomicU64,
}

#[derive(Debug)]
struct Quota {
    grant: QuotaGrant,
    meter: Arc<Meter>,
}

impl Quota {
    fn rates(&self) -> impl Iterator<Item = (&TokenBucket, RateGrant)> {
        let rates = [self.grant.operations, self.grant.bytes, self.grant.growth];
        self.meter.buckets.iter().zip(rates.map(Option::unwrap_or_default))
    }

    /// A write that will be refused takes no space.
    fn amounts(&self, cost: Cost) -> [u64; 3] {
        let rate = self.grant.growth.unwrap_or_default();
        let most = (rate.per_second as f64 * rate.part * GROWTH_DEBT_SECONDS) as u64;
        let fits = self.grant.room_bytes.is_none_or(|room| room > cost.growth_bytes);
        [cost.operations, cost.bytes, if fits { cost.growth_bytes.min(most) } else { 0 }]
    }

    /// `None`: it was not used.
    fn take_use(&self, seconds: f64) -> Option<QuotaUse> {
        let take = |bucket: &TokenBucket| {
            let used = bucket.take_use(seconds);
            Some(RateUse { per_second: used.per_second, wants_more: used.wants_more })
                .filter(|one| *one != RateUse::default())
        };
        let [operations, bytes, growth] = self.meter.buckets.each_ref().map(take);
        let upload_bytes = self.meter.upload_bytes.load(Relaxed);
        (operations.or(bytes).or(growth).is_some() || upload_bytes > 0).then(|| QuotaUse {
            prefix: self.grant.prefix.clone(),
            operations,
            bytes,
            growth,
            upload_bytes,
        })
    }
}

/// All quotas of a process.
#[derive(Debug, Default)]
pub struct Tenants {
    valid_until_ns: AtomicU64,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    quotas: Vec<Arc<Quota>>,
    uses: Vec<QuotaUse>,
    measured_ns: u64,
}

impl Tenants {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The end of the present grants, which also tells them from earlier ones. 0: there are none.
    pub fn valid_until_ns(&self) -> u64 {
        self.valid_until_ns.load(Relaxed)
    }

    /// Replaces all grants.
    pub fn on_grants(&self, grants: Vec<QuotaGrant>, now_ns: u64) {
        let mut inner = self.lock();
        let earlier = std::mem::take(&mut inner.quotas);
        let meters: HashMap<_, _> = earlier.iter().map(|quota| (&quota.grant.prefix, &quota.meter)).collect();
        for grant in grants {
            let meter = meters.get(&grant.prefix).copied().cloned().unwrap_or_default();
            let quota = Quota { grant, meter };
            quota.rates().for_each(|(bucket, rate)| bucket.set_part(rate.part));
            inner.quotas.push(Arc::new(quota));
        }
        self.valid_until_ns
            .store(if inner.quotas.is_empty() { 0 } else { now_ns + GRANTS_VALID_NS }, Relaxed);
    }

    /// The recent use of the quotas.
    pub fn report(&self, now_ns: u64) -> Vec<QuotaUse> {
        let mut inner = self.lock();
        if let elapsed_ns @ USE_WINDOW_NS.. = now_ns.saturating_sub(inner.measured_ns) {
            inner.uses =
                inner.quotas.iter().filter_map(|quota| quota.take_use(elapsed_ns as f64 / 1e9)).collect();
            inner.measured_ns = now_ns;
        }
        inner.uses.clone()
    }

    /// The quotas that cover an object. `None`: it has none.
    pub fn find(&self, now_ns: u64, covers: &dyn Fn(&QuotaGrant) -> bool) -> Option<Tenant> {
        if now_ns >= self.valid_until_ns() {
            return None;
        }
        let quotas = Vec::from_iter(self.lock().quotas.iter().filter(|quota| covers(&quota.grant)).cloned());
        (!quotas.is_empty()).then_some(Tenant(quotas))
    }
}

/// The quotas of one object, under the grants of one moment. Overlapping prefixes give it several.
#[derive(Debug)]
pub struct Tenant(Vec<Arc<Quota>>);

impl Tenant {
    /// Admits a request, or returns the time in ns until it may try again. It waits only for the rates that it takes from.
    pub fn admit(&self, now_ns: u64, cost: Cost) -> Result<(), u64> {
        let taken = || {
            self.0
                .iter()
                .flat_map(|quota| quota.rates().zip(quota.amounts(cost)))
                .filter(|(_, amount)| *amount > 0)
        };
        if let Some(wait_ns @ 1..) =
            taken().map(|((bucket, rate), _)| bucket.debt_ns(rate.per_second, 0, now_ns)).max()
        {
            return Err(wait_ns);
        }
        taken().for_each(|((bucket, rate), amount)| bucket.pay(rate.per_second, now_ns, amount));
        Ok(())
    }

    /// The prefix of a quota that is full, or has no room for this many bytes.
    pub fn lacking(&self, bytes: u64) -> Option<&str> {
        let lacks = |quota: &&Arc<Quota>| quota.grant.room_bytes.is_some_and(|room| room <= bytes);
        self.0.iter().find(lacks).map(|quota| quota.grant.prefix.as_str())
    }

    /// The space that its quotas leave. `None`: they set no limit.
    pub fn free_bytes(&self) -> Option<u64> {
        self.0.iter().filter_map(|quota| quota.grant.free_bytes).min()
    }

    /// Begins to count the data of an object that no bucket has yet.
    pub fn begin_upload(&self) -> Upload {
        Upload { meters: self.0.iter().map(|quota| Arc::clone(&quota.meter)).collect(), bytes: 0 }
    }
}

/// Its bytes count as used until it is dropped.
#[derive(Debug)]
pub struct Upload {
    meters: Vec<Arc<Meter>>,
    bytes: u64,
}

impl Upload {
    pub fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        for meter in &self.meters {
            meter.upload_bytes.fetch_add(bytes, Relaxed);
        }
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        for meter in &self.meters {
            meter.upload_bytes.fetch_sub(self.bytes, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn grant(prefix: &str, part: f64, room_bytes: u64) -> QuotaGrant {
        let operations = Some(RateGrant { per_second: 1000, part });
        QuotaGrant {
            prefix: prefix.into(),
            operations,
            room_bytes: Some(room_bytes),
            ..QuotaGrant::default()
        }
    }

    #[test]
    fn the_strictest_quota_holds_across_renewals_and_ends_without_them() {
        let (tenants, mut admitted) = (Tenants::default(), 0);
        let find = |ms: u64, name: &str| tenants.find(ms * MS, &|grant| name.starts_with(&grant.prefix));
        for ms in 0..2000 {
            tenants.on_grants(vec![grant("red", 0.25, 100), grant("red-", 1.0, 0)], ms * MS);
            let tenant = find(ms, "red-1").expect("it has two");
            while tenant.admit(ms * MS, Cost { operations: 1, ..Cost::default() }).is_ok() {
                admitted += 1;
            }
        }
        assert!((500..=513).contains(&admitted), "{admitted}");
        let waits = tenants.report(2000 * MS).into_iter().filter_map(|one| Some(one.operations?.wants_more));
        assert_eq!(Vec::from_iter(waits), [true, false]);

        let [inner, outer] = ["red-1", "reds"].map(|name| find(2000, name).expect("it has one"));
        assert_eq!(
            [inner.lacking(0), outer.lacking(99), outer.lacking(100)],
            [Some("red-"), None, Some("red")]
        );
        let mut upload = outer.begin_upload();
        upload.add(7);
        assert_eq!(tenants.report(3000 * MS)[0].upload_bytes, 7);
        drop(upload);
        assert_eq!(tenants.report(4000 * MS), []);
        assert!(find(2000, "blue").is_none() && find(12_000, "red-1").is_none());
    }
}
