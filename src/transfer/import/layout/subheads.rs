//! Finds subheadings: rows of text between a table's header and its numeric data. Such a row may
//! hold units, a second set of names, or the real header.

use std::io;

use super::{SampleRow, is_missing, is_number_or_date};
use crate::import::text::content_error;

/// How many rows below the header are checked for subheadings.
const SUBHEADING_ROWS_MAX: usize = 4;
/// The minimum number of data rows that are needed to classify a column as numeric.
const DATA_ROWS_MIN: usize = 3;
/// A row of units has one of these labels in its first field. Case is ignored.
const UNIT_LABELS: [&str; 6] = ["unit", "units", "einheit", "einheiten", "unité", "unités"];

#[derive(Debug, Clone, Default)]
pub struct Subheadings {
    /// How many rows directly below the header are certainly part of it.
    pub row_count: usize,
    /// The line numbers of the rows that could be either part of the header or data.
    pub ambiguous_lines: Vec<u64>,
}

fn is_text(field: &str) -> bool {
    !is_missing(field) && !is_number_or_date(field)
}

impl Subheadings {
    /// Finds the subheadings in `sample_rows`, whose first row is the header. Fails if the header
    /// was detected automatically and a later row may be the real header.
    pub(super) fn find(
        sample_rows: &[SampleRow],
        is_header_auto_detected: bool,
    ) -> io::Result<Self> {
        let Some((header, rows_below)) = sample_rows.split_first() else {
            return Ok(Self::default());
        };
        let (top_rows, data_rows) = rows_below
            .split_at(SUBHEADING_ROWS_MAX.min(rows_below.len().saturating_sub(DATA_ROWS_MIN)));
        let is_numeric_column = |column: &usize| {
            data_rows
                .iter()
                .any(|row| is_number_or_date(row.field(*column)))
                && !data_rows.iter().any(|row| is_text(row.field(*column)))
        };
        let numeric_columns: Vec<_> = (0..header.width()).filter(is_numeric_column).collect();

        let count_text_fields = |row: &SampleRow| {
            numeric_columns
                .iter()
                .filter(|column| is_text(row.field(**column)))
                .count()
        };
        let is_subheading = |row: &SampleRow| {
            count_text_fields(row) * 2 > numeric_columns.len()
                && !numeric_columns
                    .iter()
                    .any(|column| is_number_or_date(row.field(*column)))
        };
        let Some((first_subheading_index, first_subheading)) = top_rows
            .iter()
            .enumerate()
            .find(|(_, row)| is_subheading(row))
        else {
            return Ok(Self::default());
        };

        // A small table may precede the real one. For example, a weather station's name and
        // position may precede its readings.
        let follows_other_table = first_subheading_index > 0
            && top_rows
                .iter()
                .take(first_subheading_index)
                .all(|row| count_text_fields(row) > 0);
        if is_header_auto_detected
            && follows_other_table
            && first_subheading.could_be_header()
            && numeric_columns.len() > 2
        {
            return Err(content_error(format!(
                "both line {} and line {} may be the header; say how many lines are above it (`--skip-lines {}` \
                 or `--skip-lines {}`)",
                header.line,
                first_subheading.line,
                header.line - 1,
                first_subheading.line - 1
            )));
        }

        // A row of units must have both a label such as `unit` and text in at least three numeric
        // columns. A data row could meet either condition alone: `unit` could be a key in a table
        // of settings, and a text such as "offline" could replace a missing measurement.
        let is_units_row = UNIT_LABELS.contains(&first_subheading.field(0).to_lowercase().as_str())
            && count_text_fields(first_subheading) > 2;
        let has_no_key = |row: &SampleRow| matches!(row.field(0), "" | "[0]");

        let mut row_count = 0;
        if first_subheading_index == 0 && is_units_row {
            row_count = 1 + top_rows
                .iter()
                .skip(1)
                .take_while(|row| is_subheading(row) && has_no_key(row))
                .count();
        }
        let ambiguous_lines = top_rows
            .iter()
            .skip(row_count)
            .filter(|row| is_subheading(row))
            .map(|row| row.line)
            .collect();
        Ok(Self {
            row_count,
            ambiguous_lines,
        })
    }

    /// A note for the user if the header spans several rows, of which only the first is read.
    pub fn note(&self) -> Option<String> {
        (self.row_count > 0).then(|| {
            format!(
                "the header has {} rows with that of the units, and only the first was read",
                self.row_count + 1
            )
        })
    }
}
