//! Finds the rows of a JSON file that wraps them in an object, such as `{"count":2,"results":[…]}`.
//! The object may be far larger than a row, so it is streamed and never held in memory.

use std::io;
use std::io::BufRead;

use crate::import::rows;
use crate::import::text::content_error;
use crate::import::values::JsonSplitter;
use ringfort_base::limits::IMPORT_ROW_BYTES_MAX;

/// In the option `--key`, separates the path of the array from the name of the key field, as in
/// `results[].id`.
pub const ARRAY_PATH_SEPARATOR: &str = "[].";
/// How deeply an array of rows may be nested in objects. Deeper arrays are skipped.
const OBJECT_DEPTH_MAX: usize = 8;
const FIELD_NAME_BYTES_MAX: usize = 256;
/// The maximum number of arrays that are considered as candidates for holding the rows.
const CANDIDATE_ARRAYS_MAX: usize = 16;

/// Automatic detection skips an array whose path contains one of these names, because a failing web
/// service may return such an array in place of its data.
const IGNORED_ARRAY_NAMES: [&str; 5] = ["error", "errors", "warnings", "messages", "links"];

/// Scans JSON for arrays. It searches inside objects, but not inside other arrays.
#[derive(Default)]
pub struct OuterObjectScanner {
    /// For each open object, the name of the current field.
    path: Vec<String>,
    /// The number of open brackets in the value that is being skipped.
    skip_depth: u64,
    /// The last string that was read, still quoted and escaped.
    last_string: Vec<u8>,
    is_in_string: bool,
    is_escaped: bool,
    /// The number of top-level objects so far.
    top_level_object_count: u64,
}

impl OuterObjectScanner {
    /// Reads past the `[` of the next array, and returns its path. The caller must then either read
    /// up to the array's `]`, or call [`Self::skip_array`].
    pub fn next_array(
        &mut self,
        reader: &mut impl BufRead,
        line_number: &mut u64,
    ) -> io::Result<Option<String>> {
        loop {
            let chunk = reader.fill_buf()?;
            if chunk.is_empty() {
                let is_complete = self.path.is_empty() && self.skip_depth == 0;
                return if is_complete {
                    Ok(None)
                } else {
                    Err(content_error("the file ends inside an object".to_owned()))
                };
            }

            let array_start = chunk.iter().position(|byte| {
                *line_number += u64::from(*byte == b'\n');
                self.scan_byte(*byte)
            });
            let consumed_bytes = array_start.map_or(chunk.len(), |offset| offset + 1);
            reader.consume(consumed_bytes);
            if array_start.is_some() {
                return Ok(Some(self.path.join(".")));
            }
        }
    }

    pub fn skip_array(&mut self) {
        self.skip_depth = 1;
    }

    /// Advances the scanner by one byte. Returns whether that byte opens an array that is not being
    /// skipped.
    fn scan_byte(&mut self, byte: u8) -> bool {
        if self.is_in_string {
            self.is_in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            if self.last_string.len() < FIELD_NAME_BYTES_MAX {
                self.last_string.push(byte);
            }
            return false;
        }

        match byte {
            b'"' => {
                self.is_in_string = true;
                self.last_string.clear();
                self.last_string.push(byte);
            }
            b'{' | b'[' if self.skip_depth > 0 || self.path.len() >= OBJECT_DEPTH_MAX => {
                self.skip_depth += 1
            }
            b'}' | b']' if self.skip_depth > 0 => self.skip_depth -= 1,
            b'[' => return true,
            b'{' => {
                self.top_level_object_count += u64::from(self.path.is_empty());
                self.path.push(String::new());
            }
            b'}' => drop(self.path.pop()),
            b':' if self.skip_depth == 0 => {
                if let Some(name) = self.path.last_mut() {
                    *name = serde_json::from_slice(&self.last_string).unwrap_or_default();
                }
            }
            _ => {}
        }
        false
    }
}

/// The paths of the arrays that may hold the rows: arrays of objects, except those in
/// `IGNORED_ARRAY_NAMES`. Empty unless the file has exactly one top-level object.
fn find_candidate_arrays(mut reader: impl BufRead) -> io::Result<Vec<String>> {
    let mut scanner = OuterObjectScanner::default();
    let mut paths = Vec::new();
    while scanner.top_level_object_count <= 1
        && let Some(path) = scanner.next_array(&mut reader, &mut 0)?
    {
        while reader
            .fill_buf()?
            .first()
            .is_some_and(u8::is_ascii_whitespace)
        {
            reader.consume(1);
        }
        let is_ignored = path
            .split('.')
            .any(|name| IGNORED_ARRAY_NAMES.contains(&name.to_ascii_lowercase().as_str()));
        if !is_ignored && reader.fill_buf()?.starts_with(b"{") && paths.len() < CANDIDATE_ARRAYS_MAX
        {
            paths.push(path);
        }
        scanner.skip_array();
    }
    Ok(if scanner.top_level_object_count == 1 {
        paths
    } else {
        Vec::new()
    })
}

/// Finds the array of rows in a file that is a single object. `key` names the rows' key field, such
/// as `id`. Returns a `--key` value that selects the rows, such as `results[].id`.
///
/// The candidates are the file's arrays of objects. Returns `None` if there are none. Otherwise
/// fails unless exactly one candidate has the key field in its first row.
pub fn find_nested_key<R: BufRead>(
    open_text: impl Fn() -> io::Result<R>,
    key: Option<&str>,
) -> io::Result<Option<String>> {
    let paths = find_candidate_arrays(open_text()?)?;
    let mut matching_keys = Vec::new();
    let mut array_descriptions = Vec::new();
    for path in &paths {
        let mut splitter =
            JsonSplitter::open_nested_array(open_text()?, IMPORT_ROW_BYTES_MAX, path);
        splitter.next_value()?;
        let Ok(fields) = rows::parse_fields(splitter.text()) else {
            continue;
        };
        array_descriptions.push(format!(
            "the rows in `{path}` have: {}",
            rows::key_candidates(&fields)
        ));
        if let Some(key) = key
            && rows::key_of(&fields, key, 1).is_ok()
        {
            matching_keys.push(format!("{path}{ARRAY_PATH_SEPARATOR}{key}"));
        }
    }

    match (matching_keys.as_slice(), key) {
        ([], _) if array_descriptions.is_empty() => Ok(None),
        ([], None) => Err(content_error(format!(
            "say which field is the key (`--key`); {}",
            array_descriptions.join("; ")
        ))),
        ([], Some(key)) => Err(content_error(format!(
            "there is no field `{key}`; {}",
            array_descriptions.join("; ")
        ))),
        ([only_match], _) => Ok(Some(only_match.clone())),
        (several_matches, _) => {
            let suggestions: Vec<_> = several_matches
                .iter()
                .map(|key| format!("`--key '{key}'`"))
                .collect();
            Err(content_error(format!(
                "several arrays have such rows; choose one: {}",
                suggestions.join(" or ")
            )))
        }
    }
}
