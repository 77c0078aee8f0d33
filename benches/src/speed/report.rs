//! Builds the report of a run and its plot from the measured values.
//!
//! A value that was not measured leaves a dash, and a table without values is left out.

pub mod summary;

use std::path::Path;

use crate::shared::machine;
use crate::shared::table::{self, DASH, Rows, show};
use crate::speed::cases::{CASES, Case, Measure, Setup, group_digits};
use crate::speed::plot::{self, Line};
use crate::speed::results::Metric;
use crate::speed::systems::System::{
    self, Other, QemuNbd, Raw, RawFlushed, Vitastor, VitastorNoCache, VitastorTuned,
};
use crate::speed::systems::System::{Xsan, XsanHome, XsanNoCache, XsanUsual};
use crate::speed::{Arguments, Measured, goals, method};

/// Limits that the first release had to meet. A run fails when one is missed.
const WRITE_LATENCY_RATIO_MAX: f64 = 12.0;
const RANDOM_WRITE_RATE_MIN: f64 = 12_000.0;
const RANDOM_READ_RATE_MIN: f64 = 25_000.0;
const MISSED: &str = "**no**";
/// The plot has this many colours.
const LINES_MAX: usize = 4;

const GOALS: &str = "## Goals beside Vitastor\n\n\
    A factor above 1 favours XSAN. Vitastor has its defaults, or its tuned settings if these were better.";
const ONE_CLIENT: &str = "## One client\n\n\
    The ratio to raw fio uses the flushed file for writes. Three copies on one disk limit a rate of writes to 0.33.";
const THREE_CLIENTS: &str = "## Three clients\n\n\
    Three clients run at once, each on its own node and with its own volume of 256 MiB.\n\
    A rate is their sum, and a latency is the mean of their medians.";
const FIVE_NODES: &str = "## Five nodes\n\n\
    One client reads a volume of 256 MiB. Without a home, its node has a copy of three fifths of the data.";
const VHOST: &str = "## vhost-user-blk\n\n\
    The client runs on the host and uses one queue, through the crate `blkio`. NBD was measured with fio on the same volume.";
const CPU: &str = "## Costs of one operation\n\n\
    CPU time of the client and of all serving processes on all nodes. Vitastor's includes etcd.";
const DEVICE_BYTES: &str = "Device bytes ÷ written bytes. They include all copies, the journal, and data that moved \
    to its final place meanwhile.\nFor sustained writes, both costs also include emptying the journals afterwards.";
const SYSTEM_CALLS: &str = "System calls of all serving processes. They are counted in runs of their own, because counting takes time.";

struct Report<'a> {
    arguments: &'a Arguments,
    measured: &'a Measured,
}

/// Draws the sustained writes of the most important systems; `None` if they were not measured.
pub fn draw(arguments: &Arguments, measured: &Measured) -> Option<String> {
    let systems = [
        XsanUsual,
        Xsan,
        Other,
        Vitastor,
        VitastorTuned,
        VitastorNoCache,
        XsanNoCache,
        RawFlushed,
        XsanHome,
        QemuNbd,
        Raw,
    ];
    let line =
        |system| Some(Line { name: arguments.name(system), rates: measured.get(&system)?.typical_run()? });
    let lines: Vec<Line<'_>> = systems.into_iter().filter_map(line).take(LINES_MAX).collect();
    (!lines.is_empty()).then(|| plot::rates("4 KiB random writes a second at depth 32", &lines))
}

