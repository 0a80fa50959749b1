//! Tests that each kind of invalid release file is refused with a specific error message.

use std::fs;
use std::fs::File;
use std::path::Path;
use std::process::Command;

use zipsign_api::SigningKey;
use zipsign_api::sign::copy_and_sign_tar;

use super::{ReleaseError, unpack};
use ringfort_runtime::program::TARGET;

const SIGNING_KEY: [u8; 32] = [7; 32];

/// Builds and signs an archive, as `installer/build-release` does. The archive contains a dummy
/// program in the directory `top_dir_name`. `signed_name` is the file name that the signature
/// covers.
fn signed_archive(dir: &Path, top_dir_name: &str, signed_name: &str) -> Vec<u8> {
    let program_dir = dir.join(top_dir_name);
    fs::create_dir(&program_dir).unwrap();
    fs::write(program_dir.join("ringfort"), "#!/bin/sh\n").unwrap();
    let tar_status = Command::new("tar")
        .current_dir(dir)
        .args(["-czf", "plain.tar.gz", top_dir_name])
        .status()
        .unwrap();
    assert!(tar_status.success());
    fs::remove_dir_all(program_dir).unwrap();
    let mut unsigned_archive = File::open(dir.join("plain.tar.gz")).unwrap();
    let mut signed_file = File::create(dir.join("signed")).unwrap();
    copy_and_sign_tar(
        &mut unsigned_archive,
        &mut signed_file,
        &[SigningKey::from_bytes(&SIGNING_KEY)],
        Some(signed_name.as_bytes()),
    )
    .unwrap();
    fs::read(dir.join("signed")).unwrap()
}

fn unpack_upload(bytes: &[u8], keys: &[[u8; 32]]) -> Result<String, ReleaseError> {
    let dir = tempfile::tempdir().unwrap();
    let upload = dir.path().join("release (1).gz");
    fs::write(&upload, bytes).unwrap();
    let release = unpack(dir.path(), &upload, keys)?;
    assert_eq!(
        fs::read(dir.path().join("ringfort")).unwrap(),
        b"#!/bin/sh\n"
    );
    Ok(release)
}

#[test]
fn only_a_complete_signed_release_for_this_platform_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let trusted_keys = [SigningKey::from_bytes(&SIGNING_KEY)
        .verifying_key()
        .to_bytes()];
    let untrusted_keys = [SigningKey::from_bytes(&[8; 32]).verifying_key().to_bytes()];
    let top_dir_name = format!("ringfort-0.9.1-{TARGET}");
    let valid_archive =
        signed_archive(dir.path(), &top_dir_name, &format!("{top_dir_name}.tar.gz"));
    assert_eq!(
        unpack_upload(&valid_archive, &trusted_keys).unwrap(),
        "0.9.1"
    );
    assert_eq!(
        unpack_upload(&valid_archive, &[untrusted_keys[0], trusted_keys[0]]).unwrap(),
        "0.9.1"
    );
    let assert_refused = |bytes: &[u8], keys: &[[u8; 32]], expected_text: &str| {
        let reason = unpack_upload(bytes, keys).unwrap_err().to_string();
        assert!(reason.contains(expected_text), "{reason}");
    };
    assert_refused(&valid_archive, &[], "trusts no key");
    assert_refused(
        &valid_archive,
        &untrusted_keys,
        "of no key that this machine trusts",
    );
    assert_refused(
        &valid_archive[..valid_archive.len() / 2],
        &trusted_keys,
        "not whole",
    );
    let unsigned_archive = fs::read(dir.path().join("plain.tar.gz")).unwrap();
    assert_refused(&unsigned_archive, &trusted_keys, "not signed");
    assert_refused(
        &signed_archive(dir.path(), &top_dir_name, "ringfort-0.9.2.tar.gz"),
        &trusted_keys,
        "of no key",
    );
    let other_target_name = "ringfort-0.9.1-riscv64gc-unknown-linux-gnu";
    assert_refused(
        &signed_archive(dir.path(), other_target_name, other_target_name),
        &trusted_keys,
        "another kind of machine",
    );
    assert_refused(
        &signed_archive(dir.path(), "holiday-pictures", ""),
        &trusted_keys,
        "no release of Ringfort",
    );
    for not_a_release in [&b""[..], b"PK\x03\x04 a zip"] {
        assert_refused(not_a_release, &trusted_keys, "no release of Ringfort");
    }
    let decompressed_tar = Command::new("gzip")
        .args(["-dc"])
        .arg(dir.path().join("plain.tar.gz"))
        .output()
        .unwrap()
        .stdout;
    assert_refused(&decompressed_tar, &trusted_keys, "unpacked on its way");
    let mut damaged_archive = valid_archive.clone();
    damaged_archive[60] ^= 0xff;
    assert!(unpack_upload(&damaged_archive, &trusted_keys).is_err());
}
