//! All values that were measured on one system, and their medians.

use std::collections::BTreeMap;

use crate::shared::rounds::Figure;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Metric {
    /// The result that counts, in the unit of the case.
    Result,
    /// The lowest rate of any second of a sustained run, as a part of the mean of all seconds.
    SlowestSecond,
    /// The p99 of the writes, in µs.
    WriteTail,
    /// CPU time of the client and of all serving processes for each operation, in µs.
    Cpu,
    /// System calls of all serving processes for each operation.
    SystemCalls,
    /// Bytes that the nodes write to their devices for each byte that a client writes.
    DeviceBytes,
    /// Part of a core that the data process of a node uses.
    DataProcess,
    /// Part of a core that the control process of a node uses.
    ControlProcess,
}

#[derive(Clone, Debug, Default)]
pub struct Results {
    /// Values of all repeats, by the name of their case.
    values: BTreeMap<(&'static str, Metric), Vec<f64>>,
    /// Operations in each second of every sustained run.
    sustained: Vec<Vec<f64>>,
    /// The reason why vhost-user-blk was not measured.
    pub vhost_refusal: Option<String>,
}

impl Results {
    pub fn add(&mut self, case: &'static str, metric: Metric, value: f64) {
        self.values.entry((case, metric)).or_default().push(value);
    }

    /// Adds the operations in each second of a run, and returns their mean without the first quarter.
    /// In that quarter an empty journal absorbs writes faster than the system can sustain them.
    pub fn add_sustained(&mut self, case: &'static str, rates: Vec<f64>) -> f64 {
        let (slowest, rate) =
            (rates.iter().copied().fold(f64::INFINITY, f64::min), mean(&rates[rates.len() / 4..]));
        self.add(case, Metric::SlowestSecond, slowest / mean(&rates));
        self.sustained.push(rates);
        rate
    }

    /// The values of all repeats, in their order.
    pub fn values(&self, case: &'static str, metric: Metric) -> &[f64] {
        self.values.get(&(case, metric)).map_or(&[], Vec::as_slice)
    }

    /// The median of all repeats; `None` if nothing was measured.
    pub fn median(&self, case: &'static str, metric: Metric) -> Option<f64> {
        Some(Figure::of(self.values.get(&(case, metric))?.clone()).median)
    }

    /// Operations in each second of the sustained run whose mean rate is the median.
    pub fn typical_run(&self) -> Option<&[f64]> {
        let mut runs: Vec<&Vec<f64>> = self.sustained.iter().collect();
        runs.sort_by(|a, b| mean(a).total_cmp(&mean(b)));
        runs.get(runs.len() / 2).copied().map(Vec::as_slice)
    }
}

fn mean(rates: &[f64]) -> f64 {
    rates.iter().sum::<f64>() / rates.len() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_of_an_even_number_is_between_the_middle_values() {
        let mut results = Results::default();
        assert_eq!(results.median("write-1", Metric::Result), None);
        for value in [9.0, 1.0, 4.0] {
            results.add("write-1", Metric::Result, value);
        }
        assert_eq!(results.median("write-1", Metric::Result), Some(4.0));
        results.add("write-1", Metric::Result, 5.0);
        assert_eq!(results.median("write-1", Metric::Result), Some(4.5));
        assert_eq!(results.median("write-1", Metric::Cpu), None);
    }

    #[test]
    fn the_slowest_second_is_compared_with_the_mean() {
        let mut results = Results::default();
        assert_eq!(results.typical_run(), None);
        for rates in [[10.0, 2.0], [300.0, 100.0], [20.0, 20.0]] {
            results.add_sustained("sustained", rates.to_vec());
        }
        assert_eq!(results.median("sustained", Metric::SlowestSecond), Some(0.5));
        assert_eq!(results.typical_run(), Some([20.0, 20.0].as_slice()));
    }

    #[test]
    fn the_initial_burst_is_not_part_of_the_sustained_rate() {
        assert_eq!(Results::default().add_sustained("sustained", vec![900.0, 10.0, 20.0, 30.0]), 20.0);
    }
}
