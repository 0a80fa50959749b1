//! Tests that each kind of wrong release file gets its own error message.

use std::fs;
use std::fs::File;
use std::path::Path;
use std::process::Command;

use zipsign_api::SigningKey;
use zipsign_api::sign::copy_and_sign_tar;

use super::{ReleaseError, unpack};
use ringfort_runtime::program::TARGET;

const KEY: [u8; 32] = [7; 32];

/// A signed file of this name, with a program in it, as `installer/build-release` makes it.
fn signed(dir: &Path, name: &str, context: &str) -> Vec<u8> {
    let inner = dir.join(name);
    fs::create_dir(&inner).unwrap();
    fs::write(inner.join("ringfort"), "#!/bin/sh\n").unwrap();
    let tar = Command::new("tar")
        .current_dir(dir)
        .args(["-czf", "plain.tar.gz", name])
        .status()
        .unwrap();
    assert!(tar.success());
    fs::remove_dir_all(inner).unwrap();
    let mut plain = File::open(dir.join("plain.tar.gz")).unwrap();
    let mut out = File::create(dir.join("signed")).unwrap();
    copy_and_sign_tar(
        &mut plain,
        &mut out,
        &[SigningKey::from_bytes(&KEY)],
        Some(context.as_bytes()),
    )
    .unwrap();
    fs::read(dir.join("signed")).unwrap()
}

fn taken(bytes: &[u8], keys: &[[u8; 32]]) -> Result<String, ReleaseError> {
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
fn only_a_whole_signed_release_for_this_machine_is_taken() {
    let dir = tempfile::tempdir().unwrap();
    let trusted = [SigningKey::from_bytes(&KEY).verifying_key().to_bytes()];
    let other = [SigningKey::from_bytes(&[8; 32]).verifying_key().to_bytes()];
    let name = format!("ringfort-0.9.1-{TARGET}");
    let release = signed(dir.path(), &name, &format!("{name}.tar.gz"));
    assert_eq!(taken(&release, &trusted).unwrap(), "0.9.1");
    assert_eq!(taken(&release, &[other[0], trusted[0]]).unwrap(), "0.9.1");
    let refused = |bytes: &[u8], keys: &[[u8; 32]], why: &str| {
        let reason = taken(bytes, keys).unwrap_err().to_string();
        assert!(reason.contains(why), "{reason}");
    };
    refused(&release, &[], "trusts no key");
    refused(&release, &other, "of no key that this machine trusts");
    refused(&release[..release.len() / 2], &trusted, "not whole");
    let plain = fs::read(dir.path().join("plain.tar.gz")).unwrap();
    refused(&plain, &trusted, "not signed");
    refused(
        &signed(dir.path(), &name, "ringfort-0.9.2.tar.gz"),
        &trusted,
        "of no key",
    );
    let strange = "ringfort-0.9.1-riscv64gc-unknown-linux-gnu";
    refused(
        &signed(dir.path(), strange, strange),
        &trusted,
        "another kind of machine",
    );
    refused(
        &signed(dir.path(), "holiday-pictures", ""),
        &trusted,
        "no release of Ringfort",
    );
    for nothing in [&b""[..], b"PK\x03\x04 a zip"] {
        refused(nothing, &trusted, "no release of Ringfort");
    }
    let unzipped = Command::new("gzip")
        .args(["-dc"])
        .arg(dir.path().join("plain.tar.gz"))
        .output()
        .unwrap()
        .stdout;
    refused(&unzipped, &trusted, "unpacked on its way");
    let mut damaged = release.clone();
    damaged[60] ^= 0xff;
    assert!(taken(&damaged, &trusted).is_err());
}
