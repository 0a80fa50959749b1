//! Mails check-ins, the status summaries that the cluster periodically sends to the vendor. Also
//! mails notices to the customer's admins.

use lettre::message::{MultiPart, SinglePart};

use super::{Mailer, SendError, build_attachment};
use crate::bundle::sealed;
use ringfort_runtime::error::NodeError;

impl Mailer {
    /// Sends a summary as an attachment, which is encrypted if `support_key` is set. The mail
    /// bypasses the on-disk queue for two reasons: the next summary supersedes it, and sending must
    /// work even if the disk is full.
    pub async fn mail_summary(&self, to: &str, summary: Vec<u8>) -> Result<(), NodeError> {
        let settings = self.configuration.current();
        let no_relay_error = || {
            NodeError::Unprocessable(
                "`hub_url` is a mail address, but `mail_server` is not set".to_owned(),
            )
        };
        let mail_options = settings
            .mail
            .as_ref()
            .ok_or_else(no_relay_error)?
            .addressed_to(vec![to.to_owned()]);

        let (extension, bytes) = match &settings.support.key {
            Some(key) => (
                "json.age",
                sealed::encrypt(key, &summary)
                    .map_err(|error| NodeError::Unprocessable(error.to_string()))?,
            ),
            None => ("json", summary),
        };
        let cluster_id = self.cluster.identity.cluster;
        // Shorten the cluster id. A longer file name would be split over several header lines (RFC
        // 2231), which the `munpack` tool cannot read.
        let file_name = format!("summary-{:.8}.{extension}", cluster_id.to_string());
        let parts = MultiPart::mixed()
            .singlepart(SinglePart::plain(
                "`ringfort bundle summary` reads the attachment.\n".to_owned(),
            ))
            .singlepart(build_attachment(&file_name, bytes)?);

        let subject = format!("Ringfort: summary of cluster {cluster_id}");
        let mail = mail_options
            .compose(&subject, parts)
            .map_err(SendError::from)?;
        Ok(self.outbox.send_unqueued(&mail_options, to, mail).await?)
    }

    /// Queues a mail to the recipients in the setting `mail_to`, if there are any.
    pub async fn mail_notice(&self, subject: &str, text: String) -> Result<(), NodeError> {
        let settings = self.configuration.current();
        let Some(mail_options) = settings
            .mail
            .as_ref()
            .filter(|mail_options| !mail_options.to.is_empty())
        else {
            return Ok(());
        };

        self.outbox.queue_text(mail_options, subject, text).await?;
        self.outbox.mail_ready.notify_one();
        Ok(())
    }
}
