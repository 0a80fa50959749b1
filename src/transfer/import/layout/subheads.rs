//! Finds rows of words between the header and columns of numbers: units, a second set of names, or the real header.

use std::io;

use super::{Record, is_missing, is_number};
use crate::import::text::refused;

/// Such rows are looked for this far below the header.
const ROWS_MAX: usize = 4;
/// The rows that must show a column to be one of numbers.
const BODY_ROWS_MIN: usize = 3;
/// How a row of units names itself, in lower case.
const UNIT_LABELS: [&str; 6] = ["unit", "units", "einheit", "einheiten", "unité", "unités"];

#[derive(Debug, Clone, Copy, Default)]
pub struct Subheads {
    /// The rows right below the header that are certainly part of it.
    pub rows: usize,
    /// The line of one that may be, and is read as data.
    suspect: Option<u64>,
}

fn is_word(field: &str) -> bool {
    !is_missing(field) && !is_number(field)
}

impl Subheads {
    /// `records` begin with the header. Fails if a later row may be the real one.
    pub(super) fn find(records: &[Record], may_guess: bool) -> io::Result<Self> {
        let Some((header, rows)) = records.split_first() else { return Ok(Self::default()) };
        let (top, body) = rows.split_at(ROWS_MAX.min(rows.len().saturating_sub(BODY_ROWS_MIN)));
        let has_numbers = |at: &usize| {
            body.iter().any(|row| is_number(row.field(*at))) && !body.iter().any(|row| is_word(row.field(*at)))
        };
        let numeric: Vec<_> = (0..header.width()).filter(has_numbers).collect();

        let words = |row: &Record| numeric.iter().filter(|at| is_word(row.field(**at))).count();
        let is_heading =
            |row: &Record| words(row) * 2 > numeric.len() && !numeric.iter().any(|at| is_number(row.field(*at)));
        let Some((place, first)) = top.iter().enumerate().find(|(_, row)| is_heading(row)) else {
            return Ok(Self::default());
        };

        // Such as the names and values of a site above its readings.
        let follows_other_table = place > 0 && top.iter().take(place).all(|row| words(row) > 0);
        if may_guess && follows_other_table && first.is_names() && numeric.len() > 2 {
            return Err(refused(format!(
                "both line {} and line {} may be the header; say how many lines are above it (`--skip-lines {}` \
                 or `--skip-lines {}`)",
                header.line,
                first.line,
                header.line - 1,
                first.line - 1
            )));
        }

        // A table of settings may have a key `unit`, and the first device may be offline.
        let is_units = UNIT_LABELS.contains(&first.field(0).to_lowercase().as_str()) && words(first) > 2;
        let has_no_key = |row: &Record| matches!(row.field(0), "" | "[0]");

        let mut rows = 0;
        if may_guess && place == 0 && is_units {
            rows = 1 + top.iter().skip(1).take_while(|row| is_heading(row) && has_no_key(row)).count();
        }
        Ok(Self { rows, suspect: top.iter().skip(rows).find(|row| is_heading(row)).map(|row| row.line) })
    }

    pub fn notes(self) -> impl Iterator<Item = String> {
        let left_out = (self.rows > 0).then(|| {
            format!(
                "the header has {} rows with that of the units, and only the first was read; `--skip-lines` keeps \
                 the others as data",
                self.rows + 1
            )
        });
        let suspect =
            self.suspect.map(|line| format!("line {line} has words above columns of numbers, but it was read as data"));
        left_out.into_iter().chain(suspect)
    }
}
