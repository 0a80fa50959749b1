//! Verifies and issues the JWTs of devices. A token is signed with a key of the device's fleet (a
//! set of devices with the same access rules). `jsonwebtoken` parses and encodes tokens; `ring` and
//! `ed25519-dalek` do the cryptography.

use std::sync::{Arc, Once};

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, signature};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair,
    KeyPair, UnparsedPublicKey,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::keys::{self, KeyError};
use ringfort_base::codec;
use ringfort_proto::access::fleet::{self, Device, InvalidDeviceId, PublicKey};
use ringfort_proto::control::State;

/// The audience that makes a token valid at every site (cluster). A token's optional `aud` claim
/// must contain either this value, or `ringfort:SITE` for a specific site (RFC 7519 §4.1.3).
const AUDIENCE: &str = "ringfort";
/// The leeway for the `nbf` (not before) claim. Tokens are issued in a factory, whose clock may be
/// ahead.
const NOT_BEFORE_LEEWAY_MS: u64 = 60_000;

/// Why a device's token is invalid. The message is meant for the device's developer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error(
        "this is no JWT with `alg` EdDSA, Ed25519 or ES256, `iss` and `sub` as text, and `exp` and `nbf` as numbers"
    )]
    Malformed,
    /// An unknown fleet and a bad signature share this variant, so that the error reveals no fleet
    /// names.
    #[error("no key of the fleet in `iss` has signed this token")]
    UnknownSigner,
    #[error("this token's `aud` is not `{AUDIENCE}` or `{AUDIENCE}:SITE`")]
    WrongAudience,
    #[error(transparent)]
    Id(#[from] InvalidDeviceId),
    #[error("this token has expired")]
    Expired,
    #[error("this token's `nbf` lies in the future")]
    NotYetValid,
    #[error("this token's `aud` does not name this site's setting `site_name`")]
    OtherSite,
    #[error("this token's fleet has changed")]
    FleetChanged,
}

/// Why a [`TokenIssuer`] cannot issue a token.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error(transparent)]
    Id(#[from] InvalidDeviceId),
    #[error("the claim `{name}` is reserved")]
    ReservedClaim { name: &'static str },
    #[error(transparent)]
    Encode(#[from] jsonwebtoken::errors::Error),
}

/// The standard claims of a device's token. `iss` is the fleet's name, and `sub` is the device's
/// id.
#[derive(Serialize, Deserialize)]
struct Claims {
    iss: String,
    sub: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    exp: Option<serde_json::Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    nbf: Option<serde_json::Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    aud: Option<Audience>,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Several(Vec<String>),
}

impl Audience {
    /// Returns the names of the sites (clusters) at which the token is valid. `None` means all
    /// sites.
    fn sites(self) -> Option<Vec<String>> {
        let audiences = match self {
            Self::One(name) => vec![name],
            Self::Several(audiences) => audiences,
        };
        if audiences.iter().any(|name| name == AUDIENCE) {
            return None;
        }

        let parse_site =
            |name: &String| Some(name.strip_prefix(AUDIENCE)?.strip_prefix(':')?.to_owned());
        Some(audiences.iter().filter_map(parse_site).collect())
    }
}

/// The header of a JWT. `jsonwebtoken::Header` cannot parse it, because that type does not know the
/// algorithm name `Ed25519` (RFC 9864).
#[derive(Deserialize)]
struct TokenHeader {
    alg: String,
    /// Extensions that a reader must understand (RFC 7515 §4.1.11). The only supported extension is
    /// `b64` (RFC 7797), and it must be true.
    crit: Option<Vec<String>>,
    b64: Option<bool>,
}

impl TokenHeader {
    /// Returns the algorithm of a token, or `None` if its header is malformed or unsupported.
    fn algorithm_of(signing_input: &str) -> Option<Algorithm> {
        let (header, _claims) = signing_input.split_once('.')?;
        let Self { alg, crit, b64 } =
            serde_json::from_slice(&codec::from_base64url(header)?).ok()?;
        if b64 == Some(false) || crit.is_some_and(|crit| crit != ["b64"] || b64.is_none()) {
            return None;
        }

        match alg.as_str() {
            "EdDSA" | "Ed25519" => Some(Algorithm::EdDSA),
            "ES256" => Some(Algorithm::ES256),
            _ => None,
        }
    }
}

/// Installs this module's signers and verifiers as the crypto provider of `jsonwebtoken`. The
/// built-in providers would link another cryptography library, including RSA.
fn install_provider() {
    static PROVIDER: CryptoProvider = CryptoProvider {
        signer_factory,
        verifier_factory,
        key_utils: KeyUtils::new_unimplemented(),
    };
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        // This cannot fail, because nothing else installs a provider.
        let _install_result = PROVIDER.install_default();
    });
}

