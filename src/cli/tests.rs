//! Tests the conventions that all commands and their help pages follow.

use std::collections::BTreeSet;

use clap::Command;
use clap::error::ErrorKind;

use crate::{Arguments, HELP_GROUPS, help};

/// Pairs each command (a noun) with the standard subcommands (verbs) that it must have. Commands
/// that read and write stored data, such as `file`, use the verbs `get` and `put`.
const NOUNS: &[(&str, &str)] = &[
    ("alarms", "ls show"),
    ("app", "show rm"),
    ("backups", "ls create"),
    ("bucket", "ls show create set rm"),
    ("certificate", "set rm"),
    ("config", "ls show set rm"),
    ("crashes", "ls show"),
    ("document", "ls get put rm"),
    ("file", "ls show get put rm"),
    ("device", "ls show"),
    ("fleet", "ls show create set rm"),
    ("hub", "show"),
    ("index", "ls show create rm"),
    ("invite", "ls show create rm"),
    ("kv", "ls get put rm"),
    ("members", "ls show rm"),
    ("presence", "ls show put rm"),
    ("queue", "ls show create set rm"),
    ("register", "ls show"),
    ("route", "show put"),
    ("sink", "ls show create set rm"),
    ("site", "show rm"),
    ("source", "ls show create set rm"),
    ("task", "ls show create set rm"),
    ("token", "ls show create rm"),
    ("user", "ls show create set rm"),
];

/// Splits a command line into arguments like a shell. It supports only single quotes and a trailing
/// `>` redirection.
fn split_arguments(line: &str) -> Vec<&str> {
    let command = line.split(" > ").next().unwrap();
    let parts = command.split('\'').enumerate();
    parts
        .flat_map(|(index, part)| {
            if index % 2 == 1 {
                vec![part]
            } else {
                part.split_whitespace().collect()
            }
        })
        .collect()
}

fn parse(line: &str) -> Result<Arguments, clap::Error> {
    Arguments::from_argv(split_arguments(line).into_iter().map(Into::into).collect())
}

fn help_page(command_path: &str) -> String {
    let help_error = parse(&format!("{command_path} --help")).unwrap_err();
    assert_eq!(help_error.kind(), ErrorKind::DisplayHelp, "{help_error}");
    help_error.to_string()
}

/// The path of every visible command, such as `ringfort fleet set`.
fn all_command_paths() -> Vec<String> {
    let mut paths = Vec::new();
    let mut unvisited_commands = vec![("ringfort".to_owned(), Arguments::grouped_command())];
    while let Some((path, command)) = unvisited_commands.pop() {
        let children = command
            .get_subcommands()
            .filter(|child| !child.is_hide_set());
        unvisited_commands
            .extend(children.map(|child| (format!("{path} {}", child.get_name()), child.clone())));
        paths.push(path);
    }
    paths
}

#[track_caller]
fn assert_same_command(left: &str, right: &str) {
    let parse_to_debug_text = |line| {
        format!(
            "{:?}",
            parse(&format!("ringfort {line}")).unwrap_or_else(|error| panic!("{error}"))
        )
    };
    assert_eq!(parse_to_debug_text(left), parse_to_debug_text(right));
}

#[test]
fn each_command_is_in_exactly_one_help_group() {
    let command = Arguments::grouped_command();
    let command_names: BTreeSet<&str> = command.get_subcommands().map(Command::get_name).collect();
    let grouped_names: Vec<&str> = HELP_GROUPS
        .iter()
        .flat_map(|(_, names)| *names)
        .copied()
        .collect();
    assert_eq!(
        grouped_names.iter().copied().collect::<BTreeSet<_>>(),
        command_names
    );
    assert_eq!(grouped_names.len(), command_names.len());
}

#[test]
fn every_help_page_has_valid_examples_of_its_own_command() {
    let mut unused_examples: BTreeSet<&str> = help::examples().collect();

    for path in all_command_paths() {
        let page = help_page(&path);
        let examples = page.split_once("\nExamples:").unwrap().1.trim();
        assert!(
            !examples.is_empty(),
            "examples.txt has no line for `{path}`"
        );

        for example in examples.lines().map(str::trim) {
            let parse_result =
                Arguments::grouped_command().try_get_matches_from(split_arguments(example));
            let mut matches = &parse_result.unwrap_or_else(|error| panic!("{example}: {error}"));
            for name in path.split(' ').skip(1) {
                matches = matches
                    .subcommand_matches(name)
                    .unwrap_or_else(|| panic!("`{example}` is not `{path}`"));
            }
            unused_examples.remove(example);
        }
    }

    assert!(
        unused_examples.is_empty(),
        "no page shows {unused_examples:?}"
    );
}

