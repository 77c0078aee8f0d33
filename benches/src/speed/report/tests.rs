//! Tests of the report's tables.

use super::*;

fn measured(results: &[(System, &'static str, f64)]) -> Measured {
    let mut measured = Measured::new();
    for (system, case, value) in results.iter().copied() {
        measured.entry(system).or_default().add(case, Metric::Result, value);
    }
    measured
}

fn assert_has_lines(text: &str, lines: &[&str]) {
    for line in lines {
        assert!(text.lines().any(|found| found == *line), "{line}\nis not in\n{text}");
    }
}

#[test]
fn the_report_compares_systems_and_reports_missed_floors() {
    let arguments = Arguments::of("--repeats 1 --programs earlier --against 84ba24b");
    let mut measured = measured(&[
        (Raw, "write-1", 15.0),
        (RawFlushed, "write-1", 30.0),
        (Xsan, "write-1", 300.0),
        (Other, "write-1", 600.0),
        (Xsan, "write-32", 12_000.0),
        (Raw, "read-32", 100_000.0),
        (Xsan, "read-32", 24_999.0),
    ]);
    let xsan = measured.get_mut(&Xsan).unwrap();
    xsan.add("write-1", Metric::Cpu, 1270.4);
    xsan.add("idle", Metric::DataProcess, 0.004);
    xsan.add_sustained("sustained", vec![9000.0, 3000.0]);
    let text = write(&arguments, &measured, &[("kernel", "6.18".to_owned())], Some(Path::new("a/b.svg")));
    let lines = [
        "Written by `benches/run --seconds 1.5 --long-seconds 10 --repeats 1 --against 84ba24b`; not edited by hand.",
        "| work | raw fio | raw fio, flushed | XSAN | 84ba24b | XSAN ÷ raw fio | XSAN ÷ 84ba24b |",
        "| 4 KiB random write, depth 1, p50 | 15 µs | 30 µs | 300 µs | 600 µs | 10.00 | 0.50 |",
        "| 4 KiB random read, depth 32 | 100,000/s | – | 24,999/s | – | 0.25 | – |",
        "| its slowest second, of the mean | – | – | 50 % | – |  |  |",
        "![Writes in each second](b.svg)",
        "| 4 KiB random write, depth 1 | 1,270 µs |",
        "| data | 0.40 % |",
        "| depth-1 write latency ≤ 12 × raw | 10.0 × | yes |",
        "| random write, depth 32 ≥ 12,000/s | 12,000/s | yes |",
        "| random read, depth 32 ≥ 25,000/s | 24,999/s | **no** |",
        "- kernel: 6.18",
    ];
    assert_has_lines(&text, &lines);
    assert_eq!(missed_floors(&arguments, &measured), ["random read, depth 32 ≥ 25,000/s: 24,999/s"]);
    assert!(draw(&arguments, &measured).unwrap().contains(">XSAN</text>"));
}

#[test]
fn other_setups_have_tables_of_their_own() {
    let measured = measured(&[
        (Xsan, "three-read-32", 200.0),
        (XsanHome, "three-read-32", 300.0),
        (Xsan, "read-1", 100.0),
        (Xsan, "vhost-read-1", 50.0),
    ]);
    let lines = [
        "| work | XSAN | XSAN, home | XSAN, home ÷ XSAN |",
        "| 4 KiB random read, 3 × depth 32 | 200/s¹ | 300/s¹ | 1.50 |",
        "| XSAN: 4 KiB random read, depth 1, p50 | 100 µs¹ | 50 µs¹ | 0.50 |",
    ];
    assert_has_lines(&write(&Arguments::of(""), &measured, &[], None), &lines);
}

#[test]
fn a_report_of_some_cases_has_no_empty_tables() {
    let arguments = Arguments::of("--cases write-64k --repeats 1");
    let measured = measured(&[(Xsan, "write-64k", 800.0)]);
    let text = write(&arguments, &measured, &[], None);
    assert_has_lines(&text, &["| 64 KiB random write, depth 16 | 800/s |"]);
    let headings: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    assert_eq!(headings, ["Systems and their guarantees", "One client", "The machine"]);
    assert!(draw(&arguments, &measured).is_none());
}

#[test]
fn the_summary_has_each_figure_once_and_no_goal() {
    let measured = measured(&[
        (XsanUsual, "read-1", 101.0),
        (Vitastor, "read-1", 202.0),
        (Xsan, "read-1", 103.0),
        (XsanUsual, "sustained", 104.0),
    ]);
    let text = summary::write(&Arguments::of("--repeats 1"), &measured, None);
    let lines = [
        "| 4 KiB random read, depth 1, p50 | 101 µs | 202 µs | 2.00 |",
        "| 4 KiB random read, depth 1, p50 | 103 µs |",
        "| 4 KiB random write, depth 32, sustained | 104/s |",
    ];
    assert_has_lines(&text, &lines);
    assert_eq!(text.matches("101").count(), 1, "{text}");
    assert!(!text.contains('≥'), "{text}");
}
