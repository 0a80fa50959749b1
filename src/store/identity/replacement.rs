//! Manages the files for replacing the cluster's certificate authority. A replacement has the three
//! steps below, each of which is idempotent. All functions block.
//!
//! | After | `ca.pem`, `ca.key` | `ca-new.key` | `ca-old.pem` |
//! |---|---|---|---|
//! | prepare | old | the new key and certificate | |
//! | switch | new | | the old certificate |
//! | finish | new | | |
//!
//! A switch changes several files. The new files are first *staged*: written under temporary names.
//! The switch is committed once both `ca-new.key` and `ca-old.pem` exist. If it is interrupted
//! after that, [`complete_switch_and_lock`] completes it. This only renames and removes files, so a
//! node can start even on a full disk.

use std::path::Path;
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};
use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::data_dir::{ignore_not_found, sync_dir};
use crate::identity::{
    self, AUTHORITY_FILE, AUTHORITY_KEY_FILE, IdentityError, peer, server, write_text,
};
use ringfort_base::file::Privacy;
use ringfort_base::id::ClusterId;
use ringfort_base::redact::Redacted;
use ringfort_base::{checksum, codec};
use ringfort_proto::control::trust::TrustStep;

pub(super) const NEW_AUTHORITY_FILE: &str = "ca-new.key";
pub(super) const OLD_AUTHORITY_FILE: &str = "ca-old.pem";
/// This file lists the SHA-256 of each former authority's certificate, one per line.
const FORMER_HASHES_FILE: &str = "ca-former";
pub(super) const STAGED_KEY_FILE: &str = "ca.key.next";
/// The temporary name and the final name of each file that a switch replaces.
const STAGED_FILES: [(&str, &str); 3] = [
    (STAGED_KEY_FILE, AUTHORITY_KEY_FILE),
    ("ca.pem.next", AUTHORITY_FILE),
    ("node.pem.next", peer::CERTIFICATE_FILE),
];

/// This lock prevents certificates from being issued in the middle of a switch.
static SWITCH_LOCK: Mutex<()> = Mutex::new(());

/// SHA-256 of the first certificate in a PEM text.
pub fn certificate_sha256(pem: &str) -> Option<[u8; 32]> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    Some(checksum::sha256(&[&der]))
}

fn split_key_and_certificate(pem: &str) -> (&str, &str) {
    pem.split_at(pem.find("-----BEGIN CERTIFICATE").unwrap_or(pem.len()))
}

pub(super) fn read_if_exists(dir: &Path, file_name: &str) -> Result<Option<String>, IdentityError> {
    let path = dir.join(file_name);
    match path.try_exists() {
        Ok(true) => identity::read_text(&path, Privacy::Public).map(Some),
        Ok(false) => Ok(None),
        Err(source) => Err(IdentityError::Io { path, source }),
    }
}

pub(super) fn remove_and_sync(dir: &Path, file_name: &str) -> io::Result<()> {
    fs::remove_file(dir.join(file_name)).or_else(ignore_not_found)?;
    sync_dir(dir)
}

fn remove_durably(dir: &Path, file_name: &str) -> Result<(), IdentityError> {
    remove_and_sync(dir, file_name).map_err(|source| IdentityError::Io {
        path: dir.join(file_name),
        source,
    })
}

/// Returns the second authority certificate that this node trusts during a replacement, besides
/// `ca.pem`. That is the new authority's certificate before the switch, and the old authority's
/// after it.
pub fn other_trusted_authority(dir: &Path) -> Result<Option<String>, IdentityError> {
    let old_authority = read_if_exists(dir, OLD_AUTHORITY_FILE)?;
    let new_authority = read_if_exists(dir, NEW_AUTHORITY_FILE)?
        .map(|pem| split_key_and_certificate(&pem).1.to_owned());
    Ok(old_authority.or(new_authority))
}

/// Whether `authority_hash` identifies the cluster's current authority or a former one. Former
/// authorities count because a container restarts with its original join token. That token holds
/// the hash of the authority that was current when the token was created.
pub fn is_current_or_former(dir: &Path, authority_hash: [u8; 32]) -> Result<bool, IdentityError> {
    let is_former = read_if_exists(dir, FORMER_HASHES_FILE)?
        .is_some_and(|former_hashes| former_hashes.contains(&codec::hex(&authority_hash)));
    Ok(is_former || certificate_sha256(&server::authority_pem(dir)?) == Some(authority_hash))
}

