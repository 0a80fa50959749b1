//! The messages of `ringfort dev`, written for a first-time user.

use std::path::Path;

use crate::client::escape;
use crate::transfer::ImportArguments;
use ringfort_transfer::import::ImportReport;

/// What begins: with new nodes, with those that were there, or with both.
pub(super) fn beginning(dir: &Path, there: &[String], new: &[String]) -> String {
    let dir = dir.display();
    match (there, new) {
        ([], [only]) => format!("Starting {only} in {dir}"),
        ([], new) => format!("Starting {} nodes in {dir}", new.len()),
        (there, []) => format!("Going on with what is in {dir}: {}", there.join(", ")),
        (there, new) => {
            let there = there.join(", ");
            let new = new.join(", ");
            format!("Going on with what is in {dir}: {there}; new: {new}")
        }
    }
}

/// What several nodes are good for; nothing to say of one.
pub(super) fn together(nodes: usize, may_be_lost: u64) -> Option<String> {
    match (nodes, may_be_lost) {
        (0 | 1, _) => None,
        (2, _) => Some("n1 alone holds the data until there is a third node".to_owned()),
        (_, 0) => Some(format!("All {nodes} are up")),
        (_, 1) => Some(format!(
            "All {nodes} are up; any one of them may fail, and nothing is lost"
        )),
        (_, some) => Some(format!(
            "All {nodes} are up; any {some} of them may fail, and nothing is lost"
        )),
    }
}

/// What came of an import.
///
/// # Errors
/// The same where nothing could be read of the file.
pub(super) fn imported(import: &ImportArguments, report: &ImportReport) -> Result<String, String> {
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
    let (line, reason) = report
        .errors
        .first()
        .map_or((0, "no reason was given"), |it| (it.line, &it.reason));
    let which = if rejected == 1 {
        "it is"
    } else {
        "the first is"
    };
    text.push_str(&format!(
        ", {rejected} rejected; {which} line {line}: {reason}"
    ));
    if stored + unchanged == 0 {
        Err(text)
    } else {
        Ok(text)
    }
}

/// A command that reads a value, as it can be pasted.
pub(super) fn read(url: &str, token: &str, bucket: &str, key: &str) -> String {
    let bucket = escape(bucket.as_bytes());
    let key = escape(key.as_bytes());
    format!("curl -H 'Authorization: Bearer {token}' {url}/v1/kv/{bucket}/{key}")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use ringfort_transfer::import::{ImportReport, RowError};

    use super::{beginning, imported, read, together};
    use crate::transfer::ImportArguments;

    #[test]
    fn a_second_start_says_that_it_goes_on() {
        let names = |numbers: &[u8]| {
            numbers
                .iter()
                .map(|number| format!("n{number}"))
                .collect::<Vec<_>>()
        };
        let said =
            |there: &[u8], new: &[u8]| beginning(Path::new("./d"), &names(there), &names(new));
        assert_eq!(said(&[], &[1]), "Starting n1 in ./d");
        assert_eq!(said(&[], &[1, 2, 3]), "Starting 3 nodes in ./d");
        assert_eq!(said(&[1, 2], &[]), "Going on with what is in ./d: n1, n2");
        assert_eq!(
            said(&[1], &[2, 3]),
            "Going on with what is in ./d: n1; new: n2, n3"
        );
        assert_eq!(together(1, 0), None);
        assert_eq!(
            together(3, 1).unwrap(),
            "All 3 are up; any one of them may fail, and nothing is lost"
        );
    }

    #[test]
    fn rejected_rows_are_told_and_are_a_failure_only_where_nothing_else_was_read() {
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
            imported(&import, &report(2, 0, 0)).unwrap(),
            "b: 2 stored from f.csv"
        );
        assert_eq!(
            imported(&import, &report(0, 2, 0)).unwrap(),
            "b: 0 stored from f.csv, 2 were there already"
        );
        let one = "b: 2 stored from f.csv, 1 rejected; it is line 3: the key is empty";
        assert_eq!(imported(&import, &report(2, 0, 1)).unwrap(), one);
        assert!(
            imported(&import, &report(0, 2, 2))
                .unwrap()
                .ends_with("2 rejected; the first is line 3: the key is empty")
        );
        assert!(imported(&import, &report(0, 0, 2)).is_err());
    }

    #[test]
    fn a_key_of_any_kind_is_pasted_as_it_is() {
        let line = "curl -H 'Authorization: Bearer t' http://h/v1/kv/b/it%27s%20%24HOME%2F%C3%BC";
        assert_eq!(read("http://h", "t", "b", "it's $HOME/ü"), line);
    }
}
