//! Recognises the rows of a table that are not data: totals, comments and repeated headers. The report names them.

use crate::import::table::Fields;
use ringfort_proto::kv::index::numbers;

/// The labels of a total row, in lower case and without a colon.
const TOTAL_LABELS: [&str; 20] = [
    "total",
    "totals",
    "grand total",
    "subtotal",
    "sum",
    "summe",
    "summa",
    "gesamt",
    "gesamtsumme",
    "gesamtergebnis",
    "zwischensumme",
    "totaal",
    "totale",
    "total général",
    "suma",
    "razem",
    "итого",
    "合计",
    "合計",
    "总计",
];
const LABEL_BYTES_MAX: usize = 24;

/// The running sums of a table's columns, and the rows that the report mentions.
#[derive(Default)]
pub struct NonDataRows {
    all: Sums,
    /// The sums of the rows since the last total.
    group: Sums,
    /// Rows that were verified as totals, and skipped.
    left_out: RowTally,
    /// Rows that have the label of a total, but were read as data.
    stored: RowTally,
    comments: RowTally,
    headers: RowTally,
}

#[derive(Default)]
struct Sums {
    rows: u64,
    columns: Vec<Column>,
}

#[derive(Default, Clone, Copy)]
struct Column {
    sum: f64,
    last: f64,
}

/// The number of rows of one kind, and the line and label of the first.
#[derive(Default)]
struct RowTally {
    count: u64,
    first: Option<(u64, String)>,
}

fn numbers(fields: &Fields) -> impl Iterator<Item = (usize, f64)> {
    fields.iter().enumerate().filter_map(|(index, field)| Some((index, numbers::amount(field)?)))
}

impl Sums {
    fn add(&mut self, index: usize, number: f64) {
        if self.columns.len() <= index {
            self.columns.resize(index + 1, Column::default());
        }
        if let Some(column) = self.columns.get_mut(index) {
            *column = Column { sum: column.sum + number, last: number };
        }
    }

    /// Whether a field of this row is the sum of its column, to the cent.
    fn matches_row(&self, fields: &Fields) -> bool {
        let is_sum = |(index, number): (usize, f64)| {
            let is_close_to = |other: f64| (other - number).abs() <= 0.005 + other.abs() * 1e-9;
            // Ignore a number that continues a row counter: after 1 and 2, a 3 equals the sum only by chance.
            !is_close_to(0.0)
                && self
                    .columns
                    .get(index)
                    .is_some_and(|column| is_close_to(column.sum) && !is_close_to(column.last + 1.0))
        };
        self.rows >= 2 && numbers(fields).any(is_sum)
    }
}

impl RowTally {
    fn add(&mut self, line: u64, label: &str) {
        self.count += 1;
        self.first.get_or_insert_with(|| (line, label.to_owned()));
    }

    fn describe(&self, what: &str) -> Option<String> {
        let (line, label) = self.first.as_ref()?;
        let more =
            if self.count > 1 { format!("; the same holds for {} more rows", self.count - 1) } else { String::new() };
        Some(format!("line {line} (`{label}`) {what}{more}"))
    }
}

impl NonDataRows {
    pub fn record_comment(&mut self, line: u64, text: &str) {
        self.comments.add(line, &text.chars().take(LABEL_BYTES_MAX).collect::<String>());
    }

    /// Whether this row repeats the header, as happens when two exports are concatenated. If so, records it for the
    /// report.
    pub fn detect_repeated_header(&mut self, line: u64, fields: &Fields, columns: &[String]) -> bool {
        let is_header =
            columns.len() > 1 && fields.iter().map(|field| field.trim_start_matches('\u{feff}')).eq(columns);
        if is_header {
            self.headers.add(line, columns.first().map_or("", String::as_str));
        }
        is_header
    }

    /// Whether this row is a total: it has one of the [`TOTAL_LABELS`], the sum of a column, and no other text. Unless
    /// `may_guess` is set, such a row is only noted for the report, and counts as data. Call this once per row, because
    /// it also updates the running sums.
    pub fn detect_total(&mut self, line: u64, fields: &Fields, may_guess: bool) -> bool {
        let first = fields.iter().map(str::trim).find(|field| !field.is_empty()).unwrap_or_default();
        let is_label = first.len() <= LABEL_BYTES_MAX
            && TOTAL_LABELS.contains(&first.trim_end_matches([':', ' ']).to_lowercase().as_str());
        if !is_label {
            self.all.rows += 1;
            self.group.rows += 1;
            for (index, number) in numbers(fields) {
                self.all.add(index, number);
                self.group.add(index, number);
            }
            return false;
        }

        let texts = fields.iter().filter(|field| field.chars().any(char::is_alphabetic)).count();
        // A lower-case `total` is more often the name of a metric than a spreadsheet's label.
        let has_only_label = texts == 1 && !first.starts_with(char::is_lowercase);
        let is_total = may_guess && has_only_label && (self.all.matches_row(fields) || self.group.matches_row(fields));

        self.group = Sums::default();
        if is_total {
            self.left_out.add(line, first);
        } else {
            self.stored.add(line, first);
        }
        is_total
    }

    pub fn notes(&self) -> impl Iterator<Item = String> {
        let left_out = self
            .left_out
            .describe("has the sum of the rows above it, so it was left out; `--skip-lines` keeps such rows");
        let stored = self.stored.describe("may be a total, but it was read as data");
        let headers = self.headers.describe("repeats the header, so it was left out; `--skip-lines` keeps such rows");
        left_out
            .into_iter()
            .chain(stored)
            .chain(headers)
            .chain(self.comments.describe("is a comment, so it was left out"))
    }
}
