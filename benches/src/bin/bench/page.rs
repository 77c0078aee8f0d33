//! Builds the page docs/performance.md and its plot from the measured values.
//!
//! A value that was not measured leaves a dash, and a table without values is left out.

use std::path::Path;

use xsan_benches::plot::{self, Line};

use crate::cases::{self, Case, Measure, group_digits};
use crate::results::{Metric, Results};
use crate::systems::System;
use crate::{Arguments, Measured};

/// Limits that the first release had to meet. `benches/run` fails when one is missed.
const WRITE_LATENCY_RATIO_MAX: f64 = 12.0;
const RANDOM_WRITE_RATE_MIN: f64 = 12_000.0;
const RANDOM_READ_RATE_MIN: f64 = 25_000.0;

/// Rows of a table. The first row holds the heads of the columns, and the first column the names of the rows.
type Rows = Vec<Vec<String>>;
/// Shows a value with its unit.
type Format = fn(f64) -> String;

struct Page<'a> {
    arguments: &'a Arguments,
    measured: &'a Measured,
    cases: Vec<Case>,
}

/// Draws the sustained writes of all systems; `None` if they were not measured.
pub fn draw(arguments: &Arguments, measured: &Measured) -> Option<String> {
    let mut lines = Vec::new();
    for (system, results) in measured {
        if let Some(rates) = results.typical_minute() {
            lines.push(Line { name: arguments.name(*system), rates });
        }
    }
    (!lines.is_empty()).then(|| plot::rates("4 KiB random writes a second at depth 32", &lines))
}

/// `machine` describes this machine by names and values. `plot` is the path of the drawing, beside the page.
pub fn write(
    arguments: &Arguments,
    measured: &Measured,
    machine: &[(&str, String)],
    plot: Option<&Path>,
) -> String {
    let page = Page { arguments, measured, cases: cases::cases_of(0, &arguments.cases) };
    let mut text = page.introduction();
    add_table(&mut text, "", &page.results());
    if let Some(name) = plot.and_then(Path::file_name) {
        text += "\nThe writes at depth 32 in each second of a minute, on a logarithmic scale:\n\n";
        text += &format!("![Writes a second over one minute]({})\n", name.to_string_lossy());
    }
    let costs = "Costs of one operation. CPU time and system calls are those of all serving processes on all \
                 nodes. System calls are counted in runs of their own, because counting takes time. \
                 Device bytes include all copies, the journal, and data that moved to its final place meanwhile.";
    add_table(&mut text, costs, &page.costs());
    add_table(&mut text, "CPU of a node without load, as a part of one core:", &page.idle());
    add_table(&mut text, "Floors of the first release:", &page.floors());
    text += "\nThe machine:\n\n";
    for (name, value) in machine {
        text += &format!("- {name}: {value}\n");
    }
    text += "\nTo measure another machine, run the command at the top. `benches/run --against COMMIT` compares the\n\
             working tree with a commit. `benches/run --help` lists the cases.\n\n\
             Guests have [a page of their own](performance-guests.md).\n";
    text
}

/// Adds a table below its caption, unless the table has no values.
fn add_table(text: &mut String, caption: &str, rows: &[Vec<String>]) {
    let column_count = rows[0].len();
    if rows.len() < 2 || column_count < 2 {
        return;
    }
    if !caption.is_empty() {
        *text += &format!("\n{caption}\n");
    }
    *text += &format!("\n| {} |\n| --- |{}\n", rows[0].join(" | "), " ---: |".repeat(column_count - 1));
    for row in &rows[1..] {
        *text += &format!("| {} |\n", row.join(" | "));
    }
}

fn show(value: Option<f64>, format: impl Fn(f64) -> String) -> String {
    value.map_or_else(|| "–".to_owned(), format)
}

fn percent(part: f64) -> String {
    format!("{:.0} %", part * 100.0)
}