enum Verifier {
    /// Uses `ed25519-dalek`, which verifies twice as fast as `ring`. The program already links
    /// `ed25519-dalek` to verify the signatures of releases.
    Ed25519(ed25519_dalek::VerifyingKey),
    P256(UnparsedPublicKey<Vec<u8>>),
}

fn verifier_factory(
    algorithm: &Algorithm,
    key: &DecodingKey,
) -> jsonwebtoken::errors::Result<Box<dyn JwtVerifier>> {
    let bytes = key.try_get_as_bytes()?;
    Ok(Box::new(if *algorithm == Algorithm::EdDSA {
        let key = ed25519_dalek::VerifyingKey::try_from(bytes)
            .ok()
            .filter(|key| !key.is_weak());
        Verifier::Ed25519(key.ok_or(ErrorKind::InvalidKeyFormat)?)
    } else if *algorithm == Algorithm::ES256 {
        Verifier::P256(UnparsedPublicKey::new(
            &ECDSA_P256_SHA256_FIXED,
            bytes.to_vec(),
        ))
    } else {
        return Err(ErrorKind::InvalidAlgorithm.into());
    }))
}

impl signature::Verifier<Vec<u8>> for Verifier {
    fn verify(&self, message: &[u8], signature_bytes: &Vec<u8>) -> Result<(), signature::Error> {
        match self {
            Self::Ed25519(key) => key.verify(
                message,
                &ed25519_dalek::Signature::from_slice(signature_bytes)?,
            ),
            Self::P256(key) => key
                .verify(message, signature_bytes)
                .map_err(|_unspecified| signature::Error::new()),
        }
    }
}

impl JwtVerifier for Verifier {
    fn algorithm(&self) -> Algorithm {
        match self {
            Self::Ed25519(_) => Algorithm::EdDSA,
            Self::P256(_) => Algorithm::ES256,
        }
    }
}

enum SigningKey {
    Ed25519(Ed25519KeyPair),
    P256(EcdsaKeyPair),
}

impl SigningKey {
    fn from_pkcs8(pkcs8: &[u8]) -> Option<Self> {
        let parse_p256 = || {
            EcdsaKeyPair::from_pkcs8(
                &ECDSA_P256_SHA256_FIXED_SIGNING,
                pkcs8,
                &SystemRandom::new(),
            )
            .ok()
            .map(Self::P256)
        };
        Ed25519KeyPair::from_pkcs8_maybe_unchecked(pkcs8)
            .ok()
            .map(Self::Ed25519)
            .or_else(parse_p256)
    }
}

fn signer_factory(
    _: &Algorithm,
    key: &EncodingKey,
) -> jsonwebtoken::errors::Result<Box<dyn JwtSigner>> {
    Ok(Box::new(
        SigningKey::from_pkcs8(key.as_bytes()).ok_or(ErrorKind::InvalidKeyFormat)?,
    ))
}

impl signature::Signer<Vec<u8>> for SigningKey {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, signature::Error> {
        let raw_signature = match self {
            Self::Ed25519(key_pair) => key_pair.sign(message),
            Self::P256(key_pair) => key_pair
                .sign(&SystemRandom::new(), message)
                .map_err(|_unspecified| signature::Error::new())?,
        };
        Ok(raw_signature.as_ref().to_vec())
    }
}

impl JwtSigner for SigningKey {
    fn algorithm(&self) -> Algorithm {
        match self {
            Self::Ed25519(_) => Algorithm::EdDSA,
            Self::P256(_) => Algorithm::ES256,
        }
    }
}

/// Issues device tokens, and signs them with a fleet's private key.
pub struct TokenIssuer {
    header: Header,
    key: EncodingKey,
    pub public_key: PublicKey,
    /// If set, the tokens are valid only in the cluster whose setting `site_name` has this value.
    pub site_name: Option<String>,
}

impl TokenIssuer {
    /// Parses a private key in PEM format.
    pub fn new(private_pem: &[u8]) -> Result<Self, KeyError> {
        install_provider();
        let der = keys::parse_private_key(private_pem)?;
        let der = der.secret_pkcs8_der();
        let key_pair = SigningKey::from_pkcs8(der).ok_or(KeyError::UnsupportedPrivate)?;

        let (key, public_key) = match &key_pair {
            SigningKey::Ed25519(key_pair) => (
                EncodingKey::from_ed_der(der),
                PublicKey::Ed25519(key_pair.public_key().as_ref().to_vec()),
            ),
            SigningKey::P256(key_pair) => (
                EncodingKey::from_ec_der(der),
                PublicKey::P256(key_pair.public_key().as_ref().to_vec()),
            ),
        };
        Ok(Self {
            header: Header::new(key_pair.algorithm()),
            key,
            public_key,
            site_name: None,
        })
    }

