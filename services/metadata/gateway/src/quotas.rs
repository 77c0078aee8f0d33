//! Lets the calls on buckets and file systems obey the quotas of their tenants.
//!
//! The data process limits the reads and writes of files, because a file system has a data volume of its own.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use xsan_common::rates::tenants::{Cost, Tenant, Tenants};
use xsan_meta_core::proto::Refusal;
use xsan_meta_core::proto::request::Body;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{QuotaGrants, QuotaReports};

use crate::{Result, lock};

/// A waiting call notices new grants after this time.
const GRANTS_CHECKED: Duration = Duration::from_millis(100);

fn now_ns() -> u64 {
    xsan_common::host::clock::since_boot().as_nanos() as u64
}

/// Clones share the state.
#[derive(Clone, Default)]
pub struct Quotas {
    tenants: Arc<Tenants>,
    bucket_bytes: Arc<Mutex<HashMap<String, u64>>>,
}

impl Quotas {
    /// Sets the sizes of the buckets whose services run in this process.
    pub fn set_bucket_bytes(&self, bytes: HashMap<String, u64>) {
        *lock(&self.bucket_bytes) = bytes;
    }

    pub(crate) fn report(&self) -> QuotaReports {
        QuotaReports { uses: self.tenants.report(now_ns()), bucket_bytes: lock(&self.bucket_bytes).clone() }
    }

    pub(crate) fn on_grants(&self, granted: QuotaGrants) {
        self.tenants.on_grants(granted.grants, now_ns());
    }

    /// The account of a bucket or file system. `None`: the cluster has no quotas.
    pub(crate) fn account(&self, noun: &'static str, name: &str) -> Option<Account> {
        (self.tenants.valid_until_ns() != 0).then(|| Account {
            tenants: Arc::clone(&self.tenants),
            noun,
            name: name.into(),
        })
    }
}

/// Finds the quotas of one name again for each use, since their grants change.
#[derive(Clone)]
pub struct Account {
    tenants: Arc<Tenants>,
    noun: &'static str,
    name: Arc<str>,
}

impl Account {
    pub fn tenant(&self) -> Option<Tenant> {
        self.tenants.find(now_ns(), &|grant| self.name.starts_with(&grant.prefix))
    }

    /// Refuses new data of this length unless all quotas have room for it.
    pub fn check_room(&self, bytes: u64) -> Result<()> {
        let tenant = self.tenant();
        let Some(prefix) = tenant.as_ref().and_then(|tenant| tenant.lacking(bytes)) else { return Ok(()) };
        let object = format!("{} {}", self.noun, self.name);
        Err(Refusal::because(
            Code::TenantFull,
            object,
            format!("the quota of {prefix} has no room for more data"),
        ))
    }

    pub async fn wait(&self, cost: Cost) {
        while let Some(wait_ns) = self.tenant().and_then(|tenant| tenant.admit(now_ns(), cost).err()) {
            tokio::time::sleep(Duration::from_nanos(wait_ns).min(GRANTS_CHECKED)).await;
        }
    }

    /// Counts a client's call to the service. The upkeep of a session is free, since other sessions may wait for it.
    /// `Writer` counts a put, before it hands its extents over.
    pub async fn admit(&self, call: Body) -> Result<()> {
        match call {
            // A copy shares its data, but counts in full.
            Body::Share(copy) => {
                let growth_bytes = copy.value.map_or(0, |value| value.size_bytes);
                self.wait(Cost { growth_bytes, ..Cost::default() }).await;
                self.check_room(growth_bytes)?;
            }
            Body::BeginUpload(_) | Body::MakeName(_) | Body::MakeUnnamed(_) | Body::Link(_) => {
                self.check_room(0)?
            }
            Body::SetAttribute(set) if set.value.is_some() => self.check_room(0)?,
            Body::Delete(_) | Body::LookUp(_) | Body::List(_) | Body::SetTags(_) | Body::Amend(_) => {}
            Body::CompleteUpload(_) | Body::AbortUpload(_) | Body::ListParts(_) | Body::Configure(_) => {}
            Body::FindName(_)
            | Body::GetInode(_)
            | Body::ListNames(_)
            | Body::Unlink(_)
            | Body::Rename(_) => {}
            Body::SetInode(_) | Body::GetAttribute(_) | Body::ListAttributes(_) | Body::SetAttribute(_) => {}
            _ => return Ok(()),
        }
        self.wait(Cost { operations: 1, ..Cost::default() }).await;
        Ok(())
    }
}
