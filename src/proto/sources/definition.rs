//! The definition of a source (a file that is imported on a schedule): as users write it
//! ([`Document`]), and as it is stored ([`Definition`]).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::kv::key::check_bucket_name;
use crate::refusal::{Reason, Refused, invalid_field};
use crate::restore_marker;
use crate::secret::Secret;
use crate::tasks::definition as task;
use ringfort_base::address;
use ringfort_base::limits::TASK_TEXT_BYTES_MAX;
use ringfort_base::schema;

/// The longest URL or path of the file. The limit is generous because signed URLs are long.
const LOCATION_BYTES_MAX: usize = 2048;
/// The longest secret. The secret is sent in an HTTP header, and common servers refuse longer
/// headers.
const SECRET_BYTES_MAX: usize = 4096;
const MAX_REMOVED_PERCENT_DEFAULT: u8 = 10;
/// How long one import attempt may take.
const ATTEMPT_TIME_LIMIT: &str = "1h";

/// What an import does with the keys that its file lacks.
///
/// This enum is persisted by variant index, so add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Stores the file's rows and leaves other keys alone.
    #[default]
    Add,
    /// Also removes the keys that the file lacks.
    Mirror,
}

/// The format of the imported file.
///
/// This enum is persisted by variant index, so add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum FileFormat {
    Csv,
    Ndjson,
}

/// The maximum number of footer rows. An import must buffer that many rows, because it recognizes
/// the footer only at the end of the file.
pub const FOOTER_ROWS_MAX: u32 = 50;
const COLUMN_NAMES_BYTES_MAX: usize = 4096;

/// Options that describe a table's header and footer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableOptions {
    /// The comma-separated column names, for a table that has no header row.
    pub column_names: Option<String>,
    /// The number of footer rows to skip. If set, all other rows count as data. If unset, rows that
    /// look like a total or a comment are rejected.
    pub footer_row_count: Option<u32>,
}

/// Why [`TableOptions`] are invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TableOptionsError {
    #[error("skip_footer: a footer has at most {FOOTER_ROWS_MAX} rows")]
    FooterTooLong,
    #[error(
        "no_header: name each column, as in `id,name`, with at most {COLUMN_NAMES_BYTES_MAX} bytes"
    )]
    InvalidColumnNames,
}

impl TableOptions {
    pub fn check(&self) -> Result<(), TableOptionsError> {
        if self.footer_row_count > Some(FOOTER_ROWS_MAX) {
            return Err(TableOptionsError::FooterTooLong);
        }

        let is_invalid = |names: &String| {
            names.len() > COLUMN_NAMES_BYTES_MAX
                || names.split(',').any(|name| name.trim().is_empty())
        };
        if self.column_names.as_ref().is_some_and(is_invalid) {
            return Err(TableOptionsError::InvalidColumnNames);
        }
        Ok(())
    }
}

/// What a source imports. The schedule is stored in the task of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// A URL, or a file path below the directory that the `import_dir` setting names.
    pub location: String,
    pub bucket: String,
    /// The column or field of the file that holds each row's key.
    pub key_column: Option<String>,
    pub mode: Mode,
    pub format: Option<FileFormat>,
    pub encoding: Option<String>,
    pub separator: Option<u8>,
    pub sheet: Option<String>,
    pub skip_lines: Option<u32>,
    /// Persisted separately, because the stored format of this struct cannot gain a field. Setting
    /// these options requires format level 4, because older releases cannot decode them.
    #[serde(skip)]
    pub table_options: TableOptions,
    /// In mirror mode, an import needs an operator's approval to remove more than this percentage
    /// of the bucket's rows.
    pub max_removed_percent: u8,
}

/// What a source imports, and on which schedule.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "SourceDefinition", extend("required" = ["from", "bucket"]))]
pub struct Document {
    /// The URL of the file, or its path below the directory that the `import_dir` setting names.
    pub from: String,
    #[schemars(transform = schema::bucket_name)]
    pub bucket: String,
    /// The column or field of the file that holds each row's key.
    pub key: Option<String>,
    #[schemars(transform = schema::duration)]
    pub every: Option<String>,
    pub cron: Option<String>,
    pub zone: Option<String>,
    pub mode: Option<Mode>,
    pub format: Option<FileFormat>,
    pub encoding: Option<String>,
    pub separator: Option<String>,
    pub sheet: Option<String>,
    pub skip_lines: Option<u32>,
    /// The comma-separated column names, for a table that has no header row.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_header: Option<String>,
    /// The number of footer rows to skip. If set, all other rows count as data. If unset, rows that
    /// look like a total or a comment are rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 50))]
    pub skip_footer: Option<u32>,
    /// In mirror mode, an import needs an operator's approval to remove more than this percentage
    /// of the bucket's rows.
    pub max_removed: Option<u32>,
    /// The credential to send with the request for the URL. Null keeps the stored secret, unless
    /// the URL's origin changes. An empty string removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<Secret>,
}

pub fn invalid(field: &str, reason: impl std::fmt::Display) -> Refused {
    invalid_field(field, reason)
}

impl Mode {
    pub fn name(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Mirror => "mirror",
        }
    }
}

