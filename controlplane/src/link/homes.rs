//! Lets the home of a new volume follow its next client at once, if the earlier ones have written nothing.
//!
//! A tool that only asks for the size opens a volume too. The change is an ordinary move, so a wrong count loses nothing.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};
use xsan_control_core::state::command::{Command, MoveHome};
use xsan_protocol::ids::Lineage;
use xsan_protocol::map::Access;

use super::attachments::Attachments;
use super::server::LinkServer;

/// A count can delay an open by a second, so older volumes wait for `home_delay` instead.
const NEW_FOR_MS: u64 = 24 * 3600 * 1000;
/// The rest of an open gets this time.
const OPEN_MARGIN: Duration = Duration::from_millis(1500);

/// Asks all primaries whether a lineage has no data.
pub type IsEmpty = Arc<dyn Fn(Lineage) -> BoxFuture<'static, bool> + Send + Sync>;

impl LinkServer {
    /// Returns the command that makes this node the home of a volume, after the volume is attached here.
    pub(super) async fn maybe_take_home(
        &self,
        name: &str,
        is_local: bool,
        attachments: &Attachments,
    ) -> Option<MoveHome> {
        let (state, node) = (self.handle.state(), self.handle.node());
        let volume = state.map().volume_named(name)?;
        let home = state.map().pools.get(&volume.pool)?.home;
        let is_due = home.map_or(is_local && state.wants_home(volume), |home| home != node)
            && volume.access != Access::Shared
            && !attachments.is_open(volume.id)
            && state.map().volumes.of_lineage(volume.lineage).nth(1).is_none()
            && xsan_control_raft::clock::unix_ms() < volume.created_unix_ms.saturating_add(NEW_FOR_MS);
        let command = MoveHome { lineage: volume.lineage.0, home: node.0 };
        (is_due && (self.is_empty)(volume.lineage).await).then_some(command)
    }

    /// Waits for the end of the move, because the client may begin with a truncation, which a move refuses.
    pub(super) async fn move_home(&self, command: MoveHome, deadline: Instant) {
        let lineage = Lineage(command.lineage);
        let moved = async {
            self.handle.propose_and_apply(Command::MoveHome(command)).await.ok()?;
            self.handle
                .watch_state()
                .wait_for(|state| !state.map().moves.contains_key(&lineage))
                .await
                .ok()
                .map(drop)
        };
        // Otherwise the move ends later, or the leader begins it after `home_delay`.
        let _ = timeout_at(deadline - OPEN_MARGIN, moved).await;
    }
}
