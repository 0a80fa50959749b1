//! The settings for support bundles, which are archives of diagnostic data for the vendor. The
//! settings hold the encryption key and the destination.

use std::path::Path;
use std::{fs, io};

use crate::error::NodeError;
use crate::hub::HubClient;
use crate::settings::hub::HubSettings;
use crate::vendor::VendorServer;
use ringfort_config::Config;
use ringfort_config::age_key::AgeKey;
use ringfort_store::data_dir;

/// The file with a local copy of the setting `support_key`. The rescue console needs this copy: it
/// runs when the node cannot start, so it cannot rely on the replicated settings.
const KEY_FILE: &str = "identity/support_key";

#[derive(Debug, Clone, Default)]
pub struct SupportSettings {
    /// The key for encrypting bundles.
    pub key: Option<AgeKey>,
    pub upload_server: Option<VendorServer>,
    /// If there is no upload server, bundles are mailed to these addresses.
    pub mail_recipients: Vec<String>,
}

impl SupportSettings {
    /// If no destination is configured, bundles are sent to the hub (the vendor's server for status
    /// reports).
    pub(super) fn from_config(
        config: &Config,
        hub: &HubSettings,
        server_for_url: impl Fn(String) -> VendorServer,
    ) -> Self {
        let mut support = Self {
            key: config.support_key(),
            upload_server: config.support_url().map(server_for_url),
            mail_recipients: config.list("support_mail"),
        };
        if support.upload_server.is_none() && support.mail_recipients.is_empty() {
            support.upload_server = hub.client.as_ref().map(HubClient::bundle_inbox);
            support.mail_recipients.extend(hub.mail_to.clone());
        }
        support
    }
}

/// Updates the copy of the key in [`KEY_FILE`], or removes it if `key` is `None`. Does blocking
/// I/O.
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

/// Reads the local copy of `support_key`, for the rescue console. Does blocking I/O.
pub fn read_saved_key(data_path: &Path) -> Option<AgeKey> {
    fs::read_to_string(data_path.join(KEY_FILE))
        .ok()?
        .parse()
        .ok()
}
