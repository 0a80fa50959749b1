//! JSON files whose rows are inside an object, such as `{"count":2,"results":[…]}`. The object may
//! be far larger than a row, so it is scanned and never held in memory.

use std::io;
use std::io::BufRead;

use crate::import::rows;
use crate::import::text::content_error;
use crate::import::values::JsonSplitter;
use ringfort_base::limits::IMPORT_ROW_BYTES_MAX;

/// Separates the path of the array from the key of its rows in `--key`, as in `results[].id`.
pub const ARRAY_PATH_SEPARATOR: &str = "[].";
/// How deeply an array of rows may be nested in objects. Deeper arrays are skipped.
const DEPTH_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 256;
/// The most arrays that are considered as the source of the rows.
const ARRAYS_MAX: usize = 16;

/// Names of arrays that are not taken for rows. A web service that fails responds with such an
/// array in place of its data.
const IGNORED_ARRAYS: [&str; 5] = ["error", "errors", "warnings", "messages", "links"];

/// Scans JSON for arrays that are nested only in objects, not in other arrays.
#[derive(Default)]
pub struct WrapperScanner {
    /// For each open object, the name of the current field.
    path: Vec<String>,
    /// The number of open brackets in the value that is being skipped.
    skip_depth: u64,
    /// The last string, as written.
    text: Vec<u8>,
    in_string: bool,
    is_escaped: bool,
    /// The number of top-level objects so far.
    objects: u64,
}

impl WrapperScanner {
    /// Reads past the `[` of the next array, and returns its path. The caller reads up to its `]`,
    /// or calls [`Self::skip_array`].
    pub fn next_array(
        &mut self,
        from: &mut impl BufRead,
        line: &mut u64,
    ) -> io::Result<Option<String>> {
        loop {
            let chunk = from.fill_buf()?;
            if chunk.is_empty() {
                let is_whole = self.path.is_empty() && self.skip_depth == 0;
                return if is_whole {
                    Ok(None)
                } else {
                    Err(content_error("the file ends inside an object".to_owned()))
                };
            }

            let found = chunk.iter().position(|byte| {
                *line += u64::from(*byte == b'\n');
                self.scan_byte(*byte)
            });
            let used = found.map_or(chunk.len(), |at| at + 1);
            from.consume(used);
            if found.is_some() {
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
        if self.in_string {
            self.in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            if self.text.len() < NAME_BYTES_MAX {
                self.text.push(byte);
            }
            return false;
        }

        match byte {
            b'"' => {
                self.in_string = true;
                self.text.clear();
                self.text.push(byte);
            }
            b'{' | b'[' if self.skip_depth > 0 || self.path.len() >= DEPTH_MAX => {
                self.skip_depth += 1
            }
            b'}' | b']' if self.skip_depth > 0 => self.skip_depth -= 1,
            b'[' => return true,
            b'{' => {
                self.objects += u64::from(self.path.is_empty());
                self.path.push(String::new());
            }
            b'}' => drop(self.path.pop()),
            b':' if self.skip_depth == 0 => {
                if let Some(name) = self.path.last_mut() {
                    *name = serde_json::from_slice(&self.text).unwrap_or_default();
                }
            }
            _ => {}
        }
        false
    }
}

/// The paths of the arrays of objects in a file that is one object.
fn arrays_of_objects(mut from: impl BufRead) -> io::Result<Vec<String>> {
    let mut wrapper = WrapperScanner::default();
    let mut paths = Vec::new();
    while wrapper.objects <= 1
        && let Some(path) = wrapper.next_array(&mut from, &mut 0)?
    {
        while from
            .fill_buf()?
            .first()
            .is_some_and(u8::is_ascii_whitespace)
        {
            from.consume(1);
        }
        let has_no_rows = path
            .split('.')
            .any(|name| IGNORED_ARRAYS.contains(&name.to_ascii_lowercase().as_str()));
        if !has_no_rows && from.fill_buf()?.starts_with(b"{") && paths.len() < ARRAYS_MAX {
            paths.push(path);
        }
        wrapper.skip_array();
    }
    Ok(if wrapper.objects == 1 {
        paths
    } else {
        Vec::new()
    })
}

/// Finds the `--key` that reads the rows nested in a file that is a single object. `None` if it has
/// no array of objects. Fails if no array has `key`, or several do.
pub fn find_nested_key<R: BufRead>(
    open: impl Fn() -> io::Result<R>,
    key: Option<&str>,
) -> io::Result<Option<String>> {
    let paths = arrays_of_objects(open()?)?;
    let mut matching_keys = Vec::new();
    let mut described = Vec::new();
    for path in &paths {
        let mut values = JsonSplitter::open_nested_array(open()?, IMPORT_ROW_BYTES_MAX, path);
        values.next_value()?;
        let Ok(fields) = rows::parse_fields(values.text()) else {
            continue;
        };
        described.push(format!(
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
        ([], _) if described.is_empty() => Ok(None),
        ([], None) => Err(content_error(format!(
            "say which field is the key (`--key`); {}",
            described.join("; ")
        ))),
        ([], Some(key)) => Err(content_error(format!(
            "there is no field `{key}`; {}",
            described.join("; ")
        ))),
        ([only], _) => Ok(Some(only.clone())),
        (several, _) => {
            let options: Vec<_> = several
                .iter()
                .map(|key| format!("`--key '{key}'`"))
                .collect();
            Err(content_error(format!(
                "several arrays have such rows; choose one: {}",
                options.join(" or ")
            )))
        }
    }
}
