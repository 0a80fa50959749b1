//! Rewrites messages that mention CLI flags or commands, for display in the web console. A flag
//! becomes the label of the matching form field. A command becomes the name of the equivalent page,
//! and is kept in parentheses to show which action on that page is meant.

use crate::form::{self, stale};
use crate::show;
use ringfort_http::problem::{METHOD_FAILED_CODE, Problem};

/// Each command-line flag, with the name and the label of the equivalent form field.
const FIELDS_BY_FLAG: [(&str, &str, &str); 19] = [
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

/// Command prefixes, with the equivalent console page. The first match wins.
const PAGES_BY_COMMAND: [(&[&str], &str); 19] = [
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

/// Replacements for the word that precedes a rewritten command or flag. For example, "run
/// `ringfort …`" becomes "use the page …".
const VERB_REPLACEMENTS: [(&str, &str); 6] = [
    ("run ", "use "),
    ("Run ", "Use "),
    ("runs ", "uses "),
    ("add ", "tick "),
    ("give ", "use "),
    ("until ", "until you use "),
];

/// Rewrites the message of an HTTP error as a sentence for the console.
pub fn problem_sentence(problem: &Problem) -> String {
    // These errors quote text from users or their code, which must not be rewritten.
    let quotes_user_text = [
        stale::CONFLICT_CODE,
        form::NAME_TAKEN_CODE,
        METHOD_FAILED_CODE,
    ]
    .contains(&problem.code);
    if quotes_user_text {
        show::sentence(&problem.detail)
    } else {
        sentence(&problem.detail)
    }
}

/// Rewrites a message as a sentence for the console. Flags and commands are recognised by their
/// backticks.
pub fn sentence(message: &str) -> String {
    let paired_backtick_count = message.matches('`').count() / 2 * 2;
    let mut text = String::new();
    for (position, part) in message.splitn(paired_backtick_count + 1, '`').enumerate() {
        if position % 2 == 0 {
            text += part;
        } else if let Some(description) = describe_field(part).or_else(|| describe_page(part)) {
            if let Some((verb, replacement)) = VERB_REPLACEMENTS
                .iter()
                .find(|(verb, _)| text.ends_with(verb))
            {
                text.replace_range(text.len() - verb.len().., replacement);
            }
            text += &description;
        } else {
            text += &format!("`{part}`");
        }
    }

    show::sentence(&text)
}

/// Finds the first known flag in a message, and returns the name of its form field.
pub fn field_of_first_flag(message: &str) -> Option<&'static str> {
    message
        .split('`')
        .skip(1)
        .step_by(2)
        .find_map(|code_span| Some(field_of_flag(code_span)?.1))
}

/// Returns the entry of [`FIELDS_BY_FLAG`] for a code span (text between backticks).
fn field_of_flag(code_span: &str) -> Option<(&'static str, &'static str, &'static str)> {
    FIELDS_BY_FLAG
        .into_iter()
        .find(|(flag, ..)| code_span == *flag || code_span.split(' ').next() == Some(flag))
}

/// Returns the console's wording for a code span that holds a known flag.
fn describe_field(code_span: &str) -> Option<String> {
    let (flag, _, label) = field_of_flag(code_span)?;
    Some(
        match code_span.strip_prefix(flag)?.trim().trim_matches('\'') {
            "" => format!("“{label}”"),
            value => format!("`{value}` in “{label}”"),
        },
    )
}

/// Returns the console's wording for a code span that holds a known `ringfort` command.
fn describe_page(code_span: &str) -> Option<String> {
    let command = code_span.strip_prefix("ringfort ")?;

    // The console has no equivalent of `members find`.
    if command.starts_with("members find") {
        return None;
    }

    let is_command_prefix = |prefix: &&str| {
        command
            .strip_prefix(prefix)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    };
    PAGES_BY_COMMAND
        .iter()
        .find(|(commands, _)| commands.iter().any(is_command_prefix))
        .map(|(_, page)| format!("the page {page} (`{code_span}`)"))
}

#[cfg(test)]
mod tests {
    use super::{field_of_first_flag, sentence};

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
            field_of_first_flag("column `a` repeats (`--key`, `--sheet`)"),
            Some("key")
        );
    }
}
