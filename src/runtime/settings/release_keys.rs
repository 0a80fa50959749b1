//! The public keys that verify release signatures on this machine. Some are built into the program,
//! and the setting `update_keys` adds more.

use std::io;
use std::path::{Path, PathBuf};

use rust_embed::RustEmbed;
use self_update::VerifyingKey;
use zipsign_api::keys::{ParseKeyError, parse_signing_key, parse_verifying_key};

use ringfort_base::codec;

/// Marks an `update_keys` entry as an inline key in hex. Any other entry is the path of a key file.
const INLINE_PREFIX: &str = "ed25519:";

#[derive(RustEmbed)]
#[folder = "../../installer/keys"]
struct BuiltInKeys;

/// Why a release key cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseKeyError {
    #[error("`{INLINE_PREFIX}` needs 64 hex digits")]
    MalformedInline,
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    MalformedFile {
        path: PathBuf,
        source: ParseKeyError,
    },
    #[error(
        "{}: this is a private key, which stays with the vendor; give its public key",
        path.display()
    )]
    UnexpectedPrivateKey { path: PathBuf },
}

fn parse_public_key(bytes: &[u8]) -> Result<VerifyingKey, ParseKeyError> {
    parse_verifying_key(bytes).map(|key| key.to_bytes())
}

fn read_key_entry(entry: &str) -> Result<VerifyingKey, ReleaseKeyError> {
    match entry.strip_prefix(INLINE_PREFIX) {
        Some(hex) => codec::from_hex(hex).ok_or(ReleaseKeyError::MalformedInline),
        None => read_key_file(Path::new(entry)),
    }
}

/// Reads a public key from a file. Does blocking I/O.
pub fn read_key_file(path: &Path) -> Result<VerifyingKey, ReleaseKeyError> {
    let path = path.to_owned();
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(source) => return Err(ReleaseKeyError::Io { path, source }),
    };
    parse_public_key(&bytes).map_err(|source| match parse_signing_key(&bytes) {
        Ok(_) => ReleaseKeyError::UnexpectedPrivateKey { path },
        Err(_) => ReleaseKeyError::MalformedFile { path, source },
    })
}

/// Returns the built-in keys and the keys in `entries`, the items of the setting `update_keys`.
/// Skips unreadable keys. Does blocking I/O.
pub fn trusted_keys(entries: &[String]) -> Vec<VerifyingKey> {
    let built_in_files = BuiltInKeys::iter()
        .filter(|name| name.ends_with(".pub"))
        .filter_map(|name| BuiltInKeys::get(&name));
    let configured_keys = entries.iter().map(|entry| {
        read_key_entry(entry).inspect_err(|error| {
            let error = error.to_string();
            tracing::error!(error, "a key for releases cannot be read");
        })
    });
    built_in_files
        .filter_map(|file| parse_public_key(&file.data).ok())
        .chain(configured_keys.flatten())
        .collect()
}

/// Replaces each path in a comma-separated list with the inline form of that file's key. Does
/// blocking I/O.
pub fn inline_key_files(key_list: &str) -> Result<String, ReleaseKeyError> {
    let entries = key_list
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty());
    let keys = entries.map(|entry| {
        read_key_entry(entry).map(|key| format!("{INLINE_PREFIX}{}", codec::hex(&key)))
    });
    Ok(keys.collect::<Result<Vec<_>, _>>()?.join(","))
}

#[cfg(test)]
mod tests {
    use zipsign_api::SigningKey;
    use zipsign_api::keys::encode_signing_key;

    use super::{ReleaseKeyError, read_key_file};

    #[test]
    fn a_private_key_is_refused_with_a_specific_error() {
        let private_key = encode_signing_key(&SigningKey::from_bytes(&[7; 32]));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), private_key.as_bytes()).unwrap();
        std::assert_matches!(
            read_key_file(file.path()),
            Err(ReleaseKeyError::UnexpectedPrivateKey { .. })
        );
    }
}
