//! Parses and verifies the ID tokens of an OpenID provider.
//!
//! The crate `openidconnect` refuses a token if any standard claim has an unusual type. To tolerate
//! such tokens, this module lets the crate check a copy with only the essential claims. The
//! signature does not match that copy, so this module verifies it on the original token.

use std::time::Duration;

use openidconnect::core::{
    CoreGenderClaim, CoreIdToken, CoreIdTokenVerifier, CoreJsonWebKey,
    CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm, CoreProviderMetadata,
    CoreTokenType,
};
use openidconnect::{
    AccessToken, ClaimsVerificationError, ClientId, EmptyAdditionalClaims, JsonWebKey,
    JsonWebKeyId, JsonWebKeySet, JwsSigningAlgorithm, Nonce, OAuth2TokenResponse, RefreshToken,
    Scope, TokenResponse,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use ringfort_base::codec;
use ringfort_runtime::settings::sign_on::SignOnOptions;

/// The claims that `openidconnect` needs in order to verify a sign-in.
const ESSENTIAL_CLAIMS: [&str; 7] = ["iss", "sub", "aud", "azp", "exp", "iat", "nonce"];

/// Why an ID token is refused.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("there is none")]
    Missing,
    #[error("it is no signed JWT; the provider must not encrypt it")]
    Malformed,
    #[error("its header names no known algorithm")]
    UnknownAlgorithm,
    #[error("a required claim is missing or malformed; {0}")]
    MalformedClaim(#[source] serde_json::Error),
    #[error("it is unsigned, or the provider does not list its algorithm")]
    UnlistedAlgorithm,
    #[error("Signature verification failed")]
    BadSignature,
    #[error("{0}; `oidc_audiences` lists those that may stand beside the client")]
    WrongAudience(#[source] ClaimsVerificationError),
    #[error(transparent)]
    InvalidClaim(ClaimsVerificationError),
    #[error("it was issued to another client")]
    OtherClient,
    #[error("its subject is empty")]
    EmptySubject,
}

/// The response of the provider's token endpoint. Only the fields that a sign-in needs are parsed,
/// so other fields may have any type.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Tokens {
    pub(super) access_token: AccessToken,
    pub(super) id_token: Option<String>,
}

impl OAuth2TokenResponse for Tokens {
    type TokenType = CoreTokenType;

    fn access_token(&self) -> &AccessToken {
        &self.access_token
    }

    fn token_type(&self) -> &CoreTokenType {
        &CoreTokenType::Bearer
    }

    fn expires_in(&self) -> Option<Duration> {
        None
    }

    fn refresh_token(&self) -> Option<&RefreshToken> {
        None
    }

    fn scopes(&self) -> Option<&Vec<Scope>> {
        None
    }
}

impl
    TokenResponse<
        EmptyAdditionalClaims,
        CoreGenderClaim,
        CoreJweContentEncryptionAlgorithm,
        CoreJwsSigningAlgorithm,
    > for Tokens
{
    fn id_token(&self) -> Option<&CoreIdToken> {
        None
    }
}

#[derive(Deserialize)]
struct JwtHeader {
    alg: CoreJwsSigningAlgorithm,
    kid: Option<JsonWebKeyId>,
}

pub struct IdToken<'t> {
    header: JwtHeader,
    /// The header and payload exactly as received. The signature covers this text.
    signing_input: &'t str,
    signature: Vec<u8>,
    claims: Map<String, Value>,
    /// A copy of the token with only the [`ESSENTIAL_CLAIMS`]. Its signature no longer matches.
    reduced_token: CoreIdToken,
}

fn decode_json_part<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&codec::from_base64url(part)?).ok()
}

impl<'t> IdToken<'t> {
    pub fn parse(text: &'t str) -> Result<Self, TokenError> {
        let (signing_input, signature) = text.rsplit_once('.').ok_or(TokenError::Malformed)?;
        let (header, payload) = signing_input.split_once('.').ok_or(TokenError::Malformed)?;
        let claims: Map<String, Value> = decode_json_part(payload).ok_or(TokenError::Malformed)?;

        let reduced_claims = Value::from_iter(
            ESSENTIAL_CLAIMS
                .into_iter()
                .filter_map(|name| Some((name, claims.get(name)?.clone()))),
        );
        let reduced_token = format!(
            "{header}.{}.{signature}",
            codec::base64url(reduced_claims.to_string().as_bytes())
        )
        .parse();
        Ok(Self {
            header: decode_json_part(header).ok_or(TokenError::UnknownAlgorithm)?,
            signing_input,
            signature: codec::from_base64url(signature).ok_or(TokenError::Malformed)?,
            claims,
            reduced_token: reduced_token.map_err(TokenError::MalformedClaim)?,
        })
    }

