//! Rewrites the command line so that a command's name may also be typed in the plural.
//! `ringfort buckets` means `ringfort bucket ls`, and `ringfort buckets show NAME` means
//! `ringfort bucket show NAME`. In this module, a noun is a command such as `bucket`, and a verb is
//! its subcommand, such as `ls`.
//!
//! The plural cannot be a clap alias, because it may need a different default verb. For example,
//! `invite` without a verb creates an invite, whereas `invites` must list the invites.

use std::ffi::OsString;

use clap::Command;

/// Replaces a plural noun with its singular, and adds a default verb if there is none. Also
/// rewrites `app server VERB` to `app servers VERB`. Returns any other command line unchanged.
pub(crate) fn rewrite_arguments(root: &Command, mut argv: Vec<OsString>) -> Vec<OsString> {
    if let Some((index, replacement)) = resolve_plural(root, &argv) {
        argv.splice(
            index..=index,
            replacement
                .into_iter()
                .map(|command| command.get_name().into()),
        );
    }
    if let Some(index) = find_singular_server(root, &argv) {
        argv.splice(index..=index, ["servers".into()]);
    }
    argv
}

/// Returns the index of `server` if the command line is `app server VERB`, where `VERB` is a verb
/// of `app servers`, such as `ls`.
///
/// `app server NAME URL` and `app server NAME --remove` are a separate command. They yield `None`,
/// even if `NAME` is spelled like a verb.
fn find_singular_server(root: &Command, argv: &[OsString]) -> Option<usize> {
    let (index, _) = next_operand(root, argv, 1).filter(|(_, noun)| *noun == "app")?;
    let (index, _) = next_operand(root, argv, index + 1).filter(|(_, noun)| *noun == "server")?;
    let (verb_index, verb) = next_operand(root, argv, index + 1)?;
    root.find_subcommand("app")?
        .find_subcommand("servers")?
        .find_subcommand(verb)?;

    let next_argument = next_operand(root, argv, verb_index + 1).map(|(_, argument)| argument);
    next_argument
        .is_none_or(|text| !text.contains("://") && (!text.starts_with('-') || text == "--help"))
        .then_some(index)
}

/// If the command is a plural, returns its index in `argv` and the commands that replace it.
fn resolve_plural<'a>(root: &'a Command, argv: &[OsString]) -> Option<(usize, Vec<&'a Command>)> {
    let (index, argument) = next_operand(root, argv, 1)?;
    if root.find_subcommand(argument).is_some() {
        return None;
    }

    let noun = ["s", "es"]
        .into_iter()
        .find_map(|plural_suffix| root.find_subcommand(argument.strip_suffix(plural_suffix)?))?;
    let default_verb = noun
        .find_subcommand("ls")
        .or_else(|| noun.find_subcommand("show"))?;

    match next_operand(root, argv, index + 1) {
        Some((_, verb)) if noun.find_subcommand(verb).is_some() => Some((index, vec![noun])),
        _ => Some((index, vec![noun, default_verb])),
    }
}

/// Returns the first argument at or after `index` that is neither a global option (such as
/// `--json`) nor the value of one. Also returns that argument's index.
fn next_operand<'a>(
    root: &Command,
    argv: &'a [OsString],
    mut index: usize,
) -> Option<(usize, &'a str)> {
    loop {
        let argument = argv.get(index)?.to_str()?;
        let option_name = argument
            .split_once('=')
            .map_or(argument, |(option_name, _)| option_name);
        let option = root.get_arguments().find(|option| {
            option
                .get_long()
                .is_some_and(|long| option_name == format!("--{long}"))
                || option
                    .get_short()
                    .is_some_and(|short| option_name == format!("-{short}"))
        });

        match option {
            Some(option) if option.get_action().takes_values() && option_name == argument => {
                index += 2
            }
            Some(_) => index += 1,
            None => return Some((index, argument)),
        }
    }
}
