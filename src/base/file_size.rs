//! Checks the limit on this process's file sizes (`RLIMIT_FSIZE`). A low limit makes Ringfort's
//! writes fail, so the advice is to remove it.

use std::io;

use rustix::process::{Resource, getrlimit};

/// The lowest file size limit under which a node can run. The storage engine's files are 64 MiB,
/// and the segments of Ringfort's write-ahead log are 32 MiB. The rest is headroom, because a file
/// can exceed its nominal size before the next file is started.
const FILE_BYTES_NEEDED: u64 = 128 * 1024 * 1024;

const ADVICE: &str =
    "set LimitFSIZE=infinity in its unit (`ulimit -f unlimited` in a shell) and start it again";

/// The limit in bytes, if there is one.
pub fn limit() -> Option<u64> {
    getrlimit(Resource::Fsize).current
}

/// Returns a sentence that explains why a node cannot run under `limit`, or `None` if the limit is
/// high enough.
pub fn explain_startup_failure(limit: Option<u64>) -> Option<String> {
    let limit = limit.filter(|limit| *limit < FILE_BYTES_NEEDED)?;
    let needed_mib = FILE_BYTES_NEEDED / (1024 * 1024);
    Some(format!(
        "{}, and a node needs some of {needed_mib} MiB; nothing was changed; {ADVICE}",
        describe_limit(limit)
    ))
}

/// Returns text that names `limit` as the cause of failed writes, or `None` if the limit is high
/// enough.
pub fn explain_failed_writes(limit: Option<u64>) -> Option<String> {
    limit
        .filter(|limit| *limit < FILE_BYTES_NEEDED)
        .map(|limit| format!("{}: {ADVICE}", describe_limit(limit)))
}

/// Returns text that names `limit` as the cause of a "file too large" error. Returns `None` for any
/// other error, or if there is no limit.
pub fn explain_error(error: &io::Error, limit: Option<u64>) -> Option<String> {
    if error.kind() != io::ErrorKind::FileTooLarge {
        return None;
    }

    let limit = limit?;
    Some(format!("{}: {ADVICE}", describe_limit(limit)))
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
    fn a_node_refuses_to_start_only_if_the_limit_is_too_low() {
        assert_eq!(
            [
                super::explain_startup_failure(None),
                super::explain_startup_failure(Some(FILE_BYTES_NEEDED))
            ],
            [None, None]
        );
        let message = super::explain_startup_failure(Some(FILE_BYTES_NEEDED - 1)).unwrap();
        assert!(message.contains("nothing was changed"), "{message}");
        assert!(message.contains("134217727 bytes"), "{message}");
    }

    #[test]
    fn only_a_file_too_large_error_is_attributed_to_the_limit() {
        let too_large = io::Error::from(Errno::FBIG);
        let disk_full = io::Error::from(Errno::NOSPC);
        assert_eq!(
            [
                super::explain_error(&too_large, None),
                super::explain_error(&disk_full, Some(1))
            ],
            [None, None]
        );
        assert!(
            super::explain_error(&too_large, Some(16_384))
                .is_some_and(|text| text.contains("larger than 16384 bytes"))
        );
    }
}
