//! The spellings and options that all nouns share. They are added to the tree of commands, so no noun can forget one.

use clap::{Arg, ArgAction, Command};

use super::change::{self, Verb};

/// The layout of `xsan-cli --help`.
pub const HELP: &str = "\
{about-with-newline}
{usage-heading} {usage}

To set up a cluster:
  init                 Found a cluster on this host
  join                 Add this host to a cluster
  cluster status       Show the nodes, the free space and the repairs

To store data:
  volume create        Create a virtual disk
  volume list          List the virtual disks
  libvirt create-pool  Let libvirt keep its disks in the cluster
  bucket create        Create a bucket for clients of S3
  fs create            Create a file system that many hosts can mount

To keep it safe:
  snapshot create      Keep the present content of a volume
  backup schedule      Let the cluster make backups
  health               List the problems, with their remedies
  page                 Print the links to the web page

{all-args}{after-help}";

/// The words that show one thing. For a noun with none of them, they stand for its list.
const SHOW: [&str; 3] = ["info", "show", "status"];
/// Commands and options with a second spelling.
const ALIASES: [(&str, &str); 7] = [
    ("vm", "guest"),
    ("guest", "vm"),
    ("guests", "vm"),
    ("guests", "vms"),
    ("create-pool", "create"),
    ("list-pools", "list"),
    ("delete-pool", "delete"),
];

/// Completes a command of the first level, and all commands below it.
pub fn apply(command: Command) -> Command {
    complete(command, "")
}

fn aliases(name: &str) -> Vec<&'static str> {
    ALIASES.iter().filter(|(own, _)| *own == name).map(|(_, alias)| *alias).collect()
}

fn complete(command: Command, parent: &str) -> Command {
    let name = command.get_name().to_owned();
    let path = format!("{parent} {name}").trim_start().to_owned();
    let command = command.aliases(aliases(&name)).mut_args(|argument| {
        let aliases = aliases(argument.get_long().unwrap_or_default());
        argument.aliases(aliases)
    });
    if !command.has_subcommands() {
        return with_options(command, change::verb(&path));
    }
    let mut candidates = SHOW.into_iter().chain(["stat", "check", "list", "list-pools"]);
    let shows = candidates.find(|word| command.find_subcommand(word).is_some());
    command.mut_subcommands(|inner| {
        let is_it = Some(inner.get_name()) == shows;
        complete(inner.aliases(SHOW.into_iter().filter(|word| is_it && Some(*word) != shows)), &path)
    })
}

fn with_options(command: Command, verb: Option<Verb>) -> Command {
    let switch = |id, long| Arg::new(id).long(long).action(ArgAction::SetTrue);
    let options = match verb {
        Some(Verb::Create | Verb::Ensure) => vec![
            switch("if_absent", "if-absent")
                .help("Succeed without a change if it exists already. Fail if it differs from these options")
                .conflicts_with_all(has_option(&command, "replace").then_some("replace")),
        ],
        Some(Verb::Delete | Verb::Release) => vec![
            switch("if_present", "if-present").help("Succeed without a change if it does not exist"),
            // A deletion that asks no question accepts it too.
            switch("yes", "yes").short('y').hide(true),
        ],
        _ => Vec::new(),
    };
    options.into_iter().fold(command, |command, option| {
        if has_option(&command, option.get_long().unwrap_or_default()) {
            command
        } else {
            command.arg(option)
        }
    })
}

fn has_option(command: &Command, long: &str) -> bool {
    let is_it =
        |one: &Arg| one.get_long() == Some(long) || one.get_all_aliases().unwrap_or_default().contains(&long);
    command.get_arguments().any(is_it)
}

#[cfg(test)]
mod tests;
