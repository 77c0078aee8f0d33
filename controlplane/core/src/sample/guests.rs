//! Guests for tests.

use xsan_formats::ids::VolumeId;
use xsan_formats::proto::guest_command::{Report, Step};
use xsan_formats::proto::{
    GuestCommand, GuestImage, GuestProtection, GuestSeen, GuestState, Hold, HoldMode, SetGuestHost,
};

use crate::state::ClusterState;
use crate::state::command::{Command, TakeHold};

pub const UUID: &str = "00000000-0000-0000-0000-000000000001";

/// A step in the present turn of the guest.
pub fn step(state: &ClusterState, uuid: &str, node: u32, step: Step) -> Command {
    let turn = state.guests().get(uuid).map_or(0, |guest| guest.turn);
    Command::ChangeGuest(GuestCommand { uuid: uuid.to_owned(), turn, node, step: Some(step) }.into())
}

/// The guest `web` runs with this volume. It needs 1 GiB and the network `lan`.
pub fn report(state: &ClusterState, uuid: &str, volume: &str, node: u32) -> Command {
    let volume = state.map().volume_named(volume).expect("the test has made it").id.0;
    let seen = GuestSeen {
        name: "web".to_owned(),
        state: GuestState::Running.into(),
        images: vec![GuestImage { volume, ..GuestImage::default() }],
        memory_bytes: 1 << 30,
        needs: vec!["network lan".to_owned()],
        ..GuestSeen::default()
    };
    let changed = Some(GuestProtection { definition: "<domain/>".to_owned(), ..GuestProtection::default() });
    step(state, uuid, node, Step::Report(Report { seen: Some(seen), changed, ..Report::default() }))
}

pub fn hold(uuid: &str, volume: VolumeId, node: u32, run: u64) -> Command {
    let (uuid, guest, mode) = (uuid.to_owned(), "web".to_owned(), HoldMode::Exclusive.into());
    let hold = Some(Hold { uuid, guest, node, run, mode, ..Hold::default() });
    Command::TakeHold(TakeHold { volume: volume.0, hold, ..TakeHold::default() })
}

/// Adds a protected guest, whose run has the number of its node. All hosts get 8 GiB.
pub fn add_guest(state: &mut ClusterState, uuid: &str, volume: &str, node: u32) {
    for node in Vec::from_iter(state.map().nodes.keys().map(|node| node.0)) {
        state.apply(&Command::SetGuestHost(SetGuestHost { node, memory_bytes: 8 << 30, lacks: Vec::new() }));
    }
    let id = state.map().volume_named(volume).expect("the test has made it").id;
    state.apply(&hold(uuid, id, node, node.into()));
    state.apply(&report(state, uuid, volume, node));
    state.apply(&step(state, uuid, node, Step::Protect(GuestProtection::default())));
    state.apply(&report(state, uuid, volume, node));
}