/// Creates a new authority, and returns the SHA-256 of its certificate. If an earlier attempt has
/// already created one, returns the hash of that authority instead.
pub fn create(dir: &Path, cluster: ClusterId) -> Result<[u8; 32], IdentityError> {
    let _switch_guard = complete_switch_and_lock(dir)?;
    if let Some(existing_hash) =
        read_if_exists(dir, NEW_AUTHORITY_FILE)?.and_then(|pem| certificate_sha256(&pem))
    {
        return Ok(existing_hash);
    }

    let key = super::generate_key()?;
    // Append a hash of the key, so that the name differs from the old authority's. Some clients
    // select a trusted authority by name alone.
    let name = format!(
        "Ringfort cluster {cluster} {:.8}",
        codec::hex(&checksum::sha256(&[key.public_key_raw()]))
    );
    let certificate = identity::authority_params(name)?.self_signed(&key)?;

    write_new_authority(dir, &(key.serialize_pem() + &certificate.pem()))?;
    Ok(checksum::sha256(&[certificate.der()]))
}

/// Stores the key and certificate that [`find`] returned on another node.
pub fn receive(dir: &Path, pem: &str) -> Result<(), IdentityError> {
    let _switch_guard = complete_switch_and_lock(dir)?;
    KeyPair::from_pem(split_key_and_certificate(pem).0)?;
    write_new_authority(dir, pem)
}

fn write_new_authority(dir: &Path, pem: &str) -> Result<(), IdentityError> {
    // A directory restored from a snapshot may still have `ca-old.pem` from the last replacement.
    // Together with `ca-new.key`, that file would look like a committed switch.
    remove_durably(dir, OLD_AUTHORITY_FILE)?;
    write_text(dir.join(NEW_AUTHORITY_FILE), pem)
}

/// The key and the certificate of the authority with this SHA-256, if this node has them.
pub fn find(
    dir: &Path,
    authority_hash: [u8; 32],
) -> Result<Option<Redacted<String>>, IdentityError> {
    let _switch_guard = complete_switch_and_lock(dir)?;
    let current_pem = read_if_exists(dir, AUTHORITY_KEY_FILE)?
        .zip(read_if_exists(dir, AUTHORITY_FILE)?)
        .map(|(key, pem)| key + &pem);
    Ok(read_if_exists(dir, NEW_AUTHORITY_FILE)?
        .into_iter()
        .chain(current_pem)
        .find(|pem| certificate_sha256(pem) == Some(authority_hash))
        .map(Redacted::new))
}

/// Performs one step of the replacement, or cancels it. Returns false if the step needs the new
/// authority and this node lacks it. The node must then [`receive`] the authority and retry.
pub fn perform_step(
    dir: &Path,
    authority_hash: [u8; 32],
    step: TrustStep,
) -> Result<bool, IdentityError> {
    let _switch_guard = complete_switch_and_lock(dir)?;
    let current_pem = server::authority_pem(dir)?;
    let is_current = certificate_sha256(&current_pem) == Some(authority_hash);
    let is_prepared = read_if_exists(dir, NEW_AUTHORITY_FILE)?
        .and_then(|pem| certificate_sha256(&pem))
        == Some(authority_hash);

    match step {
        TrustStep::Cancel if is_prepared => remove_durably(dir, NEW_AUTHORITY_FILE)?,
        TrustStep::Cancel => {}
        _ if !is_current && !is_prepared => return Ok(false),
        TrustStep::Switch | TrustStep::Finish if !is_current => {
            commit_switch(dir, &current_pem)?;
            complete_switch(dir)?;
        }
        TrustStep::Prepare | TrustStep::Switch | TrustStep::Finish => {}
    }

    if step == TrustStep::Finish {
        remove_durably(dir, OLD_AUTHORITY_FILE)?;
    }
    Ok(true)
}

/// Completes a switch that a crash or an error has interrupted. No other switch begins while the
/// returned guard is held.
pub fn complete_switch_and_lock(dir: &Path) -> Result<MutexGuard<'static, ()>, IdentityError> {
    let guard = SWITCH_LOCK.lock();
    complete_switch(dir)?;
    Ok(guard)
}

