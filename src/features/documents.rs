//! The document service serves configuration documents, whose versions each take effect at a given
//! time. It responds from the cluster's time and this node's copy of the control state (the
//! Raft-replicated configuration), so each node switches to a staged (future) version by itself. A
//! seal is a command that makes the history up to a given time final. [`ringfort_proto::documents`]
//! has the rules.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::errors::corrupt;
use ringfort_base::codec::Blob;
use ringfort_base::shared::Shared;
use ringfort_base::time;
use ringfort_control::consensus::Consensus as _;
use ringfort_kv::Keys;
use ringfort_proto::access::scope::Need;
use ringfort_proto::applied::Applied;
use ringfort_proto::control::Command;
use ringfort_proto::documents::routes::Table;
use ringfort_proto::documents::{
    BUCKET, Content, DocumentCommand, Documents, Draft, Version, missing_version, routes,
};
use ringfort_proto::kv::key::Key;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::Stopping;
use ringfort_store::documents::ServedWatermark;

pub mod backup;
mod changeover;
pub mod content;
pub mod routing;
pub mod view;

/// The least time between two seals that a node requests. The limit exists because any reader can
/// trigger a seal, and each seal is a Raft command.
const SEAL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node with a staged version checks the clock, which may jump.
const CLOCK_POLL_MS: u64 = 250;

pub struct DocumentService {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    /// Stores the bodies of old versions, which are moved out of the control state.
    kv: Keys,
    stopping: Stopping,
    data_dir: PathBuf,
    /// The time of the latest version switch that this node has served. It is saved to disk, so
    /// that a restart with a wrong clock does not bring an older version back.
    last_switch: Mutex<ServedWatermark>,
    /// When this node last requested a seal, and whether it succeeded. The lock is held during the
    /// request.
    last_seal_request: tokio::sync::Mutex<Option<(std::time::Instant, bool)>>,
    /// Caches the routing table that was parsed last, with the hash of its text.
    cached_routing_table: Mutex<Option<([u8; 32], Arc<Table>)>>,
}

/// The version in force at one moment.
#[derive(Debug, Clone)]
pub struct EffectiveVersion {
    /// `None` before the first version, and after the document was removed.
    pub version: Option<Version>,
    /// The number and the start time of the next version.
    pub next_version: Option<(u64, u64)>,
    /// Whether the history is sealed up to this moment, so that the response never changes.
    pub is_final: bool,
}

/// When a new version takes effect, and the version that it is based on.
#[derive(Debug, Clone, Copy, Default)]
pub struct VersionOptions {
    /// When the version takes effect.
    pub from_ms: Option<u64>,
    /// The version in the header `If-Match`, or 0 for `If-None-Match: *`.
    pub base_version: Option<u64>,
}

/// Checks that the caller may read a document. The routing table is stored as a document too, but
/// needs its own permission, whichever API path the request uses.
fn check_read_access(caller: &Caller, name: &str) -> Result<(), NodeError> {
    caller.check(if name == routes::DOCUMENT_NAME {
        Need::ReadRoutes
    } else {
        Need::ReadValues
    })
}

/// Returns the permission that a change of this document requires.
pub fn permission_to_change(name: &str) -> Need {
    if name == routes::DOCUMENT_NAME {
        Need::Routes
    } else {
        Need::Data
    }
}

