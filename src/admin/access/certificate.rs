//! Chooses the server certificate: the customer's if files are configured, else the node's own. The cluster's authority
//! issues the node's own for all its names and addresses, and again before expiry or when those change. A certificate
//! is served only if it parses, matches its key and is valid now.

pub mod uploaded;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;

use ringfort_base::file::{FileError, Privacy};
use ringfort_base::limits::{PEM_BYTES_MAX, SERVER_CERTIFICATE_VALID};
use ringfort_base::listen::Listen;
use ringfort_base::{file, time};
use ringfort_net::interfaces;
use ringfort_proto::access::certificate;
use ringfort_proto::access::certificate::Facts;
use ringfort_runtime::Runtime;
use ringfort_runtime::certificate::{Authority, CertificateView, FILE, OWN, UPLOADED, fingerprint};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::disk::DataDisk;
use ringfort_store::identity::{Identity, IdentityError, server};

/// Names and addresses of one server certificate: a host of many containers has dozens, and each handshake carries all.
const SERVER_NAMES_MAX: usize = 64;
/// What the configuration says about certificates.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CertificateOptions {
    /// The customer's own, as PEM files.
    pub files: Option<Files>,
    /// Further names and addresses for the node's own certificate.
    pub names: Vec<String>,
    pub listen: Vec<Listen>,
}

/// A customer's certificate with its chain, and the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// Certificates, the node's own first.
    pub certificate: PathBuf,
    /// The private key of the first.
    pub key: PathBuf,
}

/// A certificate that may be shown.
pub struct ServerCertificate {
    /// For TLS.
    pub certified: Arc<CertifiedKey>,
    /// For people.
    pub view: CertificateView,
}

/// Why a certificate cannot be shown. The one shown before stays.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// A file of the customer's is not taken.
    #[error(transparent)]
    File(#[from] FileError),
    /// The authority does not work.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Not what it should be.
    #[error("{path} {reason}")]
    Unfit {
        path: PathBuf,
        /// What is wrong and what would do.
        reason: String,
    },
}

/// Chooses and issues the certificate that this node shows to devices.
pub struct Certificates {
    authority: Arc<Authority>,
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

    /// The certificate to show now; issues one where the own one does not fit any more. Blocks on the disk.
    pub fn choose(&self, wanted: &CertificateOptions) -> Result<ServerCertificate, CertificateError> {
        match &wanted.files {
            Some(files) => customers(files),
            None => self.own(wanted),
        }
    }

    fn own(&self, wanted: &CertificateOptions) -> Result<ServerCertificate, CertificateError> {
        let dir = self.disk.dir().join("identity");
        let names = self.names(wanted);
        let now_ms = time::wall_ms();
        if let Some(shown) = self.issued(&server::read(&dir)?.unwrap_or_default(), now_ms) {
            let same_names = shown.certified.end_entity_cert().is_ok_and(|der| server::is_for(der, &names));
            let left_ms = shown.view.not_after_ms.saturating_sub(now_ms);
            if same_names && left_ms > time::millis(SERVER_CERTIFICATE_VALID / 3) {
                return Ok(shown);
            }
        }
        let pem = server::issue(&dir, &self.identity, &names, now_ms)?;
        tracing::info!(?names, "a server certificate was issued");
        self.issued(&pem, now_ms).ok_or_else(|| CertificateError::Unfit {
            path: dir.join("ca.key"),
            reason: "does not belong to ca.pem beside it; restore identity/ from a backup".to_owned(),
        })
    }

    /// Every name and address that this node is reached by, the surest first, as many as a certificate carries.
    fn names(&self, wanted: &CertificateOptions) -> Vec<String> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let given = wanted.names.iter().map(String::as_str);
        let words = ["localhost", "127.0.0.1", "::1"].into_iter().chain(given).chain([&*host, &*self.cluster.who.name]);
        let mut names: Vec<String> = words.map(canonical).collect();
        for address in wanted.listen.iter().filter(|listen| listen.tls).map(|listen| listen.address.ip()) {
            if address.is_unspecified() {
                let all = interfaces::addresses().into_iter();
                let reached = all.filter(|found| address.is_ipv6() || found.is_ipv4());
                names.extend(reached.map(|found| found.to_string()));
            } else {
                names.push(address.to_string());
            }
        }
        let mut seen = BTreeSet::new();
        names.retain(|name| ServerName::try_from(name.as_str()).is_ok() && seen.insert(name.clone()));
        names.truncate(SERVER_NAMES_MAX);
        names
    }

    /// What was issued last, where it is by this authority and valid now. Its names may be those of another day: better
    /// than nothing where no other can be issued.
    #[must_use]
    pub fn last_issued(&self) -> Option<ServerCertificate> {
        let pem = server::read(&self.disk.dir().join("identity")).ok()??;
        self.issued(&pem, time::wall_ms())
    }

    fn issued(&self, pem: &[u8], now_ms: u64) -> Option<ServerCertificate> {
        let shown = parse(pem, pem, OWN).ok()?;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.authority.pem.as_bytes()).ok()?).ok()?;
        let parsed = ParsedCertificate::try_from(shown.certified.end_entity_cert().ok()?).ok()?;
        let algorithms = ring::default_provider().signature_verification_algorithms.all;
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
        let good = rustls::client::verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], now, algorithms);
        good.is_ok().then_some(shown)
    }
}

