//! The vendor's support, as far as the site allows to reach it: to whose key bundles are encrypted, and where they may be sent.

use crate::Node;
use crate::access::Caller;
use crate::error::NodeError;
use crate::update::download::Vendor;
use crate::worker;
use ringfort_base::redact;

/// What the configuration says of it.
#[derive(Debug, Clone, Default)]
pub struct Support {
    /// Bundles are encrypted to it.
    pub key: Option<[u8; 32]>,
    /// Bundles may be sent there.
    pub upload: Option<Vendor>,
}

impl Node {
    /// Whether bundles can be sent from here.
    #[must_use]
    pub fn reaches_support(&self) -> bool {
        self.0.support.upload.is_some() || self.mail_state().is_some()
    }

    /// Sends a bundle to the vendor: straight to `support_url`, else by mail; with `part`, only that mail.
    ///
    /// # Errors
    /// Where it may not, or does not arrive.
    pub async fn send_bundle(&self, caller: &Caller, id: &str, part: Option<usize>) -> Result<(), NodeError> {
        let bundle = self.bundle(id)?;
        let Some(vendor) = self.0.support.upload.clone() else {
            return self.mail_bundle(caller, id, part).await;
        };
        if part.is_some() {
            return Err(NodeError::Unsuitable("an upload has no parts; nothing was sent".to_owned()));
        }
        let to = redact::addresses(&vendor.url);
        let sending = move || vendor.send(&bundle.name(), &bundle.bytes).map_err(NodeError::Unsuitable);
        worker::block("sending a bundle", sending).await?;
        self.note_bundle(caller, format!("sends diagnostics bundle {id} to {to}")).await;
        Ok(())
    }
}
