//! The vendor's support, as far as the site allows to reach it: to whose key bundles are encrypted, and where they may be sent.

use std::path::Path;
use std::{fs, io};

use ringfort_config::vendor_key::VendorKey;
use serde::Serialize;

use crate::access::Caller;
use crate::error::NodeError;
use crate::update::download::Vendor;
use crate::{Node, worker};
use ringfort_base::redact;
use ringfort_proto::control::difference::private;
use ringfort_store::data_dir;

/// A copy of the cluster's `support_key` for the rescue console, which cannot rely on the control state.
const KEY_FILE: &str = "identity/support_key";

/// What the configuration says of it.
#[derive(Debug, Clone, Default)]
pub struct Support {
    /// Bundles are encrypted to it.
    pub key: Option<VendorKey>,
    pub upload: Option<Vendor>,
    /// Mail addresses, for a site without an upload.
    pub mail: Vec<String>,
}

/// Where a bundle goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Destination {
    /// A URL without its secrets, or mail addresses.
    pub to: String,
    /// False: no support address is set, so those who get alarms get the bundle.
    pub is_vendor: bool,
}

/// Blocks.
pub(crate) fn keep_key(data: &Path, key: Option<&str>) -> Result<(), NodeError> {
    let path = data.join(KEY_FILE);
    if fs::read_to_string(&path).ok().as_deref() == key {
        return Ok(());
    }
    let kept: io::Result<()> =
        key.map_or_else(|| fs::remove_file(&path), |key| data_dir::write_whole(&path, key.as_bytes()));
    kept.map_err(|source| NodeError::Io { doing: "noting the vendor's key", source })
}

/// Blocks.
#[must_use]
pub fn kept_key(data: &Path) -> Option<VendorKey> {
    fs::read_to_string(data.join(KEY_FILE)).ok()?.parse().ok()
}

impl Node {
    /// `None` if no bundle can be sent from here.
    #[must_use]
    pub fn bundle_destination(&self) -> Option<Destination> {
        let settings = self.settings();
        if let Some(vendor) = &settings.support.upload {
            return Some(Destination { to: redact::addresses(&vendor.url), is_vendor: true });
        }
        let to = settings.mail.as_ref()?.for_bundles(&settings.support)?.to.join(", ");
        Some(Destination { to, is_vendor: !settings.support.mail.is_empty() })
    }

    /// Sends a bundle: straight to `support_url`, else by mail; with `part`, only that mail.
    ///
    /// # Errors
    /// Where it may not, or does not arrive.
    pub async fn send_bundle(&self, caller: &Caller, id: &str, part: Option<usize>) -> Result<(), NodeError> {
        let bundle = self.bundle(id)?;
        let Some(vendor) = self.settings().support.upload.clone() else {
            return self.mail_bundle(caller, id, part).await;
        };
        if part.is_some() {
            return Err(NodeError::Unsuitable("an upload has no parts; nothing was sent".to_owned()));
        }
        let to = private(&redact::addresses(&vendor.url));
        let sending = move || vendor.send(&bundle.name(), &bundle.bytes).map_err(NodeError::Unsuitable);
        worker::block("sending a bundle", sending).await?;
        self.note_bundle(caller, format!("sends diagnostics bundle {id} to {to}")).await;
        Ok(())
    }
}
