//! Tests of the promises of the whole interface.

use xsan_client::ControlClient;

use crate::{Location, Monitor, backup, diff, image};

/// The compiler makes this check, so the calls are never made.
#[test]
fn a_server_can_spawn_each_call() {
    fn is_send(_: impl Future + Send) {}
    let _ = |client: &ControlClient, monitor: &Monitor, place: backup::Place, import, export| {
        let (create, file) =
            (backup::CreateOptions::new(["vm"], place.clone()), || Location::Path("f".into()));
        is_send(backup::plan(client, monitor, create.clone()));
        is_send(backup::create(client, monitor, create));
        is_send(backup::restore(client, monitor, backup::RestoreOptions::new("vm", place.clone())));
        is_send(backup::restore_guest(client, monitor, backup::RestoreOptions::new("vm", place.clone()), ""));
        is_send(backup::list(monitor, &place, None));
        is_send(backup::verify(monitor, &place, None));
        is_send(image::import(client, monitor, file(), import));
        is_send(image::export(client, monitor, file(), export));
        is_send(diff::changes(client, monitor, "vm", "a", None));
        is_send(diff::export(client, monitor, file(), diff::ExportOptions::default()));
        is_send(diff::import(client, monitor, file(), diff::ImportOptions::default()));
    };
}
