//! Finds the quotas of volumes for one shard, and refuses writes without room. `gateway::limits` keeps the rates.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use xsan_common::rates::tenants::{Tenant, Tenants};
use xsan_formats::error::Code;
use xsan_formats::ids::VolumeId;
use xsan_formats::map::Volume;
use xsan_formats::objects::is_internal;

use super::client::Transport;
use super::request::{BlockOperation, BlockRequest};
use crate::hash::DeterministicMap;

pub(super) struct Quotas {
    tenants: Arc<Tenants>,
    /// The end of the grants under which `known` was found. New grants empty it, so it also follows renames.
    known_until_ns: Cell<u64>,
    known: RefCell<DeterministicMap<VolumeId, Option<Rc<Tenant>>>>,
}

impl Quotas {
    pub fn new(tenants: Arc<Tenants>) -> Self {
        Self { tenants, known_until_ns: Cell::new(0), known: RefCell::default() }
    }

    pub fn of(&self, id: VolumeId, transport: &dyn Transport) -> Option<Rc<Tenant>> {
        let until_ns = Some(self.tenants.valid_until_ns()).filter(|until_ns| *until_ns != 0)?;
        let now_ns = Some(transport.now_ns()).filter(|now_ns| *now_ns < until_ns)?;
        let mut known = self.known.borrow_mut();
        if self.known_until_ns.replace(until_ns) != until_ns {
            known.clear();
        }
        let find = || {
            let map = transport.map();
            let name = &map.volumes.get(&id)?.name;
            let found = self.tenants.find(now_ns, &|grant| {
                if is_internal(name) {
                    grant.file_volumes.contains(&id.0)
                } else {
                    name.starts_with(&grant.prefix)
                }
            });
            found.map(Rc::new)
        };
        known.entry(id).or_insert_with(find).clone()
    }

    /// Refuses a write of a full tenant. A mount does that itself, and the writes that it has accepted must not fail here.
    pub fn admit(
        &self,
        volume: &Volume,
        request: &BlockRequest,
        transport: &dyn Transport,
    ) -> Result<(), Code> {
        if matches!(
            request.operation,
            BlockOperation::Write { .. } | BlockOperation::WriteZeroes { no_hole: true, .. }
        ) && self.of(volume.id, transport).is_some_and(|tenant| tenant.lacking(request.length).is_some())
            && request.client.is_limited()
            && !is_internal(&volume.name)
        {
            transport.observe_failure(volume.id, Code::TenantFull);
            return Err(Code::TenantFull);
        }
        Ok(())
    }
}
