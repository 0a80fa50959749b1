//! Chooses the TLS certificate that the node presents to clients. A customer certificate, which the
//! operator supplies, takes precedence. Without one, the node uses the cluster's certificate
//! authority (CA) to issue its own certificate, for all of its names and addresses. The node
//! reissues its own certificate before it expires, and when the names change.
//!
//! A certificate is served only if it parses and matches its private key. It must also be within
//! its validity period, except in `for_rescue_console` and
//! `load_customer_certificate_ignoring_dates`.

pub mod uploaded;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;

use ringfort_base::file;
use ringfort_base::file::{FileError, Privacy};
use ringfort_base::limits::{PEM_BYTES_MAX, SERVER_CERTIFICATE_VALIDITY};
use ringfort_base::listen::Listen;
use ringfort_base::time::{self, WallTime};
use ringfort_net::interfaces;
use ringfort_proto::access::certificate;
use ringfort_proto::access::certificate::CertificateFields;
use ringfort_runtime::Runtime;
use ringfort_runtime::certificate::{
    CertificateOrigin, CertificateView, CurrentAuthority, fingerprint,
};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::disk::DataDisk;
use ringfort_store::identity::{Identity, IdentityError, server};

/// The maximum number of names and addresses in a certificate. A container host can have dozens of
/// addresses, and every TLS handshake transmits them all.
const SERVER_NAMES_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CertificateOptions {
    /// The files of the customer's certificate, if one is configured.
    pub customer_files: Option<CertificateFiles>,
    /// Extra names and addresses for the node's own certificate.
    pub extra_names: Vec<String>,
    pub listeners: Vec<Listen>,
}

/// The paths of the PEM files of a customer's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The chain, with the node's certificate first.
    pub certificate_path: PathBuf,
    pub key_path: PathBuf,
}

pub struct ServerCertificate {
    pub certified_key: Arc<CertifiedKey>,
    /// The summary that users see, such as the names and the validity period.
    pub view: CertificateView,
}

/// Why a certificate cannot be served. The previous certificate stays in use.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("{path} {reason}")]
    Unusable {
        path: PathBuf,
        /// What is wrong and how to fix it.
        reason: String,
    },
}

/// Chooses and issues the certificate that this node presents to clients.
pub struct Certificates {
    authority: Arc<CurrentAuthority>,
    cluster: Arc<Cluster>,
    disk: Arc<DataDisk>,
    identity: Identity,
}

impl Certificates {
    pub fn new(runtime: &Runtime, identity: Identity) -> Self {
        Self {
            authority: runtime.authority.clone(),
            cluster: runtime.cluster.clone(),
            disk: runtime.disk.clone(),
            identity,
        }
    }

    /// Returns the certificate to serve. Reissues the node's own certificate if the node's names
    /// changed or the certificate expires soon. Does blocking file I/O.
    pub fn choose_certificate(
        &self,
        options: &CertificateOptions,
    ) -> Result<ServerCertificate, CertificateError> {
        match &options.customer_files {
            Some(files) => load_customer_certificate(files),
            None => self.reuse_or_issue(options),
        }
    }

    /// Returns the stored certificate if it has the right names and more than a third of its
    /// validity left. Otherwise issues a new one.
    fn reuse_or_issue(
        &self,
        options: &CertificateOptions,
    ) -> Result<ServerCertificate, CertificateError> {
        let identity_dir = self.disk.dir().join("identity");
        let names = self.subject_names(options);
        let now_ms = WallTime::now().as_millis();

        if let Some(server_cert) =
            self.parse_if_valid(&server::read(&identity_dir)?.unwrap_or_default(), now_ms)
        {
            let has_same_names = server_cert
                .certified_key
                .end_entity_cert()
                .is_ok_and(|der| server::has_exact_names(der, &names));
            let remaining_ms = server_cert.view.not_after_ms.saturating_sub(now_ms);
            if has_same_names && remaining_ms > time::millis(SERVER_CERTIFICATE_VALIDITY / 3) {
                return Ok(server_cert);
            }
        }

        let pem = server::issue(&identity_dir, &self.identity, &names, now_ms)?;
        tracing::info!(?names, "a server certificate was issued");
        self.parse_if_valid(&pem, now_ms)
            .ok_or_else(|| CertificateError::Unusable {
                path: identity_dir.join("ca.key"),
                reason: "does not belong to ca.pem beside it; restore identity/ from a backup"
                    .to_owned(),
            })
    }

