//! Answers the hub (the vendor's monitoring server) when it requests a diagnostics bundle, either
//! by sending one or by declining. Each step is recorded in the audit log.

use std::sync::Arc;
use std::time::Duration;

use crate::Hub;
use ringfort_base::time;
use ringfort_diagnostics::bundle::{Bundle, BundleOptions};
use ringfort_proto::hub::{AUTOMATIC_BUNDLES_MAX, Consent, HubCommand, RequestStatus};
use ringfort_proto::privacy::mark_private;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

const DAY: Duration = Duration::from_secs(24 * 3600);

impl Hub {
    /// Answers the hub's request by uploading a bundle that is stored on this machine.
    pub async fn send_bundle(
        self: &Arc<Self>,
        caller: &Caller,
        request_id: &str,
        bundle_id: &str,
    ) -> Result<(), NodeError> {
        let bundle = self.bundles.get(bundle_id)?;
        // First fetch the hub's current request, because the vendor may have withdrawn it. Ignore
        // an error here. If the hub is down, the upload fails with its own error.
        let _refresh_result =
            Box::pin(self.refresh_from_vendor(&self.configuration.current())).await;

        self.upload(caller, request_id, bundle, RequestStatus::Sent)
            .await?;
        self.report_decision();
        Ok(())
    }

    pub async fn decline_request(
        self: &Arc<Self>,
        caller: &Caller,
        request_id: &str,
    ) -> Result<(), NodeError> {
        self.record_decline(caller, request_id).await?;
        self.report_decision();
        Ok(())
    }

    /// Answers the open request without an admin, if the setting `hub_bundles` is `always` or
    /// `never`.
    pub(crate) async fn answer_request_automatically(&self) {
        let open_request_id = self
            .ledger
            .state()
            .open_request(self.cluster.earliest_time_ms())
            .map(|record| record.request.id.clone());
        let result = match (
            open_request_id,
            self.configuration.current().hub.bundle_consent,
        ) {
            (None, _) | (_, Consent::Ask) => Ok(()),
            (Some(request_id), Consent::Never) => {
                self.record_decline(&Caller::local_named("hub_bundles = never"), &request_id)
                    .await
            }
            (Some(request_id), Consent::Always) => self.send_automatically(&request_id).await,
        };
        self.ledger.update_last_check_in(|last_check_in| {
            last_check_in.upload_failure = result.err().map(|error| error.to_string())
        });
    }

    async fn send_automatically(&self, request_id: &str) -> Result<(), NodeError> {
        if !self.has_current_consent().await? {
            return Ok(());
        }
        if self.configuration.current().support.key.is_none() {
            let message =
                "`hub_bundles = always` sends only encrypted bundles, and `support_key` is not set";
            return Err(NodeError::Unprocessable(message.to_owned()));
        }

        let recorded_upload_count = self
            .ledger
            .state()
            .recent_automatic_bundle_count(self.cluster.earliest_time_ms());
        {
            let mut upload_times = self.automatic_upload_times.lock();
            upload_times.retain(|uploaded_at| uploaded_at.elapsed() < DAY);
            if upload_times.len().max(recorded_upload_count) >= AUTOMATIC_BUNDLES_MAX {
                let message = format!(
                    "the site has sent or tried its {AUTOMATIC_BUNDLES_MAX} automatic bundles of a day"
                );
                return Err(NodeError::Unprocessable(message));
            }
            upload_times.push(time::mono());
        }

        let caller = Caller::local_named("hub_bundles = always");
        let bundle = self
            .bundles
            .create(&caller, BundleOptions::default())
            .await?;
        // Check again, because an admin may have changed the settings while the bundle was being
        // created.
        if !bundle.view.encrypted || !self.has_current_consent().await? {
            return Ok(());
        }
        self.upload(
            &caller,
            request_id,
            bundle,
            RequestStatus::SentAutomatically,
        )
        .await
    }