/// Stages the new files, and then commits the switch by writing `ca-old.pem`.
fn commit_switch(dir: &Path, old_authority: &str) -> Result<(), IdentityError> {
    let former_hashes = read_if_exists(dir, FORMER_HASHES_FILE)?.unwrap_or_default();
    if let Some(line) = certificate_sha256(old_authority).map(|hash| codec::hex(&hash) + "\n")
        && !former_hashes.contains(&line)
    {
        write_text(dir.join(FORMER_HASHES_FILE), &(former_hashes + &line))?;
    }

    let new_authority = identity::read_text(&dir.join(NEW_AUTHORITY_FILE), Privacy::Secret)?;
    let (key, certificate) = split_key_and_certificate(&new_authority);
    let missing_identity_error = || IdentityError::Io {
        path: dir.join("node.json"),
        source: io::ErrorKind::NotFound.into(),
    };
    let node_certificate = peer::reissue(
        dir,
        &identity::read(dir)?.ok_or_else(missing_identity_error)?,
        &identity::parse_issuer(key, certificate)?,
    )?;

    for ((staged_name, _), text) in
        STAGED_FILES
            .into_iter()
            .zip([key, certificate, &node_certificate])
    {
        write_text(dir.join(staged_name), text)?;
    }
    write_text(dir.join(OLD_AUTHORITY_FILE), old_authority)
}

/// Renames the staged files into place, if a switch was committed.
fn complete_switch(dir: &Path) -> Result<(), IdentityError> {
    if read_if_exists(dir, OLD_AUTHORITY_FILE)?.is_none()
        || read_if_exists(dir, NEW_AUTHORITY_FILE)?.is_none()
    {
        return Ok(());
    }

    let rename = |(staged_name, final_name)| {
        fs::rename(dir.join(staged_name), dir.join(final_name)).or_else(ignore_not_found)
    };
    let rename_result = STAGED_FILES
        .into_iter()
        .try_for_each(rename)
        .and_then(|()| sync_dir(dir));
    rename_result.map_err(|source| IdentityError::Io {
        path: dir.to_owned(),
        source,
    })?;

    remove_durably(dir, NEW_AUTHORITY_FILE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringfort_proto::access::certificate;

    #[test]
    fn a_switch_interrupted_at_any_file_changes_nothing_or_is_completed() {
        for (renamed_count, failing_file) in STAGED_FILES
            .map(|names| names.0)
            .into_iter()
            .chain([OLD_AUTHORITY_FILE])
            .enumerate()
        {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path();
            let node_identity = identity::create(dir, "n1").unwrap();
            let old_pem = server::authority_pem(dir).unwrap();
            let original_public_key = peer::public_key(dir).unwrap();
            assert!(!perform_step(dir, [1; 32], TrustStep::Switch).unwrap());
            let new_hash = create(dir, node_identity.cluster).unwrap();
            let pem = find(dir, new_hash).unwrap().unwrap();

            let blocking_dir = dir.join(format!("{failing_file}.new"));
            fs::create_dir(&blocking_dir).unwrap();
            assert!(perform_step(dir, new_hash, TrustStep::Switch).is_err());
            assert!(
                server::issue(dir, &node_identity, &[], 0)
                    .unwrap()
                    .ends_with(old_pem.as_bytes())
            );
            fs::remove_dir(blocking_dir).unwrap();
            commit_switch(dir, &old_pem).unwrap();
            STAGED_FILES
                .iter()
                .take(renamed_count)
                .for_each(|(from, to)| fs::rename(dir.join(from), dir.join(to)).unwrap());
            drop(complete_switch_and_lock(dir).unwrap());

            assert!(!dir.join(NEW_AUTHORITY_FILE).exists());
            assert!(find(dir, new_hash).unwrap() == Some(pem));
            let credentials = peer::read(dir, &node_identity).unwrap();
            let [node_certificate, authority] =
                [&credentials.certificate_chain, &credentials.ca_certificates]
                    .map(|pem| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap());
            assert_eq!(
                certificate::parse_fields(&node_certificate).unwrap().issuer,
                certificate::parse_fields(&authority).unwrap().issuer
            );
            assert_eq!(
                certificate::parse_peer_certificate(&node_certificate)
                    .unwrap()
                    .public_key,
                original_public_key
            );
            assert!(credentials.ca_certificates.ends_with(&old_pem));
            assert!(perform_step(dir, new_hash, TrustStep::Finish).unwrap());
            assert!(other_trusted_authority(dir).unwrap().is_none());
            assert!(is_current_or_former(dir, certificate_sha256(&old_pem).unwrap()).unwrap());
        }
    }
}
