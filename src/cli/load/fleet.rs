//! A temporary fleet that gives each simulated device of a load run its own token. The fleet's
//! private key exists only in this process.

use crate::client::{Client, Target};
use crate::output::{self, Failure};
use ringfort_base::exit::Exit;
use ringfort_features::fleets::jwt::TokenIssuer;
use ringfort_features::fleets::keys;
use ringfort_features::fleets::manage::Document;
use ringfort_proto::access::fleet::{ID, RATE_MAX};

pub struct Fleet {
    name: String,
    /// Signs the device tokens.
    factory: TokenIssuer,
}

fn internal_failure(why: impl ToString) -> Failure {
    Failure::new(Exit::Internal, why.to_string())
}

impl Fleet {
    pub async fn create(client: &Client, bucket: &str) -> Result<Self, Failure> {
        if matches!(client.target(), Target::Socket(_)) {
            return Err(Failure::usage(
                "--fleet needs --url and a token, because the control socket checks no tokens",
            ));
        }

        let factory = TokenIssuer::new(
            keys::generate()
                .map_err(internal_failure)?
                .reveal()
                .as_bytes(),
        )
        .map_err(internal_failure)?;
        let name = format!("load-{}", factory.public_key.fingerprint());

        let own_key_pattern = vec![format!("{bucket}/{ID}")];
        let keys = vec![keys::public_key_to_pem(&factory.public_key)];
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
        Ok(Self { name, factory })
    }

    /// Returns the `Authorization` header value for a device. The token is signed again for each
    /// request, so that no tokens are stored. Ed25519 is deterministic, so a device's token is the
    /// same each time.
    pub fn bearer(&self, device: u64) -> Result<String, Failure> {
        Ok(format!(
            "Bearer {}",
            self.factory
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
