//! The native cryptographic operations that `prelude/crypto.js` calls.

use std::num::NonZeroU32;

use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{
    self, Ed25519KeyPair, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use ring::{aead, digest, hmac, pbkdf2};
use rquickjs::convert::List;
use rquickjs::function::Func;
use rquickjs::{Object, Result};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

use super::{Bytes, Text};

/// The output limit of `crypto.getRandomValues` and of key derivation.
const OUTPUT_BYTES_MAX: usize = 65_536;

pub(super) fn add_bindings(bindings: &Object<'_>) -> Result<()> {
    bindings.set("random", Func::from(random))?;
    bindings.set("digest", Func::from(digest))?;
    bindings.set("sign", Func::from(sign))?;
    bindings.set("verify", Func::from(verify))?;
    bindings.set("parseRsaKey", Func::from(parse_rsa_key))?;
    bindings.set("encrypt", Func::from(encrypt))?;
    bindings.set("decrypt", Func::from(decrypt))?;
    bindings.set("pbkdf2", Func::from(derive_pbkdf2))
}

fn random(length: usize) -> Option<Bytes> {
    if length > OUTPUT_BYTES_MAX {
        return None;
    }

    let mut bytes = vec![0; length];
    SystemRandom::new()
        .fill(&mut bytes)
        .ok()
        .map(|()| Bytes(bytes))
}

fn algorithms_for_hash(hash_name: &Text) -> Option<(hmac::Algorithm, pbkdf2::Algorithm)> {
    match hash_name.0.as_str() {
        "SHA-1" => Some((
            hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            pbkdf2::PBKDF2_HMAC_SHA1,
        )),
        "SHA-256" => Some((hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256)),
        "SHA-384" => Some((hmac::HMAC_SHA384, pbkdf2::PBKDF2_HMAC_SHA384)),
        "SHA-512" => Some((hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512)),
        _ => None,
    }
}

fn digest(hash_name: Text, data: Bytes) -> Option<Bytes> {
    let algorithm = algorithms_for_hash(&hash_name)?.0.digest_algorithm();
    Some(Bytes(digest::digest(algorithm, &data.0).as_ref().to_vec()))
}

/// Signs `data`. `scheme` is `Ed25519`, or a hash name such as `SHA-256` for an HMAC.
fn sign(scheme: Text, secret: Bytes, data: Bytes) -> Option<Bytes> {
    let signature = if scheme.0 == "Ed25519" {
        let key_pair = Ed25519KeyPair::from_seed_unchecked(&secret.0).ok()?;
        key_pair.sign(&data.0).as_ref().to_vec()
    } else {
        let key = hmac::Key::new(algorithms_for_hash(&scheme)?.0, &secret.0);
        hmac::sign(&key, &data.0).as_ref().to_vec()
    };
    Some(Bytes(signature))
}

/// Verifies a signature or a MAC. Returns `None` if the scheme or its hash function is not
/// supported. For RSA, `key` is the modulus; other schemes ignore `exponent`.
fn verify(
    scheme: Text,
    hash_name: Text,
    List((key, exponent)): List<(Bytes, Bytes)>,
    data: Bytes,
    signature_bytes: Bytes,
) -> Option<bool> {
    let verify_rsa = |padding| {
        RsaPublicKeyComponents {
            n: &key.0,
            e: &exponent.0,
        }
        .verify(padding, &data.0, &signature_bytes.0)
    };
    let verify_curve = |curve: &'static dyn VerificationAlgorithm| {
        UnparsedPublicKey::new(curve, &key.0).verify(&data.0, &signature_bytes.0)
    };

    let verify_result = match (scheme.0.as_str(), hash_name.0.as_str()) {
        ("HMAC", _) => hmac::verify(
            &hmac::Key::new(algorithms_for_hash(&hash_name)?.0, &key.0),
            &data.0,
            &signature_bytes.0,
        ),
        ("RSASSA-PKCS1-v1_5", "SHA-256") => verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
        ("RSASSA-PKCS1-v1_5", "SHA-384") => verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
        ("RSASSA-PKCS1-v1_5", "SHA-512") => verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
        ("RSA-PSS", "SHA-256") => verify_rsa(&signature::RSA_PSS_2048_8192_SHA256),
        ("RSA-PSS", "SHA-384") => verify_rsa(&signature::RSA_PSS_2048_8192_SHA384),
        ("RSA-PSS", "SHA-512") => verify_rsa(&signature::RSA_PSS_2048_8192_SHA512),
        ("P-256", "SHA-256") => verify_curve(&signature::ECDSA_P256_SHA256_FIXED),
        ("P-384", "SHA-384") => verify_curve(&signature::ECDSA_P384_SHA384_FIXED),
        ("Ed25519", _) => verify_curve(&signature::ED25519),
        _ => return None,
    };
    Some(verify_result.is_ok())
}

/// Returns the modulus and the exponent of an RSA public key in SubjectPublicKeyInfo form.
fn parse_rsa_key(spki: Bytes) -> Option<Vec<Bytes>> {
    let (_, info) = SubjectPublicKeyInfo::from_der(&spki.0).ok()?;
    let PublicKey::RSA(key) = info.parsed().ok()? else {
        return None;
    };
    Some(vec![
        Bytes(key.modulus.to_vec()),
        Bytes(key.exponent.to_vec()),
    ])
}

fn aes_gcm_key_and_nonce(key: &Bytes, nonce: &Bytes) -> Option<(aead::LessSafeKey, aead::Nonce)> {
    let algorithm = if key.0.len() == aead::AES_128_GCM.key_len() {
        &aead::AES_128_GCM
    } else {
        &aead::AES_256_GCM
    };
    let key = aead::LessSafeKey::new(aead::UnboundKey::new(algorithm, &key.0).ok()?);
    Some((key, aead::Nonce::try_assume_unique_for_key(&nonce.0).ok()?))
}

fn encrypt(key: Bytes, nonce: Bytes, associated_data: Bytes, mut data: Bytes) -> Option<Bytes> {
    let (key, nonce) = aes_gcm_key_and_nonce(&key, &nonce)?;
    key.seal_in_place_append_tag(nonce, aead::Aad::from(associated_data.0), &mut data.0)
        .ok()?;
    Some(data)
}

fn decrypt(key: Bytes, nonce: Bytes, associated_data: Bytes, mut data: Bytes) -> Option<Bytes> {
    let (key, nonce) = aes_gcm_key_and_nonce(&key, &nonce)?;
    Some(Bytes(
        key.open_in_place(nonce, aead::Aad::from(associated_data.0), &mut data.0)
            .ok()?
            .to_vec(),
    ))
}

fn derive_pbkdf2(
    hash_name: Text,
    password: Bytes,
    salt: Bytes,
    iterations: u32,
    length: usize,
) -> Option<Bytes> {
    if length > OUTPUT_BYTES_MAX {
        return None;
    }

    let mut key = vec![0; length];
    pbkdf2::derive(
        algorithms_for_hash(&hash_name)?.1,
        NonZeroU32::new(iterations)?,
        &salt.0,
        &password.0,
        &mut key,
    );
    Some(Bytes(key))
}
