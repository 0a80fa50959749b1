//! Shows the configuration and passes reload requests to `app`, which reads the files. All values can be shown, because
//! a key holds at most the path of a secret.

use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

use crate::Node;
use crate::access::Caller;
use crate::access::certificate::CertificateView;
use crate::error::NodeError;
use ringfort_proto::control::Command;

/// Wishes that wait: one is read at a time, and a second one would find the same.
const RELOADS_WAITING: usize = 4;

/// One key of the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ConfigEntry {
    pub key: &'static str,
    pub value: String,
    /// Where that came from: `default`, `FILE:LINE`, a variable or a flag.
    pub source: String,
    /// What was read since and waits for a restart.
    pub pending: Option<String>,
    /// Whether a reload changes it without a restart.
    pub live: bool,
    pub help: &'static str,
}

/// What runs by the configuration, for people.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// Names of this node besides its own, as configured.
    pub names: Vec<String>,
    /// `HOST:PORT` of what tasks may call besides this machine.
    pub may_call: Vec<String>,
    /// The directory whose files sources may import.
    pub import_dir: Option<PathBuf>,
    /// The most that change logs take; none: a share of the disk.
    pub log_bytes_max: Option<u64>,
    /// Origins of web pages that may use the data routes.
    pub cors_origins: Vec<String>,
    pub config: Vec<ConfigEntry>,
    /// What is shown to clients; none where nothing speaks HTTPS.
    pub certificate: Option<CertificateView>,
    /// Why what was configured last is not in force.
    pub refused: Option<String>,
}

/// What a reload did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Reloaded {
    /// Keys with a new value in force.
    pub changed: Vec<&'static str>,
    /// Keys whose new value needs a restart.
    pub needs_restart: Vec<&'static str>,
    /// Whether another certificate is shown now.
    pub certificate_changed: bool,
    pub warnings: Vec<String>,
}

/// A wish to read the configuration anew. The answer is what was done, or why nothing was.
pub type ReloadRequest = oneshot::Sender<Result<Reloaded, String>>;

impl Node {
    /// What runs by the configuration.
    #[must_use]
    pub fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.0.settings.borrow())
    }

    /// Whether this is the node's own name or one of the configured ones.
    #[must_use]
    pub fn is_called(&self, name: &str) -> bool {
        let is = |known: &String| known.eq_ignore_ascii_case(name);
        is(&self.who().name) || self.settings().names.iter().any(is)
    }

    /// Notes what runs by the configuration now.
    pub fn note_settings(&self, settings: Settings) {
        self.0.settings.send_replace(Arc::new(settings));
    }

    /// Notes that what was configured was not taken, or not put in force.
    pub fn note_refused_settings(&self, reason: &str) {
        let settings = Settings { refused: Some(reason.to_owned()), ..(*self.settings()).clone() };
        self.note_settings(settings);
    }

    /// Wishes come here from now on; the first caller hears them.
    pub fn reload_requests(&self) -> mpsc::Receiver<ReloadRequest> {
        let (sender, receiver) = mpsc::channel(RELOADS_WAITING);
        let _already_heard = self.0.reloads.set(sender);
        receiver
    }

    /// Has the configuration and the certificate read anew.
    ///
    /// # Errors
    /// [`NodeError::BadConfig`] where it is not good: then everything is as before.
    pub async fn reload(&self, caller: &Caller) -> Result<Reloaded, NodeError> {
        let (request, answer) = oneshot::channel();
        let reloads = self.0.reloads.get().ok_or(NodeError::Stopping)?;
        reloads.try_send(request).map_err(|_full_or_gone| NodeError::Busy)?;
        let done = answer.await.map_err(|_gone| NodeError::Stopping)?.map_err(NodeError::BadConfig)?;
        self.audit_reload(caller, &done).await?;
        Ok(done)
    }

    /// Notes a reload in the audit.
    ///
    /// # Errors
    /// [`NodeError`]; the reload is done all the same.
    pub async fn audit_reload(&self, caller: &Caller, done: &Reloaded) -> Result<(), NodeError> {
        let mut changed = done.changed.clone();
        changed.extend(done.certificate_changed.then_some("the certificate shown"));
        let changed = if changed.is_empty() { "nothing".to_owned() } else { changed.join(", ") };
        self.record_reload(&caller.name, &changed);
        self.control()
            .order_in_words(caller, format!("reads the configuration anew: changes {changed}"), Command::Note)
            .await?;
        Ok(())
    }
}