    /// Returns up to [`SERVER_NAMES_MAX`] names and addresses of this node. The addresses of
    /// network interfaces come last, so that the limit drops them first.
    fn subject_names(&self, options: &CertificateOptions) -> Vec<String> {
        let host_name = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned();

        let configured_names = options.extra_names.iter().map(String::as_str);
        let known_names = ["localhost", "127.0.0.1", "::1"]
            .into_iter()
            .chain(configured_names)
            .chain([&*host_name, &*self.cluster.identity.name]);
        let mut names: Vec<String> = known_names.map(canonical_name).collect();

        for address in options
            .listeners
            .iter()
            .filter(|listen| listen.tls)
            .map(|listen| listen.address.ip())
        {
            if address.is_unspecified() {
                let interface_ips = interfaces::addresses().into_iter();
                let listening_ips = interface_ips.filter(|ip| address.is_ipv6() || ip.is_ipv4());
                names.extend(listening_ips.map(|ip| ip.to_string()));
            } else {
                names.push(address.to_string());
            }
        }

        let mut seen_names = BTreeSet::new();
        names.retain(|name| {
            ServerName::try_from(name.as_str()).is_ok() && seen_names.insert(name.clone())
        });
        names.truncate(SERVER_NAMES_MAX);
        names
    }

    /// The most recently issued certificate, if the current CA signed it and it is valid now. Its
    /// names may be outdated, so use it only if issuing a new certificate fails.
    pub fn last_issued(&self) -> Option<ServerCertificate> {
        let pem = server::read(&self.disk.dir().join("identity")).ok()??;
        self.parse_if_valid(&pem, WallTime::now().as_millis())
    }

    /// Parses a certificate with its key. Returns `None` unless the current CA has signed it and it
    /// is valid at `now_ms`.
    fn parse_if_valid(&self, pem: &[u8], now_ms: u64) -> Option<ServerCertificate> {
        let server_cert = parse_certificate(pem, pem, CertificateOrigin::Own).ok()?;

        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(self.authority.get().pem.as_bytes()).ok()?)
            .ok()?;

        let parsed_cert =
            ParsedCertificate::try_from(server_cert.certified_key.end_entity_cert().ok()?).ok()?;
        let algorithms = ringfort_net::tls::provider()
            .signature_verification_algorithms
            .all;
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
        let verification_result = rustls::client::verify_server_cert_signed_by_trust_anchor(
            &parsed_cert,
            &roots,
            &[],
            now,
            algorithms,
        );
        verification_result.is_ok().then_some(server_cert)
    }
}

/// Returns the certificate for the rescue console, which is served when the node cannot start.
/// Prefers the customer's certificate, and falls back to the last certificate that the node issued
/// to itself. The fallback is returned even if it has expired: a browser warning is better than no
/// access to a failing node.
pub fn for_rescue_console(
    data_dir: &Path,
    files: Option<&CertificateFiles>,
) -> Option<ServerCertificate> {
    let customer_cert = files.and_then(|files| {
        load_customer_certificate(files)
            .inspect_err(|error| tracing::error!(%error, "certificate"))
            .ok()
    });
    customer_cert.or_else(|| {
        let pem = server::read(&data_dir.join("identity")).ok()??;
        parse_certificate(&pem, &pem, CertificateOrigin::Own).ok()
    })
}

/// Normalizes a host name to lower case, or an IP address to its standard notation, so that equal
/// names compare equal.
fn canonical_name(name: &str) -> String {
    name.parse::<IpAddr>()
        .map_or_else(|_| name.to_ascii_lowercase(), |address| address.to_string())
}

