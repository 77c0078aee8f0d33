//! Finds the things that have less safe settings than new ones get, and the nodes that wait. Part of `health`.

use std::collections::{BTreeMap, BTreeSet};

use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::health::Check;
use xsan_protocol::map::Access;
use xsan_protocol::objects::{is_internal, volume_label};
use xsan_protocol::proto::AccessKey;
use xsan_protocol::roster::prefixes_overlap;

use super::plans::shortened;
use super::survey::Survey;
use crate::backup_schedules::encrypted_source;

/// The check, the object, the message and the remedy of each finding.
pub fn findings(survey: &Survey) -> Vec<(Check, String, String, String)> {
    let (state, mut found) = (&survey.state, Vec::new());
    let asking = survey.answers.values().flat_map(|answer| &answer.status.applicants);
    let waiting = BTreeSet::from_iter(asking.filter(|name| state.map().node_named(name).is_none()).cloned());
    if !waiting.is_empty() {
        let message =
            format!("these nodes wait for their approval: {}", shortened(waiting.into_iter().collect()));
        found.push((Check::NodeWaits, "cluster".to_owned(), message, Check::NodeWaits.remedy().to_owned()));
    }
    if state.feature_level() < FeatureLevel::SAFE_DEFAULTS {
        return found;
    }
    let mut add = |object, message, remedy| found.push((Check::DefaultsOutdated, object, message, remedy));
    // The locks of its pool protect a file.
    let plain = state
        .map()
        .volumes
        .writable()
        .filter(|volume| !is_internal(&volume.name) && !volume.name.contains('/'));
    let plain = plain.filter(|volume| !state.properties().is_retired(volume.id));
    let unguarded = plain.filter(|volume| volume.access == Access::Any && volume.libvirt_pool.is_empty());
    let unguarded = Vec::from_iter(unguarded.map(|volume| volume.name.clone()));
    if !unguarded.is_empty() {
        let remedy =
            "run xsan-cli volume set NAME --access one-writer, or --access shared for a cluster file system";
        add(
            "volumes".to_owned(),
            format!("several hosts can write to {} at once", shortened(unguarded)),
            remedy.to_owned(),
        );
    }
    let mut by_policy = BTreeMap::<&str, BTreeSet<String>>::new();
    let (growing, staying): (Vec<_>, Vec<_>) =
        state.short_of_replicas().partition(|volume| state.awaits_third_replica(volume.id));
    if !growing.is_empty() {
        let names = BTreeSet::from_iter(growing.iter().map(|volume| volume_label(&volume.name)));
        add(
            "third replicas".to_owned(),
            format!(
                "{} wait for theirs: one moves at a time, and only if its data fits",
                shortened(names.into_iter().collect())
            ),
            "wait while xsan-cli task list shows a move; otherwise add devices, or delete data".to_owned(),
        );
    }
    for volume in staying {
        by_policy.entry(&volume.policy).or_default().insert(volume_label(&volume.name));
    }
    for (policy, names) in by_policy {
        let message = format!(
            "{} have two replicas, and new volumes get three",
            shortened(names.into_iter().collect())
        );
        add(
            format!("policy {policy}"),
            message,
            format!("run xsan-cli policy set {policy} --replica-count 3"),
        );
    }
    let plain_schedules = state.catalog().backups.iter().filter(|schedule| !schedule.is_encrypted);
    for plan in plain_schedules.filter_map(|schedule| schedule.plan.as_ref()) {
        if plan.allow_unencrypted.is_none()
            && let Some(source) = encrypted_source(state, plan)
        {
            add(
                format!("backup schedule {}", plan.name),
                format!("{source} is encrypted, and its points are not"),
                "repeat its xsan-cli backup schedule create with --replace, and with --key-file or --allow-unencrypted"
                    .to_owned(),
            );
        }
    }
    for parent in state.pool_parents().filter(|parent| state.properties().file_owner(parent.id).is_none()) {
        add(
            format!("libvirt pool {}", parent.libvirt_pool),
            "the group kvm, and so every guest's QEMU, can delete its files, and use its imports and clones".to_owned(),
            "run chmod 711 on its directory, or chmod 771 if its guests run without libvirt's dynamic_ownership".to_owned(),
        );
    }
    for key in state.catalog().keys.iter().filter(|key| key.excludes_tenants.is_none()) {
        let (new, roster) = (AccessKey { excludes_tenants: Some(true), ..key.clone() }, state.roster());
        let mut names = state.catalog().buckets.iter().map(|bucket| &bucket.name);
        if let Some(bucket) = names.find(|name| key.allows(name, roster) && !new.allows(name, roster)) {
            add(
                format!("key {}", key.name),
                format!("it can use the buckets of tenants, such as {bucket}"),
                "delete it, and add it again with xsan-cli key import; give --with-tenants if it needs these buckets".to_owned(),
            );
        }
    }
    let prefixes = BTreeSet::from_iter(state.roster().tenant_prefixes());
    for (short, long) in prefixes.iter().flat_map(|short| prefixes.iter().map(move |long| (short, long))) {
        if short < long && prefixes_overlap(short, long) {
            let message = format!("it can use and delete the data of the tenant {long}");
            add(
                format!("tenant {short}"),
                message,
                "run xsan-cli user delete for the users of one of them, and give these another prefix"
                    .to_owned(),
            );
        }
    }
    found
}
