//! The settings for the vendor's support: the key that encrypts support bundles, and where the
//! bundles are sent.

use std::path::Path;
use std::{fs, io};

use crate::error::NodeError;
use crate::hub::HubClient;
use crate::settings::hub::HubSettings;
use crate::vendor::Vendor;
use ringfort_config::Config;
use ringfort_config::age_key::AgeKey;
use ringfort_store::data_dir;

/// A copy of the cluster's `support_key` for the rescue console, which cannot rely on the control
/// state.
const KEY_FILE: &str = "identity/support_key";

#[derive(Debug, Clone, Default)]
pub struct Support {
    /// The key to which bundles are encrypted.
    pub key: Option<AgeKey>,
    pub upload: Option<Vendor>,
    /// The addresses to which bundles are mailed if there is no upload server.
    pub mail: Vec<String>,
}

impl Support {
    /// Bundles go to the hub if no other destination is set.
    pub(super) fn of(
        config: &Config,
        hub: &HubSettings,
        server_at: impl Fn(String) -> Vendor,
    ) -> Self {
        let mut support = Self {
            key: config.support_key(),
            upload: config.support_url().map(server_at),
            mail: config.list("support_mail"),
        };
        if support.upload.is_none() && support.mail.is_empty() {
            support.upload = hub.client.as_ref().map(HubClient::inbox);
            support.mail.extend(hub.mail_to.clone());
        }
        support
    }
}

/// Updates the copy of the key in [`KEY_FILE`], or removes it if `key` is `None`. Blocks.
pub(crate) fn save_key(data_path: &Path, key: Option<&str>) -> Result<(), NodeError> {
    let path = data_path.join(KEY_FILE);
    if fs::read_to_string(&path).ok().as_deref() == key {
        return Ok(());
    }

    let result: io::Result<()> = match key {
        Some(key) => data_dir::write_atomically(&path, key.as_bytes()),
        None => fs::remove_file(&path),
    };
    result.map_err(NodeError::io("saving the vendor's key"))
}

/// Reads the copy of `support_key` that is saved for the rescue console. Blocks.
pub fn read_saved_key(data_path: &Path) -> Option<AgeKey> {
    fs::read_to_string(data_path.join(KEY_FILE))
        .ok()?
        .parse()
        .ok()
}
