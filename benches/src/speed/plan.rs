//! Decides which system measures which case, and in which repeats.
//!
//! All pairs in all repeats would take half an hour. So a whole run repeats the figures that are compared with
//! Vitastor or with another way to the same volume. It measures the other figures once, or on request.

use clap::ValueEnum;

use crate::speed::Arguments;
use crate::speed::cases::{CASES, Case, Setup};
use crate::speed::goals::GOALS;
use crate::speed::systems::System;

/// A table of the report, for `--sections`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Section {
    /// The goals beside Vitastor
    Goals,
    /// One client
    One,
    /// Three clients on three nodes
    Three,
    /// Reads on five nodes
    Five,
    /// vhost-user-blk beside NBD
    Vhost,
}

/// The cases that a whole run measures in every repeat, and those that it measures once. Goals add to the former.
const fn usual_cases(system: System) -> (&'static [&'static str], &'static [&'static str]) {
    const REFERENCE: &[&str] =
        &["write-1", "write-32", "read-1", "read-32", "write-64k", "write-1m", "read-1m", "fsync"];
    match system {
        System::XsanUsual | System::Vitastor => (&[], &["sustained"]),
        System::Raw | System::QemuNbd => (&[], REFERENCE),
        System::RawFlushed => (&[], &["write-1", "write-32", "write-64k", "write-1m"]),
        System::Xsan | System::Other => (
            &["write-1", "write-32", "read-1", "read-32"],
            &[
                "write-64k",
                "write-1m",
                "read-1m",
                "fsync",
                "sustained",
                "mixed",
                "vhost-write-1",
                "vhost-write-32",
                "vhost-read-1",
                "vhost-read-32",
                "three-write-1",
                "three-write-32",
                "three-read-32",
                "write-128",
                "read-128",
                "socket",
                "five-read-1",
                "five-read-32",
                "idle",
            ],
        ),
        System::XsanHome => {
            (&[], &["three-write-1", "three-write-32", "three-read-32", "five-read-1", "five-read-32"])
        }
        System::XsanNoCache | System::VitastorNoCache => {
            (&[], &["write-1", "fsync", "sustained", "write-64k", "write-1m"])
        }
        System::VitastorTuned => (&[], &["sustained", "three-write-1", "three-write-32", "three-read-32"]),
    }
}

/// The cases that a system measures in a repeat, in the order in which they run.
pub fn cases_of(arguments: &Arguments, system: System, repeat: u64) -> Vec<Case> {
    let (repeated, once) = usual_cases(system);
    let is_measured = |case: &Case| {
        let is_usual = is_compared_in_goal(system, case)
            || repeated.contains(&case.name)
            || (repeat == 0 && once.contains(&case.name));
        let is_in_section = arguments.sections.iter().any(|section| section.contains(system, case));
        arguments.cases.contains(case) || (is_usual && (is_in_section || !arguments.chooses_cases()))
    };
    CASES.iter().copied().filter(|case| supports(system, case)).filter(is_measured).collect()
}

fn is_compared_in_goal(system: System, case: &Case) -> bool {
    GOALS.iter().any(|goal| goal.sides().contains(&(system, *case)))
}

fn supports(system: System, case: &Case) -> bool {
    let Some(work) = case.work else { return matches!(system, System::Xsan | System::Other) };
    match work.setup {
        setup if system == System::XsanUsual => matches!(setup, Setup::OneClient | Setup::Vhost),
        Setup::OneClient if work.follows_snapshot => system.is_xsan() || system.is_vitastor(),
        Setup::OneClient => system != System::RawFlushed || work.is_write(),
        Setup::ThreeClients => system.is_xsan() || system.is_vitastor(),
        Setup::Socket | Setup::FiveNodes => system.is_xsan(),
        // Other programs may be older than that gateway.
        Setup::Vhost => system.is_xsan() && system != System::Other,
    }
}

impl Section {
    fn contains(self, system: System, case: &Case) -> bool {
        match self {
            Self::Goals => is_compared_in_goal(system, case),
            Self::One => matches!(case.setup(), Setup::OneClient | Setup::Socket),
            Self::Three => case.setup() == Setup::ThreeClients,
            Self::Five => case.setup() == Setup::FiveNodes,
            Self::Vhost => {
                let mut vhost = CASES.iter().filter(|vhost| vhost.setup() == Setup::Vhost);
                system == System::Xsan
                    && vhost.any(|vhost| vhost == case || vhost.with_one_client() == Some(*case))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(options: &str, system: System, repeat: u64) -> Vec<&'static str> {
        cases_of(&Arguments::of(options), system, repeat).iter().map(|case| case.name).collect()
    }

    #[test]
    fn usual_cases_exist_and_are_supported() {
        for system in System::value_variants() {
            let (repeated, once) = usual_cases(*system);
            for case in repeated.iter().chain(once).map(|name| Case::named(name)) {
                assert!(supports(*system, &case) || *system == System::Other, "{system:?} {case:?}");
            }
        }
    }

    #[test]
    fn both_sides_of_every_goal_run_in_every_repeat() {
        for options in ["", "--sections goals"] {
            for (system, case) in GOALS.iter().flat_map(|goal| goal.sides()) {
                assert!(names(options, system, 2).contains(&case.name));
            }
        }
        assert!(names("--sections goals", System::Raw, 0).is_empty());
    }

    #[test]
    fn some_cases_run_once_unless_they_are_chosen() {
        assert!(names("", System::Xsan, 0).contains(&"idle"));
        assert!(!names("", System::Xsan, 1).contains(&"idle"));
        assert_eq!(names("--cases idle,write-1", System::Xsan, 1), ["write-1", "idle"]);
        assert_eq!(names("--cases idle,write-1,read-1", System::RawFlushed, 1), ["write-1"]);
    }

    #[test]
    fn vhost_is_measured_beside_nbd() {
        let names = names("--sections vhost", System::Xsan, 0);
        assert_eq!(names[..4], ["write-1", "write-32", "read-1", "read-32"]);
        assert_eq!(names.len(), 14);
    }
}
