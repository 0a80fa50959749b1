//! Recognises the rows of a table that are no data: totals and comments. The report names them.

use crate::import::table::Fields;
use ringfort_proto::kv::index::numbers;

/// In lower case, without a colon.
const LABELS: [&str; 20] = [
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

/// The sums of a table's columns, and the rows that claimed to be such sums.
#[derive(Default)]
pub struct Totals {
    all: Sums,
    /// The sums of the rows since the last total.
    group: Sums,
    left_out: Found,
    stored: Found,
    comments: Found,
    headers: Found,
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

/// How many rows, and the line and label of the first.
#[derive(Default)]
struct Found {
    count: u64,
    first: Option<(u64, String)>,
}

fn numbers(fields: &Fields) -> impl Iterator<Item = (usize, f64)> {
    fields.iter().enumerate().filter_map(|(at, field)| Some((at, numbers::amount(field)?)))
}

impl Sums {
    fn add(&mut self, at: usize, number: f64) {
        if self.columns.len() <= at {
            self.columns.resize(at + 1, Column::default());
        }
        if let Some(column) = self.columns.get_mut(at) {
            *column = Column { sum: column.sum + number, last: number };
        }
    }

    /// Whether a field of this row is the sum of its column, to the cent.
    fn is_in(&self, fields: &Fields) -> bool {
        let is_sum = |(at, number): (usize, f64)| {
            let is = |other: f64| (other - number).abs() <= 0.005 + other.abs() * 1e-9;
            // In a column that counts the rows, 3 is the sum of 1 and 2.
            !is(0.0) && self.columns.get(at).is_some_and(|column| is(column.sum) && !is(column.last + 1.0))
        };
        self.rows >= 2 && numbers(fields).any(is_sum)
    }
}

impl Found {
    fn add(&mut self, line: u64, label: &str) {
        self.count += 1;
        self.first.get_or_insert_with(|| (line, label.to_owned()));
    }

    fn note(&self, what: &str) -> Option<String> {
        let (line, label) = self.first.as_ref()?;
        let more =
            if self.count > 1 { format!("; the same holds for {} more rows", self.count - 1) } else { String::new() };
        Some(format!("line {line} (`{label}`) {what}{more}"))
    }
}

impl Totals {
    pub fn note_comment(&mut self, line: u64, text: &str) {
        self.comments.add(line, &text.chars().take(LABEL_BYTES_MAX).collect::<String>());
    }

    /// Whether this row repeats the header, as where two exports were joined.
    pub fn is_header(&mut self, line: u64, fields: &Fields, columns: &[String]) -> bool {
        let is_header =
            columns.len() > 1 && fields.iter().map(|field| field.trim_start_matches('\u{feff}')).eq(columns);
        if is_header {
            self.headers.add(line, columns.first().map_or("", String::as_str));
        }
        is_header
    }

    /// Whether this row has a spreadsheet's label of a total, the sum of a column, and no other text. Without `may_guess`
    /// it is only noted.
    pub fn is_total(&mut self, line: u64, fields: &Fields, may_guess: bool) -> bool {
        let first = fields.iter().map(str::trim).find(|field| !field.is_empty()).unwrap_or_default();
        let is_label = first.len() <= LABEL_BYTES_MAX
            && LABELS.contains(&first.trim_end_matches([':', ' ']).to_lowercase().as_str());
        if !is_label {
            self.all.rows += 1;
            self.group.rows += 1;
            for (at, number) in numbers(fields) {
                self.all.add(at, number);
                self.group.add(at, number);
            }
            return false;
        }
        let texts = fields.iter().filter(|field| field.chars().any(char::is_alphabetic)).count();
        // `total` in small letters is more often the name of a figure.
        let is_bare = texts == 1 && !first.starts_with(char::is_lowercase);
        let is_total = may_guess && is_bare && (self.all.is_in(fields) || self.group.is_in(fields));
        self.group = Sums::default();
        if is_total { &mut self.left_out } else { &mut self.stored }.add(line, first);
        is_total
    }

    pub fn notes(&self) -> impl Iterator<Item = String> {
        let left_out =
            self.left_out.note("has the sum of the rows above it, so it was left out; `--skip-lines` keeps such rows");
        let stored = self.stored.note("may be a total, but it was read as data");
        let headers = self.headers.note("repeats the header, so it was left out; `--skip-lines` keeps such rows");
        left_out.into_iter().chain(stored).chain(headers).chain(self.comments.note("is a comment, so it was left out"))
    }
}
