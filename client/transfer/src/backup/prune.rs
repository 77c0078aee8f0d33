//! Chooses the points that `--keep` deletes. It changes nothing, so a dry run shows the same.
//!
//! Invariants
//! - Only the rule of its maker deletes a point. One without a maker goes when every rule lets it.
//! - The newest points that have all volumes of the command stay, however many later ones lack a volume.
//! - A point stays while one that stays builds on it, while a restore reads it, or while the newest point of
//!   another volume needs it.
//! - The point of a backing file stays while its overlay has that point. A command that only brings a source along
//!   deletes no point that another command has asked for.
//! - Without `--adopt`, the points of another volume with the same name stay, and so does the last one before a loss.

use std::collections::BTreeSet;

use super::point::{Catalog, Maker, Point};

#[derive(Default)]
pub struct Surplus {
    /// The ids of the points to delete, the newest first. So a point goes before the one that it builds on.
    pub points: Vec<String>,
    /// Points with a lower id have expired. `None`: some of them may belong to another volume.
    pub expired_before: Option<String>,
    /// Why further points stay.
    pub notes: Vec<String>,
}

/// A maker, with the volumes that it saves together.
#[derive(Clone)]
pub struct Rule {
    pub maker: Maker,
    pub volumes: Vec<String>,
}

impl Rule {
    fn of(point: &Point) -> Option<Self> {
        Some(Self { maker: point.maker.clone()?, volumes: point.volumes.clone() })
    }

    /// Its points that can be restored, and those of them that have all its volumes. Both lists begin with the newest.
    fn good<'a>(&self, catalog: &Catalog, points: &[&'a Point]) -> [Vec<&'a Point>; 2] {
        let is_whole = |volume: &String, id: &str| match catalog.find(volume, id) {
            Some(point) => catalog.whole_chain(point).is_some(),
            // The catalog has only the names of the files of this volume.
            None => catalog.has(volume, id) && catalog.of(volume).next().is_none(),
        };
        let own = points.iter().rev().copied().filter(|point| point.may_be_of(&self.maker));
        let whole = Vec::from_iter(own.filter(|point| is_whole(&point.volume, &point.id)));
        let is_complete = |point: &&Point| self.volumes.iter().all(|volume| is_whole(volume, &point.id));
        let complete = whole.iter().copied().filter(is_complete).collect();
        [whole, complete]
    }

    /// The time of the oldest of `points` that its count needs. `None`: it needs all, and has room for more.
    ///
    /// Younger points stay even if they are broken, because they may still be repaired from a copy.
    fn oldest_ms(&self, catalog: &Catalog, points: &[&Point]) -> Option<u64> {
        let (keep, [whole, complete]) = (self.maker.newest_count()?, self.good(catalog, points));
        whole.get(keep - 1)?;
        let kept = whole.iter().take(keep).chain(complete.iter().take(keep));
        kept.flat_map(|point| catalog.chain(point)).flatten().map(|point| point.created_unix_ms).min()
    }

    /// The points that it keeps for their days, weeks and months.
    fn by_calendar<'a>(&self, catalog: &Catalog, points: &[&'a Point]) -> Vec<&'a Point> {
        let of_list = |list: Vec<&'a Point>| {
            let kept = self.maker.calendar.kept(list.iter().rev().map(|point| point.created_unix_ms));
            list.into_iter().filter(move |point| kept.contains(&point.created_unix_ms))
        };
        self.good(catalog, points).into_iter().flat_map(of_list).collect()
    }
}

fn counted(count: usize) -> String {
    if count == 1 { "1 point".to_owned() } else { format!("{count} points") }
}

