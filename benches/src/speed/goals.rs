//! XSAN's goals beside Vitastor, and the table that shows whether a run met them.
//!
//! Each row takes the better one of Vitastor's two settings that honour flushes.

use crate::shared::table::{DASH, Rows, show};
use crate::speed::Measured;
use crate::speed::cases::{Case, Measure, Setup};
use crate::speed::results::Metric;
use crate::speed::systems::System::{self, Vitastor, VitastorTuned, XsanUsual};

/// One figure of XSAN beside that of Vitastor.
#[derive(Clone, Copy, Debug)]
pub struct Goal {
    case: &'static str,
    metric: Metric,
    /// How many times better XSAN should be, with a pool's file and with vhost-user-blk.
    factors: [f64; 2],
}

pub const GOALS: &[Goal] = &[
    Goal::new("read-1", Metric::Result, [1.4, 2.2]),
    Goal::new("read-32", Metric::Result, [1.4, 2.3]),
    Goal::new("read-64k", Metric::Result, [0.9, 1.0]),
    Goal::new("read-1m", Metric::Result, [1.7, 2.0]),
    Goal::new("write-1", Metric::Result, [1.4, 1.8]),
    Goal::new("write-1", Metric::WriteTail, [0.9, 0.9]),
    Goal::new("fsync", Metric::Result, [1.15, 1.3]),
    Goal::new("write-32", Metric::Result, [1.6, 1.8]),
    Goal::new("write-64k", Metric::Result, [1.0, 1.0]),
    Goal::new("write-1m", Metric::Result, [1.0, 1.0]),
    Goal::new("snapshot", Metric::Result, [1.0, 1.0]),
    Goal::new("mixed", Metric::Result, [0.9, 0.9]),
    Goal::new("read-32", Metric::Cpu, [2.0, 3.4]),
    Goal::new("write-32", Metric::Cpu, [2.0, 2.9]),
];

/// One row for each goal that was measured on both systems. With `verdicts`, each ratio has its goal beside it.
pub fn table(measured: &Measured, verdicts: bool) -> Rows {
    let heads = ["work", "XSAN, file", "XSAN, vhost-user", "Vitastor", "file: factor", "vhost-user: factor"];
    let rows = GOALS.iter().filter_map(|goal| goal.row(measured, verdicts));
    std::iter::once(Vec::from(heads.map(str::to_owned))).chain(rows).collect()
}

impl Goal {
    const fn new(case: &'static str, metric: Metric, factors: [f64; 2]) -> Self {
        Self { case, metric, factors }
    }

    /// The two paths of XSAN, and the two settings of Vitastor.
    pub fn sides(&self) -> [(System, Case); 4] {
        let case = Case::named(self.case);
        let vhost = case.on(Setup::Vhost).expect("each goal has a case for vhost-user-blk");
        [(XsanUsual, case), (XsanUsual, vhost), (Vitastor, case), (VitastorTuned, case)]
    }

    fn row(&self, measured: &Measured, verdicts: bool) -> Option<Vec<String>> {
        let case = Case::named(self.case);
        let (name, measure) = match self.metric {
            Metric::Cpu => (format!("{}, CPU time", case.title), Measure::Latency),
            Metric::WriteTail => (format!("{}, p99", case.title), Measure::Latency),
            _ => (case.row_name(), case.work?.measure),
        };
        let [file, vhost, defaults, tuned] =
            self.sides().map(|(system, case)| measured.get(&system)?.median(case.name, self.metric));
        let factor =
            |ours: f64, theirs: f64| if measure.is_latency() { theirs / ours } else { ours / theirs };
        let (peer, mark) = match (defaults, tuned) {
            (Some(defaults), Some(tuned)) if factor(tuned, defaults) <= 1.0 => (defaults, ""),
            (_, Some(tuned)) => (tuned, ", tuned"),
            (defaults, None) => (defaults?, ""),
        };
        file.or(vhost)?;
        let verdict = |ours: Option<f64>, goal: f64| match ours.map(|ours| factor(ours, peer)) {
            None => DASH.to_owned(),
            Some(factor) if !verdicts => format!("{factor:.2}"),
            Some(factor) if factor >= goal => format!("{factor:.2} ≥ {goal}"),
            Some(factor) => format!("**{factor:.2} < {goal}**"),
        };
        Some(vec![
            name,
            show(file, |value| measure.format(value)),
            show(vhost, |value| measure.format(value)),
            measure.format(peer) + mark,
            verdict(file, self.factors[0]),
            verdict(vhost, self.factors[1]),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_takes_the_better_settings_of_the_peer() {
        let mut measured = Measured::new();
        for (system, case, value) in [
            (XsanUsual, "write-1", 60.0),
            (XsanUsual, "vhost-write-1", 50.0),
            (Vitastor, "write-1", 100.0),
            (VitastorTuned, "write-1", 80.0),
            (XsanUsual, "write-32", 1700.0),
            (Vitastor, "write-32", 1000.0),
            (VitastorTuned, "write-32", 900.0),
            (XsanUsual, "vhost-read-32", 1.0),
        ] {
            measured.entry(system).or_default().add(case, Metric::Result, value);
        }
        let rows = Vec::from_iter(table(&measured, true)[1..].iter().map(|row| row[1..].join(" | ")));
        let expected = [
            "60 µs | 50 µs | 80 µs, tuned | **1.33 < 1.4** | **1.60 < 1.8**",
            "1,700/s | – | 1,000/s | 1.70 ≥ 1.6 | –",
        ];
        assert_eq!(rows, expected);
    }
}
