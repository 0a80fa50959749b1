//! Creates limited tokens and TLS certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use ringfort::cli::client::Client;
use serde_json::json;

use crate::support::{Node, call, client};

/// A device that reads and writes only these parts.
pub async fn limited(node: &Node, only: &[&str]) -> Client {
    let wish =
        json!({ "name": "limited", "scopes": ["device:read", "device:write"], "only": only });
    let made = call(&node.owner(), "POST", "/v1/tokens", &[], wish.to_string())
        .await
        .json();
    client(&node.url().await, made["token"].as_str())
}

/// Writes a new authority to `site-ca.pem`, and its certificate for `name` to `server.pem` and
/// `server.key`.
pub fn write_certificates(dir: &Path, authority: &str, name: &str) {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, authority);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let issuer = CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let server = CertificateParams::new([name.to_owned()])
        .unwrap()
        .signed_by(&key, &issuer)
        .unwrap();
    fs::write(dir.join("site-ca.pem"), issuer.pem()).unwrap();
    fs::write(dir.join("server.pem"), server.pem()).unwrap();
    fs::write(dir.join("server.key"), key.serialize_pem()).unwrap();
}

pub fn chmod(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

/// A certificate and key that are good from `from` days on until `until`.
pub fn write_pair(dir: &Path, from: i64, until: i64) {
    let day = |days: i64| {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap();
        rcgen::date_time_ymd(1970, 1, 1)
            + Duration::from_secs(now.as_secs().saturating_add_signed(days * 86_400))
    };
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    (params.not_before, params.not_after) = (day(from), day(until));
    for name in ["cert.pem", "key.pem"] {
        let _gone =
            std::fs::remove_file(dir.join(name)).or_else(|_| std::fs::remove_dir(dir.join(name)));
    }
    std::fs::write(
        dir.join("cert.pem"),
        params.self_signed(&key).unwrap().pem(),
    )
    .unwrap();
    std::fs::write(dir.join("key.pem"), key.serialize_pem()).unwrap();
    chmod(&dir.join("key.pem"), 0o600);
}
