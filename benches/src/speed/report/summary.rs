//! The tables of a run that the manual shows: the figures by which an operator chooses, each of them once.

use crate::shared::table::{self, Rows};
use crate::speed::cases::Case;
use crate::speed::report::{Report, microseconds, picture};
use crate::speed::results::Metric;
use crate::speed::{Arguments, Measured, method};

const ONE_CLIENT: [&str; 10] = [
    "write-1",
    "fsync",
    "write-32",
    "sustained",
    "mixed",
    "write-64k",
    "write-1m",
    "read-1",
    "read-32",
    "read-1m",
];
const OTHER_SETUPS: [&str; 8] = [
    "three-write-1",
    "three-write-32",
    "three-read-32",
    "five-read-32",
    "vhost-write-1",
    "vhost-write-32",
    "vhost-read-1",
    "vhost-read-32",
];
const COSTS: &str = "The costs of one operation on all nodes together. \
    XSAN's CPU time includes its gateway.\nVitastor's leaves out its client library, which does the work of a gateway.";

/// `plot` is the name of the drawing, beside the page.
pub fn write(arguments: &Arguments, measured: &Measured, plot: Option<&str>) -> String {
    let report = Report { arguments, measured };
    let mut text = String::new();
    if arguments.repeats > 1 {
        text += &format!("\n{}\n", method::medians(arguments.repeats));
    }
    table::add(&mut text, "One client:", &report.results_of(&ONE_CLIENT.map(Case::named), &[]));
    text.extend(plot.map(picture));
    let caption =
        "Three clients with a node and a volume each, five nodes, and vhost-user-blk in place of NBD:";
    table::add(&mut text, caption, &report.results_of(&OTHER_SETUPS.map(Case::named), &[]));
    table::add(&mut text, COSTS, &costs(&report));
    text
}

fn costs(report: &Report<'_>) -> Rows {
    let row = |cost: &str, name, metric, format: fn(f64) -> String| {
        let case = Case::named(name);
        report.row(&format!("{cost}, {}", case.title), &case, metric, format)
    };
    let cpu = |name| row("CPU time", name, Metric::Cpu, microseconds);
    let bytes =
        row("device bytes for each byte", "sustained", Metric::DeviceBytes, |value| format!("{value:.1}"));
    vec![report.heads("cost"), cpu("read-32"), cpu("write-32"), cpu("write-1m"), cpu("sustained"), bytes]
}
