//! Sends support bundles (archives of diagnostic data) to the vendor, by upload or by mail,
//! depending on the settings.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::notifications::mail::Mailer;
use ringfort_base::redact;
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// The recipient of a bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Destination {
    /// A URL without its secrets, or mail addresses.
    pub to: String,
    /// False if no support address is set. The recipients of alarms then get the bundle.
    pub is_vendor: bool,
}

impl Mailer {
    /// Returns the recipient of bundles, or `None` if this site cannot send any.
    pub fn bundle_destination(&self) -> Option<Destination> {
        let settings = self.configuration.current();
        if let Some(vendor) = &settings.support.upload_server {
            return Some(Destination {
                to: redact::without_credentials(&vendor.url),
                is_vendor: true,
            });
        }

        let to = settings
            .mail
            .as_ref()?
            .for_bundles(&settings.support)?
            .to
            .join(", ");
        Some(Destination {
            to,
            is_vendor: !settings.support.mail_recipients.is_empty(),
        })
    }

    /// Uploads a bundle to the setting `support_url` or, if that is not set, sends it by mail. A
    /// large bundle is split over several mails; if `part` is set, only the mail with that number
    /// is sent.
    pub async fn send_bundle(
        &self,
        caller: &Caller,
        id: &str,
        part: Option<usize>,
    ) -> Result<(), NodeError> {
        self.control.state().check_not_restored_copy()?;
        let bundle = self.bundles.get(id)?;
        let Some(vendor) = self.configuration.current().support.upload_server.clone() else {
            return self.mail_bundle(caller, id, part).await;
        };
        if part.is_some() {
            return Err(NodeError::Unprocessable(
                "an upload has no parts; nothing was sent".to_owned(),
            ));
        }

        let destination = mark_private(&redact::without_credentials(&vendor.url));
        let upload = move || {
            vendor
                .upload(&bundle.file_name(), &bundle.bytes)
                .map_err(|error| NodeError::Unprocessable(error.to_string()))
        };
        worker::block("sending a bundle", upload).await?;
        self.bundles
            .audit_step(
                caller,
                format!("sends diagnostics bundle {id} to {destination}"),
            )
            .await;
        Ok(())
    }
}
