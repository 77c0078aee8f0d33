//! Chooses the points that `--keep` deletes. It changes nothing, so a dry run shows the same.
//!
//! Invariants
//! - The newest points that have all volumes of the command stay, however many later ones lack a volume.
//! - A point stays while one that stays builds on it, while a restore reads it, or while the newest point of
//!   another volume needs it.
//! - Without `--adopt`, the points of another volume with the same name stay, and so does the last one before a loss.

use std::collections::BTreeSet;

use super::point::{Catalog, Point};

#[derive(Default)]
pub struct Surplus {
    /// The ids of the points to delete, the newest first. So a point goes before the one that it builds on.
    pub points: Vec<String>,
    /// Points with a lower id have expired. `None`: some of them may belong to another volume.
    pub expired_before: Option<String>,
    /// Why further points stay.
    pub notes: Vec<String>,
}

/// `new` is the newest point of its volume. The catalog has all its volumes, and the files of their companions.
pub fn surplus(catalog: &Catalog, new: &Point, keep: usize, adopts: bool) -> Surplus {
    let (volume, mut notes) = (&new.volume, Vec::new());
    let is_own = |point: &&Point| adopts || point.volume_created_unix_ms == new.volume_created_unix_ms;
    let (own, foreign): (Vec<_>, Vec<_>) = catalog.of(volume).partition(is_own);
    if !foreign.is_empty() {
        let points = match foreign.len() {
            1 => "1 point".to_owned(),
            count => format!("{count} points"),
        };
        notes.push(format!("without --adopt, --keep spares {points} of another volume named {volume}"));
    }
    let is_whole = |volume: &String, id: &str| {
        catalog.find(volume, id).is_some_and(|point| catalog.whole_chain(point).is_some())
    };
    let whole = || own.iter().rev().copied().filter(|point| is_whole(volume, &point.id));
    if whole().count() < keep {
        return Surplus { notes, ..Surplus::default() };
    }
    let complete = whole().filter(|point| new.volumes.iter().all(|volume| is_whole(volume, &point.id)));
    let chain = |point| catalog.chain(point).unwrap_or_else(|_| vec![point]);
    let kept = whole().take(keep).chain(complete.take(keep)).flat_map(chain);
    let oldest_ms = kept.map(|point| point.created_unix_ms).min().unwrap_or(0);
    // A broken point that is younger than a kept one may still be repaired from a copy.
    let younger = own.iter().copied().filter(|point| point.created_unix_ms >= oldest_ms);
    let mut needed: BTreeSet<&String> = younger.flat_map(chain).map(|point| &point.id).collect();
    // The volumes of one command are restored together, so a loss of one spares the point of all.
    let companions = new.volumes.iter().filter_map(|volume| catalog.find(volume, &new.id));
    let before_losses = BTreeSet::from_iter(companions.chain([new]).flat_map(|point| &point.before_losses));
    for &point in own.iter().rev() {
        let ends_here = |other: &&String| {
            !new.volumes.contains(other) && catalog.newest_id(other) == Some(point.id.as_str())
        };
        let why = match point.volumes.iter().find(ends_here) {
            _ if catalog.is_being_read(point, new.created_unix_ms) => "a restore reads".to_owned(),
            _ if before_losses.contains(&point.id)
                || !adopts && catalog.before_other_losses.contains(&point.id) =>
            {
                "is from before a loss of data; --adopt lets it expire".to_owned()
            }
            Some(other) => format!("belongs to the newest point of {other}"),
            None => continue,
        };
        if !needed.contains(&point.id) {
            notes.push(format!("--keep spares {volume}@{}, which {why}", point.id));
            needed.extend(chain(point).into_iter().map(|point| &point.id));
        }
    }
    let points = own.iter().rev().map(|point| &point.id).filter(|id| !needed.contains(id)).cloned().collect();
    let expired_before = needed.first().filter(|_| foreign.is_empty()).map(|id| (*id).clone());
    Surplus { points, expired_before, notes }
}

