//! Reloads the configuration, and records the reload in the timeline (the history of the cluster's
//! events) and in the audit log.

use std::sync::Arc;

use crate::timeline::Timeline;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::{Configuration, ReloadScope, Reloaded};

/// Reloads this node's configuration on behalf of a caller.
pub struct ConfigReloader {
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    timeline: Arc<Timeline>,
}

impl ConfigReloader {
    pub fn new(runtime: &Runtime, timeline: Arc<Timeline>) -> Self {
        Self {
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            timeline,
        }
    }

    /// Reloads the configuration and the TLS certificate. If this fails with
    /// [`NodeError::BadConfig`], nothing has changed.
    pub async fn reload(&self, caller: &Caller) -> Result<Reloaded, NodeError> {
        let reloaded = self.configuration.reload(ReloadScope::All).await?;
        self.audit_reload(caller, &reloaded).await?;
        Ok(reloaded)
    }

    /// Records a reload in the timeline and the audit log. An error does not undo the reload.
    pub async fn audit_reload(
        &self,
        caller: &Caller,
        reloaded: &Reloaded,
    ) -> Result<(), NodeError> {
        let mut changes = reloaded.changes.clone();
        if reloaded.certificate_changed {
            changes.push("the certificate shown".to_owned());
        }
        let changes_text = if changes.is_empty() {
            "nothing".to_owned()
        } else {
            changes.join(", ")
        };

        // Write to the timeline directly, so that the reload is recorded even without a Raft
        // majority. The audit log needs a majority.
        self.timeline.record_reload(&caller.name, &changes_text);
        self.control
            .record_audit(
                caller,
                AuditAction::Internal,
                format!("reads the configuration anew: changes {changes_text}"),
            )
            .await?;
        Ok(())
    }
}