    /// Issues a token for a device. Fails if the id is invalid.
    pub fn issue_token(
        &self,
        fleet: &str,
        device_id: &str,
        expires_ms: Option<u64>,
    ) -> Result<String, IssueError> {
        self.issue_token_with_claims(fleet, device_id, expires_ms, &Map::new())
    }

    /// Like [`Self::issue_token`], with custom claims for the deployed app. Fails if a custom claim
    /// has a reserved name.
    pub fn issue_token_with_claims(
        &self,
        fleet: &str,
        device_id: &str,
        expires_ms: Option<u64>,
        custom_claims: &Map<String, Value>,
    ) -> Result<String, IssueError> {
        #[derive(Serialize)]
        struct AllClaims<'c> {
            #[serde(flatten)]
            claims: Claims,
            #[serde(flatten)]
            custom_claims: &'c Map<String, Value>,
        }

        fleet::check_id(device_id)?;
        if let Some(name) = ["iss", "sub", "exp", "nbf", "aud"]
            .into_iter()
            .find(|name| custom_claims.contains_key(*name))
        {
            return Err(IssueError::ReservedClaim { name });
        }

        let claims = Claims {
            iss: fleet.to_owned(),
            sub: device_id.to_owned(),
            exp: expires_ms.map(|ms| ms.div_ceil(1000).into()),
            nbf: None,
            aud: self
                .site_name
                .as_ref()
                .map(|site| Audience::One(format!("{AUDIENCE}:{site}"))),
        };
        jsonwebtoken::encode(
            &self.header,
            &AllClaims {
                claims,
                custom_claims,
            },
            &self.key,
        )
        .map_err(IssueError::Encode)
    }
}

/// Returns the fleet that a token names as its issuer, without verifying the token.
pub fn unverified_issuer(token: &str) -> Option<String> {
    jsonwebtoken::dangerous::insecure_decode_claims(token)
        .ok()
        .map(|claims: Claims| claims.iss)
}

/// Verifies a token's signature and format. On every request, the caller must also check that the
/// token is valid at this time and site, that the device is not blocked, and that the fleet still
/// grants its access.
pub fn verify(token: &str, state: &State) -> Result<Device, TokenError> {
    install_provider();
    let (signing_input, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
    let algorithm = TokenHeader::algorithm_of(signing_input).ok_or(TokenError::Malformed)?;
    let Claims {
        iss,
        sub,
        exp,
        nbf,
        aud,
    } = jsonwebtoken::dangerous::insecure_decode_claims(token)
        .map_err(|_decode_error| TokenError::Malformed)?;

    let definition = Arc::clone(
        state
            .sections
            .fleets
            .get(&iss)
            .ok_or(TokenError::UnknownSigner)?
            .definition
            .arc(),
    );
    let is_signer = |key: &PublicKey| {
        // The algorithm must match the key's type, so that a token cannot choose how it is
        // verified.
        let key = match key {
            PublicKey::Ed25519(key) if algorithm == Algorithm::EdDSA => {
                DecodingKey::from_ed_der(key)
            }
            PublicKey::P256(point) if algorithm == Algorithm::ES256 => {
                DecodingKey::from_ec_der(point)
            }
            PublicKey::Ed25519(_) | PublicKey::P256(_) => return false,
        };
        matches!(
            jsonwebtoken::crypto::verify(signature, signing_input.as_bytes(), &key, algorithm),
            Ok(true)
        )
    };
    let key_index = definition
        .public_keys
        .iter()
        .position(is_signer)
        .ok_or(TokenError::UnknownSigner)?;

    let sites = aud.and_then(Audience::sites);
    if sites.as_ref().is_some_and(Vec::is_empty) {
        return Err(TokenError::WrongAudience);
    }
    fleet::check_id(&sub)?;

    let not_before_ms = nbf
        .as_ref()
        .map_or(0, seconds_to_millis)
        .saturating_sub(NOT_BEFORE_LEEWAY_MS);
    Ok(Device {
        fleet: iss,
        id: sub,
        expires_at_ms: exp.as_ref().map(seconds_to_millis),
        not_before_ms,
        sites,
        key_index,
        definition,
    })
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates, as a time should"
)]
fn seconds_to_millis(seconds: &serde_json::Number) -> u64 {
    (seconds.as_f64().unwrap_or(0.0) * 1000.0) as u64
}