/// Checks a point of `surplus` against a later listing. A restore, a backup or a deletion may have come between.
pub fn is_still_surplus(catalog: &Catalog, volume: &str, (id, new): (&str, &str), now_unix_ms: u64) -> bool {
    let is_whole = |point| catalog.whole_chain(point).is_some();
    catalog.find(volume, new).is_some_and(is_whole)
        && !catalog.find(volume, id).is_some_and(|point| catalog.is_being_read(point, now_unix_ms))
        && !catalog.of(volume).filter(|later| later.base.as_deref() == Some(id)).any(is_whole)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::point::tests::point;
    use crate::backup::repository::Repository;

    /// Each run is `NAMED:SAVED`, with a letter for each volume. A `+` makes it build on the run before.
    /// A `!` says that `b` has lost data after the first run.
    /// A `?` says that a restore reads its point.
    /// Returns the numbers of the runs whose points of `a` are deleted after the last one.
    fn deleted(runs: &[&str], keep: usize) -> String {
        let directory = tempfile::tempdir().expect("a directory");
        let repository =
            Repository::from(crate::backup::repository::Files::Directory(directory.path().into()));
        let letters =
            |text: &str| Vec::from_iter(text.chars().filter(char::is_ascii_alphabetic).map(String::from));
        let mut volumes = Vec::new();
        for (number, run) in runs.iter().enumerate() {
            let (named, saved) = run.split_once(':').expect("two parts");
            volumes = letters(named);
            for volume in letters(saved) {
                let base = run.ends_with('+').then(|| (number - 1).to_string());
                let (created_unix_ms, volumes) = (number as u64, volumes.clone());
                let before_losses =
                    Vec::from_iter((run.contains('!') && volume == "b").then(|| "0".to_owned()));
                let point = Point {
                    base,
                    created_unix_ms,
                    volumes,
                    before_losses,
                    ..point(&volume, &number.to_string(), 0)
                };
                point.commit(&repository).expect("writable");
                if run.contains('?') {
                    repository.put(&point.reading_file(0), &[]).expect("writable");
                }
            }
        }
        let catalog = Catalog::read_volumes(&repository, &volumes).expect("readable");
        surplus(&catalog, catalog.of("a").last().expect("a point"), keep, false).points.concat()
    }

    #[test]
    fn a_kept_point_keeps_its_chain() {
        assert_eq!(deleted(&["a:a", "a:a+", "a:a"], 2), "");
        assert_eq!(deleted(&["a:a", "a:a+", "a:a", "a:a+"], 2), "10");
    }

    #[test]
    fn points_that_lack_a_volume_do_not_displace_complete_ones() {
        assert_eq!(deleted(&["ab:ab", "ab:ab", "ab:a", "ab:a", "ab:ab"], 2), "0");
        // Release 0.3.0 did not record the volumes.
        assert_eq!(deleted(&[":ab", ":a", ":a", "ab:ab"], 2), "");
        assert_eq!(deleted(&["ab:ab", "ab:a", "ab:ab", "ab:ab"], 2), "10");
    }

    #[test]
    fn a_loss_of_one_volume_spares_the_point_of_its_companion() {
        assert_eq!(deleted(&["ab:ab", "ab:ab!", "ab:ab!"], 1), "1");
        assert_eq!(deleted(&["ab:ab", "ab:ab!", "ab:ab!", "a:a"], 1), "1");
    }

    #[test]
    fn a_point_that_a_restore_reads_stays_with_its_chain() {
        assert_eq!(deleted(&["a:a", "a:a", "a:a?+", "a:a", "a:a"], 1), "30");
    }

    #[test]
    fn a_further_volume_does_not_stop_the_expiry() {
        assert_eq!(deleted(&["a:a", "a:a", "ab:ab"], 2), "0");
    }

    #[test]
    fn a_backup_of_one_volume_leaves_the_newest_point_of_its_companion_complete() {
        assert_eq!(deleted(&["ab:ab", "ab:ab", "ab:ab+", "a:a", "a:a"], 1), "30");
        assert_eq!(deleted(&["ab:ab", "b:b", "a:a"], 1), "0");
    }

    /// Regression: `--keep` deleted by one listing, however long that took.
    #[test]
    fn a_restore_a_backup_or_a_deletion_after_the_choice_spares_the_point() {
        let changes: [fn(&Repository, &Catalog) -> bool; 3] = [
            |repository, _| repository.put(&point("a", "0", 0).reading_file(0), &[]).is_ok(),
            |repository, _| Point { base: Some("0".into()), ..point("a", "2", 0) }.commit(repository).is_ok(),
            |repository, catalog| catalog.delete(repository, "a", "1").is_ok(),
        ];
        for change in changes {
            let directory = tempfile::tempdir().expect("a directory");
            let repository =
                Repository::from(crate::backup::repository::Files::Directory(directory.path().into()));
            ["0", "1"].iter().for_each(|id| point("a", id, 0).commit(&repository).expect("writable"));
            let catalog = Catalog::read(&repository, Some("a")).expect("readable");
            assert!(is_still_surplus(&catalog, "a", ("0", "1"), 1) && change(&repository, &catalog));
            assert!(!is_still_surplus(
                &catalog.read_again(&repository, "a").expect("readable"),
                "a",
                ("0", "1"),
                1
            ));
        }
    }
}
