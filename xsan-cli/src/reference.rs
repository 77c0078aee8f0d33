//! Reference pages of the commands, made from their `--help` texts.
//!
//! `cargo run -p xsan-cli --example reference` writes `docs/reference`; a test compares the pages.

use std::fmt::Write;

use clap::{Command, CommandFactory};

/// The name and content of every page. `others` are the command lines of the programs of other crates.
pub fn pages(others: [Command; 3]) -> Vec<(String, String)> {
    let programs = [crate::cli::Args::command(), crate::debug::Args::command()].into_iter().chain(others);
    programs.map(|program| (format!("{}.md", program.get_name()), page(program))).collect()
}

fn page(command: Command) -> String {
    let name = command.get_name().to_owned();
    // Global options apply to every subcommand: the page shows them once, at the top.
    let mut command = command.term_width(110).disable_help_subcommand(true);
    // The page must not depend on the environment that it is written in.
    command = command.mut_args(|argument| argument.hide_env_values(true));
    command.build();
    let mut page = format!("# {name}\n\nWritten by `cargo run -p xsan-cli --example reference`.\n");
    describe(&mut command, &name, 0, &mut page);
    page
}

fn describe(command: &mut Command, path: &str, depth: usize, page: &mut String) {
    if command.is_hide_set() || command.get_name() == "help" {
        return;
    }
    if depth > 0 {
        let _ = write!(page, "\n{} {path}\n", "#".repeat(depth + 1));
        *command = std::mem::take(command).mut_args(|argument| {
            let is_global = argument.is_global_set();
            argument.hide(is_global).hide_short_help(is_global).hide_long_help(is_global)
        });
    }
    let help = command.render_long_help().to_string();
    let lines: Vec<&str> = help.lines().map(str::trim_end).collect();
    let _ = write!(page, "\n```text\n{}\n```\n", lines.join("\n").trim_end());
    for inner in command.get_subcommands_mut() {
        let path = format!("{path} {}", inner.get_name());
        describe(inner, &path, depth + 1, page);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_pages_match_the_help_texts() {
        for (name, content) in pages([
            xsan_node::Args::command(),
            xsan_mount::pool::Args::command(),
            xsan_mount::files::Args::command(),
        ]) {
            let path = format!("{}/../docs/reference/{name}", env!("CARGO_MANIFEST_DIR"));
            let written = std::fs::read_to_string(&path).unwrap_or_default();
            assert!(written == content, "{name} is outdated: cargo run -p xsan-cli --example reference");
        }
    }
}
