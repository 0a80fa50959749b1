//! Extends every `--help` page with the options that all commands accept, and with example command
//! lines from `examples.txt`.

use clap::{Arg, ArgAction, Command};

const EXAMPLES: &str = include_str!("examples.txt");
/// The maximum number of examples on one help page. A parent command's page lists the first few
/// examples of its subcommands. The rest appear only on the subcommands' own pages.
const EXAMPLES_PER_PAGE: usize = 4;

pub(crate) fn add_general_options_and_examples(root: Command) -> Command {
    // Replace clap's built-in `--help` and `--version` options, which cannot be listed under a
    // custom heading.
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

/// Adds examples to the help pages of `command` and its subcommands. `prefix` names the parent
/// commands, such as `ringfort kv `. An example belongs to `command` if it begins with `prefix` and
/// the command's name.
fn add_examples(command: Command, prefix: &str, parent_examples: &[&str]) -> Command {
    let full_name = format!("{prefix}{}", command.get_name());
    let child_prefix = format!("{full_name} ");

    let is_for_command = |line: &&str| *line == full_name || line.starts_with(&child_prefix);
    let command_examples: Vec<&str> = parent_examples
        .iter()
        .copied()
        .filter(is_for_command)
        .collect();
    let examples_text: String = command_examples
        .iter()
        .take(EXAMPLES_PER_PAGE)
        .flat_map(|line| ["\n  ", line])
        .collect();

    command
        .after_help(format!("Examples:{examples_text}"))
        .mut_subcommands(|child| add_examples(child, &child_prefix, &command_examples))
}