/// `new` is the newest point of its maker, and has the rule. The catalog has all its volumes, and the files of their companions.
///
/// `schedules` may have made the points without a maker. `None`: they are unknown.
pub fn surplus(catalog: &Catalog, new: &Point, schedules: Option<&[Rule]>, adopts: bool) -> Surplus {
    let (volume, rule, mut notes) =
        (&new.volume, Rule::of(new).expect("a new point has a maker"), Vec::new());
    let is_own = |point: &&Point| adopts || point.volume_created_unix_ms == new.volume_created_unix_ms;
    let (own, foreign): (Vec<_>, Vec<_>) = catalog.of(volume).partition(is_own);
    let adoptable = foreign.iter().filter(|point| point.may_be_of(&Maker::default())).count();
    if adoptable > 0 {
        let points = counted(adoptable);
        notes.push(format!("without --adopt, --keep spares {points} of another volume named {volume}"));
    }
    let Some(oldest_ms) = rule.oldest_ms(catalog, &own) else {
        return Surplus { notes, ..Surplus::default() };
    };
    let chain = |point| catalog.chain(point).unwrap_or_else(|_| vec![point]);
    // An earlier release may still write points. They must not displace those of this maker.
    let with_makers = Vec::from_iter(own.iter().copied().filter(|point| point.maker.is_some()));
    let own_ms = rule.oldest_ms(catalog, &with_makers).unwrap_or(0);
    let kept = own.iter().copied().filter(|point| {
        !point.may_be_of(&rule.maker)
            || new.ties.is_implicit && !point.ties.is_implicit && rule.maker.schedule.is_none()
            || point.ties.needed_by.iter().any(|overlay| catalog.has(overlay, &point.id))
            || point.created_unix_ms >= if point.maker.is_some() { own_ms } else { oldest_ms }
    });
    let kept = kept.chain(rule.by_calendar(catalog, &own)).chain(rule.by_calendar(catalog, &with_makers));
    let mut needed: BTreeSet<&String> = kept.flat_map(chain).map(|point| &point.id).collect();
    let manual =
        own.iter().rev().filter_map(|point| Rule::of(point)).find(|rule| rule.maker.schedule.is_none());
    let shared_ms = schedules.map_or(0, |schedules| {
        let rules = schedules.iter().chain(&manual);
        rules.map(|rule| rule.oldest_ms(catalog, &own).unwrap_or(0)).fold(oldest_ms, u64::min)
    });
    let shared =
        own.iter().copied().filter(|point| point.maker.is_none() && point.created_unix_ms >= shared_ms);
    let of_calendars =
        schedules.into_iter().flatten().chain(&manual).flat_map(|rule| rule.by_calendar(catalog, &own));
    let shared = shared.chain(of_calendars.filter(|point| point.maker.is_none()));
    let spared = shared.flat_map(chain).filter(|point| needed.insert(&point.id)).count();
    if spared > 0 {
        let points = counted(spared);
        notes.push(format!(
            "--keep spares {points} of {volume} from an earlier release, which another rule may need; see backup delete"
        ));
    }
    // The volumes of one command are restored together, so a loss of one spares the point of all.
    let companions = new.volumes.iter().filter_map(|volume| catalog.find(volume, &new.id));
    let before_losses = BTreeSet::from_iter(companions.chain([new]).flat_map(|point| &point.before_losses));
    for &point in own.iter().rev() {
        let ends_here = |other: &&String| {
            !new.volumes.contains(other)
                && !point.ties.brought.contains(other)
                && catalog.newest_id(other) == Some(point.id.as_str())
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

/// The ids of the points to spare after a loss of data: the last good one of each maker, and then `newest`.
///
/// The newest point may be broken, or lack the volumes that another maker saves with it.
pub fn last_before_loss(catalog: &Catalog, newest: &Point) -> Vec<String> {
    let mut makers = BTreeSet::new();
    let good = catalog.of(&newest.volume).rev().filter(|point| {
        point.volume_created_unix_ms == newest.volume_created_unix_ms
            && catalog.whole_chain(point).is_some()
            && catalog.lacks(point).is_empty()
            && makers.insert(point.maker.as_ref().and_then(|maker| maker.schedule.clone()))
    });
    good.filter(|point| point.id != newest.id).chain([newest]).map(|point| point.id.clone()).collect()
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
    /// A run that begins with `MAKER/` is of that schedule, or of an earlier release if that is `old`.
    fn deleted(runs: &[&str], keep: u32) -> String {
        deleted_beside(runs, keep, Some(&[]))
    }

    fn deleted_beside(runs: &[&str], keep: u32, schedules: Option<&[Rule]>) -> String {
        let catalog = catalog_after(runs, keep);
        surplus(&catalog, catalog.of("a").last().expect("a point"), schedules, false).points.concat()
    }

    fn catalog_after(runs: &[&str], keep: u32) -> Catalog {
        let directory = tempfile::tempdir().expect("a directory");
        let repository =
            Repository::from(crate::backup::repository::Files::Directory(directory.path().into()));
        let letters =
            |text: &str| Vec::from_iter(text.chars().filter(char::is_ascii_alphabetic).map(String::from));
        let mut volumes = Vec::new();
        for (number, run) in runs.iter().enumerate() {
            let (schedule, run) = run.split_once('/').map_or((None, *run), |(name, rest)| (Some(name), rest));
            let maker = Maker {
                schedule: schedule.map(String::from),
                keep: keep.try_into().ok(),
                ..Maker::default()
            };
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
                    maker: (schedule != Some("old")).then(|| maker.clone()),
                    ..point(&volume, &number.to_string(), 0)
                };
                point.commit(&repository).expect("writable");
                if run.contains('?') {
                    repository.put(&point.reading_file(0), &[]).expect("writable");
                }
            }
        }
        Catalog::read_volumes(&repository, &volumes).expect("readable")
    }

    #[test]
    fn a_loss_spares_the_last_complete_point_of_each_maker() {
        let catalog = catalog_after(&["night/ab:ab", "night/ab:ab", "night/ab:a", "hour/a:a", "hour/a:a"], 1);
        assert_eq!(last_before_loss(&catalog, catalog.of("a").last().expect("a point")), ["1", "4"]);
    }

    /// Regression: `hourly --keep 2` deleted all points of `nightly --keep 30`.
    #[test]
    fn a_rule_counts_and_deletes_only_the_points_of_its_maker() {
        let runs = ["night/a:a", "a:a", "hour/a:a", "hour/a:a", "a:a", "night/a:a"];
        for (last, expired) in [("night/a:a", "0"), ("a:a", "1"), ("hour/a:a", "2")] {
            assert_eq!(deleted(&[&runs[..], &[last]].concat(), 2), expired);
        }
    }

    #[test]
    fn a_point_without_a_maker_goes_when_every_rule_lets_it() {
        let night = |keep: u32, volumes: &[&str]| {
            let maker =
                Maker { schedule: Some("night".into()), keep: keep.try_into().ok(), ..Maker::default() };
            [Rule { maker, volumes: volumes.iter().map(ToString::to_string).collect() }]
        };
        let runs = ["old/ab:ab", "old/ab:ab", "old/a:a", "old/a:a", "night/ab:ab", "hour/a:a", "hour/a:a"];
        assert_eq!(deleted(&runs, 1), "53210");
        assert_eq!(deleted(&["night/a:a", "old/a:a", "old/a:a", "night/a:a"], 2), "1");
        assert_eq!(deleted_beside(&runs, 1, Some(&night(2, &["a"]))), "5210");
        assert_eq!(deleted_beside(&runs, 1, Some(&night(2, &["a", "b"]))), "50");
        assert_eq!(deleted_beside(&runs, 1, Some(&night(0, &["a"]))), "5");
        assert_eq!(deleted_beside(&runs, 1, None), "5");
        assert_eq!(
            deleted(&["old/a:a", "old/a:a", "a:a", "hour/a:a", "hour/a:a"], 2),
            "0",
            "manual backups have a rule too"
        );
        assert_eq!(
            deleted(&["old/a:a", "old/a:a", "night/a:a+", "hour/a:a"], 1),
            "0",
            "the second is a base"
        );
    }

    #[test]
    fn a_calendar_keeps_the_first_whole_point_and_the_first_complete_one() {
        let catalog = catalog_after(&["ab:a", "ab:ab", "ab:ab", "ab:ab"], 1);
        let mut new = catalog.of("a").last().expect("a point").clone();
        new.maker = Some(Maker {
            calendar: crate::backup::Calendar { months: 1, ..Default::default() },
            ..Maker::default()
        });
        assert_eq!(surplus(&catalog, &new, Some(&[]), false).points, ["2"]);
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
