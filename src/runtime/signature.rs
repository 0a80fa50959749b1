//! Verifies the zipsign signature of a release or of an app's package.

use std::error::Error as _;
use std::io::{self, Read, Seek};

use zipsign_api::VerifyingKey;
use zipsign_api::verify::verify_tar;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureStatus {
    Trusted,
    /// The archive was altered, or signed with another key.
    Untrusted,
    Missing,
}

/// Checks the archive's signature against the trusted public keys. `context` is additional data
/// that was signed together with the archive.
pub fn verify(
    mut archive: impl Read + Seek,
    trusted_keys: &[[u8; 32]],
    context: &[u8],
) -> io::Result<SignatureStatus> {
    let trusted_keys: Vec<_> = trusted_keys
        .iter()
        .filter_map(|key| VerifyingKey::from_bytes(key).ok())
        .collect();
    let Err(error) = verify_tar(&mut archive, &trusted_keys, Some(context)) else {
        return Ok(SignatureStatus::Trusted);
    };

    // The error variants of zipsign are private, so they are distinguished by `Error::source`. Only
    // the "no matching key" error has no source.
    match error.source() {
        None => Ok(SignatureStatus::Untrusted),
        Some(source) if source.is::<io::Error>() => Err(io::Error::other(error)),
        Some(_) => Ok(SignatureStatus::Missing),
    }
}
