//! Text layout of the tools: tables, lists of facts, times and latencies.
//!
//! Every cell is escaped, because it may have text from a file, a guest or a server.

use std::fmt::Display;

use comfy_table::{CellAlignment, ContentArrangement, Table};
use time::UtcDateTime;
use xsan_common::config::size::{Amount, Size};
use xsan_common::logging::output::escape;

/// The title of a column. Number columns are aligned to the right.
#[derive(Clone, Copy, Debug)]
pub enum Column<'a> {
    Text(&'a str),
    Number(&'a str),
}
pub use Column::{Number, Text};

/// Returns a table without lines. Two spaces separate the columns, so that `awk` can split them.
pub fn table(columns: &[Column<'_>], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(comfy_table::presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(columns.iter().map(|column| match column {
        Text(title) | Number(title) => *title,
    }));
    for row in rows {
        assert_eq!(row.len(), columns.len());
        // `awk` would skip an empty cell, so the cell shows a dash.
        table.add_row(
            row.into_iter()
                .map(|cell| if cell.is_empty() { "-".to_owned() } else { escape(&cell).into_owned() }),
        );
    }
    for (index, column) in columns.iter().enumerate() {
        let shown = table.column_mut(index).expect("every column has a title");
        shown.set_padding((0, 2));
        if matches!(column, Number(_)) {
            shown.set_cell_alignment(CellAlignment::Right);
        }
    }
    trim_lines(&table.to_string())
}

/// Returns a table whose first row contains the titles.
pub fn grid(rows: &[Vec<String>]) -> String {
    let columns = rows.first().map_or(0, Vec::len);
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default();
    let widths: Vec<_> = (0..columns).map(width).collect();
    let line = |row: &Vec<String>| {
        let cells =
            row.iter().zip(&widths).map(|(cell, width)| format!("{:width$}  ", escape(cell), width = *width));
        format!("{}\n", cells.collect::<String>())
    };
    trim_lines(&rows.iter().map(line).collect::<String>())
}

/// Returns lines of the form `Name     value`.
pub fn facts(facts: &[(&str, String)]) -> String {
    let width = facts.iter().map(|(name, _)| name.len()).max().unwrap_or_default();
    let lines = facts.iter().map(|(name, value)| format!("{name:width$}  {}\n", escape(value)));
    trim_lines(&lines.collect::<String>())
}

fn trim_lines(text: &str) -> String {
    text.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

/// Returns a text such as `1 node` or `2 nodes`.
pub fn count(number: impl Into<u64>, noun: &str) -> String {
    match number.into() {
        1 => format!("1 {noun}"),
        many => format!("{many} {noun}s"),
    }
}

/// Returns `part` as a share of `whole`, for example `43 %`.
pub fn percent(part: u64, whole: u64) -> String {
    if whole == 0 {
        return String::from("-");
    }
    let percent = part as f64 * 100.0 / whole as f64;
    if part > 0 && percent < 1.0 { String::from("< 1 %") } else { format!("{percent:.0} %") }
}

/// Returns a text such as `1 GiB of 8 GiB used (12 %)`.
pub fn space(used: u64, capacity: u64) -> String {
    format!("{} of {} used ({})", Amount(used), Amount(capacity), percent(used, capacity))
}

/// Returns a size, or `?` if a node has not reported its part.
pub fn size_if_known(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "?".to_owned(), |bytes| Size(bytes).to_string())
}

pub fn yes_or_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

pub fn join<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Names the first ten of a list, and counts the others.
pub fn some_of(names: &[String]) -> String {
    let (named, others) = names.split_at(names.len().min(10));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    named.join(", ") + &more
}

/// Formats microseconds with a readable unit, for example `86 µs`, `1.24 ms` or `2.10 s`.
pub fn latency(us: f64) -> String {
    match us {
        us if us < 9.95 => format!("{us:.1} µs"),
        us if us < 999.5 => format!("{us:.0} µs"),
        us if us < 999_500.0 => format!("{:.2} ms", us / 1e3),
        us => format!("{:.2} s", us / 1e6),
    }
}

/// Formats an age in milliseconds, for example `120 ms`, `4.2 s`, `3 min`, `2 h` or `5 days`.
pub fn age(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..60_000 => format!("{:.1} s", ms as f64 / 1e3),
        60_000..7_200_000 => format!("{} min", ms / 60_000),
        7_200_000..172_800_000 => format!("{} h", ms / 3_600_000),
        _ => format!("{} days", ms / 86_400_000),
    }
}