/// What a node that does not run would show: the customer's, else what was issued last, also where that is not valid any more:
/// whoever has to look at a node that fails is better asked whether to go on than not let in.
#[must_use]
pub fn of_stopped(data: &Path, files: Option<&Files>) -> Option<ServerCertificate> {
    let given =
        files.and_then(|files| customers(files).inspect_err(|error| tracing::error!(%error, "certificate")).ok());
    given.or_else(|| {
        let pem = server::read(&data.join("identity")).ok()??;
        parse(&pem, &pem, OWN).ok()
    })
}

/// One spelling of each name: `Host.Example` and `host.example` are the same, and so are two forms of an address.
fn canonical(name: &str) -> String {
    name.parse::<IpAddr>().map_or_else(|_| name.to_ascii_lowercase(), |address| address.to_string())
}

/// The customer's certificate, checked.
pub fn customers(files: &Files) -> Result<ServerCertificate, CertificateError> {
    let shown = customers_of_any_date(files)?;
    let now_ms = time::wall_ms();
    let unfit = |reason| Err(CertificateError::Unfit { path: files.certificate.clone(), reason });
    if now_ms > shown.view.not_after_ms {
        return unfit(format!("is out of date since {}; get a new one", time::rfc3339(shown.view.not_after_ms)));
    }
    if now_ms < shown.view.not_before_ms {
        let from = time::rfc3339(shown.view.not_before_ms);
        return unfit(format!("is valid from {from} only, and this machine's clock says {}", time::rfc3339(now_ms)));
    }
    Ok(shown)
}

/// The same whatever the date is: a machine that restarts after its certificate ended, or with a wrong clock, has to serve.
pub fn customers_of_any_date(files: &Files) -> Result<ServerCertificate, CertificateError> {
    let certificate = file::read(&files.certificate, PEM_BYTES_MAX, Privacy::Public)?;
    let key = file::read(&files.key, PEM_BYTES_MAX, Privacy::Secret)?;
    parse(&certificate, &key, if uploaded::is_it(files) { UPLOADED } else { FILE }).map_err(|unfit| {
        let (path, reason) = match unfit {
            InvalidFile::Certificate(reason) => (&files.certificate, reason),
            InvalidFile::Key(reason) => (&files.key, reason),
        };
        CertificateError::Unfit { path: path.clone(), reason }
    })
}

/// What is wrong with which of two files.
enum InvalidFile {
    Certificate(String),
    Key(String),
}

/// From PEM text to what TLS takes, with key and certificate compared.
fn parse(certificate: &[u8], key: &[u8], origin: &'static str) -> Result<ServerCertificate, InvalidFile> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(certificate)
        .collect::<Result<_, _>>()
        .map_err(|error| InvalidFile::Certificate(format!("is not PEM text: {error}")))?;
    let first = chain.first().ok_or_else(|| InvalidFile::Certificate("holds no certificate in PEM form".to_owned()))?;
    let facts = certificate::read(first);
    let facts = facts.ok_or_else(|| InvalidFile::Certificate("holds a certificate that cannot be read".to_owned()))?;
    let Facts { issuer, mut names, not_before_ms, not_after_ms } = facts;
    // An address may be there as a DNS name too.
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    let view = CertificateView { origin, names, issuer, not_before_ms, not_after_ms, fingerprint: fingerprint(first) };
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| {
        InvalidFile::Key(format!(
            "holds no private key in PEM form ({error}); one with a passphrase must be decrypted first"
        ))
    })?;
    let certified = CertifiedKey::from_der(chain, key, &ring::default_provider()).map_err(|error| {
        if let rustls::Error::InvalidCertificate(reason) = error {
            return InvalidFile::Certificate(format!("cannot be used: {reason}"));
        }
        let differ = matches!(error, rustls::Error::InconsistentKeys(_));
        InvalidFile::Key(if differ {
            "is not the key of that certificate".to_owned()
        } else {
            format!("cannot be used: {error}")
        })
    })?;
    Ok(ServerCertificate { certified: Arc::new(certified), view })
}
