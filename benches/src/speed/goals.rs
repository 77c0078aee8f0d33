//! XSAN's goals beside Vitastor, and the table that shows whether a run met them.

use crate::shared::rounds::Figure;
use crate::shared::table::Rows;
use crate::speed::Measured;
use crate::speed::cases::{Case, Measure};
use crate::speed::results::Metric;
use crate::speed::systems::System::{self, VitastorAll, VitastorNone, XsanHome, XsanUsual};

/// A limit for the ratio of one figure of XSAN to that of Vitastor.
#[derive(Clone, Copy, Debug)]
pub struct Goal {
    case: &'static str,
    metric: Metric,
    xsan: System,
    vitastor: System,
    /// An upper limit for a time or a cost, and a lower limit for a rate.
    limit: f64,
}

pub const GOALS: &[Goal] = &[
    Goal::usual("read-32", Metric::Result, VitastorAll, 1.2),
    Goal::usual("read-32", Metric::Cpu, VitastorAll, 0.8),
    Goal::usual("write-32", Metric::Result, VitastorNone, 1.2),
    Goal::usual("write-32", Metric::Cpu, VitastorNone, 0.8),
    Goal::usual("read-1m", Metric::Result, VitastorAll, 1.0),
    Goal::usual("write-1", Metric::Result, VitastorNone, 1.1),
    Goal::usual("fsync", Metric::Result, VitastorNone, 1.0),
    Goal { xsan: XsanHome, ..Goal::usual("vhost-read-32", Metric::Result, VitastorAll, 1.7) },
];

/// One row for each goal of which all sides were measured.
pub fn table(measured: &Measured) -> Rows {
    let heads = ["work", "XSAN", "Vitastor", "ratio", "repeats", "goal", "result"];
    let rows = GOALS.iter().filter_map(|goal| goal.row(measured));
    std::iter::once(Vec::from(heads.map(str::to_owned))).chain(rows).collect()
}

impl Goal {
    const fn usual(case: &'static str, metric: Metric, vitastor: System, limit: f64) -> Self {
        Self { case, metric, xsan: XsanUsual, vitastor, limit }
    }

    /// The case of XSAN, and that of Vitastor.
    pub fn sides(&self) -> impl Iterator<Item = (System, Case)> + use<> {
        let case = Case::named(self.case);
        std::iter::once((self.xsan, case)).chain(case.with_one_client().map(|case| (self.vitastor, case)))
    }

    fn row(&self, measured: &Measured) -> Option<Vec<String>> {
        let case = Case::named(self.case);
        let (name, measure) = match self.metric {
            Metric::Cpu => (format!("{}, CPU of the servers", case.title), Measure::Latency),
            _ => (case.row_name(), case.work?.measure),
        };
        let values = |(system, case): (System, Case)| {
            Some(measured.get(&system)?.values(case.name, self.metric).to_vec())
                .filter(|values| !values.is_empty())
        };
        let sides = self.sides().map(values).collect::<Option<Vec<_>>>()?;
        let [xsan, vitastor] = [0, 1].map(|side| Figure::of(sides[side].clone()).median);
        let repeats =
            Figure::of(sides[0].iter().zip(&sides[1]).map(|(ours, theirs)| ours / theirs).collect());
        let ratio = xsan / vitastor;
        let (sign, is_met) =
            if measure.is_latency() { ('≤', ratio <= self.limit) } else { ('≥', ratio >= self.limit) };
        let mode = if self.vitastor == VitastorAll { "all" } else { "none" };
        Some(vec![
            name,
            measure.format(xsan),
            format!("{} \"{mode}\"", measure.format(vitastor)),
            format!("{ratio:.2}"),
            format!("{:.2} to {:.2}", repeats.min, repeats.max),
            format!("{sign} {}", self.limit),
            if is_met { "met" } else { "**missed**" }.to_owned(),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_an_upper_limit_and_rates_a_lower_one() {
        let mut measured = Measured::new();
        for (system, case, metric, values) in [
            (XsanUsual, "write-1", Metric::Result, [60.0, 90.0, 50.0]),
            (VitastorNone, "write-1", Metric::Result, [100.0; 3]),
            (XsanUsual, "write-32", Metric::Result, [1100.0; 3]),
            (VitastorNone, "write-32", Metric::Result, [1000.0; 3]),
            (XsanUsual, "write-32", Metric::Cpu, [90.0; 3]),
            (VitastorNone, "write-32", Metric::Cpu, [100.0; 3]),
            (XsanHome, "vhost-read-32", Metric::Result, [1.0; 3]),
        ] {
            values.into_iter().for_each(|value| measured.entry(system).or_default().add(case, metric, value));
        }
        let rows: Vec<String> = table(&measured)[1..].iter().map(|row| row[1..].join(" | ")).collect();
        let expected = [
            "1,100/s | 1,000/s \"none\" | 1.10 | 1.10 to 1.10 | ≥ 1.2 | **missed**",
            "90 µs | 100 µs \"none\" | 0.90 | 0.90 to 0.90 | ≤ 0.8 | **missed**",
            "60 µs | 100 µs \"none\" | 0.60 | 0.50 to 0.90 | ≤ 1.1 | met",
        ];
        assert_eq!(rows, expected);
    }
}