    /// Checks signature, issuer, audience, expiry and nonce. Returns the subject and all claims.
    pub(super) fn verify(
        self,
        provider_metadata: &CoreProviderMetadata,
        options: &SignOnOptions,
        nonce: &Nonce,
    ) -> Result<(String, Value), TokenError> {
        self.verify_signature(provider_metadata, options)?;

        let client_id = ClientId::new(options.client_id.clone());
        let verifier = CoreIdTokenVerifier::new_public_client(
            client_id,
            provider_metadata.issuer().clone(),
            JsonWebKeySet::default(),
        )
        .insecure_disable_signature_check()
        .set_other_audience_verifier_fn(|audience| options.extra_audiences.contains(audience));
        let verified_claims = self
            .reduced_token
            .claims(&verifier, nonce)
            .map_err(|error| {
                if matches!(error, ClaimsVerificationError::InvalidAudience(_)) {
                    TokenError::WrongAudience(error)
                } else {
                    TokenError::InvalidClaim(error)
                }
            })?;

        // `openidconnect` leaves the check of the authorized party (`azp`) to its caller.
        if verified_claims
            .authorized_party()
            .is_some_and(|party| **party != options.client_id)
        {
            return Err(TokenError::OtherClient);
        }
        if verified_claims.subject().is_empty() {
            return Err(TokenError::EmptySubject);
        }
        Ok((verified_claims.subject().to_string(), self.claims.into()))
    }

    fn verify_signature(
        &self,
        provider_metadata: &CoreProviderMetadata,
        options: &SignOnOptions,
    ) -> Result<(), TokenError> {
        let JwtHeader { alg, kid } = &self.header;
        if *alg == CoreJwsSigningAlgorithm::None
            || !provider_metadata
                .id_token_signing_alg_values_supported()
                .contains(alg)
        {
            return Err(TokenError::UnlistedAlgorithm);
        }

        let is_signed_by = |key: &CoreJsonWebKey| {
            key.verify_signature(alg, self.signing_input.as_bytes(), &self.signature)
                .is_ok()
        };
        let is_valid = if alg.uses_shared_secret() {
            options.client_secret.as_ref().is_some_and(|secret| {
                is_signed_by(&CoreJsonWebKey::new_symmetric(secret.reveal().into()))
            })
        } else {
            provider_metadata
                .jwks()
                .keys()
                .iter()
                .filter(|key| kid.is_none() || key.key_id() == kid.as_ref())
                .any(is_signed_by)
        };
        if is_valid {
            Ok(())
        } else {
            Err(TokenError::BadSignature)
        }
    }
}

#[cfg(test)]
mod tests {
    use ring::hmac;
    use serde_json::json;

    use super::*;
    use ringfort_proto::secret::Secret;

    #[test]
    fn a_token_is_accepted_only_with_a_listed_algorithm_and_the_right_key() {
        let issuer = "https://login.example";
        let claims = json!({ "iss": issuer, "sub": "1", "aud": "c", "iat": 1, "exp": 9_000_000_000_u64, "nonce": "n", "amr": 5 });
        let options = SignOnOptions {
            issuer: issuer.to_owned(),
            client_id: "c".to_owned(),
            client_secret: Some(Secret::new("right".to_owned())),
            group_scopes: Vec::new(),
            groups_claim: String::new(),
            oauth_scopes: Vec::new(),
            extra_audiences: Vec::new(),
        };

        let cases = [
            ("HS256", "HS256", "right"),
            ("HS256", "HS256", "wrong"),
            ("HS256", "RS256", "right"),
            ("RS256", "RS256", "right"),
            ("none", "none", "right"),
        ];
        let is_accepted = cases.map(|(alg, listed_alg, key)| {
            let provider = json!({
                "issuer": issuer, "authorization_endpoint": issuer, "jwks_uri": issuer, "response_types_supported": [],
                "subject_types_supported": [], "id_token_signing_alg_values_supported": [listed_alg],
            });
            let signing_input =
                [&json!({ "alg": alg }), &claims].map(|part| codec::base64url(part.to_string().as_bytes())).join(".");
            let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), signing_input.as_bytes());

            let token = format!("{signing_input}.{}", codec::base64url(signature.as_ref()));
            IdToken::parse(&token)
                .unwrap()
                .verify(&serde_json::from_value(provider).unwrap(), &options, &Nonce::new("n".into()))
                .is_ok()
        });
        assert_eq!(is_accepted, [true, false, false, false, false]);
    }
}
