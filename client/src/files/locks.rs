//! The locks of a file system, and the end of a session that holds some.

use xsan_protocol::proto::{self, FilePath};

use super::{Effect, Result, Service};
use crate::objects::FileSystem;

impl FileSystem {
    fn root(&self) -> FilePath {
        FilePath { file_system: self.name.clone(), ..FilePath::default() }
    }

    /// Returns the locks of all hosts, and the requests that wait for one.
    pub async fn locks(&self) -> Result<proto::ListFileLocksReply> {
        let request = proto::ListFileLocksRequest { file_system: self.name.clone() };
        let ask = |mut service: Service, request| async move { service.list_file_locks(request).await };
        self.call(&self.root(), Effect::None, request, ask).await
    }

    /// Ends a session of [`FileSystem::usage`], unless it has ended. Its locks end, and its unsynced writes are lost.
    pub async fn evict(&self, session: u64) -> Result<()> {
        let request = proto::EvictSessionRequest { file_system: self.name.clone(), session };
        let ask = |mut service: Service, request| async move { service.evict_session(request).await };
        self.call(&self.root(), Effect::Repeatable, request, ask).await.map(drop)
    }
}
