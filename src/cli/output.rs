//! Prints all output of the commands. Results are written to standard output. Progress, advice and
//! errors are written to standard error.

use std::io::{IsTerminal, Write};

use serde::de::DeserializeOwned;
use serde_json::Value;

use ringfort_base::exit::Exit;

mod escape;

/// Why a command failed, with an exit status for scripts and a message for people.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub exit: Exit,
    /// States what happened, whether anything changed, and what to do next. Empty if the command
    /// has already printed the details.
    pub message: String,
    /// The error code in the node's response, if the node refused a request.
    pub code: Option<String>,
}

impl Failure {
    pub fn new(exit: Exit, message: impl std::fmt::Display) -> Self {
        Self {
            exit,
            message: message.to_string(),
            code: None,
        }
    }

    /// Creates the failure for a mistake in the command line.
    pub(crate) fn usage(message: impl std::fmt::Display) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates the failure for invalid input or an invalid response.
    pub(crate) fn bad_data(message: impl std::fmt::Display) -> Self {
        Self::new(Exit::BadData, message)
    }

    pub fn has_code(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }

    /// Returns a key for recognizing repeats of this failure: the error code, or the message if
    /// there is no code. The code is preferred because a node's error message contains a new
    /// request id each time.
    pub fn deduplication_key(&self) -> &str {
        self.code.as_deref().unwrap_or(&self.message)
    }

    pub(crate) fn not_found(noun: &str, name: impl std::fmt::Display) -> Self {
        Self::new(Exit::NoInput, format!("there is no {noun} `{name}`"))
    }

    /// Creates the failure for an I/O error. `subject` names what was read or written, such as a
    /// file's path.
    pub fn io(subject: impl std::fmt::Display, error: &std::io::Error) -> Self {
        let is_missing_file = [
            std::io::ErrorKind::NotFound,
            std::io::ErrorKind::IsADirectory,
        ]
        .contains(&error.kind());
        let exit = if is_missing_file {
            Exit::NoInput
        } else {
            Exit::Io
        };
        Self::new(exit, format!("{subject}: {error}"))
    }
}

/// What a command returns.
pub type CommandResult = Result<(), Failure>;

/// Prints a line of the result. A closed standard output is ignored.
pub fn line(text: impl std::fmt::Display) {
    let _write_result = writeln!(std::io::stdout(), "{}", escape::multiline_text(text));
}

/// Prints a result as indented JSON.
pub fn json(document: &Value) {
    line(format_args!("{document:#}"));
}

/// Deserializes a node's JSON response. `T` is the type that the node serialized.
pub fn parse_response<T: DeserializeOwned>(response: &Value) -> Result<T, Failure> {
    T::deserialize(response).map_err(|error| {
        Failure::bad_data(format!(
            "the answer is not understood: {error}; use the command of the node's release"
        ))
    })
}

/// Deserializes a response body directly from its bytes. Converting the body to a [`Value`] first
/// could reorder fields, round numbers or reject content.
pub fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(body)
        .map_err(|error| Failure::bad_data(format!("the answer is not understood: {error}")))
}

/// Deserializes a response and passes it to `print`. If `as_json` is set, prints the raw JSON
/// instead, so that fields from a newer node are shown even if `T` lacks them.
pub fn print_response<T: DeserializeOwned>(
    response: &Value,
    as_json: bool,
    print: impl FnOnce(T),
) -> CommandResult {
    if as_json {
        json(response)
    } else {
        print(parse_response(response)?)
    }
    Ok(())
}

/// Writes result bytes to standard output. A file or a pipe receives the bytes unchanged. On a
/// terminal, control characters are escaped.
///
/// # Errors
/// Fails if standard output is closed or full.
pub fn write_raw(bytes: &[u8]) -> std::io::Result<()> {
    let mut stdout = std::io::stdout().lock();
    if stdout.is_terminal() {
        stdout.write_all(escape::bytes(bytes).as_bytes())?;
    } else {
        stdout.write_all(bytes)?;
    }
    stdout.flush()
}

/// Like [`write_raw`], but converts a write error into a [`Failure`].
pub(crate) fn print_raw(bytes: &[u8]) -> CommandResult {
    write_raw(bytes).map_err(|error| Failure::io("standard output", &error))
}

/// Prints a heading and its indented lines. Prints nothing if there are no lines.
pub(crate) fn section(heading: &str, lines: impl IntoIterator<Item = String>) {
    let lines = Vec::from_iter(lines);
    if !lines.is_empty() {
        line(format_args!("\n{heading}\n  {}", lines.join("\n  ")));
    }
}

/// Prints a line of progress or advice to standard error.
pub fn note(text: impl std::fmt::Display) {
    let _best_effort = writeln!(std::io::stderr(), "{}", escape::multiline_text(text));
}

/// Prints a prompt to standard error, without a trailing newline.
pub fn print_prompt(text: impl std::fmt::Display) {
    let _best_effort = write!(std::io::stderr(), "{}", escape::multiline_text(text));
}

/// Prints an error message to standard error. If that write fails, the exit status still shows that
/// the command failed.
pub fn error(text: impl std::fmt::Display) {
    let _best_effort = writeln!(
        std::io::stderr(),
        "ringfort: {}",
        escape::multiline_text(text)
    );
}

/// Prints the warnings from a node's response to standard error.
pub fn warnings(messages: &[String]) {
    messages
        .iter()
        .for_each(|warning| note(format_args!("warning: {warning}")));
}

/// Whether standard error is a terminal.
pub fn stderr_is_terminal() -> bool {
    std::io::stderr().is_terminal()
}

/// Prints rows with aligned columns.
pub fn table(rows: &[Vec<String>]) {
    let rows = escape::cells(rows);
    let column_count = rows.iter().map(Vec::len).max().unwrap_or(0);
    let column_width = |column: usize| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .max()
    };
    let widths: Vec<usize> = (0..column_count)
        .map(|column| column_width(column).unwrap_or(0))
        .collect();

    for row in rows {
        let cells: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:<width$}"))
            .collect();
        line(cells.join("  ").trim_end());
    }
}
