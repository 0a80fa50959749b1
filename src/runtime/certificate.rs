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

/// An alarm is raised this long before a customer-supplied certificate expires, because its renewal
/// may be manual.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

ringfort_base::api_enum! {
    pub enum CertificateOrigin {
        /// The cluster's certificate authority has issued the certificate.
        Own = "own",
        /// A customer's certificate in the file that the setting `tls_cert` names.
        File = "file",
        Uploaded = "uploaded",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Certificate")]
pub struct CertificateView {
    /// `own` if the cluster's certificate authority has issued the certificate. For a certificate
    /// that the customer supplied, `file` or `uploaded`.
    pub origin: CertificateOrigin,
    /// The host names and addresses for which the certificate is issued.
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
    /// Whether the cluster's own certificate authority has issued the certificate.
    pub fn is_own(&self) -> bool {
        self.origin == CertificateOrigin::Own
    }

    /// A warning if a customer-supplied certificate expires soon. Certificates from the cluster's
    /// authority are renewed automatically.
    pub fn expiry_warning(&self, now_ms: u64) -> Option<String> {
        self.expiry_cause_and_remedy(now_ms)
            .map(|(cause, remedy)| format!("{cause}; {remedy}"))
    }

    /// The two parts of [`Self::expiry_warning`]: the cause and the remedy.
    pub fn expiry_cause_and_remedy(&self, now_ms: u64) -> Option<(String, &'static str)> {
        let time_left = Duration::from_millis(self.not_after_ms.saturating_sub(now_ms));
        if self.is_own() || time_left >= EXPIRY_WARNING_PERIOD {
            return None;
        }

        let (certificate_label, remedy) = if self.origin == CertificateOrigin::Uploaded {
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
        let expiry_time = time::rfc3339(self.not_after_ms);

        let cause = if time_left.is_zero() {
            format!(
                "The {certificate_label} ended at {expiry_time}, and devices that check it do not connect"
            )
        } else {
            format!("The {certificate_label} is valid until {expiry_time} only")
        };
        Some((cause, remedy))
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
    /// The certificate of the other trusted authority during a CA rotation: the new authority
    /// before the switch, and the old one after it.
    pub secondary_pem: Option<String>,
}

/// The current certificate authority, which can be replaced while the node runs.
pub struct CurrentAuthority(RwLock<Arc<Authority>>);

impl CurrentAuthority {
    pub fn new(authority: Authority) -> Self {
        Self(RwLock::new(Arc::new(authority)))
    }

    pub fn get(&self) -> Arc<Authority> {
        Arc::clone(&self.0.read())
    }

    pub fn set(&self, authority: Authority) {
        *self.0.write() = Arc::new(authority);
    }
}

impl Authority {
    pub fn read(identity_dir: &Path) -> Result<Self, IdentityError> {
        let _switch_guard = replacement::complete_switch_and_lock(identity_dir)?;
        let secondary_pem = replacement::other_trusted_authority(identity_dir)?;
        let pem = server::authority_pem(identity_dir)?;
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
            secondary_pem,
        })
    }
}

/// The SHA-256 hash of a certificate, split into groups of hex digits so that it is easy to read
/// aloud: `sha256:9f86:d081:…`.
pub fn fingerprint(der: &[u8]) -> String {
    format_fingerprint(&Sha256::digest(der))
}

/// Formats a SHA-256 hash as `sha256:` and groups of four hex digits.
pub fn format_fingerprint(sha256: &[u8]) -> String {
    let hex = codec::hex(sha256);
    let groups: Vec<String> = hex
        .as_bytes()
        .chunks(4)
        .map(|group| String::from_utf8_lossy(group).into_owned())
        .collect();
    format!("sha256:{}", groups.join(":"))
}
