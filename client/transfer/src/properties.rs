//! The properties of a volume that an import or a restore creates.

use xsan_client::ControlClient;
use xsan_protocol::proto::{Access, CreateVolumeRequest, Durability};

use crate::error::{About, TransferError};

/// The policy decides about each property that is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeProperties {
    pub replica_count: Option<u8>,
    pub policy: Option<String>,
    pub durability: Option<Durability>,
    pub access: Option<Access>,
}

impl VolumeProperties {
    /// Describes a new volume to the cluster.
    pub fn request(self, name: &str, size_bytes: u64) -> CreateVolumeRequest {
        CreateVolumeRequest {
            name: name.to_owned(),
            size_bytes,
            replica_count: self.replica_count.map_or(0, u32::from),
            policy: self.policy.unwrap_or_default(),
            durability: self.durability.map_or(0, i32::from),
            durability_is_given: self.durability.is_some(),
            access: self.access.map_or(0, i32::from),
            access_is_given: self.access.is_some(),
        }
    }

    pub(crate) fn is_any_given(&self) -> bool {
        *self != Self::default()
    }
}

/// Whether the cluster has a policy with this name.
pub async fn has_policy(client: &ControlClient, name: &str) -> Result<bool, TransferError> {
    let policies = client.list_policies().await.about("policy", name)?;
    Ok(policies.iter().any(|status| status.policy.as_ref().is_some_and(|known| known.name == name)))
}
