//! Finds subheadings: rows of text between a table's header and its numeric data. Such a row may
//! hold units, a second set of names, or the real header.

use std::io;

use super::{SampleRow, is_missing, is_number};
use crate::import::text::content_error;

/// How many rows below the header are checked for subheadings.
const SUBHEADING_ROWS_MAX: usize = 4;
/// How many rows are needed to classify a column as numeric.
const BODY_ROWS_MIN: usize = 3;
/// The labels in the first column of a row of units, in lower case.
const UNIT_LABELS: [&str; 6] = ["unit", "units", "einheit", "einheiten", "unité", "unités"];

#[derive(Debug, Clone, Default)]
pub struct Subheadings {
    /// How many rows directly below the header are certainly part of it.
    pub row_count: usize,
    /// The line numbers of the rows that could be either part of the header or data.
    pub ambiguous_lines: Vec<u64>,
}

fn is_word(field: &str) -> bool {
    !is_missing(field) && !is_number(field)
}

impl Subheadings {
    /// Finds the subheadings in `sample_rows`, whose first row is the header. If the header was
    /// detected automatically, fails when a later row may be the real header.
    pub(super) fn find(
        sample_rows: &[SampleRow],
        is_header_auto_detected: bool,
    ) -> io::Result<Self> {
        let Some((header, row_count)) = sample_rows.split_first() else {
            return Ok(Self::default());
        };
        let (top_rows, body) = row_count
            .split_at(SUBHEADING_ROWS_MAX.min(row_count.len().saturating_sub(BODY_ROWS_MIN)));
        let is_numeric_column = |column: &usize| {
            body.iter().any(|row| is_number(row.field(*column)))
                && !body.iter().any(|row| is_word(row.field(*column)))
        };
        let numeric_columns: Vec<_> = (0..header.width()).filter(is_numeric_column).collect();

        let count_text_fields = |row: &SampleRow| {
            numeric_columns
                .iter()
                .filter(|column| is_word(row.field(**column)))
                .count()
        };
        let is_heading = |row: &SampleRow| {
            count_text_fields(row) * 2 > numeric_columns.len()
                && !numeric_columns
                    .iter()
                    .any(|column| is_number(row.field(*column)))
        };
        let Some((index, first_heading)) =
            top_rows.iter().enumerate().find(|(_, row)| is_heading(row))
        else {
            return Ok(Self::default());
        };

        // A small table may precede the real one, such as a site's properties above its readings.
        let follows_other_table = index > 0
            && top_rows
                .iter()
                .take(index)
                .all(|row| count_text_fields(row) > 0);
        if is_header_auto_detected
            && follows_other_table
            && first_heading.could_be_header()
            && numeric_columns.len() > 2
        {
            return Err(content_error(format!(
                "both line {} and line {} may be the header; say how many lines are above it (`--skip-lines {}` \
                 or `--skip-lines {}`)",
                header.line,
                first_heading.line,
                header.line - 1,
                first_heading.line - 1
            )));
        }

        // A row of units needs both a label such as `unit` and several words in numeric columns.
        // Neither is enough alone: a table of settings may have a key `unit`, and a data row may
        // have words such as "offline" in place of its readings.
        let is_units_row = UNIT_LABELS.contains(&first_heading.field(0).to_lowercase().as_str())
            && count_text_fields(first_heading) > 2;
        let has_no_key = |row: &SampleRow| matches!(row.field(0), "" | "[0]");

        let mut row_count = 0;
        if index == 0 && is_units_row {
            row_count = 1 + top_rows
                .iter()
                .skip(1)
                .take_while(|row| is_heading(row) && has_no_key(row))
                .count();
        }
        let ambiguous_lines = top_rows
            .iter()
            .skip(row_count)
            .filter(|row| is_heading(row))
            .map(|row| row.line)
            .collect();
        Ok(Self {
            row_count,
            ambiguous_lines,
        })
    }

    pub fn note(&self) -> Option<String> {
        (self.row_count > 0).then(|| {
            format!(
                "the header has {} rows with that of the units, and only the first was read",
                self.row_count + 1
            )
        })
    }
}
