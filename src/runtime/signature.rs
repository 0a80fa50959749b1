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

/// Checks the archive's signature against `keys`. `context` is a text that the signature covers in
/// addition to the archive.
pub fn verify(
    mut archive: impl Read + Seek,
    keys: &[[u8; 32]],
    context: &[u8],
) -> io::Result<SignatureStatus> {
    let keys: Vec<_> = keys
        .iter()
        .filter_map(|key| VerifyingKey::from_bytes(key).ok())
        .collect();
    let Err(error) = verify_tar(&mut archive, &keys, Some(context)) else {
        return Ok(SignatureStatus::Trusted);
    };

    // zipsign's error variants are private, so distinguish them by their source. Only the error for
    // "no matching key" has no source.
    match error.source() {
        None => Ok(SignatureStatus::Untrusted),
        Some(source) if source.is::<io::Error>() => Err(io::Error::other(error)),
        Some(_) => Ok(SignatureStatus::Missing),
    }
}