/// Formats an interval exactly, for example `90 s`, `150 min`, `24 h` or `7 days`.
pub fn interval(ms: u64) -> String {
    let units = [(86_400_000, "days"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    match units.into_iter().find(|(unit, _)| ms > *unit && ms.is_multiple_of(*unit)) {
        Some((unit, name)) => format!("{} {name}", ms / unit),
        None => format!("{ms} ms"),
    }
}

/// Formats milliseconds since 1970, for example `2026-11-21 04:30:00 UTC`.
pub fn time(unix_ms: u64) -> String {
    // The calendar repeats every 400 years. `time` ends with the year 9999, but a file may have any time.
    const CYCLE_SECONDS: u64 = 146_097 * 86_400;
    let (cycles, seconds) = (unix_ms / 1000 / CYCLE_SECONDS, unix_ms / 1000 % CYCLE_SECONDS);
    let time = UtcDateTime::from_unix_timestamp(seconds.cast_signed()).expect("it is before the year 2370");
    let (year, month, day) =
        (i64::from(time.year()) + 400 * cycles.cast_signed(), u8::from(time.month()), time.day());
    let (hour, minute, second) = time.as_hms();
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
}

/// Formats the same for the name of a file, for example `20261121-043000`.
pub fn compact_time(unix_ms: u64) -> String {
    time(unix_ms).trim_end_matches(" UTC").replace(['-', ':'], "").replace(' ', "-")
}

/// The time of this host's clock.
pub fn now_unix_ms() -> u64 {
    std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_aligned_and_mark_empty_cells() {
        let rows = [vec!["a".into(), "9".into()], vec![String::new(), "1000".into()]];
        assert_eq!(table(&[Text("NAME"), Number("SIZE")], rows), "NAME  SIZE\na        9\n-     1000\n");
    }

    #[test]
    fn a_long_list_of_names_is_cut() {
        let list = |count| some_of(&Vec::from_iter((0..count).map(|number: u32| number.to_string())));
        assert_eq!(list(10), "0, 1, 2, 3, 4, 5, 6, 7, 8, 9");
        assert_eq!(list(1000), list(10) + " and 990 more");
    }

    #[test]
    fn foreign_text_stays_in_its_cell() {
        let (foreign, shown) = (String::from("a\n\x1b[2J"), r"a\n\u001b[2J");
        assert_eq!(table(&[Text("VM")], [vec![foreign.clone()]]), format!("VM\n{shown}\n"));
        assert_eq!(grid(&[vec![foreign.clone()]]), format!("{shown}\n"));
        assert_eq!(facts(&[("VM", foreign)]), format!("VM  {shown}\n"));
    }

    #[test]
    fn facts_align() {
        assert_eq!(
            facts(&[("Node", "a".into()), ("State of it", "b".into())]),
            "Node         a\nState of it  b\n"
        );
    }

    #[test]
    fn numbers_are_short() {
        assert_eq!(
            [latency(0.0), latency(86.4), latency(1240.0), latency(2.1e6)],
            ["0.0 µs", "86 µs", "1.24 ms", "2.10 s"]
        );
        assert_eq!([age(120), age(4_210), age(190_000), age(8_000_000)], ["120 ms", "4.2 s", "3 min", "2 h"]);
        assert_eq!(
            [percent(0, 10), percent(1, 1000), percent(1, 3), percent(1, 0)],
            ["0 %", "< 1 %", "33 %", "-"]
        );
        assert_eq!([count(1u32, "node"), count(3u32, "node")], ["1 node", "3 nodes"]);
    }

    #[test]
    fn intervals_are_exact() {
        let shown = [90, 150 * 60, 60 * 3600, 86_400, 7 * 86_400, 600, 60].map(|s| interval(s * 1000));
        assert_eq!(shown, ["90 s", "150 min", "60 h", "24 h", "7 days", "10 min", "60 s"]);
        assert_eq!(interval(1_500), "1500 ms");
    }

    #[test]
    fn times_are_converted_to_dates() {
        assert_eq!(time(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(time(951_827_696_000), "2000-02-29 12:34:56 UTC");
        assert_eq!(time(1_795_235_400_999), "2026-11-21 04:30:00 UTC");
        assert_eq!(time(253_402_300_800_000), "10000-01-01 00:00:00 UTC");
    }
}
