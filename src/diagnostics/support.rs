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
    /// The upload URL without credentials, or a comma-separated list of mail addresses.
    pub to: String,
    /// Whether the bundle is sent to the vendor. False if no support address is set. The bundle is
    /// then mailed to the recipients of alarms.
    pub is_vendor: bool,
}

impl Mailer {
    /// Returns the recipient of bundles, or `None` if the settings provide no way to send one.
    pub fn bundle_destination(&self) -> Option<Destination> {
        let settings = self.configuration.current();
        if let Some(upload_server) = &settings.support.upload_server {
            return Some(Destination {
                to: redact::without_credentials(&upload_server.url),
                is_vendor: true,
            });
        }

        let recipients = settings
            .mail
            .as_ref()?
            .for_bundles(&settings.support)?
            .to
            .join(", ");
        Some(Destination {
            to: recipients,
            is_vendor: !settings.support.mail_recipients.is_empty(),
        })
    }

    /// Uploads a bundle to the URL in the setting `support_url`, or mails it if that is not set.
    ///
    /// A bundle may be split over several mails, and `part_number` selects one of them. An upload
    /// has no parts, so it fails if `part_number` is given.
    pub async fn send_bundle(
        &self,
        caller: &Caller,
        bundle_id: &str,
        part_number: Option<usize>,
    ) -> Result<(), NodeError> {
        self.control.state().check_not_restored_copy()?;
        let bundle = self.bundles.get(bundle_id)?;
        let Some(upload_server) = self.configuration.current().support.upload_server.clone() else {
            return self.mail_bundle(caller, bundle_id, part_number).await;
        };
        if part_number.is_some() {
            return Err(NodeError::Unprocessable(
                "an upload has no parts; nothing was sent".to_owned(),
            ));
        }

        let destination = mark_private(&redact::without_credentials(&upload_server.url));
        let upload = move || {
            upload_server
                .upload(&bundle.file_name(), &bundle.bytes)
                .map_err(|error| NodeError::Unprocessable(error.to_string()))
        };
        worker::run_blocking("sending a bundle", upload).await?;
        self.bundles
            .audit_bundle_step(
                caller,
                format!("sends diagnostics bundle {bundle_id} to {destination}"),
            )
            .await;
        Ok(())
    }
}
