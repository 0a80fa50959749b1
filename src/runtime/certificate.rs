//! The cluster's certificate authority, and the summary of a certificate that users see.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use ringfort_base::{codec, time};
use ringfort_store::identity::{IdentityError, replacement, server};

/// A customer's certificate that expires sooner than this raises an alarm. Issuing a new one may be
/// a manual process.
const CERTIFICATE_WARN: Duration = Duration::from_secs(30 * 24 * 3600);

ringfort_base::api_enum! {
    pub enum CertificateOrigin {
        /// The cluster's authority has issued it.
        Own = "own",
        /// A customer's certificate in the file `tls_cert`.
        File = "file",
        Uploaded = "uploaded",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Certificate")]
pub struct CertificateView {
    /// `own` if the cluster's authority has issued it. A customer's own is `file` or `uploaded`.
    pub origin: CertificateOrigin,
    /// The names and addresses that it is issued for.
    pub names: Vec<String>,
    pub issuer: String,
    /// The start of its validity, in milliseconds since 1970.
    pub not_before_ms: u64,
    /// The end of its validity, in milliseconds since 1970.
    pub not_after_ms: u64,
    /// SHA-256 of the certificate.
    pub fingerprint: String,
}

impl CertificateView {
    pub fn is_own(&self) -> bool {
        self.origin == CertificateOrigin::Own
    }

    /// A warning if a customer's certificate expires soon. The cluster renews its own certificates
    /// automatically.
    pub fn warning(&self, now_ms: u64) -> Option<String> {
        self.expiry(now_ms)
            .map(|(cause, to_do)| format!("{cause}; {to_do}"))
    }

    /// The two parts of [`Self::warning`]: the cause, and what to do.
    pub fn expiry(&self, now_ms: u64) -> Option<(String, &'static str)> {
        let left = Duration::from_millis(self.not_after_ms.saturating_sub(now_ms));
        if self.is_own() || left >= CERTIFICATE_WARN {
            return None;
        }

        let (which, to_do) = if self.origin == CertificateOrigin::Uploaded {
            (
                "uploaded certificate",
                "upload a new one under Settings, Certificates",
            )
        } else {
            (
                "certificate in tls_cert",
                "replace the files and run `ringfort config reload`",
            )
        };
        let until = time::rfc3339(self.not_after_ms);

        let cause = if left.is_zero() {
            format!("The {which} ended at {until}, and devices that check it do not connect")
        } else {
            format!("The {which} is valid until {until} only")
        };
        Some((cause, to_do))
    }
}

/// The cluster's certificate authority, for users and clients that want to trust it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authority {
    pub pem: String,
    /// SHA-256 of the certificate.
    pub fingerprint: String,
    /// The same hash as bytes.
    pub sha256: [u8; 32],
    /// During a replacement, the certificate that is trusted besides: first the new one, and then
    /// the old one.
    pub other: Option<String>,
}

/// The authority in force, which a replacement changes.
pub struct CurrentAuthority(RwLock<Arc<Authority>>);

impl CurrentAuthority {
    pub fn new(authority: Authority) -> Self {
        Self(RwLock::new(Arc::new(authority)))
    }

    pub fn now(&self) -> Arc<Authority> {
        Arc::clone(&self.0.read())
    }

    pub fn set(&self, authority: Authority) {
        *self.0.write() = Arc::new(authority);
    }
}

impl Authority {
    pub fn read(identity_dir: &Path) -> Result<Self, IdentityError> {
        let _settled = replacement::settled(identity_dir)?;
        let other = replacement::other(identity_dir)?;
        let pem = server::authority(identity_dir)?;
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| {
            IdentityError::Damaged {
                path: identity_dir.join("ca.pem"),
                reason: error.to_string(),
            }
        })?;

        Ok(Self {
            fingerprint: fingerprint(&der),
            sha256: Sha256::digest(&der).into(),
            pem,
            other,
        })
    }
}

/// SHA-256 of a certificate in groups that can be read aloud: `sha256:9f86:d081:…`.
pub fn fingerprint(der: &[u8]) -> String {
    in_groups(&Sha256::digest(der))
}

/// Formats a SHA-256 hash as `sha256:` and groups of four hex digits.
pub fn in_groups(sha256: &[u8]) -> String {
    let hex = codec::hex(sha256);
    let groups: Vec<String> = hex
        .as_bytes()
        .chunks(4)
        .map(|group| String::from_utf8_lossy(group).into_owned())
        .collect();
    format!("sha256:{}", groups.join(":"))
}