impl Page<'_> {
    fn introduction(&self) -> String {
        let Arguments { seconds, repeats, .. } = self.arguments;
        let mut text = format!(
            "# Performance\n\n\
             Written by `{}`; not edited by hand.\n\n\
             - Three nodes run on the loopback of one host. All their devices are files on one disk.\n\
             - XSAN keeps three copies with checksums. The other systems keep one copy on the same disk.\n\
             - Each system was measured alone, after its region of 1 GiB was filled. The systems took turns.\n\
             - Each case starts when the nodes have copied the data of earlier cases to its final place.\n\
             - Every figure is the median of {repeats} measurements of {seconds} s.\n",
            self.arguments.command()
        );
        if self.arguments.cases.is_empty() {
            text += "- The minute of writes and the idle nodes were measured once.\n";
        }
        if self.arguments.programs.is_some() {
            let name = self.arguments.name(System::Other);
            text += &format!(
                "- The column \"{name}\" shows other programs of XSAN on three nodes of their own.\n"
            );
        }
        text + "- Figures differ between machines, so compare only figures of this page.\n"
    }

    /// The systems with which XSAN is compared.
    fn others(&self) -> impl Iterator<Item = (&System, &Results)> {
        self.measured.iter().filter(|(system, _)| **system != System::Xsan)
    }

    fn results(&self) -> Rows {
        let mut heads = vec!["work".to_owned()];
        heads.extend(self.measured.keys().map(|system| self.arguments.name(*system).to_owned()));
        heads.extend(self.others().map(|(system, _)| format!("XSAN ÷ {}", self.arguments.name(*system))));
        let mut rows = vec![heads];
        for case in &self.cases {
            let Some(work) = case.work else { continue };
            let of = |results: &Results| results.median(case.name, Metric::Result);
            let xsan = of(&self.measured[&System::Xsan]);
            let is_latency = matches!(work.measure, Measure::Latency | Measure::LatencyWithFsync);
            let mut row = vec![format!("{}{}", case.title, if is_latency { ", p50" } else { "" })];
            row.extend(
                self.measured.values().map(|results| show(of(results), |value| work.measure.format(value))),
            );
            let ratio = |results: &Results| Some(xsan? / of(results)?);
            row.extend(self.others().map(|(_, results)| show(ratio(results), |ratio| format!("{ratio:.2}"))));
            rows.push(row);
            if work.measure == Measure::Sustained {
                let slowest = |results: &Results| results.median(case.name, Metric::SlowestSecond);
                let mut row = vec!["its slowest second, of the mean".to_owned()];
                row.extend(self.measured.values().map(|results| show(slowest(results), percent)));
                row.resize(rows[0].len(), String::new());
                rows.push(row);
            }
        }
        rows
    }

    fn costs(&self) -> Rows {
        let metrics: [(Metric, &str, Format); 3] = [
            (Metric::Cpu, "CPU", |value| format!("{} µs", group_digits(value))),
            (Metric::SystemCalls, "system calls", |value| format!("{value:.1}")),
            (Metric::DeviceBytes, "device bytes ÷ written bytes", |value| format!("{value:.1}")),
        ];
        let cases: Vec<&Case> = self.cases.iter().filter(|case| case.work.is_some()).collect();
        let mut rows = vec![vec!["work".to_owned()]];
        rows.extend(cases.iter().map(|case| vec![case.title.to_owned()]));
        for (metric, name, format) in metrics {
            for (system, results) in self.measured {
                let values: Vec<_> = cases.iter().map(|case| results.median(case.name, metric)).collect();
                if values.iter().all(Option::is_none) {
                    continue;
                }
                rows[0].push(format!("{name}, {}", self.arguments.name(*system)));
                for (row, value) in rows[1..].iter_mut().zip(values) {
                    row.push(show(value, format));
                }
            }
        }
        rows
    }

    fn idle(&self) -> Rows {
        let of = |results: &Results, metric| results.median("idle", metric);
        let is_measured = |results: &Results| of(results, Metric::DataProcess).is_some();
        let systems: Vec<_> = self.measured.iter().filter(|(_, results)| is_measured(results)).collect();
        let mut heads = vec!["process".to_owned()];
        heads.extend(systems.iter().map(|(system, _)| self.arguments.name(**system).to_owned()));
        let mut rows = vec![heads];
        for (metric, name) in [(Metric::DataProcess, "data"), (Metric::ControlProcess, "control")] {
            let part = |value: f64| format!("{:.2} %", value * 100.0);
            let mut row = vec![name.to_owned()];
            row.extend(systems.iter().map(|(_, results)| show(of(results, metric), part)));
            rows.push(row);
        }
        rows
    }

    fn floors(&self) -> Rows {
        let of = |system: System, case: &'static str| self.measured[&system].median(case, Metric::Result);
        let mut rows = vec![Vec::from(["floor", "measured", "met"].map(str::to_owned))];
        let mut add = |floor: String, measured: String, is_met: bool| {
            let verdict = if is_met { "yes" } else { "**no**" };
            rows.push(vec![floor, measured, verdict.to_owned()]);
        };
        if let (Some(xsan), Some(raw)) = (of(System::Xsan, "write-1"), of(System::Raw, "write-1")) {
            let floor = format!("depth-1 write latency ≤ {WRITE_LATENCY_RATIO_MAX} × raw");
            let ratio = xsan / raw;
            add(floor, format!("{ratio:.1} ×"), ratio <= WRITE_LATENCY_RATIO_MAX);
        }
        for (case, name, rate_min) in [
            ("write-32", "random write, depth 32", RANDOM_WRITE_RATE_MIN),
            ("read-32", "random read, depth 32", RANDOM_READ_RATE_MIN),
        ] {
            let Some(rate) = of(System::Xsan, case) else { continue };
            let floor = format!("{name} ≥ {}/s", group_digits(rate_min));
            add(floor, format!("{}/s", group_digits(rate)), rate >= rate_min);
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn arguments(options: &[&str]) -> Arguments {
        Arguments::parse_from(std::iter::once("xsan-bench").chain(options.iter().copied()))
    }

    /// Each system has the same results, except for those that only XSAN has.
    fn measured(systems: &[System], results: &[(&'static str, f64)]) -> Measured {
        let mut measured = Measured::new();
        for system in systems {
            let all = measured.entry(*system).or_default();
            for (case, value) in results.iter().copied() {
                all.add(case, Metric::Result, value);
            }
        }
        measured
    }

    #[test]
    fn the_page_compares_all_systems_and_reports_missed_floors() {
        let arguments = arguments(&["--programs", "earlier", "--against", "84ba24b"]);
        let results = [("write-1", 30.0), ("write-32", 12_000.0), ("read-32", 24_999.0)];
        let mut measured = measured(&[System::Raw, System::QemuNbd, System::Xsan, System::Other], &results);
        let xsan = measured.get_mut(&System::Xsan).unwrap();
        xsan.add("socket", Metric::Result, 15_000.0);
        xsan.add("write-1", Metric::Cpu, 1270.4);
        xsan.add("idle", Metric::DataProcess, 0.004);
        xsan.add_sustained("sustained", vec![9000.0, 3000.0]);
        let text = write(&arguments, &measured, &[("kernel", "6.18".to_owned())], Some(Path::new("a/b.svg")));
        for line in [
            "Written by `benches/run --seconds 3 --repeats 3 --against 84ba24b`; not edited by hand.",
            "| work | raw fio | qemu-nbd | XSAN | 84ba24b | XSAN ÷ raw fio | XSAN ÷ qemu-nbd | XSAN ÷ 84ba24b |",
            "| 4 KiB random write, depth 1, p50 | 30 µs | 30 µs | 30 µs | 30 µs | 1.00 | 1.00 | 1.00 |",
            "| 4 KiB random write, depth 32, over a Unix socket | – | – | 15,000/s | – | – | – | – |",
            "| its slowest second, of the mean | – | – | 50 % | – |  |  |  |",
            "![Writes a second over one minute](b.svg)",
            "| work | CPU, XSAN |",
            "| 4 KiB random write, depth 1 | 1,270 µs |",
            "| data | 0.40 % |",
            "| depth-1 write latency ≤ 12 × raw | 1.0 × | yes |",
            "| random write, depth 32 ≥ 12,000/s | 12,000/s | yes |",
            "| random read, depth 32 ≥ 25,000/s | 24,999/s | **no** |",
            "- kernel: 6.18",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\nis not in\n{text}");
        }
        assert!(draw(&arguments, &measured).unwrap().contains(">XSAN</text>"));
    }

    #[test]
    fn a_page_of_some_cases_has_no_empty_tables() {
        let arguments = arguments(&["--cases", "write-64k"]);
        let measured = measured(&[System::Raw, System::QemuNbd, System::Xsan], &[("write-64k", 800.0)]);
        let text = write(&arguments, &measured, &[], None);
        assert!(
            text.contains("--cases write-64k") && text.contains("| 64 KiB random write, depth 16 | 800/s |")
        );
        assert_eq!(text.matches("| --- |").count(), 1, "{text}");
        assert!(!text.contains("Floors") && !text.contains("svg"), "{text}");
        assert!(draw(&arguments, &measured).is_none());
    }
}
