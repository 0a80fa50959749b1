//! Decides the hub's requests for bundles. Each step enters the history of bundles, which is part
//! of the audit.

use std::sync::Arc;
use std::time::Duration;

use crate::Hub;
use ringfort_base::time;
use ringfort_diagnostics::bundle::{Bundle, BundleOptions};
use ringfort_proto::hub::{AUTOMATIC_BUNDLES_MAX, Consent, HubCommand, RequestStatus};
use ringfort_proto::privacy::private;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

const DAY: Duration = Duration::from_secs(24 * 3600);

impl Hub {
    /// Uploads a bundle that this machine keeps.
    pub async fn send(
        self: &Arc<Self>,
        caller: &Caller,
        request: &str,
        bundle: &str,
    ) -> Result<(), NodeError> {
        let bundle = self.bundles.get(bundle)?;
        // The vendor may have withdrawn the request since the last check-in. If the hub is down,
        // the upload reports that.
        let _unreachable = Box::pin(self.refresh(&self.configuration.now())).await;

        self.upload(caller, request, bundle, RequestStatus::Sent)
            .await?;
        self.report_decision();
        Ok(())
    }

    pub async fn decline(
        self: &Arc<Self>,
        caller: &Caller,
        request: &str,
    ) -> Result<(), NodeError> {
        self.record_decline(caller, request).await?;
        self.report_decision();
        Ok(())
    }

    /// Decides the open request if `hub_bundles` has decided in advance.
    pub(crate) async fn decide_automatically(&self) {
        let open = self
            .ledger
            .state()
            .open_request(self.cluster.time_ms())
            .map(|it| it.request.id.clone());
        let result = match (open, self.configuration.now().hub.consent) {
            (None, _) | (_, Consent::Ask) => Ok(()),
            (Some(id), Consent::Never) => {
                self.record_decline(&Caller::local_named("hub_bundles = never"), &id)
                    .await
            }
            (Some(id), Consent::Always) => self.send_automatically(&id).await,
        };
        self.ledger
            .update(|last| last.upload_failure = result.err().map(|error| error.to_string()));
    }

    async fn send_automatically(&self, request: &str) -> Result<(), NodeError> {
        if !self.has_current_consent().await? {
            return Ok(());
        }
        if self.configuration.now().support.key.is_none() {
            let why =
                "`hub_bundles = always` sends only encrypted bundles, and `support_key` is not set";
            return Err(NodeError::Unsuitable(why.to_owned()));
        }

        let recorded = self
            .ledger
            .state()
            .automatic_bundles_today(self.cluster.time_ms());
        {
            let mut uploads = self.automatic_uploads.lock();
            uploads.retain(|at| at.elapsed() < DAY);
            if uploads.len().max(recorded) >= AUTOMATIC_BUNDLES_MAX {
                let why = format!(
                    "the site has sent or tried its {AUTOMATIC_BUNDLES_MAX} automatic bundles of a day"
                );
                return Err(NodeError::Unsuitable(why));
            }
            uploads.push(time::mono());
        }

        let caller = Caller::local_named("hub_bundles = always");
        let bundle = self.bundles.make(&caller, BundleOptions::default()).await?;
        // Making the bundle takes a while, in which an admin may have changed the settings.
        if !bundle.view.encrypted || !self.has_current_consent().await? {
            return Ok(());
        }
        self.upload(&caller, request, bundle, RequestStatus::SentAutomatically)
            .await
    }

    /// Whether `hub_bundles` is still `always`. It needs a majority, because an admin may have
    /// withdrawn the consent while this machine was unreachable.
    async fn has_current_consent(&self) -> Result<bool, NodeError> {
        let why =
            "`hub_bundles = always` needs a majority of the machines; an admin can send the bundle";
        self.control
            .group
            .catch_up()
            .await
            .map_err(|_no_majority| NodeError::Unsuitable(why.to_owned()))?;

        self.configuration.change_machine(|_| {});
        Ok(self.configuration.now().hub.consent == Consent::Always)
    }

    async fn upload(
        &self,
        caller: &Caller,
        request: &str,
        bundle: Arc<Bundle>,
        status: RequestStatus,
    ) -> Result<(), NodeError> {
        let _deciding = self.deciding.lock().await;
        let client = self.configuration.now().hub.client.clone();
        self.check_open(request).await?;
        let client = client.ok_or_else(|| NodeError::conflict("`hub_url` names no server"))?;

        // The request names the file, so that the hub can match the two.
        let name = format!(
            "{request}.{}",
            if bundle.view.encrypted {
                "zip.age"
            } else {
                "zip"
            }
        );
        let what = format!(
            "diagnostics bundle {} to {} (request {request})",
            bundle.view.id,
            private(&client.address())
        );
        let explain = |why| {
            NodeError::Unsuitable(format!(
                "{why}; `ringfort config test hub` may name the cause"
            ))
        };
        let upload = move || client.inbox().upload(&name, &bundle.bytes).map_err(explain);
        if let Err(error) = worker::block("sending a bundle", upload).await {
            self.bundles
                .note_bundle(
                    caller,
                    format!("tries to send {what}; the hub has not confirmed it"),
                )
                .await;
            return Err(error);
        }

        self.bundles
            .note_bundle(caller, format!("sends {what}"))
            .await;
        self.ledger
            .apply(HubCommand::Decide {
                id: request.to_owned(),
                status,
            })
            .await;
        Ok(())
    }

    async fn record_decline(&self, caller: &Caller, request: &str) -> Result<(), NodeError> {
        let _deciding = self.deciding.lock().await;
        self.check_open(request).await?;

        self.ledger
            .apply(HubCommand::Decide {
                id: request.to_owned(),
                status: RequestStatus::Declined,
            })
            .await;
        self.bundles
            .note_bundle(
                caller,
                format!("declines to send a diagnostics bundle (request {request})"),
            )
            .await;
        Ok(())
    }

    async fn check_open(&self, request: &str) -> Result<(), NodeError> {
        self.control.catch_up_if_possible().await;
        let state = self.ledger.state();
        let record = state
            .requests
            .iter()
            .find(|record| record.request.id == request);
        let record = record.ok_or_else(|| NodeError::not_found("request", request))?;

        match record.status_at(self.cluster.time_ms()) {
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

    /// Reports a decision to the hub at once, because without a majority the machine that checks in
    /// does not learn of it.
    fn report_decision(self: &Arc<Self>) {
        let this = Arc::clone(self);
        worker::spawn("checking in", async move {
            let _already_recorded = this.refresh(&this.configuration.now()).await;
        });
    }
}
