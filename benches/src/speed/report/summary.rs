//! The tables of a run that the manual shows: the figures by which an operator chooses, each of them once.

use crate::shared::table;
use crate::speed::cases::Case;
use crate::speed::report::{Report, picture};
use crate::speed::systems::System;
use crate::speed::{Arguments, Measured, goals, method};

const GOALS: &str =
    "A factor above 1 favours XSAN. CPU time is that of one operation, in the client and on all nodes.";
const OTHER_CASES: [&str; 5] =
    ["sustained", "three-write-1", "three-write-32", "three-read-32", "five-read-32"];
const OTHERS: &str = "A longer run; three clients with a node and a volume each; five nodes:";
const REFERENCE_CASES: [&str; 7] =
    ["read-1", "read-32", "read-1m", "write-1", "fsync", "write-32", "write-1m"];

/// `plot` is the name of the drawing, beside the page.
pub fn write(arguments: &Arguments, measured: &Measured, plot: Option<&str>) -> String {
    let report = Report { arguments, measured };
    let mut text = String::new();
    if arguments.repeats > 1 {
        text += &format!("\n{}\n", method::medians(arguments.repeats));
    }
    table::add(&mut text, GOALS, &goals::table(measured, false));
    table::add(&mut text, OTHERS, &report.results_of(&OTHER_CASES.map(Case::named), &[]));
    text.extend(plot.map(picture));
    let others = measured.iter().filter(|(system, _)| !is_in_goals(**system));
    let others = Measured::from_iter(others.map(|(system, results)| (*system, results.clone())));
    let rows = Report { arguments, measured: &others }.results_of(&REFERENCE_CASES.map(Case::named), &[]);
    table::add(&mut text, "The disk itself, NBD, and disks without a volatile cache:", &rows);
    text
}

fn is_in_goals(system: System) -> bool {
    goals::GOALS.iter().flat_map(goals::Goal::sides).any(|(side, _)| side == system)
}
