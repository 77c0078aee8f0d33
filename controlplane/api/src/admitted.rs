//! The steps around the handler of every call: the check of a tenant's names, the audit, and the filter of the reply.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::Refusal;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::health::with_remedy;
use xsan_protocol::proto::Role;
use xsan_rpc::Admission;
use xsan_trust::audit::{Begun, describe};

use super::Context;
use super::buckets::newest;
use super::error::ApiError;
use super::tenants::{Checked, Tenant};

/// Longest wait of a change for a node that has just started.
const CURRENT_WAIT: Duration = Duration::from_secs(5);

/// Errors whose messages name only the objects of the request. Other messages may name those of other tenants.
const SAFE_ERRORS: [Code; 12] = [
    Code::InvalidArgument,
    Code::NotFound,
    Code::AlreadyExists,
    Code::Denied,
    Code::TooFewNodes,
    Code::OutOfRange,
    Code::VolumeNotFound,
    Code::VolumeExists,
    Code::ShrinkLosesData,
    Code::BucketNotFound,
    Code::FileSystemNotFound,
    Code::FileSystemMounted,
];

/// An open cluster knows no caller on the network. So only an operator on a host may act on that host.
pub fn check_host_call(
    context: &Context,
    Admission { rule, peer, caller }: &Admission,
) -> Result<(), ApiError> {
    let state = context.handle.state();
    let is_guarded = !state.roster().is_secure() && state.feature_level() >= FeatureLevel::SAFE_DEFAULTS;
    // While the cluster becomes secure, its nodes have keys already.
    if !is_guarded || !rule.touches_host() || peer.is_local_operator() || caller.node.is_some() {
        return Ok(());
    }
    context.security.audit.refusal(caller, rule.call, "", Code::Denied);
    let node = state.node_name(context.handle.node());
    let problem = format!(
        "the cluster is open, so only an operator on the host of {node} may change its devices, directories and guests"
    );
    let message = with_remedy(&problem, "run the command there as root, or run xsan-cli cluster secure");
    Err(ApiError::Refused(Refusal { code: Code::Denied, object: format!("node {node}"), message }))
}

/// A call whose handler may run.
pub struct Call<'a> {
    context: &'a Context,
    admission: &'a Admission,
    audited: Option<Begun>,
    /// For a tenant, the first object of its request.
    tenant_object: Option<String>,
}

impl<'a> Call<'a> {
    pub async fn begin(
        context: &'a Context,
        admission: &'a Admission,
        request: &(dyn Debug + Sync),
        has_ids: bool,
        check: &(dyn Fn(&mut Tenant) -> Checked + Sync),
    ) -> Result<Self, ApiError> {
        let (Admission { caller, rule, .. }, audit) = (admission, &context.security.audit);
        let trust = &context.security.trust;
        if rule.is_audited && caller.user.is_some() && !trust.is_current() {
            // The user may have been deleted while this node was down.
            timeout(CURRENT_WAIT, trust.until_current(sleep))
                .await
                .map_err(|_| ApiError::Raft(ProposeError::NoQuorum))?;
        }
        if caller.user.is_some() && admission.peer.caller(&trust.view().roster) != *caller {
            return Err(ApiError::denied(caller, "go on, because its credentials have ended"));
        }
        check_host_call(context, admission)?;
        let mut tenant_object = None;
        if caller.role() == Role::Tenant {
            let state: Arc<ClusterState> =
                if has_ids { newest(context).await } else { context.handle.state() };
            let mut tenant = Tenant::new(caller, &state);
            if let Err(what) = check(&mut tenant) {
                audit.refusal(caller, rule.call, &describe(&request), Code::Denied);
                return Err(ApiError::denied(caller, &what));
            }
            tenant_object = Some(tenant.object.unwrap_or_else(|| "cluster".to_owned()));
        }
        let audited = match rule.is_audited && !context.handle.is_trial() {
            true => Some(audit.begin(caller, rule.call, &describe(&request)).await),
            false => None,
        };
        Ok(Self { context, admission, audited, tenant_object })
    }

    /// `Ok` has the filter of the reply.
    pub fn end(self, result: Result<&mut dyn FnMut(&Tenant), &mut ApiError>) {
        let (Admission { caller, rule, .. }, code) =
            (self.admission, result.as_ref().err().map(|error| error.code()));
        match self.audited {
            Some(audited) => audited.end(code),
            None if code == Some(Code::Denied) => {
                let request = if self.context.handle.is_trial() { "dry_run: true" } else { "" };
                self.context.security.audit.refusal(caller, rule.call, request, Code::Denied)
            }
            None => {}
        }
        let Some(object) = self.tenant_object else { return };
        let state = self.context.handle.state();
        let tenant = Tenant::new(caller, &state);
        let is_own = |error: &ApiError| {
            let noun = match error.code() {
                // The numbers of a wider quota include the use of other tenants.
                Code::TenantFull => "quota ",
                Code::VolumeAttached => "NVMe host ",
                _ => return false,
            };
            error.object().strip_prefix(noun).is_some_and(|name| tenant.owns(name))
        };
        match result {
            Ok(filter) => filter(&tenant),
            Err(error) if SAFE_ERRORS.contains(&error.code()) || is_own(error) => {}
            Err(error) => {
                let (code, message) = (error.code(), format!("{object}: {}", error.code().what()));
                *error = ApiError::Refused(Refusal { code, object, message });
            }
        }
    }
}
