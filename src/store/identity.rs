//! The node's identity: cluster id, node id and the cluster's certificate authority, all set at the
//! first start.
//!
//! The files in `identity/` all have mode 0600:
//!
//! - `node.json`: the ids.
//! - `ca.pem`, `ca.key`: the certificate authority.
//! - `node.pem`, `node.key`: the certificate that this node presents to other nodes ([`peer`]).
//! - `server.pem`: the certificate that it presents to clients ([`server`]).
//! - `operators`: emergency logins for when the node cannot start ([`operators`]).
//!
//! The module `replacement` adds files while the authority is being replaced. The module `removed`
//! adds a file when the node is removed from the cluster.
//!
//! The field `born` in `node.json` records that the first start has finished. Until then, startup
//! creates any missing journal (write-ahead log). Afterwards a missing journal means data loss, and
//! the node refuses to start.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

use crate::data_dir;
use ringfort_base::file::{FileError, Privacy};
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_base::limits::PEM_BYTES_MAX;
use ringfort_base::redact::Redacted;
use ringfort_base::{file, release, rng};
use ringfort_proto::access::certificate;
use ringfort_proto::level::{FormatLevel, StoredLevel};

pub mod operators;
pub mod peer;
pub mod removed;
pub mod replacement;
pub mod server;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub name: String,
    /// The first start has finished, so the journals must exist.
    pub is_initialized: bool,
    /// Whether the node joined an existing cluster, rather than creating its own.
    pub has_joined: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} does not say who this node is: {reason}; restore it from a backup")]
    Damaged { path: PathBuf, reason: String },
    #[error(
        "this data directory is intact, but it needs release {needs} or newer, and this program is {}; nothing was changed; \
         install a newer one",
        release::own()
    )]
    NeedsNewerRelease { needs: String },
    #[error("the cluster's certificate authority could not be made or used: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error(transparent)]
    File(#[from] FileError),
}

/// The content of `node.json`. The file is plain text, so that an operator can read it aloud during
/// a support call.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeFile {
    version: Version,
    cluster: String,
    node: u64,
    name: String,
    /// Whether the node's first start has finished.
    born: bool,
    #[serde(default)]
    joined: bool,
    /// The data directory's format level (the version of its on-disk formats). No file in the
    /// directory has a higher level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    format: Option<StoredLevel>,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Version {
    Number(u8),
    /// An upgrade instruction, stored in place of the version number once the file has a `format`.
    /// A release that predates format levels expects a number here, and fails to parse the file.
    /// Its error message quotes the text, so the operator sees the instruction.
    Notice(String),
}

/// The fields of `node.json` that never change form, so that this release can read them even in a
/// later release's file.
#[derive(Deserialize)]
struct StableFields {
    cluster: String,
    format: Option<StoredLevel>,
}

const VERSION: u8 = 1;

/// Serializes writes of `node.json`. The Raft state machine may call [`record_format_level`] while
/// startup calls [`mark_initialized`].
static WRITE_LOCK: Mutex<()> = Mutex::new(());

const AUTHORITY_FILE: &str = "ca.pem";
const AUTHORITY_KEY_FILE: &str = "ca.key";

/// Returns `None` if the directory has no identity yet.
pub fn read(dir: &Path) -> Result<Option<Identity>, IdentityError> {
    let path = dir.join("node.json");
    let json_bytes = match fs::read(&path) {
        Ok(json_bytes) => json_bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(IdentityError::Io { path, source }),
    };

    let damage_error = |reason: String| IdentityError::Damaged {
        path: path.clone(),
        reason,
    };
    if let Ok(StableFields {
        format: Some(StoredLevel { level, release }),
        ..
    }) = serde_json::from_slice(&json_bytes)
        && level > FormatLevel::of_release(release::own())
    {
        return Err(IdentityError::NeedsNewerRelease { needs: release });
    }

    let file: NodeFile =
        serde_json::from_slice(&json_bytes).map_err(|error| damage_error(error.to_string()))?;
    match &file.version {
        Version::Number(VERSION) => {}
        Version::Notice(_) if file.format.is_some() => {}
        Version::Number(version) => {
            return Err(damage_error(format!(
                "version {version} is not known to this release"
            )));
        }
        Version::Notice(_) => return Err(damage_error("it has no format level".to_owned())),
    }

    let cluster =
        u128::from_str_radix(&file.cluster, 16).map_err(|error| damage_error(error.to_string()))?;
    let NodeFile {
        node,
        name,
        born: is_initialized,
        joined: has_joined,
        ..
    } = file;
    Ok(Some(Identity {
        cluster: ClusterId(cluster),
        node: NodeId(node),
        name,
        is_initialized,
        has_joined,
    }))
}

