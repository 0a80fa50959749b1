//! Reads files that list the ids of a sink's events, one id per line. Accepts the output of psql,
//! spreadsheets and PowerShell.

use std::collections::BTreeSet;
use std::path::Path;

use crate::output::Failure;
use crate::secret;
use ringfort_base::compressed::{self, GZIP_MAGIC, GunzipError};
use ringfort_base::text;
use ringfort_proto::change_log::entry;

/// The size limit of an id file. It allows about 25 million ids.
const FILE_BYTES_MAX: usize = 1 << 30;
/// The length of an event id's hour prefix, such as `2026-12-01T14`.
const HOUR_PREFIX_BYTES: usize = 13;

pub(super) struct IdFile {
    display_path: String,
    text: String,
}

impl IdFile {
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        let display_path = path.display().to_string();
        let mut bytes = secret::read_bytes(path, FILE_BYTES_MAX)?;
        if bytes.starts_with(GZIP_MAGIC) {
            bytes = compressed::gunzip(&bytes, FILE_BYTES_MAX).map_err(|error| match error {
                GunzipError::TooLarge => Failure::bad_data(format!(
                    "{display_path} has more than 1 GiB; nothing was sent"
                )),
                GunzipError::Damaged(error) => Failure::io(&display_path, &error),
            })?;
        }

        Ok(Self {
            display_path,
            text: text::decode_lossy(&bytes).into_owned(),
        })
    }

    /// Returns the ids in the file. Skips a header, its underline, and a footer in parentheses such
    /// as `(3 rows)`.
    ///
    /// Fails on any other line that is not an id. If such lines were skipped, a file with several
    /// columns would yield no ids, and `sink balance --have` would report every event as missing.
    pub(super) fn ids(&self) -> Result<BTreeSet<&str>, Failure> {
        let lines = self
            .text
            .lines()
            .map(|line| text::trim(line).trim_matches('"').trim());

        let mut ids = BTreeSet::new();
        for (nonempty_line_index, (line_index, line)) in lines
            .enumerate()
            .filter(|(_, line)| !line.is_empty())
            .enumerate()
        {
            let is_header = nonempty_line_index == 0 && line.starts_with(char::is_alphabetic);
            let is_underline_or_footer = line.chars().all(|c| c == '-' || c == '─')
                || (line.starts_with('(') && line.ends_with(')'));

            if is_id(line) {
                ids.insert(line);
            } else if !is_header && !is_underline_or_footer {
                let message = format!(
                    "{}: line {} is no event id; write one id in each line",
                    self.display_path,
                    line_index + 1
                );
                return Err(Failure::bad_data(message));
            }
        }
        Ok(ids)
    }
}

fn is_id(line: &str) -> bool {
    let is_valid_suffix = |suffix: &str| {
        suffix.len() > 1
            && suffix
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
    };
    line.split_at_checked(HOUR_PREFIX_BYTES)
        .is_some_and(|(hour, suffix)| entry::parse_hour(hour).is_some() && is_valid_suffix(suffix))
}

#[cfg(test)]
mod tests {
    use super::{IdFile, text};

    fn count_ids(bytes: impl Into<Vec<u8>>) -> Result<usize, String> {
        let file = IdFile {
            display_path: "f".to_owned(),
            text: text::decode_lossy(&bytes.into()).into_owned(),
        };
        file.ids()
            .map(|ids| ids.len())
            .map_err(|failure| failure.message)
    }

    #[test]
    fn ids_are_parsed_from_psql_and_windows_output() {
        let first_id = "2026-12-01T14.1.2";
        let second_id = "2026-12-01T15.1.3";
        let psql_output =
            format!("   id   \n--------\n {first_id}\n {second_id}\n {first_id}\n(3 rows)\n\n");
        let windows_output = format!("\u{feff}\"id\"\r\n\"{first_id}\"\r\n\"{second_id}\"\r\n");
        assert_eq!(
            [
                count_ids(psql_output),
                count_ids(windows_output.clone()),
                count_ids(format!("{first_id}\n{second_id}"))
            ],
            [Ok(2), Ok(2), Ok(2)]
        );
        for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(
                count_ids(
                    windows_output
                        .encode_utf16()
                        .flat_map(to_bytes)
                        .collect::<Vec<_>>()
                ),
                Ok(2)
            );
        }
        assert_eq!(count_ids(""), Ok(0));
        assert!(
            count_ids(format!("{first_id},7\n"))
                .unwrap_err()
                .contains("line 1")
        );
        assert!(
            count_ids(format!("id\n\n{first_id}\norder-7\n"))
                .unwrap_err()
                .contains("line 4")
        );
    }
}
