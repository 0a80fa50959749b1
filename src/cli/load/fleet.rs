//! Implements `ringfort load --fleet`, which gives each simulated device its own token. It
//! registers a temporary fleet: a group of devices whose tokens are signed with one key. The
//! private key exists only in this process.

use crate::client::{Client, Target};
use crate::output::{self, Failure};
use ringfort_base::exit::Exit;
use ringfort_features::fleets::jwt::TokenIssuer;
use ringfort_features::fleets::keys;
use ringfort_features::fleets::manage::Document;
use ringfort_proto::access::fleet::{ID, RATE_MAX};

pub struct TemporaryFleet {
    name: String,
    /// Signs the device tokens.
    token_issuer: TokenIssuer,
}

fn internal_failure(reason: impl ToString) -> Failure {
    Failure::new(Exit::Internal, reason.to_string())
}

impl TemporaryFleet {
    pub async fn create(client: &Client, bucket: &str) -> Result<Self, Failure> {
        if matches!(client.target(), Target::Socket(_)) {
            return Err(Failure::usage(
                "--fleet needs --url and a token, because the control socket checks no tokens",
            ));
        }

        let token_issuer = TokenIssuer::new(
            keys::generate_private_key()
                .map_err(internal_failure)?
                .reveal()
                .as_bytes(),
        )
        .map_err(internal_failure)?;
        let name = format!("load-{}", token_issuer.public_key.fingerprint());

        let device_key_patterns = vec![format!("{bucket}/{ID}")];
        let public_keys_pem = vec![keys::public_key_to_pem(&token_issuer.public_key)];
        let definition = Document {
            keys: public_keys_pem,
            read: device_key_patterns.clone(),
            write: device_key_patterns,
            rate: Some(RATE_MAX),
            volume: None,
        };

        client
            .put(&format!("/v1/fleets/{name}"), &definition)
            .await?;
        Ok(Self { name, token_issuer })
    }

    /// Returns the `Authorization` header value for a device. Each call signs the device's token
    /// again, so that no tokens have to be stored. Ed25519 signatures are deterministic, so a
    /// device always gets the same token.
    pub fn authorization_header(&self, device_number: u64) -> Result<String, Failure> {
        Ok(format!(
            "Bearer {}",
            self.token_issuer
                .issue_token(&self.name, &format!("device-{device_number}"), None)
                .map_err(internal_failure)?
        ))
    }

    pub async fn remove(&self, client: &Client) {
        if client
            .delete(&format!("/v1/fleets/{}", self.name))
            .await
            .is_err()
        {
            output::note(format_args!(
                "the fleet of this run stays; remove it with: ringfort fleet rm {}",
                self.name
            ));
        }
    }
}
