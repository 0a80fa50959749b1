//! Adds the general options and the examples to every help page.

use clap::{Arg, ArgAction, Command};

const EXAMPLES: &str = include_str!("examples.txt");
/// Limits the examples on the page of a command group. Its subcommands' pages have the rest.
const EXAMPLES_PER_PAGE: usize = 4;

pub(crate) fn complete(root: Command) -> Command {
    // The built-in flags cannot have a heading.
    let help = Arg::new("print_help")
        .short('h')
        .long("help")
        .action(ArgAction::Help)
        .help("Print help");
    let version = Arg::new("print_version")
        .short('V')
        .long("version")
        .action(ArgAction::Version)
        .help("Print version");
    let root = root
        .disable_help_flag(true)
        .disable_version_flag(true)
        .args([help.global(true), version.global(true)]);
    let root = root.mut_args(|option| option.help_heading("General options"));

    add_examples(root, "", &examples().collect::<Vec<_>>())
}

pub(crate) fn examples() -> impl Iterator<Item = &'static str> {
    EXAMPLES
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Gives `command` those examples of its parent that begin with `prefix` and its name.
fn add_examples(command: Command, prefix: &str, parent_examples: &[&str]) -> Command {
    let path = format!("{prefix}{}", command.get_name());
    let prefix = format!("{path} ");

    let is_own = |line: &&str| *line == path || line.starts_with(&prefix);
    let own: Vec<&str> = parent_examples.iter().copied().filter(is_own).collect();
    let shown: String = own
        .iter()
        .take(EXAMPLES_PER_PAGE)
        .flat_map(|line| ["\n  ", line])
        .collect();

    command
        .after_help(format!("Examples:{shown}"))
        .mut_subcommands(|child| add_examples(child, &prefix, &own))
}
