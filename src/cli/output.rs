//! What commands print: results to standard output, everything else to standard error. The only place that prints.

use std::io::{IsTerminal, Write};

use serde_json::Value;

use ringfort_base::exit::Exit;

mod escape;

/// A command's end that is not success: a status for scripts and sentences for people.
#[derive(Debug)]
pub struct Failure {
    pub exit: Exit,
    /// What happened, whether anything changed, what to do. Empty where all is said already.
    pub message: String,
}

impl Failure {
    /// A failure.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into() }
    }

    /// Reading or writing `what` failed.
    pub fn io(what: impl std::fmt::Display, error: &std::io::Error) -> Self {
        let is_no_file = [std::io::ErrorKind::NotFound, std::io::ErrorKind::IsADirectory].contains(&error.kind());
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

/// Bytes of the result: unchanged for a file or a pipe, with control characters escaped for a terminal.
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
pub fn warnings(answer: &serde_json::Value) {
    let all = answer.get("warnings").and_then(serde_json::Value::as_array).into_iter().flatten();
    all.filter_map(serde_json::Value::as_str).for_each(|warning| note(format_args!("warning: {warning}")));
}

/// Whether a person sees standard error.
#[must_use]
pub fn is_terminal() -> bool {
    std::io::stderr().is_terminal()
}

/// Rows with aligned columns.
pub fn table(rows: &[Vec<String>]) {
    let rows = escape::cells(rows);
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..columns).map(|column| width(column).unwrap_or(0)).collect();
    for row in rows {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        line(cells.join("  ").trim_end());
    }
}
