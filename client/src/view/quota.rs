//! The JSON view of the quota of a tenant.

use serde::Serialize;
use xsan_protocol::proto::TenantQuotaStatus;

/// The limits and the use of one prefix. A limit of `None` is off.
#[derive(Clone, Debug, Serialize)]
pub struct TenantQuotaView {
    pub prefix: String,
    /// Its writes fail.
    pub is_full: bool,
    /// `None`: a node or a service has not answered.
    pub used_bytes: Option<u64>,
    pub used_bytes_max: Option<u64>,
    pub provisioned_bytes: u64,
    pub provisioned_bytes_max: Option<u64>,
    pub names: u64,
    pub names_max: Option<u64>,
    pub iops_max: Option<u64>,
    pub rate_max: Option<u64>,
    pub lock_days_max: Option<u64>,
    /// Prefixes of other quotas and of tenants that cover some of the same names.
    pub overlaps: Vec<String>,
}

impl TenantQuotaView {
    /// Creates the view.
    pub fn of(status: &TenantQuotaStatus) -> Self {
        let (quota, limit) =
            (status.quota.clone().unwrap_or_default(), |max| Some(max).filter(|max| *max != 0));
        Self {
            is_full: quota.is_full
                || status.used_bytes.is_some_and(|used| (1..=used).contains(&quota.used_bytes_max)),
            used_bytes: status.used_bytes,
            used_bytes_max: limit(quota.used_bytes_max),
            provisioned_bytes: status.provisioned_bytes,
            provisioned_bytes_max: limit(quota.provisioned_bytes_max),
            names: status.names,
            names_max: limit(quota.names_max),
            iops_max: limit(quota.iops_max),
            rate_max: limit(quota.rate_max),
            lock_days_max: limit(quota.lock_days_max),
            overlaps: status.overlaps.clone(),
            prefix: quota.prefix,
        }
    }
}