/// Creates the ids, certificate authority and certificate for the first node of a new cluster. The
/// caller must call [`mark_initialized`] later. After an error, the next attempt starts over.
pub fn create(dir: &Path, name: &str) -> Result<Identity, IdentityError> {
    let io_error = |path: &Path| {
        let path = path.to_owned();
        move |source| IdentityError::Io { path, source }
    };
    let cluster = ClusterId(rng::u128().map_err(io_error(dir))?);
    let identity = Identity {
        cluster,
        node: NodeId(1),
        name: name.to_owned(),
        is_initialized: false,
        has_joined: false,
    };

    for (file, content) in create_certificates(&identity)? {
        let path = dir.join(file);
        data_dir::write_atomically(&path, content.as_bytes()).map_err(io_error(&path))?;
    }
    write(dir, &identity)?;
    Ok(identity)
}

/// The credentials of a joining node, as PEM text.
#[derive(Debug, Clone)]
pub struct IssuedCredentials {
    pub authority: String,
    /// The authority's private key. Every node has it, because any node may admit new nodes.
    pub authority_key: Redacted<String>,
    pub certificate: String,
    pub key: Redacted<String>,
}

/// Stores the identity of a node that joins a cluster. The caller must call [`mark_initialized`]
/// later. After an error, the next attempt starts over.
pub fn join(
    dir: &Path,
    cluster: ClusterId,
    node: NodeId,
    name: &str,
    issued: &IssuedCredentials,
) -> Result<Identity, IdentityError> {
    let identity = Identity {
        cluster,
        node,
        name: name.to_owned(),
        is_initialized: false,
        has_joined: true,
    };

    // While the cluster replaces its authority, `issued.authority` holds two certificates: first
    // the new authority's, then the old authority's.
    let second_pem_offset = issued
        .authority
        .match_indices("-----BEGIN")
        .nth(1)
        .map_or(issued.authority.len(), |(offset, _)| offset);
    let (authority, old_authority) = issued.authority.split_at(second_pem_offset);
    if !old_authority.is_empty() {
        write_text(dir.join(replacement::OLD_AUTHORITY_FILE), old_authority)?;
    }

    for (file, content) in [
        (AUTHORITY_KEY_FILE, issued.authority_key.reveal().as_str()),
        (AUTHORITY_FILE, authority),
        (peer::KEY_FILE, issued.key.reveal()),
        (peer::CERTIFICATE_FILE, &issued.certificate),
    ] {
        let path = dir.join(file);
        let io_error = |source| IdentityError::Io {
            path: path.clone(),
            source,
        };
        data_dir::write_atomically(&path, content.as_bytes()).map_err(io_error)?;
    }
    write(dir, &identity)?;
    Ok(identity)
}

/// Issues the credentials for a joining node.
pub fn issue_credentials(
    dir: &Path,
    cluster: ClusterId,
    node: NodeId,
) -> Result<IssuedCredentials, IdentityError> {
    let _authority_replacement_lock = replacement::complete_switch_and_lock(dir)?;
    let peer::PeerCredentials {
        ca_certificates: authority,
        certificate_chain: certificate,
        key,
    } = peer::issue(dir, cluster, node)?;
    let authority_key = Redacted::new(read_text(&dir.join(AUTHORITY_KEY_FILE), Privacy::Secret)?);
    // Include the old authority during a replacement. A member that was down when the cluster
    // switched authorities still presents a certificate from the old authority.
    let authority = authority
        + &replacement::read_if_exists(dir, replacement::OLD_AUTHORITY_FILE)?.unwrap_or_default();
    Ok(IssuedCredentials {
        authority,
        authority_key,
        certificate,
        key,
    })
}

/// Records that the node's journals exist. After an error the next start resumes the
/// initialization.
pub fn mark_initialized(dir: &Path, identity: &Identity) -> Result<(), IdentityError> {
    write(
        dir,
        &Identity {
            is_initialized: true,
            ..identity.clone()
        },
    )
}

/// Returns the data directory's format level. No file in the directory has a higher level.
pub fn format_level(dir: &Path) -> FormatLevel {
    read_stable_fields(dir)
        .and_then(|fields| fields.format)
        .map(|format| format.level)
        .unwrap_or_default()
}

/// Raises the data directory's format level. Call this before storing data of that level, so that
/// an older release does not mistake the data for damage. A level that the running release does not
/// support is recorded too, but the call then fails with [`IdentityError::NeedsNewerRelease`].
pub fn record_format_level(dir: &Path, new_level: &StoredLevel) -> Result<(), IdentityError> {
    let _guard = WRITE_LOCK.lock();
    if let Some(identity) = read(dir)?
        && format_level(dir) < new_level.level
    {
        write_with_format(dir, &identity, Some(new_level.clone()))?;
    }

    // This read fails if the running release does not support the recorded level.
    read(dir).map(drop)
}

fn read_stable_fields(dir: &Path) -> Option<StableFields> {
    serde_json::from_slice(&fs::read(dir.join("node.json")).ok()?).ok()
}