/// Loads the customer's certificate. Fails unless it is valid now.
pub fn load_customer_certificate(
    files: &CertificateFiles,
) -> Result<ServerCertificate, CertificateError> {
    let server_cert = load_customer_certificate_ignoring_dates(files)?;
    let now_ms = WallTime::now().as_millis();
    let reject = |reason| {
        Err(CertificateError::Unusable {
            path: files.certificate_path.clone(),
            reason,
        })
    };

    if now_ms > server_cert.view.not_after_ms {
        return reject(format!(
            "is out of date since {}; get a new one",
            time::rfc3339(server_cert.view.not_after_ms)
        ));
    }
    if now_ms < server_cert.view.not_before_ms {
        let valid_from = time::rfc3339(server_cert.view.not_before_ms);
        return reject(format!(
            "is valid from {valid_from} only, and this machine's clock says {}",
            time::rfc3339(now_ms)
        ));
    }
    Ok(server_cert)
}

/// Like [`load_customer_certificate`], but ignores the validity period. A machine must be able to
/// restart even with an expired certificate or a wrong clock.
pub fn load_customer_certificate_ignoring_dates(
    files: &CertificateFiles,
) -> Result<ServerCertificate, CertificateError> {
    let certificate = file::read(&files.certificate_path, PEM_BYTES_MAX, Privacy::Public)?;
    let key = file::read(&files.key_path, PEM_BYTES_MAX, Privacy::Secret)?;
    let origin = if uploaded::is_uploaded(files) {
        CertificateOrigin::Uploaded
    } else {
        CertificateOrigin::File
    };

    parse_certificate(&certificate, &key, origin).map_err(|invalid_file| {
        let (path, reason) = match invalid_file {
            InvalidFile::Certificate(reason) => (&files.certificate_path, reason),
            InvalidFile::Key(reason) => (&files.key_path, reason),
        };
        CertificateError::Unusable {
            path: path.clone(),
            reason,
        }
    })
}

#[derive(Debug, thiserror::Error)]
enum InvalidFile {
    #[error("the certificate file {0}")]
    Certificate(String),
    #[error("the key file {0}")]
    Key(String),
}

/// Parses the PEM text and checks that the key matches the certificate.
fn parse_certificate(
    certificate: &[u8],
    key: &[u8],
    origin: CertificateOrigin,
) -> Result<ServerCertificate, InvalidFile> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(certificate)
        .collect::<Result<_, _>>()
        .map_err(|error| InvalidFile::Certificate(format!("is not PEM text: {error}")))?;
    let leaf = chain
        .first()
        .ok_or_else(|| InvalidFile::Certificate("holds no certificate in PEM form".to_owned()))?;
    let fields = certificate::parse_fields(leaf);
    let fields = fields.ok_or_else(|| {
        InvalidFile::Certificate("holds a certificate that cannot be read".to_owned())
    })?;

    let CertificateFields {
        issuer,
        mut names,
        not_before_ms,
        not_after_ms,
    } = fields;
    // Remove duplicates: a certificate may list an IP address both as an address and as a DNS name.
    let mut seen_names = BTreeSet::new();
    names.retain(|name| seen_names.insert(name.clone()));
    let view = CertificateView {
        origin,
        names,
        issuer,
        not_before_ms,
        not_after_ms,
        fingerprint: fingerprint(leaf),
    };

    let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| {
        InvalidFile::Key(format!(
            "holds no private key in PEM form ({error}); one with a passphrase must be decrypted first"
        ))
    })?;
    let certified_key = CertifiedKey::from_der(chain, key, &ringfort_net::tls::provider())
        .map_err(|error| {
            if let rustls::Error::InvalidCertificate(reason) = error {
                return InvalidFile::Certificate(format!("cannot be used: {reason}"));
            }
            let is_key_mismatch = matches!(error, rustls::Error::InconsistentKeys(_));
            InvalidFile::Key(if is_key_mismatch {
                "is not the key of that certificate".to_owned()
            } else {
                format!("cannot be used: {error}")
            })
        })?;

    Ok(ServerCertificate {
        certified_key: Arc::new(certified_key),
        view,
    })
}
