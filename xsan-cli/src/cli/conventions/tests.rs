//! Walks the tree of commands, and checks the conventions for each.

use clap::CommandFactory;

use super::*;
use crate::cli::Args;

const CREATIONS: &str = "create create-pool add clone import attach mkdir";
const DELETIONS: &str = "delete delete-pool remove rm forget detach unexport unmap";
const SETTERS: &str = "set qos resize";
/// These make a new thing or new content in each run.
const ALWAYS_NEW: [&str; 3] = ["token create", "backup create", "volume import"];
/// The verbs that only read, and those of actions. A new verb belongs here, or in `change::CHANGES`.
const OTHERS: &str = "list list-pools info show status stat ls du cat get diff missing locks check verify guest \
    doctor discover health events audit top page completion authority safe-to-stop export export-diff \
    init join tune shell bench secure rotate backup shutdown finish evacuate announce-shutdown approve takeover \
    accept-loss import-diff rollback run revoke sync test promote rejoin forget-paths evict cancel rekey start stop \
    move socket reset";

fn check(command: &Command, path: &str, broken: &mut Vec<String>) {
    let (name, verb) = (command.get_name(), change::verb(path));
    let is_in = |words: &str| words.split(' ').any(|word| word == name);
    let mut require = |holds: bool, rule: &str| broken.extend((!holds).then(|| format!("{path}: {rule}")));
    let knows = |word: &&str| command.find_subcommand(word).is_some();
    require(knows(&"vm") == knows(&"guest"), "vm and guest are one word");
    require(has_option(command, "vm") == has_option(command, "guest"), "--vm is --guest");
    if command.has_subcommands() {
        let shows = SHOW.iter().chain(&["list"]).any(knows);
        require(!shows || SHOW.iter().all(knows), "info, show and status work for each noun");
        for inner in command.get_subcommands() {
            check(inner, format!("{path} {}", inner.get_name()).trim_start(), broken);
        }
        return;
    }
    require(verb.is_some() || is_in(OTHERS), "a change has a row in CHANGES, so that it reports `changed`");
    if is_in(CREATIONS) && !ALWAYS_NEW.contains(&path) {
        require(has_option(command, "if-absent"), "a creation takes --if-absent");
    } else if is_in(DELETIONS) {
        require(has_option(command, "if-present"), "a deletion takes --if-present");
        require(has_option(command, "yes"), "a deletion takes --yes");
    } else if is_in(SETTERS) {
        require(matches!(verb, Some(Verb::Set | Verb::Ensure)), "a setter compares the state");
    }
}

fn broken(root: &Command) -> Vec<String> {
    let mut broken = Vec::new();
    check(root, "", &mut broken);
    broken
}

#[test]
fn every_command_follows_the_conventions() {
    assert_eq!(broken(&Args::command()), [""; 0]);
    for verb in ["create", "delete", "set", "destroy"] {
        let noun = apply(Command::new("new").subcommand(Command::new(verb)));
        assert!(!broken(&Args::command().subcommand(noun)).is_empty(), "{verb} has no row");
    }
}

#[test]
fn the_help_leads_with_a_dozen_commands_that_exist() {
    let mut root = Args::command();
    let help = root.render_long_help().to_string();
    let lines = help.lines().take_while(|line| *line != "Commands:");
    let paths = Vec::from_iter(lines.filter_map(|line| Some(line.strip_prefix("  ")?.split_once("  ")?.0)));
    assert_eq!(paths.len(), 12, "{help}");
    for path in paths {
        path.split(' ').try_fold(&root, |command, word| command.find_subcommand(word)).expect(path);
    }
}
