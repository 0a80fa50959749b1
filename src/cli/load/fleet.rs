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

        let own_key_pattern = vec![format!("{bucket}/{ID}")];
        let keys = vec![keys::public_key_to_pem(&token_issuer.public_key)];
        let definition = Document {
            keys,
            read: own_key_pattern.clone(),
            write: own_key_pattern,
            rate: Some(RATE_MAX),
            volume: None,
        };

        client
            .put(&format!("/v1/fleets/{name}"), &definition)
            .await?;
        Ok(Self { name, token_issuer })
    }

    /// Returns the `Authorization` header value for a device. The token is signed again for each
    /// request, so that no tokens are stored. Ed25519 is deterministic, so a device's token is the
    /// same each time.
    pub fn authorization_header(&self, device: u64) -> Result<String, Failure> {
        Ok(format!(
            "Bearer {}",
            self.token_issuer
                .issue_token(&self.name, &format!("device-{device}"), None)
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
