//! The command line of `speed`. `benches/run` checks the same limits before it builds anything.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};

use crate::speed::cases::{Case, Work};
use crate::speed::plan::Section;
use crate::speed::systems::System;

/// The harness gives one run of fio 600 s with its start and end.
const SECONDS_MAX: f64 = 540.0;

#[derive(Debug, Args)]
pub struct Arguments {
    /// Seconds for each measurement. Large writes take twice as long
    #[arg(long, default_value_t = 1.5, value_parser = parse_seconds)]
    pub seconds: f64,
    /// Seconds for the sustained writes and the idle nodes
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(2..=540))]
    pub long_seconds: u64,
    /// GiB of the volume of a single client
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=999))]
    pub gib: u64,
    /// Number of measurements per result; the report shows their median
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=99))]
    pub repeats: u64,
    /// Measure only these tables of the report, separated by commas
    #[arg(long, value_enum, value_delimiter = ',')]
    pub sections: Vec<Section>,
    /// Measure only these cases, on every system that supports them and in every repeat
    #[arg(long, value_enum, value_delimiter = ',')]
    pub cases: Vec<Case>,
    /// Measure only these systems
    #[arg(long, value_enum, value_delimiter = ',')]
    systems: Vec<System>,
    /// Directory with vitastor-osd and libfio_vitastor.so
    #[arg(long, value_name = "DIR")]
    pub vitastor: Option<PathBuf>,
    /// Directory with other programs of XSAN to compare with
    #[arg(long, value_name = "DIR")]
    pub programs: Option<PathBuf>,
    /// Commit of those programs, for the report
    #[arg(long, value_name = "COMMIT", requires = "programs")]
    against: Option<String>,
    /// File for the report. The manual then stays as it is
    #[arg(long, value_name = "FILE", overrides_with = "output")]
    pub output: Option<PathBuf>,
}

fn parse_seconds(text: &str) -> Result<f64, String> {
    let seconds = text.parse().ok().filter(|seconds| (1.0..=SECONDS_MAX).contains(seconds));
    seconds.ok_or_else(|| format!("not a number from 1 to {SECONDS_MAX}"))
}

impl Arguments {
    #[cfg(test)]
    pub fn of(options: &str) -> Self {
        match crate::tests::parse(&format!("speed {options}")) {
            Ok(crate::Measurement::Speed(arguments)) => arguments,
            _ => panic!("speed does not accept {options}"),
        }
    }

    /// Whether the run updates the manual, which shows only whole runs.
    pub fn updates_manual(&self) -> bool {
        self.output.is_none() && !self.chooses_cases() && self.systems.is_empty()
    }

    pub fn chooses_cases(&self) -> bool {
        !self.cases.is_empty() || !self.sections.is_empty()
    }

    /// The systems in the order of their turns. Systems that are compared follow each other closely.
    ///
    /// # Errors
    /// A chosen system has no programs.
    pub fn systems(&self) -> Result<Vec<System>> {
        use System::{
            Other, QemuNbd, Raw, RawFlushed, Vitastor, VitastorNoCache, VitastorTuned, Xsan, XsanHome,
            XsanNoCache, XsanUsual,
        };
        let missing_option = |system: System| match system {
            Other if self.programs.is_none() => Some("--against or --programs"),
            _ if system.is_vitastor() && self.vitastor.is_none() => Some("--vitastor"),
            _ => None,
        };
        for system in &self.systems {
            if let Some(option) = missing_option(*system) {
                bail!("--systems {} needs {option}", join(&[*system]));
            }
        }
        let all = [
            QemuNbd,
            Raw,
            RawFlushed,
            Other,
            Xsan,
            VitastorTuned,
            XsanUsual,
            Vitastor,
            VitastorNoCache,
            XsanHome,
            XsanNoCache,
        ];
        let is_chosen = |system: &System| self.systems.is_empty() || self.systems.contains(system);
        Ok(all.into_iter().filter(is_chosen).filter(|system| missing_option(*system).is_none()).collect())
    }

    /// Duration of one measurement.
    pub fn runtime(&self, work: &Work) -> Duration {
        if work.is_long {
            return self.long_runtime();
        }
        let factor = if work.is_large_write() { 2.0 } else { 1.0 };
        Duration::from_secs_f64((self.seconds * factor).min(SECONDS_MAX))
    }

    /// The size of each of three devices. It has room for the journal and for the volumes of three clients.
    pub const fn device_bytes(&self) -> u64 {
        (self.gib + self.gib / 4 + 3) << 30
    }

    pub const fn long_runtime(&self) -> Duration {
        Duration::from_secs(self.long_seconds)
    }

    /// Name of a system in the report.
    pub fn name(&self, system: System) -> &str {
        self.against.as_deref().filter(|_| system == System::Other).unwrap_or(system.name())
    }

    /// The command that repeats this run.
    pub fn command(&self) -> String {
        let Self { seconds, long_seconds, repeats, .. } = self;
        let mut command =
            format!("benches/run --seconds {seconds} --long-seconds {long_seconds} --repeats {repeats}");
        if self.gib > 1 {
            command += &format!(" --gib {}", self.gib);
        }
        let lists = [
            ("sections", join(&self.sections)),
            ("cases", join(&self.cases)),
            ("systems", join(&self.systems)),
        ];
        for (option, list) in lists.iter().filter(|(_, list)| !list.is_empty()) {
            command += &format!(" --{option} {list}");
        }
        if self.vitastor.is_some() {
            command += " --vitastor DIR";
        }
        match (&self.against, &self.programs) {
            (Some(commit), _) => command += &format!(" --against {commit}"),
            (None, Some(_)) => command += " --programs DIR",
            (None, None) => {}
        }
        command
    }
}

/// A list as the command line has it.
fn join(values: &[impl ValueEnum]) -> String {
    let values = values.iter().filter_map(ValueEnum::to_possible_value);
    Vec::from_iter(values.map(|value| value.get_name().to_owned())).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::usage_of;

    #[test]
    fn the_help_of_the_script_lists_every_section_and_system() {
        let usage = usage_of("speed");
        assert!(usage.contains(&format!("\nSections: {}\n", join(Section::value_variants()))));
        assert!(usage.contains(&format!("\nSystems: {}\n", join(System::value_variants()))));
    }

    #[test]
    fn only_a_whole_run_updates_the_manual() {
        assert!(Arguments::of("--vitastor a --repeats 1").updates_manual());
        for options in ["--sections one", "--cases idle", "--systems xsan", "--output a.md"] {
            assert!(!Arguments::of(options).updates_manual(), "{options}");
        }
    }

    #[test]
    fn a_system_runs_only_with_its_programs() {
        let count = |options| Arguments::of(options).systems().map(|systems| systems.len()).ok();
        assert_eq!(count("--vitastor a --programs b"), Some(System::value_variants().len()));
        assert_eq!(
            (count(""), count("--systems xsan"), count("--systems vitastor")),
            (Some(7), Some(1), None)
        );
    }
}
