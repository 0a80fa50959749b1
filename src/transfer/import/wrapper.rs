//! JSON files whose rows are inside an object, such as `{"count":2,"results":[…]}`. The object may be far larger than a
//! row, so it is scanned and never held in memory.

use std::io;
use std::io::BufRead;

use crate::import::rows;
use crate::import::text::refused;
use crate::import::values::Values;
use ringfort_base::limits::IMPORT_ROW_BYTES_MAX;

/// In `--key`, it stands between the path of the array and the key of its rows: `results[].id`.
pub const INSIDE: &str = "[].";
/// Objects around an array of rows. Deeper arrays are skipped.
const DEPTH_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 256;
/// Arrays of objects that are compared.
const ARRAYS_MAX: usize = 16;

/// A web service that fails answers with such an array in place of its rows.
const NO_ROWS: [&str; 5] = ["error", "errors", "warnings", "messages", "links"];

/// Finds the arrays that have only objects around them.
#[derive(Default)]
pub struct Wrapper {
    /// For each open object, the name of the current field.
    path: Vec<String>,
    /// Open brackets of a value that is skipped.
    skipping: u64,
    /// The last string, as written.
    text: Vec<u8>,
    in_text: bool,
    is_escaped: bool,
    /// Objects at the top of the file.
    objects: u64,
}

impl Wrapper {
    /// Reads past the `[` of the next array, and returns its path. The caller reads up to its `]`, or calls
    /// [`Self::skip_array`].
    pub fn next_array(&mut self, from: &mut impl BufRead, line: &mut u64) -> io::Result<Option<String>> {
        loop {
            let chunk = from.fill_buf()?;
            if chunk.is_empty() {
                let is_whole = self.path.is_empty() && self.skipping == 0;
                return if is_whole { Ok(None) } else { Err(refused("the file ends inside an object".to_owned())) };
            }
            let found = chunk.iter().position(|byte| {
                *line += u64::from(*byte == b'\n');
                self.opens_array(*byte)
            });
            let used = found.map_or(chunk.len(), |at| at + 1);
            from.consume(used);
            if found.is_some() {
                return Ok(Some(self.path.join(".")));
            }
        }
    }

    pub fn skip_array(&mut self) {
        self.skipping = 1;
    }

    fn opens_array(&mut self, byte: u8) -> bool {
        if self.in_text {
            self.in_text = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            if self.text.len() < NAME_BYTES_MAX {
                self.text.push(byte);
            }
            return false;
        }
        match byte {
            b'"' => {
                self.in_text = true;
                self.text.clear();
                self.text.push(byte);
            }
            b'{' | b'[' if self.skipping > 0 || self.path.len() >= DEPTH_MAX => self.skipping += 1,
            b'}' | b']' if self.skipping > 0 => self.skipping -= 1,
            b'[' => return true,
            b'{' => {
                self.objects += u64::from(self.path.is_empty());
                self.path.push(String::new());
            }
            b'}' => drop(self.path.pop()),
            b':' if self.skipping == 0 => {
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
    let mut wrapper = Wrapper::default();
    let mut paths = Vec::new();
    while wrapper.objects <= 1
        && let Some(path) = wrapper.next_array(&mut from, &mut 0)?
    {
        while from.fill_buf()?.first().is_some_and(u8::is_ascii_whitespace) {
            from.consume(1);
        }
        let has_no_rows = path.split('.').any(|name| NO_ROWS.contains(&name.to_ascii_lowercase().as_str()));
        if !has_no_rows && from.fill_buf()?.starts_with(b"{") && paths.len() < ARRAYS_MAX {
            paths.push(path);
        }
        wrapper.skip_array();
    }
    Ok(if wrapper.objects == 1 { paths } else { Vec::new() })
}

/// For a file that is one object without the key: the `--key` that reads the rows inside it, if it has any. Fails if
/// several arrays fit or the key is missing.
pub fn key_inside<R: BufRead>(open: impl Fn() -> io::Result<R>, key: Option<&str>) -> io::Result<Option<String>> {
    let paths = arrays_of_objects(open()?)?;
    let mut fitting = Vec::new();
    let mut described = Vec::new();
    for path in &paths {
        let mut values = Values::inside(open()?, IMPORT_ROW_BYTES_MAX, path);
        values.next_value()?;
        let Ok(fields) = rows::fields_of(values.text()) else { continue };
        described.push(format!("the rows in `{path}` have: {}", rows::key_candidates(&fields)));
        fitting
            .extend(key.filter(|key| rows::key_of(&fields, key, 1).is_ok()).map(|key| format!("{path}{INSIDE}{key}")));
    }
    match (fitting.as_slice(), key) {
        ([], _) if described.is_empty() => Ok(None),
        ([], None) => Err(refused(format!("say which field is the key (`--key`); {}", described.join("; ")))),
        ([], Some(key)) => Err(refused(format!("there is no field `{key}`; {}", described.join("; ")))),
        ([only], _) => Ok(Some(only.clone())),
        (several, _) => {
            let options: Vec<_> = several.iter().map(|key| format!("`--key '{key}'`")).collect();
            Err(refused(format!("several arrays have such rows; choose one: {}", options.join(" or "))))
        }
    }
}
