//! XSAN's goals beside Vitastor, and the table that shows whether a run met them.

use crate::shared::rounds::Figure;
use crate::shared::table::Rows;
use crate::speed::Measured;
use crate::speed::cases::{Case, Measure};
use crate::speed::results::Metric;
use crate::speed::systems::System::{self, VitastorAll, VitastorNone, XsanHome, XsanNoCache};

/// A limit for one figure of XSAN. Vitastor's client needs no gateway, so XSAN's uses vhost-user-blk.
#[derive(Clone, Copy, Debug)]
pub struct Goal {
    case: &'static str,
    metric: Metric,
    xsan: System,
    /// The limit is for the ratio to the same figure of this system. `None`: it is for the figure itself.
    vitastor: Option<System>,
    /// An upper limit for a time or a cost, and a lower limit for a rate.
    limit: f64,
}

pub const GOALS: &[Goal] = &[
    Goal::ratio("vhost-mixed", Metric::Result, VitastorNone, 0.33),
    Goal::ratio("vhost-mixed", Metric::WriteTail, VitastorNone, 0.33),
    Goal::ratio("vhost-sustained", Metric::Result, VitastorNone, 1.5),
    Goal::own("vhost-sustained", Metric::SlowestSecond, 0.75),
    Goal::ratio("vhost-snapshot", Metric::Result, VitastorNone, 1.3),
    Goal::own("vhost-snapshot", Metric::DeviceBytes, 10.0),
    Goal::ratio("vhost-write-1", Metric::Result, VitastorAll, 0.65),
    Goal::own("vhost-write-1", Metric::SystemCalls, 10.0),
    Goal::ratio("vhost-read-1", Metric::Result, VitastorAll, 0.75),
    Goal::ratio("vhost-read-32", Metric::Result, VitastorAll, 1.8),
    Goal::ratio("vhost-fsync", Metric::Result, VitastorNone, 0.6),
    Goal { xsan: XsanNoCache, ..Goal::ratio("vhost-fsync", Metric::Result, VitastorAll, 0.85) },
    Goal::ratio("vhost-write-1m", Metric::WriteTail, VitastorNone, 0.5),
    Goal::ratio("vhost-write-1m", Metric::Cpu, VitastorNone, 0.45),
];

/// One row for each goal of which all sides were measured.
pub fn table(measured: &Measured) -> Rows {
    let heads = ["work", "XSAN", "Vitastor", "ratio", "repeats", "goal", "result"];
    let rows = GOALS.iter().filter_map(|goal| goal.row(measured));
    std::iter::once(Vec::from(heads.map(str::to_owned))).chain(rows).collect()
}

impl Goal {
    const fn own(case: &'static str, metric: Metric, limit: f64) -> Self {
        Self { case, metric, xsan: XsanHome, vitastor: None, limit }
    }

    const fn ratio(case: &'static str, metric: Metric, vitastor: System, limit: f64) -> Self {
        Self { vitastor: Some(vitastor), ..Self::own(case, metric, limit) }
    }

    /// The case of XSAN, and that of Vitastor if the goal compares them.
    pub fn sides(&self) -> impl Iterator<Item = (System, Case)> + use<> {
        let case = Case::named(self.case);
        std::iter::once((self.xsan, case)).chain(self.vitastor.zip(case.with_one_client()))
    }

    fn row(&self, measured: &Measured) -> Option<Vec<String>> {
        let case = Case::named(self.case).with_one_client()?;
        let measure = case.work?.measure;
        let of_case = |figure: &str| format!("{}, {figure}", case.title);
        let (name, is_upper) = match self.metric {
            Metric::Result => (case.row_name(), measure.is_latency()),
            Metric::WriteTail => (of_case("p99 of the writes"), true),
            Metric::SlowestSecond => (of_case("slowest second ÷ mean"), false),
            Metric::DeviceBytes => (of_case("device bytes for each byte"), true),
            Metric::SystemCalls => (of_case("system calls"), true),
            Metric::Cpu | Metric::DataProcess | Metric::ControlProcess => {
                (of_case("CPU of the servers"), true)
            }
        };
        let format = |value: f64| match self.metric {
            Metric::Result => measure.format(value),
            Metric::WriteTail | Metric::Cpu => Measure::Latency.format(value),
            _ => format!("{value:.2}"),
        };
        let values = |(system, case): (System, Case)| {
            Some(measured.get(&system)?.values(case.name, self.metric).to_vec())
                .filter(|values| !values.is_empty())
        };
        let sides = self.sides().map(values).collect::<Option<Vec<_>>>()?;
        let (xsan, vitastor) =
            (Figure::of(sides[0].clone()).median, sides.get(1).map(|one| Figure::of(one.clone()).median));
        let divisors = sides.get(1).cloned().unwrap_or_else(|| vec![1.0; sides[0].len()]);
        let repeats = Figure::of(sides[0].iter().zip(divisors).map(|(ours, theirs)| ours / theirs).collect());
        let judged = xsan / vitastor.unwrap_or(1.0);
        let (sign, is_met) =
            if is_upper { ('≤', judged <= self.limit) } else { ('≥', judged >= self.limit) };
        let mode = if self.vitastor == Some(VitastorAll) { "all" } else { "none" };
        Some(vec![
            if self.xsan == XsanNoCache { name + ", no cache" } else { name },
            format(xsan),
            vitastor.map_or_else(String::new, |value| format!("{} \"{mode}\"", format(value))),
            vitastor.map_or_else(String::new, |_| format!("{judged:.2}")),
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
            (XsanHome, "vhost-write-1", Metric::Result, [60.0, 90.0, 50.0]),
            (VitastorAll, "write-1", Metric::Result, [100.0; 3]),
            (XsanHome, "vhost-write-1", Metric::SystemCalls, [10.5; 3]),
            (XsanHome, "vhost-sustained", Metric::Result, [1400.0; 3]),
            (VitastorNone, "sustained", Metric::Result, [1000.0; 3]),
            (XsanHome, "vhost-read-1", Metric::Result, [1.0; 3]),
        ] {
            values.into_iter().for_each(|value| measured.entry(system).or_default().add(case, metric, value));
        }
        let rows: Vec<String> = table(&measured)[1..].iter().map(|row| row[1..].join(" | ")).collect();
        let expected = [
            "1,400/s | 1,000/s \"none\" | 1.40 | 1.40 to 1.40 | ≥ 1.5 | **missed**",
            "60 µs | 100 µs \"all\" | 0.60 | 0.50 to 0.90 | ≤ 0.65 | met",
            "10.50 |  |  | 10.50 to 10.50 | ≤ 10 | **missed**",
        ];
        assert_eq!(rows, expected);
    }
}
