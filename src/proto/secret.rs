//! A secret that the cluster stores unhashed, because it must send the secret to another server or
//! sign with it.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A secret, such as a password or a signing key.
// Secrets are stored in the cluster's replicated metadata. If you add a field of this type, keep it
// out of API responses, the audit log and backups. Also add it to `Secrets` in the diagnostics
// crate, which checks that no support bundle contains a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: String) -> Self {
        Self(text)
    }

    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}