/// `machine` describes this machine by names and values. `plot` is the path of the drawing, beside the report.
pub fn write(
    arguments: &Arguments,
    measured: &Measured,
    machine: &[(&str, String)],
    plot: Option<&Path>,
) -> String {
    let report = Report { arguments, measured };
    let mut text = method::introduction(arguments) + &method::systems(arguments, measured);
    table::add(&mut text, GOALS, &goals::table(measured, true));
    let ratios = [(Xsan, Raw), (Xsan, QemuNbd), (Xsan, Other)];
    table::add(&mut text, ONE_CLIENT, &report.results(&[Setup::OneClient, Setup::Socket], &ratios));
    if let Some(name) = plot.and_then(Path::file_name) {
        text += &picture(&name.to_string_lossy());
    }
    let ratios = [(XsanHome, Xsan), (Xsan, Other), (Xsan, VitastorTuned)];
    table::add(&mut text, THREE_CLIENTS, &report.results(&[Setup::ThreeClients], &ratios));
    table::add(&mut text, FIVE_NODES, &report.results(&[Setup::FiveNodes], &ratios));
    table::add(&mut text, VHOST, &report.vhost());
    if let Some(reason) = measured.values().find_map(|results| results.vhost_refusal.as_ref()) {
        text += &format!(
            "\nvhost-user-blk was not measured, because the crate `blkio` could not connect: {reason}.\n"
        );
    }
    table::add(&mut text, CPU, &report.costs(Metric::Cpu, microseconds));
    table::add(&mut text, DEVICE_BYTES, &report.costs(Metric::DeviceBytes, |value| format!("{value:.1}")));
    table::add(&mut text, SYSTEM_CALLS, &report.costs(Metric::SystemCalls, |value| format!("{value:.1}")));
    table::add(
        &mut text,
        "## Idle nodes\n\nCPU of a node without load, as a part of one core:",
        &report.idle(),
    );
    table::add(&mut text, "## Floors of the first release", &report.floors());
    text + "\n## The machine\n\n" + &machine::list(machine)
}

/// The floors that the results miss.
pub fn missed_floors(arguments: &Arguments, measured: &Measured) -> Vec<String> {
    let rows = Report { arguments, measured }.floors();
    rows.into_iter().filter(|row| row[2] == MISSED).map(|row| format!("{}: {}", row[0], row[1])).collect()
}

fn picture(file: &str) -> String {
    format!(
        "\nThe sustained writes at depth 32 in each second, on a logarithmic scale:\n\n![Writes in each second]({file})\n"
    )
}

fn microseconds(value: f64) -> String {
    Measure::Latency.format(value)
}

fn percent(part: f64) -> String {
    format!("{:.0} %", part * 100.0)
}

