//! Calls about the quotas of tenants. Changes need feature level 6.

use xsan_protocol::proto::{
    DeleteTenantQuotaRequest, ListTenantQuotasRequest, SetTenantQuotaRequest, TenantQuotaStatus,
};

use super::{ControlClient, Effect, cluster};
use crate::error::ClientError;

impl ControlClient {
    /// Creates or changes the quota of a prefix.
    pub async fn set_tenant_quota(
        &self,
        request: SetTenantQuotaRequest,
    ) -> Result<TenantQuotaStatus, ClientError> {
        call!(self, Repeatable, set_tenant_quota, request).await
    }

    /// Lists the quotas by prefix, with their use. A tenant gets its own.
    pub async fn list_tenant_quotas(&self) -> Result<Vec<TenantQuotaStatus>, ClientError> {
        Ok(call!(self, Read, list_tenant_quotas, ListTenantQuotasRequest {}).await?.quotas)
    }

    /// Removes all limits of a prefix.
    pub async fn delete_tenant_quota(&self, prefix: &str) -> Result<(), ClientError> {
        call!(self, Once, delete_tenant_quota, DeleteTenantQuotaRequest { prefix: prefix.to_owned() })
            .await
            .map(drop)
    }
}
