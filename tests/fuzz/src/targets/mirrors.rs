//! The target for the summary of a mirror. Another cluster writes it, and every node of this one applies it.

use anyhow::{anyhow, ensure};
use prost::Message;
use xsan_control_core::sample::{self, NOW_UNIX_MS};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, EndSnapshot, Reply};
use xsan_protocol::proto::mirror_command::{Add, Create, Hear, Step};
use xsan_protocol::proto::{MirrorCommand, MirrorSelection, MirrorSummary, TransferPlace, TransferReport};

use super::cluster::{MESSAGE, MESSAGE_BOUND};
use crate::target::{Target, Verdict};

pub const TARGETS: &[Target] = &[Target {
    name: "mirror-summary",
    description: "a peer's summary of a mirror, whose point a standby then copies",
    seeds: || vec![offer().expect("the sample is valid").encode_to_vec()],
    check,
    ..MESSAGE
}];

const ID: u64 = 7;

/// Returns whether the step was accepted.
fn take(state: &mut ClusterState, step: Step) -> anyhow::Result<bool> {
    let (request, step) = (state.version().0 << 32, Some(step));
    let command =
        MirrorCommand { id: ID, term: 1, unix_ms: NOW_UNIX_MS, request, default_replica_count: 1, step };
    let mut apply = |command| state.apply_checked(&command).map_err(|broken| anyhow!("{broken}"));
    let (reply, _) = apply(Command::ChangeMirror(Box::new(command)))?;
    apply(Command::EndSnapshot(EndSnapshot { request, taken: true }))?;
    Ok(!matches!(reply, Reply::Refused(_)))
}

/// Takes the steps that are due. Each worker succeeds at once.
fn go_on(state: &mut ClusterState) -> anyhow::Result<()> {
    for _ in 0..4 {
        let Some(mirror) = state.mirrors().with_id(ID) else { break };
        let report = state.transfer_order(mirror).map(|order| {
            let place = Some(TransferPlace { index: order.volumes.len() as u32, offset: 0 });
            Step::Report(TransferReport { appointment: order.appointment, place, ..Default::default() })
        });
        let Some(step) = report.or_else(|| state.due_step(mirror, NOW_UNIX_MS, &[1])) else { break };
        take(state, step)?;
    }
    Ok(())
}

fn hear(summary: MirrorSummary) -> Step {
    Step::Hear(Hear { peer: "other".into(), summary: Some(summary) })
}

/// The summary of a primary that offers a volume, a file system and a bucket.
fn offer() -> Option<MirrorSummary> {
    let mut state = sample::site("other");
    state.apply(&Command::CreateVolume(sample::new_volume("db", 1).into()));
    state.apply(&sample::add_file_system("home", ""));
    state.apply(&sample::add_bucket("photos", "", ""));
    let [volumes, file_systems, object_stores] = ["db", "home", "default"].map(|name| vec![name.to_owned()]);
    let selection = Some(MirrorSelection { volumes, file_systems, object_stores, ..Default::default() });
    let members = Some(Add { selection, ..Add::default() });
    take(
        &mut state,
        Step::Create(Create { name: "db".into(), peer: "other".into(), settings: None, members }),
    )
    .ok()?;
    let new = state.summary(state.mirrors().with_id(ID)?);
    take(&mut state, hear(MirrorSummary { role: 0, ..new })).and_then(|_| go_on(&mut state)).ok()?;
    Some(MirrorSummary { is_new: true, ..state.summary(state.mirrors().with_id(ID)?) })
        .filter(|one| one.offer.is_some())
}

fn check(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let Ok(summary) = MESSAGE_BOUND.enforce(bytes.len(), || MirrorSummary::decode(bytes))? else {
        return Ok(Verdict::Refused);
    };
    let mut state = sample::site("other");
    let own = state.map().volume_named("vm").cloned();
    let is_heard = take(&mut state, hear(summary))?;
    go_on(&mut state)?;
    ensure!(state.map().volume_named("vm") == own.as_ref(), "a peer has changed a volume outside its mirror");
    ensure!(
        ClusterState::from_image(state.image())? == state,
        "the state changes when it is saved and loaded"
    );
    Ok(Verdict::of(&is_heard.then_some(()).ok_or(())))
}
