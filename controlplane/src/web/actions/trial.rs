//! The dry run of a call that has none in the API: its command is applied to a copy of the cluster state.
//!
//! It finds the refusals of the state. The call itself also asks the nodes, for example about mounts and free space.

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, Reply};
use xsan_control_core::state::error::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto::Role;

use super::Action;
use crate::web::caller::Failure;

impl Action {
    /// In a dry run, fails if the state refuses the command. All its names must come from `own`.
    pub(super) fn try_out(
        &mut self,
        command: &dyn Fn(&ClusterState) -> Result<Command, Refusal>,
    ) -> Result<(), Failure> {
        if !self.dry_run {
            return Ok(());
        }
        self.is_tried = true;
        let mut state = ClusterState::clone(&self.caller.context.handle.state());
        let Refusal { code, message, .. } = match command(&state).map(|command| state.apply(&command).0) {
            Ok(Reply::Refused(refusal)) | Err(refusal) => refusal,
            Ok(_) => return Ok(()),
        };
        match code {
            // The handler of a growth erases the volume's old end, and then tries again.
            Code::VolumeErasing => Ok(()),
            Code::InvalidArgument | Code::AlreadyExists | Code::TooFewNodes => {
                Err(Failure::new(code, message))
            }
            // The message may name the objects of other tenants.
            _ if self.caller.identify().role() == Role::Tenant => Err(Failure::new(code, code.what())),
            _ => Err(Failure::new(code, message)),
        }
    }
}

/// Returns the id of a volume, or of a snapshot if the name has an `@`.
pub fn id_of(state: &ClusterState, name: &str) -> Result<u32, Refusal> {
    let found = state.map().volume_named(name).filter(|_| !is_internal(name));
    found.map(|volume| volume.id.0).ok_or_else(|| {
        let object = format!("{} {name}", if name.contains('@') { "snapshot" } else { "volume" });
        Refusal { code: Code::VolumeNotFound, message: format!("{object} does not exist"), object }
    })
}
