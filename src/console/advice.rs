//! Rewrites a message for a reader who has only a browser: a flag becomes the field of the form,
//! and a command gets the page that does the same. The command stays beside it, because it names
//! the action on that page.

use crate::form::{self, stale};
use crate::show;
use ringfort_http::problem::{METHOD_FAILED, Problem};

/// Each flag with the name and the label of its field.
const FIELDS: [(&str, &str, &str); 19] = [
    ("--key FILE", "key", "Private key"),
    ("--key", "key", "Column with the keys"),
    ("--encoding", "encoding", "Character encoding"),
    ("--separator", "separator", "Separator"),
    ("--sheet", "sheet", "Sheet of a workbook"),
    ("--skip-lines", "skip_lines", "Lines above the header"),
    (
        "--no-header",
        "no_header",
        "Columns of a file without a header",
    ),
    ("--skip-footer", "skip_footer", "Rows of the footer"),
    ("--bucket", "bucket", "Only this bucket"),
    ("--as", "as", "Its name here"),
    ("--replace", "replace", "Replace that bucket"),
    ("--hold-app", "hold_app", "Hold the app"),
    ("--without", "without", "Buckets to leave out"),
    ("--without-app", "without_app", "Leave the app out"),
    ("--merge", "merge", "Merge buckets"),
    ("--accept-loss", "accept_loss", "Accept the loss"),
    (
        "--accept-overwrite",
        "accept_overwrite",
        "The restored objects may overwrite",
    ),
    ("--gone-for-good", "gone", "It never comes back"),
    ("--decimal-comma", "type", "Compare as"),
];

/// The prefixes of commands, with the page that does the same. The first match counts.
const PAGES: [(&[&str], &str); 19] = [
    (&["app logs"], "App › Log"),
    (
        &[
            "app server",
            "app secrets",
            "app start",
            "app status",
            "app rollback",
            "app remove",
        ],
        "App",
    ),
    (&["config set web_port"], "Settings › Connections"),
    (&["config test hub"], "Settings › Vendor"),
    (&["config test mail"], "Settings › Mail"),
    (&["config test oidc"], "Settings › Single sign-on"),
    (&["config reload"], "Settings › Configuration"),
    (
        &[
            "backups",
            "restore",
            "promote",
            "config test s3",
            "config unset backup_key",
        ],
        "Settings › Backups",
    ),
    (&["update"], "Settings › Updates"),
    (&["ca"], "Settings › Certificates"),
    (&["user link"], "Settings › Users"),
    (&["bucket", "index", "file", "kv", "register"], "Data"),
    (&["source"], "Data › Sources"),
    (&["sink"], "Data › Sinks"),
    (&["queue create", "queue dead"], "App › Queues"),
    (&["task"], "App › Tasks"),
    (
        &["members", "invite", "leave", "remove", "replace"],
        "Machines",
    ),
    (&["ring", "plan"], "Machines › Ring"),
    (&["site"], "Machines › Second site"),
];

/// The word before a command or flag, and what it becomes before a page or field.
const VERBS: [(&str, &str); 6] = [
    ("run ", "use "),
    ("Run ", "Use "),
    ("runs ", "uses "),
    ("add ", "tick "),
    ("give ", "use "),
    ("until ", "until you use "),
];

/// Rewrites a problem's detail as a sentence for the console.
pub fn of_problem(problem: &Problem) -> String {
    // These problems quote what users or their code have written, and contain no advice.
    let is_quotation = [stale::CONFLICT, form::TAKEN, METHOD_FAILED].contains(&problem.code);
    if is_quotation {
        show::sentence(&problem.detail)
    } else {
        sentence(&problem.detail)
    }
}

/// Rewrites a message as a sentence for the console. Flags and commands stand in backticks.
pub fn sentence(message: &str) -> String {
    let paired_backticks = message.matches('`').count() / 2 * 2;
    let mut text = String::new();
    for (position, part) in message.splitn(paired_backticks + 1, '`').enumerate() {
        if position % 2 == 0 {
            text += part;
        } else if let Some(description) = describe_field(part).or_else(|| describe_page(part)) {
            if let Some((old, new)) = VERBS.iter().find(|(old, _)| text.ends_with(old)) {
                text.replace_range(text.len() - old.len().., new);
            }
            text += &description;
        } else {
            text += &format!("`{part}`");
        }
    }

    show::sentence(&text)
}

/// The field of the first flag that a message names.
pub fn field(message: &str) -> Option<&'static str> {
    message
        .split('`')
        .skip(1)
        .step_by(2)
        .find_map(|code| Some(field_of_flag(code)?.1))
}

fn field_of_flag(code: &str) -> Option<(&'static str, &'static str, &'static str)> {
    FIELDS
        .into_iter()
        .find(|(flag, ..)| code == *flag || code.split(' ').next() == Some(flag))
}

fn describe_field(code: &str) -> Option<String> {
    let (flag, _, label) = field_of_flag(code)?;
    Some(match code.strip_prefix(flag)?.trim().trim_matches('\'') {
        "" => format!("“{label}”"),
        value => format!("`{value}` in “{label}”"),
    })
}

fn describe_page(code: &str) -> Option<String> {
    let command = code.strip_prefix("ringfort ")?;

    // The console has no equivalent of `members find`.
    if command.starts_with("members find") {
        return None;
    }

    let begins_with = |prefix: &&str| {
        command
            .strip_prefix(prefix)
            .is_some_and(|it| it.is_empty() || it.starts_with(' '))
    };
    PAGES
        .iter()
        .find(|(commands, _)| commands.iter().any(begins_with))
        .map(|(_, page)| format!("the page {page} (`{code}`)"))
}

#[cfg(test)]
mod tests {
    use super::{field, sentence};

    #[test]
    fn flags_become_fields_and_commands_become_pages() {
        for (message, expected) in [
            (
                "name its encoding (`--encoding`)",
                "Name its encoding (“Character encoding”).",
            ),
            (
                "`--key :row` numbers the rows of `a`",
                "`:row` in “Column with the keys” numbers the rows of `a`.",
            ),
            (
                "add `--hold-app`, then run `ringfort app start`",
                "Tick “Hold the app”, then use the page App (`ringfort app start`).",
            ),
            (
                "give its private key (`--key FILE`)",
                "Give its private key (“Private key”).",
            ),
            (
                "off until `ringfort config set web_port 7443`",
                "Off until you use the page Settings › Connections (`ringfort config set web_port 7443`).",
            ),
            (
                "run `ringfort doctor --accept-loss` `",
                "Run `ringfort doctor --accept-loss` `.",
            ),
        ] {
            assert_eq!(sentence(message), expected);
        }
        assert_eq!(
            field("column `a` repeats (`--key`, `--sheet`)"),
            Some("key")
        );
    }
}