    /// Whether `hub_bundles` is still `always`. The check needs a majority of the machines, because
    /// an admin may have withdrawn the consent while this machine was unreachable.
    async fn has_current_consent(&self) -> Result<bool, NodeError> {
        let message =
            "`hub_bundles = always` needs a majority of the machines; an admin can send the bundle";
        self.control
            .raft
            .catch_up()
            .await
            .map_err(|_no_majority| NodeError::Unprocessable(message.to_owned()))?;

        // Apply an empty change to reload the settings from the cluster's latest state.
        self.configuration.change_machine_config(|_| {});
        Ok(self.configuration.current().hub.bundle_consent == Consent::Always)
    }

    async fn upload(
        &self,
        caller: &Caller,
        request_id: &str,
        bundle: Arc<Bundle>,
        status: RequestStatus,
    ) -> Result<(), NodeError> {
        let _decision_guard = self.bundle_decision_lock.lock().await;
        let client = self.configuration.current().hub.client.clone();
        self.check_request_is_open(request_id).await?;
        let client = client.ok_or_else(|| NodeError::conflict("`hub_url` names no server"))?;

        // The file is named after the request's id, so that the hub can match it to the request.
        let file_name = format!(
            "{request_id}.{}",
            if bundle.view.encrypted {
                "zip.age"
            } else {
                "zip"
            }
        );
        let upload_description = format!(
            "diagnostics bundle {} to {} (request {request_id})",
            bundle.view.id,
            mark_private(&client.address())
        );
        let to_node_error = |error| {
            NodeError::Unprocessable(format!(
                "{error}; `ringfort config test hub` may name the cause"
            ))
        };
        let upload = move || {
            client
                .bundle_inbox()
                .upload(&file_name, &bundle.bytes)
                .map_err(to_node_error)
        };
        if let Err(error) = worker::run_blocking("sending a bundle", upload).await {
            self.bundles
                .audit_bundle_step(
                    caller,
                    format!("tries to send {upload_description}; the hub has not confirmed it"),
                )
                .await;
            return Err(error);
        }

        self.bundles
            .audit_bundle_step(caller, format!("sends {upload_description}"))
            .await;
        self.ledger
            .apply(HubCommand::Decide {
                id: request_id.to_owned(),
                status,
            })
            .await;
        Ok(())
    }

    async fn record_decline(&self, caller: &Caller, request_id: &str) -> Result<(), NodeError> {
        let _decision_guard = self.bundle_decision_lock.lock().await;
        self.check_request_is_open(request_id).await?;

        self.ledger
            .apply(HubCommand::Decide {
                id: request_id.to_owned(),
                status: RequestStatus::Declined,
            })
            .await;
        self.bundles
            .audit_bundle_step(
                caller,
                format!("declines to send a diagnostics bundle (request {request_id})"),
            )
            .await;
        Ok(())
    }

    async fn check_request_is_open(&self, request_id: &str) -> Result<(), NodeError> {
        self.control.catch_up_if_possible().await;
        let state = self.ledger.state();
        let record = state
            .requests
            .iter()
            .find(|record| record.request.id == request_id);
        let record = record.ok_or_else(|| NodeError::not_found("request", request_id))?;

        match record.status_at(self.cluster.earliest_time_ms()) {
            RequestStatus::Open => Ok(()),
            status @ (RequestStatus::Sent
            | RequestStatus::SentAutomatically
            | RequestStatus::Declined
            | RequestStatus::Withdrawn) => Err(NodeError::conflict(format!(
                "this request is already {}",
                status.label()
            ))),
        }
    }

    /// Notifies the hub at once that its request was answered, by sending a check-in (the periodic
    /// status report) from this machine. The next regular check-in may come from another machine,
    /// which cannot learn of the answer while Raft has no majority.
    fn report_decision(self: &Arc<Self>) {
        let this = Arc::clone(self);
        worker::spawn("checking in", async move {
            // Ignore an error, because `refresh_from_vendor` records it.
            let _refresh_result = this
                .refresh_from_vendor(&this.configuration.current())
                .await;
        });
    }
}
