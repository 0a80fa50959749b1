//! Rules that hold for the whole tree of commands.

use std::collections::BTreeSet;

use clap::Command;
use clap::error::ErrorKind;

use crate::{Arguments, GROUPS, help};

/// The regular verbs of each noun. Stored contents are read with `get` and written with `put`.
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

/// Splits a line as a shell does, if it has only single quotes and a redirection at its end.
fn argv(line: &str) -> Vec<&str> {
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
    Arguments::from_argv(argv(line).into_iter().map(Into::into).collect())
}

fn help_page(path: &str) -> String {
    let page = parse(&format!("{path} --help")).unwrap_err();
    assert_eq!(page.kind(), ErrorKind::DisplayHelp, "{page}");
    page.to_string()
}

/// The path of every visible command, such as `ringfort fleet set`.
fn all_commands() -> Vec<String> {
    let mut all = Vec::new();
    let mut pending = vec![("ringfort".to_owned(), Arguments::grouped())];
    while let Some((path, command)) = pending.pop() {
        let children = command
            .get_subcommands()
            .filter(|child| !child.is_hide_set());
        pending
            .extend(children.map(|child| (format!("{path} {}", child.get_name()), child.clone())));
        all.push(path);
    }
    all
}

#[track_caller]
fn assert_same(left: &str, right: &str) {
    let parsed = |line| {
        format!(
            "{:?}",
            parse(&format!("ringfort {line}")).unwrap_or_else(|error| panic!("{error}"))
        )
    };
    assert_eq!(parsed(left), parsed(right));
}

#[test]
fn each_command_is_in_one_group() {
    let command = Arguments::grouped();
    let commands: BTreeSet<&str> = command.get_subcommands().map(Command::get_name).collect();
    let grouped: Vec<&str> = GROUPS
        .iter()
        .flat_map(|(_, names)| *names)
        .copied()
        .collect();
    assert_eq!(grouped.iter().copied().collect::<BTreeSet<_>>(), commands);
    assert_eq!(grouped.len(), commands.len());
}

#[test]
fn every_page_has_examples_that_parse_as_its_command() {
    let mut unshown: BTreeSet<&str> = help::examples().collect();

    for path in all_commands() {
        let page = help_page(&path);
        let examples = page.split_once("\nExamples:").unwrap().1.trim();
        assert!(
            !examples.is_empty(),
            "examples.txt has no line for `{path}`"
        );

        for example in examples.lines().map(str::trim) {
            let parsed = Arguments::grouped().try_get_matches_from(argv(example));
            let mut matches = &parsed.unwrap_or_else(|error| panic!("{example}: {error}"));
            for name in path.split(' ').skip(1) {
                matches = matches
                    .subcommand_matches(name)
                    .unwrap_or_else(|| panic!("`{example}` is not `{path}`"));
            }
            unshown.remove(example);
        }
    }

    assert!(unshown.is_empty(), "no page shows {unshown:?}");
}

#[test]
fn every_page_lists_the_general_options_apart() {
    for path in all_commands() {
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
fn each_noun_has_its_verbs_as_primary_names() {
    let root = Arguments::grouped();
    for (noun, verbs) in NOUNS {
        for verb in verbs.split(' ') {
            let found = root.find_subcommand(noun).unwrap().find_subcommand(verb);
            assert_eq!(found.map(Command::get_name), Some(verb), "{noun}");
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
    for noun in Arguments::grouped().get_subcommands() {
        for (verb, alias) in [("ls", "list"), ("rm", "remove")] {
            let resolve = |name| noun.find_subcommand(name).map(Command::get_name);
            assert_eq!(resolve(alias), resolve(verb).and(Some(verb)), "{noun}");
        }
    }
}

#[test]
fn old_and_regular_spellings_are_the_same_command() {
    assert_same(
        "user add ann --no-password",
        "user create ann --no-password",
    );
    assert_same("certificate upload cert.pem", "certificate set cert.pem");
    assert_same("config unset mail_to", "config rm mail_to");
    assert_same("kv get b k", "kv show b k");
    assert_same("document get hours", "document show hours");
    assert_same("document put hours file", "document set hours file");
    assert_same("route put file", "route set file");
    assert_same("presence put b id", "presence set b id");
    assert_same("update status", "update show");
}

#[test]
fn a_plural_lists_unless_a_verb_follows() {
    assert_same("buckets", "bucket ls");
    assert_same("invites", "invite ls");
    assert_same("nodes", "members");
    assert_same("settings", "config ls");
    assert_same("routes", "route show");
    assert_same("indexes airports", "index ls airports");
    assert_same("machines show n2", "members show n2");
    assert_same("fleets --json show meters", "fleet --json show meters");
    assert_same("files --prefix rm firmware", "file ls --prefix rm firmware");
    assert_same(
        "-v --ca=pem --token-file tokens users",
        "-v --ca=pem --token-file tokens user ls",
    );
}

#[test]
fn only_nouns_have_a_plural() {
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
fn set_does_not_show_the_defaults_of_create() {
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
