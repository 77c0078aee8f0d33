//! Cases of commands and their errors that share a cluster, because its start takes longer than most of them.
//!
//! A case stands in the file of its topic. It begins on a cluster without volumes, and injects no fault.

use std::collections::BTreeSet;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Instant;

use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::support::wait::{Look, until};

use crate::{
    backups, basics, bench, clients, errors, guards, images, limits, policies, repositories, sizes,
    snapshots, status, tasks, usage, writers,
};

/// A case and its name.
type Case = (&'static str, fn(&Cluster));

macro_rules! cases {
    ($($case:path),+ $(,)?) => { &[$((stringify!($case), $case)),+] };
}

#[test]
fn on_one_node() {
    let cases: &[Case] = cases![
        backups::changes_need_the_snapshot_that_they_build_on,
        backups::a_complete_backup_from_a_pipe_replaces_all_data,
        backups::a_block_location_names_the_layer_of_each_unit,
        basics::a_request_past_the_end_is_refused_and_the_connection_stays_open,
        errors::a_second_process_in_a_data_directory_is_refused,
        guards::an_unknown_policy_is_refused,
        images::data_is_replaced_only_on_request,
        images::images_that_cannot_be_imported_leave_no_volume,
        images::an_interrupted_import_deletes_its_volume,
        images::a_failed_overwrite_brings_the_old_data_back,
        repositories::guards::a_backup_that_fails_for_one_volume_deletes_no_point,
        repositories::guards::a_point_deleted_during_verify_is_not_shown_as_verified,
        repositories::guards::a_backup_that_another_overtakes_leaves_no_broken_point,
        repositories::guards::disks_take_turns_and_a_missing_one_is_refused,
        repositories::guards::a_saved_cluster_state_follows_a_link,
    ];
    run(1, cases);
}

#[test]
fn tasks_on_two_nodes() {
    let cases: &[Case] = cases![
        tasks::a_writer_in_the_middle_of_a_restore_is_refused,
        tasks::a_killed_import_leaves_an_incomplete_volume_and_can_be_repeated,
        tasks::a_killed_restore_can_be_repeated,
        tasks::a_cancelled_command_stops_and_its_work_is_undone_or_kept,
        tasks::a_write_during_an_export_does_not_change_the_file,
        tasks::snapshots_stay_while_their_changes_are_exported,
    ];
    run(2, cases);
}

#[test]
fn on_three_nodes() {
    let cases: &[Case] = cases![
        backups::a_copy_follows_a_volume_from_snapshot_to_snapshot,
        basics::volumes_are_listed_resized_and_deleted,
        bench::a_benchmark_reports_its_cases_and_leaves_no_volume,
        clients::nbdinfo_sees_the_export_as_it_is,
        clients::qemu_io_does_every_kind_of_request,
        errors::refused_volume_commands_change_no_volume,
        limits::a_closed_volume_is_renamed_with_its_data,
        policies::volumes_get_and_follow_the_values_of_a_policy,
        snapshots::snapshots_and_clones_keep_their_data,
        sizes::space_that_a_volume_gains_reads_as_zeroes_and_a_shrink_frees_it,
        status::a_volume_in_use_grows_for_later_connections_and_does_not_shrink,
        usage::volumes_and_snapshots_show_their_space,
        writers::an_exclusive_volume_has_one_owner,
    ];
    run(3, cases);
}

/// Runs all cases, and names those that fail. After a failure, the next case gets a new cluster.
fn run(node_count: usize, cases: &[Case]) {
    let (mut shared, mut failed) = (None, Vec::new());
    for (name, case) in cases {
        let mut cluster = shared.take().unwrap_or_else(|| Cluster::start_small(node_count).unwrap());
        let (began, before) = (Instant::now(), files(&cluster));
        println!("case {name}");
        let result = catch_unwind(AssertUnwindSafe(|| {
            case(&cluster);
            delete_volumes(&cluster);
        }));
        println!("case {name} took {:.1?}", began.elapsed());
        if result.is_ok() {
            files(&cluster).difference(&before).for_each(|file| fs::remove_file(file).unwrap());
            shared = Some(cluster);
        } else {
            cluster.keep_logs();
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "these cases failed: {failed:?}");
}

/// The files in the cluster's directory.
fn files(cluster: &Cluster) -> BTreeSet<PathBuf> {
    let paths = fs::read_dir(cluster.directory()).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| !path.is_dir()).collect()
}

/// Deletes all snapshots and volumes. A refused one is tried again, after its clones or its clients are gone.
fn delete_volumes(cluster: &Cluster) {
    until("all volumes to be deleted", SETTLE_DEADLINE, || {
        let mut refusals = String::new();
        for noun in ["snapshot", "volume"] {
            for listed in cluster.cli_json(&[noun, "list"])?.as_array().unwrap() {
                let answer = cluster.cli(&[noun, "delete", "--yes", listed["name"].as_str().unwrap()])?;
                refusals.extend(answer.succeeded().err().map(|error| error.to_string()));
            }
        }
        Ok(if refusals.is_empty() { Look::Done(()) } else { Look::NotYet(refusals) })
    })
    .unwrap();
}
