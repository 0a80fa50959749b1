//! Parses and encodes the PEM keys that sign and verify the tokens of a fleet of devices. Supports
//! Ed25519 and P-256 keys, in the formats that OpenSSL and JWT libraries write.

use std::io;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer};

use ringfort_base::redact::Redacted;
use ringfort_base::{codec, rng};
use ringfort_proto::access::fleet::PublicKey;

/// The DER encoding of each key type starts with a fixed prefix, because DER is canonical (RFC 8410
/// §4 and §7, RFC 5480 §2).
const ED25519_PUBLIC_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
const P256_PUBLIC_PREFIX: &[u8] =
    b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";
/// The DER prefix of an Ed25519 private key in PKCS #8 version 1. New keys are built from this
/// prefix instead of with `ring`, which writes version 2. OpenSSL 3.0 cannot read version 2.
const ED25519_PRIVATE_PREFIX: &[u8] =
    b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Why a text is not a valid key for a fleet. The messages never quote the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("this is no public key as PEM text, which begins with -----BEGIN PUBLIC KEY-----")]
    MalformedPublic,
    #[error("this key is neither Ed25519 nor P-256; `ringfort fleet keygen` makes one")]
    UnsupportedPublic,
    #[error(
        "this is a private key, which stays in the factory; give its public key, as `openssl pkey -pubout` prints it"
    )]
    UnexpectedPrivate,
    #[error("this is no private key as PEM text, which begins with -----BEGIN PRIVATE KEY-----")]
    MalformedPrivate,
    #[error("this key is neither Ed25519 nor P-256")]
    UnsupportedPrivate,
    #[error("this key has a password or an older form; convert it with `openssl pkey -in FILE`")]
    NotPlainPkcs8,
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    let base64 = codec::base64(der);
    let lines: Vec<_> = base64
        .as_bytes()
        .chunks(64)
        .map(String::from_utf8_lossy)
        .collect();
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    )
}

/// Parses all public keys in a PEM text.
pub fn parse_public_keys(text: &[u8]) -> Result<Vec<PublicKey>, KeyError> {
    let text = ringfort_base::text::decode_key_file(text);
    if text.contains("PRIVATE KEY") {
        return Err(KeyError::UnexpectedPrivate);
    }

    let parse_key = |der: SubjectPublicKeyInfoDer<'_>| match (
        der.strip_prefix(ED25519_PUBLIC_PREFIX),
        der.strip_prefix(P256_PUBLIC_PREFIX),
    ) {
        (Some(key), _) if key.len() == 32 => Ok(PublicKey::Ed25519(key.to_vec())),
        (_, Some(point @ [4, ..])) if point.len() == 65 => Ok(PublicKey::P256(point.to_vec())),
        _ => Err(KeyError::UnsupportedPublic),
    };

    let key_results = SubjectPublicKeyInfoDer::pem_slice_iter(text.as_bytes())
        .map(|der| parse_key(der.map_err(|_pem_error| KeyError::MalformedPublic)?));
    let keys = key_results.collect::<Result<Vec<_>, _>>()?;
    if keys.is_empty() {
        return Err(KeyError::MalformedPublic);
    }
    Ok(keys)
}

pub fn public_key_to_pem(key: &PublicKey) -> String {
    let (prefix, key) = match key {
        PublicKey::Ed25519(key) => (ED25519_PUBLIC_PREFIX, key),
        PublicKey::P256(point) => (P256_PUBLIC_PREFIX, point),
    };
    encode_pem("PUBLIC KEY", &[prefix, key].concat())
}

/// Parses a private key in unencrypted PKCS #8.
pub(super) fn parse_private_key(text: &[u8]) -> Result<PrivatePkcs8KeyDer<'static>, KeyError> {
    let text = ringfort_base::text::decode_key_file(text);
    PrivatePkcs8KeyDer::from_pem_slice(text.as_bytes()).map_err(|_parse_error| {
        if text.contains("EC PRIVATE KEY") || text.contains("ENCRYPTED") {
            KeyError::NotPlainPkcs8
        } else {
            KeyError::MalformedPrivate
        }
    })
}

/// Generates a private Ed25519 key as PEM text.
pub fn generate_private_key() -> io::Result<Redacted<String>> {
    Ok(Redacted::new(encode_pem(
        "PRIVATE KEY",
        &[ED25519_PRIVATE_PREFIX, &rng::array::<32>()?].concat(),
    )))
}