impl Document {
    /// Checks the fields and fills in the defaults. An error names the invalid field.
    pub fn parse(&self) -> Result<Definition, Refused> {
        check_bucket_name(&self.bucket).map_err(|error| invalid("bucket", error))?;
        if restore_marker::is_marker(&self.bucket) {
            return Err(invalid("bucket", "this name is reserved for restores"));
        }

        for (field, text) in [
            ("key", &self.key),
            ("encoding", &self.encoding),
            ("sheet", &self.sheet),
        ] {
            if text
                .as_ref()
                .is_some_and(|text| !(1..=TASK_TEXT_BYTES_MAX).contains(&text.len()))
            {
                return Err(invalid(
                    field,
                    format!("must have 1 to {TASK_TEXT_BYTES_MAX} bytes"),
                ));
            }
        }

        let max_removed_percent = self
            .max_removed
            .map_or(Ok(MAX_REMOVED_PERCENT_DEFAULT), u8::try_from)
            .ok()
            .filter(|percent| *percent <= 100);
        let definition = Definition {
            location: self.from.clone(),
            bucket: self.bucket.clone(),
            key_column: self.key.clone(),
            mode: self.mode.unwrap_or_default(),
            format: self.format,
            encoding: self.encoding.clone(),
            separator: self.separator.as_deref().map(parse_separator).transpose()?,
            sheet: self.sheet.clone(),
            skip_lines: self.skip_lines,
            table_options: TableOptions {
                column_names: self.no_header.clone(),
                footer_row_count: self.skip_footer,
            },
            max_removed_percent: max_removed_percent
                .ok_or_else(|| invalid("max_removed", "is a percentage from 0 to 100"))?,
        };

        definition.check_location()?;
        definition
            .table_options
            .check()
            .map_err(|error| Reason::Invalid.because(error.to_string()))?;

        let secret = self.secret.as_ref().map_or("", Secret::reveal);
        if secret.len() > SECRET_BYTES_MAX
            || !secret
                .bytes()
                .all(|byte| byte == b' ' || byte.is_ascii_graphic())
        {
            return Err(invalid(
                "secret",
                format!("must be one line of at most {SECRET_BYTES_MAX} ASCII characters"),
            ));
        }
        if !secret.is_empty() && definition.origin().is_none() {
            return Err(invalid("secret", "goes with a URL only"));
        }

        Ok(definition)
    }

    /// Builds the definition of the scheduled task that runs the source called `name`.
    pub fn task_definition(&self, name: &str) -> Result<task::Definition, Refused> {
        check_bucket_name(name).map_err(|_bucket_name_error| {
            invalid(
                "name",
                "use a-z, 0-9, `.`, `_` and `-`, as in the name of a bucket",
            )
        })?;

        if self.every.is_some() == self.cron.is_some() {
            return Err(invalid(
                "schedule",
                "give exactly one of `every` and `cron`",
            ));
        }

        let task = task::Document {
            every: self.every.clone(),
            cron: self.cron.clone(),
            zone: self.zone.clone(),
            call: Some(format!("source:{name}")),
            limit: Some(ATTEMPT_TIME_LIMIT.to_owned()),
            ..task::Document::default()
        };
        Ok(task.parse()?)
    }
}

fn parse_separator(text: &str) -> Result<u8, Refused> {
    match text.as_bytes() {
        b"tab" | b"\t" => Ok(b'\t'),
        [character] if character.is_ascii_punctuation() && *character != b'"' => Ok(*character),
        _ => Err(invalid(
            "separator",
            "is one character such as `;`, or `tab`",
        )),
    }
}

impl Definition {
    fn check_location(&self) -> Result<(), Refused> {
        if !(1..=LOCATION_BYTES_MAX).contains(&self.location.len())
            || self.location.contains(char::is_control)
        {
            return Err(invalid(
                "from",
                format!("give a URL or a file in one line of at most {LOCATION_BYTES_MAX} bytes"),
            ));
        }

        match self.origin() {
            None if self.location.contains("://") => {
                Err(invalid("from", "a URL begins with http:// or https://"))
            }
            None if self.location.split('/').any(|part| part == "..") => {
                Err(invalid("from", "a path cannot contain `..`"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The scheme, host and port of a URL, or `None` for a file.
    pub fn origin(&self) -> Option<&str> {
        let (origin, _) = address::split_origin(&self.location)?;
        address::is_http(origin).then_some(origin)
    }

    /// The file's location. A URL's query string is removed, because it may hold a secret.
    pub fn location_without_query(&self) -> &str {
        if self.origin().is_none() {
            return &self.location;
        }
        self.location
            .split(['?', '#'])
            .next()
            .unwrap_or(&self.location)
    }

    /// Reverses [`Document::parse`] and [`Document::task_definition`], except that `secret` is left
    /// unset.
    pub fn to_document(&self, task: &task::Definition) -> Document {
        let task::Document {
            every, cron, zone, ..
        } = task.to_document();
        let separator_text = |byte| {
            if byte == b'\t' {
                "tab".to_owned()
            } else {
                char::from(byte).to_string()
            }
        };
        Document {
            from: self.location.clone(),
            bucket: self.bucket.clone(),
            key: self.key_column.clone(),
            every,
            cron,
            zone,
            mode: Some(self.mode),
            format: self.format,
            encoding: self.encoding.clone(),
            separator: self.separator.map(separator_text),
            sheet: self.sheet.clone(),
            skip_lines: self.skip_lines,
            no_header: self.table_options.column_names.clone(),
            skip_footer: self.table_options.footer_row_count,
            max_removed: Some(self.max_removed_percent.into()),
            secret: None,
        }
    }
}
