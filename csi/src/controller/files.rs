//! Volumes that are file systems of XSAN. The quota of the root is their size.

use xsan_client::{FileSystem, ObjectClient};
use xsan_protocol::proto::{SetStorePolicyRequest, StoreKind};

use super::{Controller, Wanted};
use crate::error::{Error, Result, if_found};
use crate::request::{DEFAULT_BYTES, Sizes};

pub fn no_clone() -> Error {
    Error::Invalid(
        "a file system of type xsan can neither be cloned nor be a clone; mount its snapshot".into(),
    )
}

impl Controller {
    fn file_system(&self, name: &str) -> FileSystem {
        ObjectClient::new(&self.client).file_system(name)
    }

    /// Creates a file system, and returns its size.
    pub(super) async fn create_files(&self, name: &str, wanted: &Wanted) -> Result<u64> {
        let size_bytes = wanted.sizes.choose(wanted.bytes_min, DEFAULT_BYTES)?;
        let store = match if_found(self.client.get_file_system(name).await)? {
            Some(store) => store,
            None => {
                self.client.create_file_system(name, wanted.policy.as_deref().unwrap_or_default()).await?
            }
        };
        let files = self.file_system(name);
        let present = files.quota("/").await?.bytes_max;
        wanted.check(name, if present == 0 { size_bytes } else { present }, &store.policy)?;
        if present != 0 {
            return Ok(present);
        }
        Ok(files.set_quota("/", Some(size_bytes), None).await?.bytes_max)
    }

    pub(super) async fn expand_files(&self, name: &str, sizes: Sizes) -> Result<u64> {
        self.client.get_file_system(name).await?;
        let files = self.file_system(name);
        let present = files.quota("/").await?.bytes_max;
        // An operator has made it without a limit, so it has every size already.
        if present == 0 {
            return Ok(sizes.required_bytes);
        }
        Ok(files.set_quota("/", Some(sizes.choose(present, 0)?), None).await?.bytes_max)
    }

    pub(super) async fn set_files_policy(&self, name: &str, policy: &str) -> Result<()> {
        let request = SetStorePolicyRequest {
            kind: StoreKind::Files.into(),
            name: name.to_owned(),
            policy: policy.to_owned(),
            ..Default::default()
        };
        Ok(self.client.set_store_policy(request).await.map(drop)?)
    }

    /// Deletes a file system or its snapshot, unless it is mounted.
    pub(super) async fn delete_files(&self, name: &str) -> Result<()> {
        if_found(self.file_system(name).delete(false).await).map(drop)
    }
}
