//! What commands print: results to standard output, everything else to standard error. The only
//! place that prints.

use std::io::{IsTerminal, Write};

use serde::de::DeserializeOwned;
use serde_json::Value;

use ringfort_base::exit::Exit;

mod escape;

/// A command's end that is not success: a status for scripts and sentences for people.
#[derive(Debug)]
pub struct Failure {
    pub exit: Exit,
    /// What happened, whether anything changed, what to do. Empty where all is said already.
    pub message: String,
    /// The code of the problem document, if a node has refused a request.
    pub code: Option<String>,
}

impl Failure {
    /// A failure.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
            code: None,
        }
    }

    pub fn has_code(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }

    /// Equal for repeats of one failure, although each message has a new request id.
    pub fn identity(&self) -> &str {
        self.code.as_deref().unwrap_or(&self.message)
    }

    pub(crate) fn not_found(noun: &str, name: impl std::fmt::Display) -> Self {
        Self::new(Exit::NoInput, format!("there is no {noun} `{name}`"))
    }

    /// Reading or writing `what` failed.
    pub fn io(what: impl std::fmt::Display, error: &std::io::Error) -> Self {
        let is_no_file = [
            std::io::ErrorKind::NotFound,
            std::io::ErrorKind::IsADirectory,
        ]
        .contains(&error.kind());
        let exit = if is_no_file { Exit::NoInput } else { Exit::Io };
        Self::new(exit, format!("{what}: {error}"))
    }
}

/// What a command returns.
pub type Done = Result<(), Failure>;

/// A line of the result. A reader that has gone away is no failure.
pub fn line(text: impl std::fmt::Display) {
    let _gone = writeln!(std::io::stdout(), "{}", escape::lines(text));
}

/// A JSON document of the result.
pub fn json(document: &Value) {
    line(format_args!("{document:#}"));
}

/// Reads an answer as the type that the node wrote it from.
pub fn read<T: DeserializeOwned>(answer: &Value) -> Result<T, Failure> {
    T::deserialize(answer).map_err(|error| {
        Failure::new(
            Exit::BadData,
            format!("the answer is not understood: {error}; use the command of the node's release"),
        )
    })
}

/// Prints an answer for people. With `--json` it stays as it came, including fields that only a
/// newer node has.
pub fn answer<T: DeserializeOwned>(answer: &Value, as_json: bool, print: impl FnOnce(T)) -> Done {
    if as_json {
        json(answer)
    } else {
        print(read(answer)?)
    }
    Ok(())
}

/// Bytes of the result: unchanged for a file or a pipe, with control characters escaped for a
/// terminal.
///
/// # Errors
/// Where standard output takes no more.
pub fn raw(bytes: &[u8]) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    if out.is_terminal() {
        out.write_all(escape::bytes(bytes).as_bytes())?;
    } else {
        out.write_all(bytes)?;
    }
    out.flush()
}

/// A line about the work.
pub fn note(text: impl std::fmt::Display) {
    let _full = writeln!(std::io::stderr(), "{}", escape::lines(text));
}

/// A question that is answered behind it.
pub fn question(text: impl std::fmt::Display) {
    let _full = write!(std::io::stderr(), "{}", escape::lines(text));
}

/// A failure. Where its file may not grow any more the status still tells.
pub fn error(text: impl std::fmt::Display) {
    let _full = writeln!(std::io::stderr(), "ringfort: {}", escape::lines(text));
}

/// Prints the `warnings` of a node's answer.
pub fn warnings(all: &[String]) {
    all.iter()
        .for_each(|warning| note(format_args!("warning: {warning}")));
}

/// Whether a person sees standard error.
pub fn is_terminal() -> bool {
    std::io::stderr().is_terminal()
}

/// Rows with aligned columns.
pub fn table(rows: &[Vec<String>]) {
    let rows = escape::cells(rows);
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .max()
    };
    let widths: Vec<usize> = (0..columns)
        .map(|column| width(column).unwrap_or(0))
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
