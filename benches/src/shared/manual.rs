//! Writes results to files: the whole report of a run, and its summary in docs/performance.md.
//!
//! A subcommand owns the lines of that page between its two marks. People write all other lines.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::shared::repository;

const END: &str = "<!-- end of the written part -->\n";

pub fn page() -> PathBuf {
    repository().join("docs/performance.md")
}

/// The file that the user has chosen for a report, or else `name` in `target`.
pub fn report_path(chosen: Option<&Path>, name: &str) -> PathBuf {
    chosen.map_or_else(|| repository().join("target").join(name), Path::to_owned)
}

/// Prints the report first, so that a wrong path does not lose the results.
pub fn write_report(path: &Path, report: &str) -> Result<()> {
    print!("\n{report}");
    write(path, report)
}

/// Replaces the part of a subcommand with `tables`, below the command and the machine of the run.
pub fn update(subcommand: &str, command: &str, machine: &[(&str, String)], tables: &str) -> Result<()> {
    let machine = Vec::from_iter(machine.iter().map(|(name, value)| format!("{name}: {value}"))).join("; ");
    let version = env!("CARGO_PKG_VERSION");
    let part = format!("Measured with `{command}`.\nXSAN: {version}; {machine}.\n{tables}");
    write(&page(), &replace(&fs::read_to_string(page())?, subcommand, &part)?)
}

fn replace(page: &str, subcommand: &str, part: &str) -> Result<String> {
    let begin = format!("<!-- written by `benches/run {subcommand}` -->\n");
    let missing = |mark: &str| format!("docs/performance.md lacks the line {}", mark.trim_end());
    let (before, rest) = page.split_once(&begin).with_context(|| missing(&begin))?;
    let (_, after) = rest.split_once(END).with_context(|| missing(END))?;
    Ok(format!("{before}{begin}\n{part}\n{END}{after}"))
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("writing {}", path.display()))?;
    println!("\nwritten to {}", path.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_replaces_only_its_own_part_of_the_manual() {
        let old = fs::read_to_string(page()).unwrap();
        let headings = |page: &str| page.lines().filter(|line| line.starts_with('#')).count();
        let new = replace(&replace(&old, "speed", "FIRST\n").unwrap(), "speed", "SECOND\n").unwrap();
        assert_eq!(["FIRST", "SECOND"].map(|part| new.matches(part).count()), [0, 1]);
        assert_eq!(headings(&new), headings(&old));
        assert!(replace(&old, "pair", "").is_err());
    }
}