impl Report<'_> {
    fn median(&self, system: System, case: &Case, metric: Metric) -> Option<f64> {
        self.measured.get(&system)?.median(case.name, metric)
    }

    /// The result with which XSAN is compared. For raw fio it is that of the flushed file, if there is one.
    fn reference(&self, system: System, case: &Case) -> Option<f64> {
        let work = case.work?;
        let needs_flushes = system == Raw && work.is_write() && work.measure != Measure::LatencyWithFsync;
        self.median(if needs_flushes { RawFlushed } else { system }, case, Metric::Result)
    }

    fn cell(&self, system: System, case: &Case, metric: Metric, format: impl Fn(f64) -> String) -> String {
        let count = self.measured.get(&system).map_or(0, |results| results.values(case.name, metric).len());
        let mark = if count == 1 && self.arguments.repeats > 1 { method::ONCE } else { "" };
        show(self.median(system, case, metric), |value| format(value) + mark)
    }

    fn heads(&self, first: &str) -> Vec<String> {
        let names = self.measured.keys().map(|system| self.arguments.name(*system));
        std::iter::once(first).chain(names).map(str::to_owned).collect()
    }

    /// A row with one cell for each system.
    fn row(&self, name: &str, case: &Case, metric: Metric, format: impl Fn(f64) -> String) -> Vec<String> {
        let cells = self.measured.keys().map(|system| self.cell(*system, case, metric, &format));
        std::iter::once(name.to_owned()).chain(cells).collect()
    }

    /// The results of all systems in the cases of some setups, and the ratios of some pairs.
    fn results(&self, setups: &[Setup], ratios: &[(System, System)]) -> Rows {
        let cases = CASES.iter().copied().filter(|case| setups.contains(&case.setup()));
        self.results_of(&Vec::from_iter(cases), ratios)
    }

    fn results_of(&self, cases: &[Case], ratios: &[(System, System)]) -> Rows {
        let mut heads = self.heads("work");
        let name = |system: &System| self.arguments.name(*system);
        heads.extend(ratios.iter().map(|(system, other)| format!("{} ÷ {}", name(system), name(other))));
        let mut rows = vec![heads];
        for case in cases {
            let Some(work) = case.work else { continue };
            let mut row =
                self.row(&case.row_name(), case, Metric::Result, |value| work.measure.format(value));
            let ratio = |system, other| Some(self.reference(system, case)? / self.reference(other, case)?);
            row.extend(ratios.iter().map(|pair| show(ratio(pair.0, pair.1), |ratio| format!("{ratio:.2}"))));
            rows.push(row);
            let slowest = (work.measure == Measure::Sustained)
                .then(|| self.row("its slowest second, of the mean", case, Metric::SlowestSecond, percent));
            let tail = work
                .has_write_tail()
                .then(|| self.row("p99 of its writes", case, Metric::WriteTail, microseconds));
            for mut row in slowest.into_iter().chain(tail) {
                row.resize(rows[0].len(), String::new());
                rows.push(row);
            }
        }
        rows
    }

    fn vhost(&self) -> Rows {
        let heads = ["work", "NBD", "vhost-user-blk", "vhost-user-blk ÷ NBD"];
        let mut rows = vec![Vec::from(heads.map(str::to_owned))];
        for system in self.measured.keys().copied() {
            for vhost in CASES.iter().filter(|case| case.setup() == Setup::Vhost) {
                let (Some(nbd), Some(work)) = (vhost.with_one_client(), vhost.work) else { continue };
                let Some(result) = self.median(system, vhost, Metric::Result) else { continue };
                let cell = |case| self.cell(system, case, Metric::Result, |value| work.measure.format(value));
                let ratio =
                    self.median(system, &nbd, Metric::Result).map(|nbd| format!("{:.2}", result / nbd));
                let name = format!("{}: {}", system.name(), nbd.row_name());
                rows.push(vec![name, cell(&nbd), cell(vhost), ratio.unwrap_or_else(|| DASH.to_owned())]);
            }
        }
        rows
    }

    fn costs(&self, metric: Metric, format: fn(f64) -> String) -> Rows {
        let rows = CASES.iter().map(|case| self.row(case.title, case, metric, format));
        std::iter::once(self.heads("work")).chain(rows).collect()
    }

    fn idle(&self) -> Rows {
        let row = |name, metric| {
            self.row(name, &Case::named("idle"), metric, |part| format!("{:.2} %", part * 100.0))
        };
        vec![self.heads("process"), row("data", Metric::DataProcess), row("control", Metric::ControlProcess)]
    }

    fn floors(&self) -> Rows {
        let of = |system: System, case: &str| self.reference(system, &Case::named(case));
        let mut rows = vec![Vec::from(["floor", "measured", "met"].map(str::to_owned))];
        let mut add = |floor: String, measured: String, is_met: bool| {
            let verdict = if is_met { "yes" } else { MISSED };
            rows.push(vec![floor, measured, verdict.to_owned()]);
        };
        if let (Some(xsan), Some(raw)) = (of(Xsan, "write-1"), of(Raw, "write-1")) {
            let floor = format!("depth-1 write latency ≤ {WRITE_LATENCY_RATIO_MAX} × raw");
            let ratio = xsan / raw;
            add(floor, format!("{ratio:.1} ×"), ratio <= WRITE_LATENCY_RATIO_MAX);
        }
        for (case, name, rate_min) in [
            ("write-32", "random write, depth 32", RANDOM_WRITE_RATE_MIN),
            ("read-32", "random read, depth 32", RANDOM_READ_RATE_MIN),
        ] {
            let Some(rate) = of(Xsan, case) else { continue };
            let floor = format!("{name} ≥ {}/s", group_digits(rate_min));
            add(floor, format!("{}/s", group_digits(rate)), rate >= rate_min);
        }
        rows
    }
}

#[cfg(test)]
mod tests;
