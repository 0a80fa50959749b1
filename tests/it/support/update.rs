//! Builds signed releases and follows their rollout.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hyper::Method;
use ringfort::proto::level::FormatLevel;
use ringfort::runtime::program::TARGET;
use serde_json::Value;
use zipsign_api::SigningKey;
use zipsign_api::keys::encode_verifying_key;
use zipsign_api::sign::copy_and_sign_tar;

use crate::support::{Ask, BINARY, Node, eventually};

pub mod old_release;
pub mod scenarios;
pub mod site;

const KEY: [u8; 32] = [7; 32];

/// A signed release, with these lines of shell before it starts.
pub fn release(dir: &Path, release: &str, lines: &str) -> Vec<u8> {
    let name = format!("ringfort-{release}-{TARGET}");
    let inner = dir.join(&name);
    fs::create_dir_all(&inner).unwrap();
    let script = format!(
        "#!/bin/sh\nexport RINGFORT_TEST_RELEASE={release}\n{lines}\nexec {BINARY} \"$@\"\n"
    );
    fs::write(inner.join("ringfort"), script).unwrap();
    fs::set_permissions(inner.join("ringfort"), fs::Permissions::from_mode(0o755)).unwrap();
    let packed = dir.join("packed.tar.gz");
    assert!(
        Command::new("tar")
            .current_dir(dir)
            .arg("-czf")
            .arg(&packed)
            .arg(&name)
            .status()
            .unwrap()
            .success()
    );
    let signed = dir.join("signed.tar.gz");
    let mut plain = File::open(packed).unwrap();
    let mut out = File::create(&signed).unwrap();
    let context = format!("{name}.tar.gz");
    copy_and_sign_tar(
        &mut plain,
        &mut out,
        &[SigningKey::from_bytes(&KEY)],
        Some(context.as_bytes()),
    )
    .unwrap();
    fs::read(signed).unwrap()
}

pub fn trusted(dir: &Path) -> PathBuf {
    let path = dir.join("vendor.pub");
    fs::write(
        &path,
        encode_verifying_key(&SigningKey::from_bytes(&KEY).verifying_key()),
    )
    .unwrap();
    path
}

/// How the update stands once it is one of these.
pub async fn ends(node: &Node, ends: &[&str]) -> Value {
    eventually("the update ends", async || {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let view = node.owner().ask(Method::GET, "/v1/update").await.ok()?;
        ends.contains(&view["update"]["state"].as_str()?)
            .then_some(view)
    })
    .await
}

/// The oldest release that can open data at this build's highest format level.
pub fn required_release() -> String {
    FormatLevel::NEWEST.to_stored().unwrap().release
}
