//! Checks that the program accepts the command lines of its help and of the manual, and that the help is complete.

use std::collections::BTreeSet;
use std::fs;

use clap::{CommandFactory, Parser};

use crate::Measurement;
use crate::shared::repository;

const SCRIPT: &str = include_str!("../run");
const USAGE: &str = include_str!("../usage.txt");
const PAGES: [&str; 3] = ["docs/performance.md", "docs/measuring.md", "docs/testing/README.md"];
/// The script builds a commit, and gives its programs to `xsan-bench`.
const COMMITS: [(&str, &str); 5] = [
    ("volumes --null", "volumes"),
    ("pair COMMIT", "pair --old DIR --new DIR"),
    ("pair HEAD", "pair --old DIR --new DIR"),
    ("files COMMIT", "files --old DIR"),
    ("--against COMMIT", "--programs DIR"),
];

pub fn parse(arguments: &str) -> Result<Measurement, clap::Error> {
    Measurement::try_parse_from(std::iter::once("xsan-bench").chain(arguments.split_whitespace()))
}

/// The text that `benches/run SUBCOMMAND --help` prints.
pub fn usage_of(subcommand: &str) -> &'static str {
    let (_, rest) = USAGE.split_once(&format!("[{subcommand}]\n")).expect("each subcommand has a section");
    rest.split_once("\n[").map_or(rest, |(section, _)| section)
}

/// The arguments of `xsan-bench` for each call of the script in a text. A backquote or two spaces end a call.
fn calls(text: &str) -> impl Iterator<Item = String> {
    let rests = text.lines().flat_map(|line| line.split("benches/run").skip(1));
    let calls = rests.filter_map(|rest| rest.split('`').next()?.split("  ").next()).map(str::trim);
    calls.filter(|call| !call.contains("SUBCOMMAND") && !call.contains("--help")).map(|call| {
        let default = if call.is_empty() || call.starts_with('-') { "speed " } else { "" };
        COMMITS.iter().fold(format!("{default}{call}"), |call, (from, to)| call.replace(from, to))
    })
}

#[test]
fn every_subcommand_parses_its_documented_command_lines() {
    let pages = PAGES.map(|page| fs::read_to_string(repository().join(page)).unwrap());
    let command = Measurement::command();
    let all =
        BTreeSet::from_iter(command.get_subcommands().map(|subcommand| subcommand.get_name().to_owned()));
    for text in pages.iter().map(String::as_str).chain([USAGE]) {
        let mut called = BTreeSet::new();
        for call in calls(text) {
            if let Err(error) = parse(&call) {
                panic!("{call}: {error}");
            }
            called.extend(call.split(' ').next().map(str::to_owned));
        }
        assert_eq!(called, all, "{}", text.lines().next().unwrap());
    }
}

#[test]
fn the_help_names_every_subcommand_option_default_and_case() {
    Measurement::command().debug_assert();
    for subcommand in Measurement::command().get_subcommands() {
        let (name, usage) = (subcommand.get_name(), usage_of(subcommand.get_name()));
        assert!(SCRIPT.contains(&format!("\n#   {name} ")), "the script does not list {name}");
        for option in subcommand.get_arguments().filter(|option| !option.is_hide_set()) {
            let mut shown = format!("--{}", option.get_long().unwrap());
            shown.extend(option.get_default_values().iter().map(|value| format!(" {}", value.display())));
            assert!(usage.contains(&shown), "the help of {name} lacks {shown}");
            if option.get_id() == "cases" {
                for case in option.get_possible_values() {
                    let line = format!("\n    {} ", case.get_name());
                    assert!(usage.contains(&line), "the help of {name} lacks the case {}", case.get_name());
                }
            }
        }
    }
}
