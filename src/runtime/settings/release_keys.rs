//! The public keys that verify releases on this machine: the built-in keys, and those in
//! `update_keys`.

use std::io;
use std::path::{Path, PathBuf};

use rust_embed::RustEmbed;
use self_update::VerifyingKey;
use zipsign_api::keys::{ParseKeyError, parse_signing_key, parse_verifying_key};

use ringfort_base::codec;

/// The prefix of a key that is written in the setting itself, in hex.
const INLINE_PREFIX: &str = "ed25519:";

#[derive(RustEmbed)]
#[folder = "../../installer/keys"]
struct BuiltInKeys;

/// Why a public key for releases cannot be read.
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
    Private { path: PathBuf },
}

fn parse(bytes: &[u8]) -> Result<VerifyingKey, ParseKeyError> {
    parse_verifying_key(bytes).map(|key| key.to_bytes())
}

fn read_key_entry(entry: &str) -> Result<VerifyingKey, ReleaseKeyError> {
    match entry.strip_prefix(INLINE_PREFIX) {
        Some(hex) => codec::from_hex(hex).ok_or(ReleaseKeyError::MalformedInline),
        None => read_file(Path::new(entry)),
    }
}

/// Reads a public key from a file. Blocks.
pub fn read_file(path: &Path) -> Result<VerifyingKey, ReleaseKeyError> {
    let path = path.to_owned();
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(source) => return Err(ReleaseKeyError::Io { path, source }),
    };
    parse(&bytes).map_err(|source| match parse_signing_key(&bytes) {
        Ok(_) => ReleaseKeyError::Private { path },
        Err(_) => ReleaseKeyError::MalformedFile { path, source },
    })
}

/// The built-in and the configured keys. A key that cannot be read is skipped. Blocks.
pub fn trusted_keys(configured: &[String]) -> Vec<VerifyingKey> {
    let built_in = BuiltInKeys::iter()
        .filter(|name| name.ends_with(".pub"))
        .filter_map(|name| BuiltInKeys::get(&name));
    let configured = configured.iter().map(|entry| {
        read_key_entry(entry).inspect_err(|error| {
            let error = error.to_string();
            tracing::error!(error, "a key for releases cannot be read");
        })
    });
    built_in
        .filter_map(|file| parse(&file.data).ok())
        .chain(configured.flatten())
        .collect()
}

/// Replaces each file name in a list with the key in that file. Blocks.
pub fn inline_key_files(list: &str) -> Result<String, ReleaseKeyError> {
    let entries = list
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

    use super::{ReleaseKeyError, read_file};

    #[test]
    fn a_private_key_is_refused_with_its_own_error() {
        let private_key = encode_signing_key(&SigningKey::from_bytes(&[7; 32]));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), private_key.as_bytes()).unwrap();
        std::assert_matches!(read_file(file.path()), Err(ReleaseKeyError::Private { .. }));
    }
}