fn write(dir: &Path, identity: &Identity) -> Result<(), IdentityError> {
    let _guard = WRITE_LOCK.lock();
    let existing_fields =
        read_stable_fields(dir).filter(|fields| fields.cluster == identity.cluster.to_string());
    write_with_format(
        dir,
        identity,
        existing_fields.and_then(|fields| fields.format),
    )
}

fn write_with_format(
    dir: &Path,
    identity: &Identity,
    format: Option<StoredLevel>,
) -> Result<(), IdentityError> {
    let path = dir.join("node.json");
    let to_notice = |format: &StoredLevel| {
        Version::Notice(format!(
            "This data is intact and needs no backup: install release {} or newer",
            format.release
        ))
    };

    let file = NodeFile {
        version: format.as_ref().map_or(Version::Number(VERSION), to_notice),
        format,
        cluster: identity.cluster.to_string(),
        node: identity.node.0,
        name: identity.name.clone(),
        born: identity.is_initialized,
        joined: identity.has_joined,
    };

    let text = serde_json::to_string_pretty(&file).map_err(io::Error::other);
    let result = text.and_then(|text| data_dir::write_atomically(&path, text.as_bytes()));
    result.map_err(|source| IdentityError::Io { path, source })
}

fn create_certificates(identity: &Identity) -> Result<[(&'static str, String); 4], rcgen::Error> {
    let ca_key = generate_key()?;
    let ca_params = authority_params(format!("Ringfort cluster {}", identity.cluster))?;
    let ca_certificate = ca_params.self_signed(&ca_key)?;

    let node_key = generate_key()?;
    let issuer = Issuer::from_params(&ca_params, &ca_key);
    let node_certificate =
        peer::certificate_params(identity.cluster, identity.node)?.signed_by(&node_key, &issuer)?;
    Ok([
        (AUTHORITY_KEY_FILE, ca_key.serialize_pem()),
        (AUTHORITY_FILE, ca_certificate.pem()),
        (peer::KEY_FILE, node_key.serialize_pem()),
        (peer::CERTIFICATE_FILE, node_certificate.pem()),
    ])
}

/// Returns the parameters of the authority's certificate. It has rcgen's fixed default validity
/// period, so it does not depend on the local clock and in practice never expires.
///
/// The parameters for a given `name` must never change, because `parse_issuer` rebuilds an existing
/// authority from them.
fn authority_params(name: String) -> Result<CertificateParams, rcgen::Error> {
    let mut ca_params = CertificateParams::new(Vec::new())?;
    ca_params.distinguished_name.push(DnType::CommonName, name);
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca_params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(ca_params)
}

fn load_authority(dir: &Path) -> Result<Issuer<'static, KeyPair>, IdentityError> {
    parse_issuer(
        &read_text(&dir.join(AUTHORITY_KEY_FILE), Privacy::Secret)?,
        &server::authority_pem(dir)?,
    )
}

/// Always generates a P-256 key, whatever rcgen's default is. Two features support only this curve:
/// the pinning of peers' keys, and the detection of secrets in support bundles. Small devices also
/// verify P-256 signatures fastest.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn parse_issuer(
    key_pem: &str,
    certificate_pem: &str,
) -> Result<Issuer<'static, KeyPair>, IdentityError> {
    let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes());
    let certificate_fields = der
        .ok()
        .and_then(|der| certificate::parse_fields(&der))
        .ok_or(rcgen::Error::CouldNotParseCertificate)?;
    Ok(Issuer::new(
        authority_params(certificate_fields.issuer)?,
        KeyPair::from_pem(key_pem)?,
    ))
}

fn write_text(path: PathBuf, text: &str) -> Result<(), IdentityError> {
    data_dir::write_atomically(&path, text.as_bytes())
        .map_err(|source| IdentityError::Io { path, source })
}

fn read_text(path: &Path, privacy: Privacy) -> Result<String, IdentityError> {
    let bytes = file::read(path, PEM_BYTES_MAX, privacy)?;
    String::from_utf8(bytes).map_err(|error| IdentityError::Damaged {
        path: path.to_owned(),
        reason: error.to_string(),
    })
}

/// Sets mode 0600 on each file that other users could access, for example after a careless copy.
/// Returns the paths of the changed files.
pub fn restrict_to_owner(dir: &Path) -> Result<Vec<PathBuf>, IdentityError> {
    let io_error = |path: &Path| {
        let path = path.to_owned();
        move |source| IdentityError::Io { path, source }
    };

    let mut restricted_files = Vec::new();
    for entry in fs::read_dir(dir).map_err(io_error(dir))? {
        let path = entry.map_err(io_error(dir))?.path();
        let metadata = fs::symlink_metadata(&path).map_err(io_error(&path))?;
        if metadata.is_file() && metadata.permissions().mode() & 0o077 != 0 {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600))
                .map_err(io_error(&path))?;
            restricted_files.push(path);
        }
    }

    restricted_files.sort_unstable();
    Ok(restricted_files)
}
