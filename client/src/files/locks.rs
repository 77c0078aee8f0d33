//! The locks of a file system, and the end of a session that holds some.

use xsan_protocol::calls;
use xsan_protocol::proto::{self, FilePath};

use super::{Effect, Result};
use crate::objects::FileSystem;

impl FileSystem {
    fn root(&self) -> FilePath {
        FilePath { file_system: self.name.clone(), ..FilePath::default() }
    }

    /// Returns the locks of all hosts, and the requests that wait for one.
    pub async fn locks(&self) -> Result<proto::ListFileLocksReply> {
        let request = proto::ListFileLocksRequest { file_system: self.name.clone() };
        self.call::<calls::ListFileLocks>(&self.root(), Effect::Read, request).await
    }

    /// Ends a session of [`FileSystem::usage`], unless it has ended. Its locks end, and its unsynced writes are lost.
    pub async fn evict(&self, session: u64) -> Result<()> {
        let request = proto::EvictSessionRequest { file_system: self.name.clone(), session };
        self.call::<calls::EvictSession>(&self.root(), Effect::Repeatable, request).await.map(drop)
    }
}
