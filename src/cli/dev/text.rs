//! The messages of `ringfort dev`, written for a first-time user.

use std::path::Path;

use crate::client::escape;
use crate::output::Failure;
use crate::transfer::ImportArguments;
use ringfort_transfer::import::ImportReport;

/// Returns the startup message, which lists the existing and the new nodes.
pub(super) fn start_message(dir: &Path, existing_nodes: &[String], new_nodes: &[String]) -> String {
    let dir = dir.display();
    match (existing_nodes, new_nodes) {
        ([], [only_node]) => format!("Starting {only_node} in {dir}"),
        ([], new_nodes) => format!("Starting {} nodes in {dir}", new_nodes.len()),
        (existing_nodes, []) => format!(
            "Going on with what is in {dir}: {}",
            existing_nodes.join(", ")
        ),
        (existing_nodes, new_nodes) => {
            let existing_nodes = existing_nodes.join(", ");
            let new_nodes = new_nodes.join(", ");
            format!("Going on with what is in {dir}: {existing_nodes}; new: {new_nodes}")
        }
    }
}

/// Describes how many node failures the cluster tolerates. Returns `None` for a single node.
pub(super) fn fault_tolerance_message(
    node_count: usize,
    tolerated_failures: u64,
) -> Option<String> {
    match (node_count, tolerated_failures) {
        (0 | 1, _) => None,
        (2, _) => Some("n1 alone holds the data until there is a third node".to_owned()),
        (_, 0) => Some(format!("All {node_count} are up")),
        (_, 1) => Some(format!(
            "All {node_count} are up; any one of them may fail, and nothing is lost"
        )),
        (_, count) => Some(format!(
            "All {node_count} are up; any {count} of them may fail, and nothing is lost"
        )),
    }
}

/// Summarizes an import.
///
/// # Errors
/// Fails if every row was rejected. The error contains the summary.
pub(super) fn import_summary(
    import: &ImportArguments,
    report: &ImportReport,
) -> Result<String, Failure> {
    let ImportReport {
        stored,
        unchanged,
        rejected,
        ..
    } = *report;
    let bucket = &import.bucket;
    let file = import.file.display();

    let mut text = format!("{bucket}: {stored} stored from {file}");
    if unchanged > 0 {
        text.push_str(&format!(", {unchanged} were there already"));
    }
    if rejected == 0 {
        return Ok(text);
    }

    let (line_number, reason) = report
        .errors
        .first()
        .map_or((0, "no reason was given"), |error| {
            (error.line, &error.reason)
        });
    let first_rejection_phrase = if rejected == 1 {
        "it is"
    } else {
        "the first is"
    };
    text.push_str(&format!(
        ", {rejected} rejected; {first_rejection_phrase} line {line_number}: {reason}"
    ));

    if stored + unchanged == 0 {
        Err(Failure::bad_data(text))
    } else {
        Ok(text)
    }
}

/// Returns a `curl` command that reads a value, escaped so that it can be pasted into a shell.
pub(super) fn curl_command(url: &str, token: &str, bucket: &str, key: &str) -> String {
    let bucket = escape(bucket.as_bytes());
    let key = escape(key.as_bytes());
    format!("curl -H 'Authorization: Bearer {token}' {url}/v1/kv/{bucket}/{key}")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use ringfort_transfer::import::{ImportReport, RowError};

    use super::{curl_command, fault_tolerance_message, import_summary, start_message};
    use crate::transfer::ImportArguments;

    #[test]
    fn start_messages_name_the_nodes_and_the_fault_tolerance() {
        let names = |numbers: &[u8]| {
            numbers
                .iter()
                .map(|number| format!("n{number}"))
                .collect::<Vec<_>>()
        };
        let message = |existing: &[u8], new: &[u8]| {
            start_message(Path::new("./d"), &names(existing), &names(new))
        };
        assert_eq!(message(&[], &[1]), "Starting n1 in ./d");
        assert_eq!(message(&[], &[1, 2, 3]), "Starting 3 nodes in ./d");
        assert_eq!(
            message(&[1, 2], &[]),
            "Going on with what is in ./d: n1, n2"
        );
        assert_eq!(
            message(&[1], &[2, 3]),
            "Going on with what is in ./d: n1; new: n2, n3"
        );
        assert_eq!(fault_tolerance_message(1, 0), None);
        assert_eq!(
            fault_tolerance_message(3, 1).unwrap(),
            "All 3 are up; any one of them may fail, and nothing is lost"
        );
    }

    #[test]
    fn import_summary_fails_only_if_every_row_was_rejected() {
        let import = ImportArguments {
            bucket: "b".to_owned(),
            file: "f.csv".into(),
            ..ImportArguments::default()
        };
        let report = |stored: u64, unchanged: u64, rejected: u64| {
            let errors = vec![RowError {
                line: 3,
                column: 1,
                reason: "the key is empty".to_owned(),
            }];
            ImportReport {
                stored,
                unchanged,
                rejected,
                errors,
                ..ImportReport::default()
            }
        };
        assert_eq!(
            import_summary(&import, &report(2, 0, 0)).unwrap(),
            "b: 2 stored from f.csv"
        );
        assert_eq!(
            import_summary(&import, &report(0, 2, 0)).unwrap(),
            "b: 0 stored from f.csv, 2 were there already"
        );
        let one_rejected_summary =
            "b: 2 stored from f.csv, 1 rejected; it is line 3: the key is empty";
        assert_eq!(
            import_summary(&import, &report(2, 0, 1)).unwrap(),
            one_rejected_summary
        );
        assert!(
            import_summary(&import, &report(0, 2, 2))
                .unwrap()
                .ends_with("2 rejected; the first is line 3: the key is empty")
        );
        assert!(import_summary(&import, &report(0, 0, 2)).is_err());
    }

    #[test]
    fn curl_command_escapes_shell_characters_in_the_key() {
        let expected =
            "curl -H 'Authorization: Bearer t' http://h/v1/kv/b/it%27s%20%24HOME%2F%C3%BC";
        assert_eq!(curl_command("http://h", "t", "b", "it's $HOME/ü"), expected);
    }
}