impl DocumentService {
    pub fn open(runtime: &Runtime, kv: Keys) -> Self {
        let last_switch = Mutex::new(ringfort_store::documents::read(runtime.disk.dir()));

        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            kv,
            stopping: runtime.stopping.clone(),
            data_dir: runtime.disk.dir().to_owned(),
            last_switch,
            last_seal_request: Default::default(),
            cached_routing_table: Mutex::default(),
        }
    }

    fn documents(&self) -> Shared<Documents> {
        self.control.state().sections.documents.clone()
    }

    /// Returns all documents. If the document `name` is missing, first refreshes the control state,
    /// because another node may have just created it.
    async fn documents_refreshed_for(&self, name: &str) -> Shared<Documents> {
        if !self.documents().all.contains_key(name) {
            self.control.catch_up_if_possible().await;
        }
        self.documents()
    }

    /// Returns the time that selects the version in force. It is never earlier than the start of a
    /// version that this node has served.
    fn now_ms(&self, documents: &Documents) -> u64 {
        let now_ms = self.cluster.earliest_time_ms();
        let latest_start_ms = documents
            .unsealed_start_times()
            .filter(|from_ms| *from_ms <= now_ms)
            .max();

        let mut last_switch = self.last_switch.lock();
        *last_switch = (*last_switch).max(ServedWatermark {
            seal_resets: documents.seal_reset_count,
            effective_from_ms: latest_start_ms.unwrap_or(0),
        });
        now_ms
            .max(documents.sealed_until_ms)
            .max(last_switch.effective_from_ms)
    }

    /// Like `now_ms`, but a node that has just started first waits until it has compared its clock
    /// with the other nodes' clocks. It does not wait if all versions start within the sealed
    /// history.
    async fn synchronized_now_ms(&self, documents: &Documents) -> u64 {
        while !self.cluster.has_waited_for_clocks()
            && documents.unsealed_start_times().next().is_some()
        {
            sleep(Duration::from_millis(20)).await;
        }
        self.now_ms(documents)
    }

    /// The version in force now, or at `at_ms`.
    pub async fn effective_version(
        &self,
        caller: &Caller,
        name: &str,
        at_ms: Option<u64>,
    ) -> Result<EffectiveVersion, NodeError> {
        check_read_access(caller, name)?;

        let mut documents = self.documents_refreshed_for(name).await;
        // If the requested moment is in the past, seal it first, so that the response is final.
        if let Some(at_ms) = at_ms
            && documents.is_used()
            && at_ms > documents.sealed_until_ms
            && at_ms <= self.cluster.earliest_time_ms()
        {
            Box::pin(self.seal(at_ms)).await;
            documents = self.documents();
        }

        let moment_ms = match at_ms {
            Some(at_ms) => at_ms,
            None => self.synchronized_now_ms(&documents).await,
        };
        let document = documents.all.get(name);
        let version = document.and_then(|document| document.version_in_force(moment_ms));

        let is_staged =
            |version: &Version| at_ms.is_some() && version.from_ms > self.now_ms(&documents);
        if name != routes::DOCUMENT_NAME
            && !caller.may(Need::ReadData)
            && version.is_some_and(is_staged)
        {
            let reason = "a staged version holds at that time, and reading it needs the scope data:read, data or admin";
            return Err(NodeError::Forbidden(reason.to_owned()));
        }

        Ok(EffectiveVersion {
            version: version.filter(|version| version.content.is_some()).cloned(),
            next_version: document
                .and_then(|document| document.next_in_force(moment_ms))
                .map(|next| (next.number, next.from_ms)),
            is_final: moment_ms <= documents.sealed_until_ms,
        })
    }

    /// Seals the history at least up to `at_ms`, if a Raft majority is reachable.
    async fn seal(&self, at_ms: u64) {
        let mut last_seal_request = self.last_seal_request.lock().await;
        if self.documents().sealed_until_ms >= at_ms || !self.cluster.has_waited_for_clocks() {
            return;
        }

        if let Some((requested_at, was_sealed)) = *last_seal_request {
            let delay = SEAL_INTERVAL.saturating_sub(requested_at.elapsed());
            // After a recent failure, return at once, so that the queued callers do not each retry.
            if !was_sealed && !delay.is_zero() {
                return;
            }
            sleep(delay).await;
        }

        let command = Command::Document(DocumentCommand::Seal {
            at_ms: self.cluster.earliest_time_ms(),
        });
        let is_sealed = self.control.raft.propose(command).await.is_ok();
        *last_seal_request = Some((time::mono(), is_sealed));
    }

    /// Waits until the version in force differs from `known_version` (`None` means no version).
    /// Also returns after `wait_max`, if the caller loses access, or if this node is drained or
    /// stopping.
    pub async fn wait_for_change(
        &self,
        caller: &Caller,
        name: &str,
        known_version: Option<u64>,
        wait_max: Duration,
    ) {
        let mut control_changes = self.control.watch_index();
        let change = async {
            while self.control.recheck_access(caller).is_ok()
                && !self.cluster.is_draining_or_stopping()
            {
                let documents = self.documents();
                let now_ms = self.synchronized_now_ms(&documents).await;
                let document = documents.all.get(name);
                let in_force = document
                    .and_then(|document| document.version_in_force(now_ms))
                    .filter(|version| version.content.is_some());
                if in_force.map(|version| version.number) != known_version {
                    return;
                }

                let recheck_in_ms = document
                    .and_then(|document| document.next_in_force(now_ms))
                    .map(|next| (next.from_ms - now_ms).min(CLOCK_POLL_MS));
                let _changed_or_timed_out = timeout(
                    recheck_in_ms.map_or(wait_max, Duration::from_millis),
                    control_changes.changed(),
                )
                .await;
            }
        };

        tokio::select! {
            _ = timeout(wait_max, change) => {}
            () = self.stopping.wait_until_begun() => {}
        }
    }

    pub async fn version(
        &self,
        caller: &Caller,
        name: &str,
        number: u64,
    ) -> Result<Version, NodeError> {
        check_read_access(caller, name)?;
        Ok(self
            .documents_refreshed_for(name)
            .await
            .by_name(name)?
            .version(number)
            .ok_or_else(|| missing_version(name, number))?
            .clone())
    }

    /// Returns the body of a version. For an old version this needs a read quorum.
    pub async fn body(&self, content: &Content) -> Result<Blob, NodeError> {
        let body = self.find_body(content).await?;
        body.ok_or_else(|| corrupt("the body of this old version is missing"))
    }

    /// Like [`Self::body`], but returns `None` if the body was lost through data damage.
    async fn find_body(&self, content: &Content) -> Result<Option<Blob>, NodeError> {
        if let Some(body) = &content.body {
            return Ok(Some(body.clone()));
        }
        Box::pin(
            self.kv
                .get_internal(BUCKET, &Key::new(content.archive_key().into_bytes())?),
        )
        .await
    }

    /// Adds a version. A version without content removes the document. Returns the version's
    /// number, and whether the version is new.
    pub async fn put(
        &self,
        caller: &Caller,
        name: &str,
        content: Option<Content>,
        options: VersionOptions,
    ) -> Result<(u64, bool), NodeError> {
        caller.check(permission_to_change(name))?;

        let VersionOptions {
            from_ms,
            base_version,
        } = options;
        let draft = Draft {
            content,
            from_ms,
            base_version,
            author: caller.name.to_string(),
            submitted_ms: self.command_time_ms().await,
        };
        let command = DocumentCommand::Put {
            name: name.to_owned(),
            draft: Box::new(draft.clone()),
        };

        if let Applied::VersionAdded(number) = self
            .control
            .submit(caller, Command::Document(command))
            .await?
        {
            return Ok((number, true));
        }

        // No version was added, because the document already has an identical version.
        let documents = self.documents();
        let same_version = documents
            .by_name(name)?
            .duplicate_of(&draft, draft.submitted_ms.max(documents.sealed_until_ms));
        Ok((same_version.ok_or(NodeError::Busy)?.number, false))
    }

    /// Cancels a staged version. Fails if it has already taken effect.
    pub async fn cancel(&self, caller: &Caller, name: &str, number: u64) -> Result<(), NodeError> {
        caller.check(permission_to_change(name))?;
        let command = DocumentCommand::Cancel {
            name: name.to_owned(),
            number,
            at_ms: self.command_time_ms().await,
        };
        self.control
            .submit(caller, Command::Document(command))
            .await
            .map(drop)
    }

    /// Moves the end of the sealed history back to the present, after wrong clocks have put it in
    /// the future.
    pub async fn reset_seal(&self, caller: &Caller) -> Result<(), NodeError> {
        let command = DocumentCommand::ResetSeal {
            at_ms: self.command_time_ms().await,
        };
        self.control
            .submit(caller, Command::Document(command))
            .await
            .map(drop)
    }

    /// Waits until the cluster's time is known, and returns it for use in a command. A command
    /// seals the history up to its time, so that time must not come from a single wrong clock.
    async fn command_time_ms(&self) -> u64 {
        while !self.cluster.has_waited_for_clocks() {
            sleep(Duration::from_millis(20)).await;
        }
        self.cluster.earliest_time_ms()
    }
}
