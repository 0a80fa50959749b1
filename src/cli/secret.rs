//! Reads secrets from a file, a systemd credential or standard input. These sources are safer than
//! a command-line argument, which every process on the machine can read.

use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::output;
use crate::output::Failure;
use ringfort_base::exit::Exit;
use ringfort_base::limits::SECRET_FILE_BYTES_MAX;
use ringfort_base::redact::Redacted;
use ringfort_base::{file, text, user_file};
use ringfort_proto::secret::Secret;

/// Reads the first line of the file at `path`. The path `-` means standard input, and
/// `credential:NAME` means a systemd credential.
pub fn read_first_line(path: &Path) -> Result<Redacted<String>, Failure> {
    let bad_file_failure =
        |reason| Failure::bad_data(format!("{} {reason}; nothing was sent", path.display()));

    let text = read_text(path, SECRET_FILE_BYTES_MAX)?;
    match text.lines().next().unwrap_or_default() {
        "" => Err(bad_file_failure("has nothing in its first line")),
        line => Ok(Redacted::new(line.to_owned())),
    }
}

/// Reads a secret that the cluster will store, and warns if the file is world-readable.
pub(crate) fn read_for_storage(path: &Path) -> Result<Secret, Failure> {
    warn_if_world_readable(path);
    Ok(Secret::new(read_first_line(path)?.reveal().clone()))
}

/// Reads a whole file as text, without its byte order mark.
pub fn read_text(path: &Path, bytes_max: usize) -> Result<String, Failure> {
    let bytes = read_bytes(path, bytes_max)?;

    let der_advice = if bytes.starts_with(b"\x30\x82") {
        "; convert DER to PEM with `openssl x509 -inform der`"
    } else {
        ""
    };
    let text = text::decode(&bytes).map_err(|text::NotText| {
        let message = format!(
            "{} is not text{der_advice}; nothing was sent",
            path.display()
        );
        Failure::bad_data(message)
    })?;
    Ok(text.into_owned())
}

/// Reads a whole file, and fails if it is larger than `bytes_max`. The user chose the path, so it
/// need not name a regular file. It may name a pipe, such as a shell's `<(…)`.
pub fn read_bytes(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Failure> {
    let io_failure = |error: std::io::Error| Failure::io(path.display(), &error);
    let mut bytes = Vec::new();
    let read_limit = bytes_max as u64 + 1;
    let resolved_path = path
        .to_str()
        .map_or(Ok(path.to_owned()), file::resolve_path);
    let resolved_path = resolved_path.map_err(|error| Failure::new(Exit::NoInput, error))?;

    user_file::open(&resolved_path)
        .and_then(|file| file.take(read_limit).read_to_end(&mut bytes))
        .map_err(io_failure)?;

    if bytes.len() > bytes_max {
        return Err(Failure::bad_data(format!(
            "{} has more than {bytes_max} bytes; nothing was sent",
            path.display()
        )));
    }
    Ok(bytes)
}

/// Warns if every user of the machine can read a file that holds a secret.
pub fn warn_if_world_readable(path: &Path) {
    let is_world_readable = std::fs::metadata(path)
        .is_ok_and(|metadata| metadata.is_file() && metadata.mode() & 0o004 != 0);
    if is_world_readable {
        output::note(format_args!(
            "{0} can be read by every user of this machine; run `chmod 600 {0}`",
            path.display()
        ));
    }
}
