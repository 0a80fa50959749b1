//! Checks the limit on this process's file sizes (`RLIMIT_FSIZE`). Ringfort does not need such a
//! limit, and a low one makes its writes fail.

use std::io;

use rustix::process::{Resource, getrlimit};

/// The largest file that a node may need. Index tables and the index's journal have 64 MiB, and
/// journal segments 32 MiB. Data that is written before it is split takes somewhat more.
const FILE_BYTES_NEEDED: u64 = 128 * 1024 * 1024;

const TO_DO: &str =
    "set LimitFSIZE=infinity in its unit (`ulimit -f unlimited` in a shell) and start it again";

/// The limit in bytes, if there is one.
pub fn limit() -> Option<u64> {
    getrlimit(Resource::Fsize).current
}

/// Returns a sentence that explains why a node cannot run under `limit`, or `None` if the limit is
/// high enough.
pub fn forbids(limit: Option<u64>) -> Option<String> {
    let limit = limit.filter(|limit| *limit < FILE_BYTES_NEEDED)?;
    let needed = FILE_BYTES_NEEDED / (1024 * 1024);
    Some(format!(
        "{}, and a node needs some of {needed} MiB; nothing was changed; {TO_DO}",
        describe_limit(limit)
    ))
}

/// Returns a clause that attributes failed writes to `limit`, if the limit is too low.
pub fn failed(limit: Option<u64>) -> Option<String> {
    limit
        .filter(|limit| *limit < FILE_BYTES_NEEDED)
        .map(|limit| format!("{}: {TO_DO}", describe_limit(limit)))
}

/// Returns a clause that explains a "file too large" error by `limit`. Returns `None` for any other
/// error, or if there is no limit.
pub fn behind(error: &io::Error, limit: Option<u64>) -> Option<String> {
    if error.kind() != io::ErrorKind::FileTooLarge {
        return None;
    }

    let limit = limit?;
    Some(format!("{}: {TO_DO}", describe_limit(limit)))
}

fn describe_limit(limit: u64) -> String {
    format!("the system forbids files larger than {limit} bytes (LimitFSIZE, ulimit -f)")
}

#[cfg(test)]
mod tests {
    use std::io;

    use rustix::io::Errno;

    use super::FILE_BYTES_NEEDED;

    #[test]
    fn only_a_limit_below_what_is_needed_keeps_a_node_from_running() {
        assert_eq!(
            [
                super::forbids(None),
                super::forbids(Some(FILE_BYTES_NEEDED))
            ],
            [None, None]
        );
        let message = super::forbids(Some(FILE_BYTES_NEEDED - 1)).unwrap();
        assert!(message.contains("nothing was changed"), "{message}");
        assert!(message.contains("134217727 bytes"), "{message}");
    }

    #[test]
    fn only_an_error_about_the_size_of_a_file_is_reported_as_the_limit() {
        let large = io::Error::from(Errno::FBIG);
        let full = io::Error::from(Errno::NOSPC);
        assert_eq!(
            [super::behind(&large, None), super::behind(&full, Some(1))],
            [None, None]
        );
        assert!(
            super::behind(&large, Some(16_384))
                .is_some_and(|words| words.contains("larger than 16384 bytes"))
        );
    }
}