#[test]
fn every_help_page_lists_general_options_in_their_own_section() {
    for path in all_command_paths() {
        let page = help_page(&path);
        let section = page
            .split_once("\nGeneral options:\n")
            .unwrap()
            .1
            .split_once("\nExamples:")
            .unwrap()
            .0;
        let options: Vec<&str> = section
            .split_whitespace()
            .filter(|word| word.starts_with("--"))
            .collect();
        assert_eq!(
            options,
            [
                "--json",
                "--verbose",
                "--url",
                "--token-file",
                "--ca",
                "--help",
                "--version"
            ],
            "{page}"
        );
    }

    for line in ["ringfort -V", "ringfort fleet set --version"] {
        assert_eq!(parse(line).unwrap_err().kind(), ErrorKind::DisplayVersion);
    }
}

#[test]
fn standard_verbs_are_subcommand_names_rather_than_aliases() {
    let root = Arguments::grouped_command();
    for (noun, verbs) in NOUNS {
        for verb in verbs.split(' ') {
            let subcommand = root.find_subcommand(noun).unwrap().find_subcommand(verb);
            assert_eq!(subcommand.map(Command::get_name), Some(verb), "{noun}");
        }
    }

    for command in root
        .get_subcommands()
        .filter(|command| command.find_subcommand("ls").is_some())
    {
        assert!(
            NOUNS.iter().any(|(noun, _)| *noun == command.get_name()),
            "NOUNS lacks `{command}`"
        );
    }
}

#[test]
fn list_and_remove_are_aliases_of_ls_and_rm() {
    for noun in Arguments::grouped_command().get_subcommands() {
        for (verb, alias) in [("ls", "list"), ("rm", "remove")] {
            let resolve = |name| noun.find_subcommand(name).map(Command::get_name);
            assert_eq!(resolve(alias), resolve(verb).and(Some(verb)), "{noun}");
        }
    }
}

#[test]
fn aliases_parse_like_the_standard_command() {
    assert_same_command(
        "user add ann --no-password",
        "user create ann --no-password",
    );
    assert_same_command("certificate upload cert.pem", "certificate set cert.pem");
    assert_same_command("config unset mail_to", "config rm mail_to");
    assert_same_command("kv get b k", "kv show b k");
    assert_same_command("document get hours", "document show hours");
    assert_same_command("document put hours file", "document set hours file");
    assert_same_command("route put file", "route set file");
    assert_same_command("presence put b id", "presence set b id");
    assert_same_command("update status", "update show");
}

#[test]
fn a_plural_noun_defaults_to_listing_unless_a_verb_follows() {
    assert_same_command("buckets", "bucket ls");
    assert_same_command("invites", "invite ls");
    assert_same_command("nodes", "members");
    assert_same_command("settings", "config ls");
    assert_same_command("routes", "route show");
    assert_same_command("indexes airports", "index ls airports");
    assert_same_command("machines show n2", "members show n2");
    assert_same_command("fleets --json show meters", "fleet --json show meters");
    assert_same_command("files --prefix rm firmware", "file ls --prefix rm firmware");
    assert_same_command(
        "-v --ca=pem --token-file tokens users",
        "-v --ca=pem --token-file tokens user ls",
    );
}

#[test]
fn plurals_of_verbs_and_subcommands_are_rejected() {
    for line in [
        "ringfort runs",
        "ringfort leaves",
        "ringfort fleet tokens meters",
    ] {
        assert_eq!(
            parse(line).unwrap_err().kind(),
            ErrorKind::InvalidSubcommand,
            "{line}"
        );
    }
}

#[test]
fn help_shows_defaults_for_create_but_not_for_set() {
    for noun in ["fleet", "sink", "source", "task"] {
        assert!(
            help_page(&format!("ringfort {noun} create")).contains("[default"),
            "{noun}"
        );
        assert!(
            !help_page(&format!("ringfort {noun} set")).contains("[default"),
            "{noun}"
        );
    }
}
