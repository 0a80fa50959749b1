//! Serves configuration documents. Each version of a document takes effect at a given time. A
//! version that takes effect in the future is *staged*. Each node switches to a staged version by
//! itself, using the cluster's time and its own copy of the control state (the Raft-replicated
//! metadata).
//!
//! A *seal* is a Raft command that makes the history of all documents final up to a given time.
//! [`ringfort_proto::documents`] has the rules.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::errors::corrupt_error;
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
    BUCKET, Content, DocumentCommand, Documents, Draft, Version, missing_version_error, routes,
};
use ringfort_proto::kv::key::Key;
use ringfort_runtime::Runtime;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::stopping::ShutdownSignal;
use ringfort_store::documents::ServedWatermark;

pub mod backup;
mod changeover;
pub mod content;
pub mod routing;
pub mod view;

/// The minimum interval between two seal requests of one node. Any reader can trigger a seal, and
/// each seal costs a Raft command.
const SEAL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node checks the clock while a version is staged. A single timer is not enough,
/// because the clock may jump.
const CLOCK_POLL_INTERVAL_MS: u64 = 250;

pub struct DocumentService {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    /// Stores the bodies of old versions, which are moved out of the control state.
    kv: Keys,
    stopping: ShutdownSignal,
    data_dir: PathBuf,
    /// The start time of the newest version that this node has served. It is saved to disk, so that
    /// a restart with a wrong clock cannot bring an older version back.
    served_watermark: Mutex<ServedWatermark>,
    /// When this node last requested a seal, and whether that request succeeded. The lock is held
    /// for the duration of a request.
    last_seal_request: tokio::sync::Mutex<Option<(std::time::Instant, bool)>>,
    /// The most recently parsed routing table, with the SHA-256 of its text. The routing table is
    /// the document that maps request paths to targets.
    cached_routing_table: Mutex<Option<([u8; 32], Arc<Table>)>>,
}

/// The version of a document that is in force at a requested time.
#[derive(Debug, Clone)]
pub struct EffectiveVersion {
    /// `None` if no version has taken effect yet, or if the document has been removed.
    pub version: Option<Version>,
    /// The number and the start time of the next version.
    pub next_version: Option<(u64, u64)>,
    /// Whether the history is sealed up to the requested time. If so, `version` can never change
    /// for that time.
    pub is_final: bool,
}

/// The options for adding a version.
#[derive(Debug, Clone, Copy, Default)]
pub struct VersionOptions {
    /// When the version takes effect.
    pub from_ms: Option<u64>,
    /// The version that the new version is based on. It comes from the `If-Match` header, and is 0
    /// for `If-None-Match: *`.
    pub base_version: Option<u64>,
}

/// Checks that the caller may read a document. The routing table has its own permission, which also
/// applies when the table is requested as an ordinary document.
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
        let served_watermark = Mutex::new(ringfort_store::documents::read(runtime.disk.dir()));

        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            kv,
            stopping: runtime.stopping.clone(),
            data_dir: runtime.disk.dir().to_owned(),
            served_watermark,
            last_seal_request: Default::default(),
            cached_routing_table: Mutex::default(),
        }
    }

    fn documents(&self) -> Shared<Documents> {
        self.control.state().sections.documents.clone()
    }

    /// Returns all documents. If the document `name` is missing, first catches up with the Raft
    /// leader, because another node may have just created that document.
    async fn documents_refreshed_for(&self, name: &str) -> Shared<Documents> {
        if !self.documents().all.contains_key(name) {
            self.control.catch_up_if_possible().await;
        }
        self.documents()
    }

    /// Returns the current time for selecting the version in force, and advances
    /// `served_watermark`. The result is never earlier than the start of a version that this node
    /// has already served.
    fn now_ms(&self, documents: &Documents) -> u64 {
        let now_ms = self.cluster.earliest_time_ms();
        let latest_start_ms = documents
            .unsealed_start_times()
            .filter(|from_ms| *from_ms <= now_ms)
            .max();

        let mut served_watermark = self.served_watermark.lock();
        *served_watermark = (*served_watermark).max(ServedWatermark {
            seal_reset_count: documents.seal_reset_count,
            effective_from_ms: latest_start_ms.unwrap_or(0),
        });
        now_ms
            .max(documents.sealed_until_ms)
            .max(served_watermark.effective_from_ms)
    }

    /// Like `now_ms`, but first waits until a newly started node has compared its clock with those
    /// of its peers. There is no wait if every version starts within the sealed history, because
    /// the clock then cannot affect which version is in force.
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
        // If `at_ms` is in the past, first seal the history up to it, so that the response is
        // final.
        if let Some(at_ms) = at_ms
            && documents.has_documents()
            && at_ms > documents.sealed_until_ms
            && at_ms <= self.cluster.earliest_time_ms()
        {
            Box::pin(self.seal(at_ms)).await;
            documents = self.documents();
        }

        let query_ms = match at_ms {
            Some(at_ms) => at_ms,
            None => self.synchronized_now_ms(&documents).await,
        };
        let document = documents.all.get(name);
        let version = document.and_then(|document| document.version_in_force(query_ms));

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
                .and_then(|document| document.next_in_force(query_ms))
                .map(|next| (next.number, next.from_ms)),
            is_final: query_ms <= documents.sealed_until_ms,
        })
    }

    /// Tries to seal the history up to the current time, unless it is already sealed up to `at_ms`.
    /// Has no effect without a Raft majority, or before this node has compared clocks with its
    /// peers.
    async fn seal(&self, at_ms: u64) {
        let mut last_seal_request = self.last_seal_request.lock().await;
        if self.documents().sealed_until_ms >= at_ms || !self.cluster.has_waited_for_clocks() {
            return;
        }

        if let Some((requested_at, has_succeeded)) = *last_seal_request {
            let delay = SEAL_INTERVAL.saturating_sub(requested_at.elapsed());
            // After a recent failure, return at once, so that the queued callers do not each retry.
            if !has_succeeded && !delay.is_zero() {
                return;
            }
            sleep(delay).await;
        }

        let command = Command::Document(DocumentCommand::Seal {
            at_ms: self.cluster.earliest_time_ms(),
        });
        let has_succeeded = self.control.raft.propose(command).await.is_ok();
        *last_seal_request = Some((time::mono(), has_succeeded));
    }

    /// Waits until the version in force differs from `known_version`, where `None` means no
    /// version. Returns early after `wait_max`, when the caller loses access, or when this node is
    /// draining or stopping.
    pub async fn wait_for_change(
        &self,
        caller: &Caller,
        name: &str,
        known_version: Option<u64>,
        wait_max: Duration,
    ) {
        let mut control_changes = self.control.watch_index();
        let wait_for_new_version = async {
            while self.control.recheck_access(caller).is_ok()
                && !self.cluster.is_draining_or_stopping()
            {
                let documents = self.documents();
                let now_ms = self.synchronized_now_ms(&documents).await;
                let document = documents.all.get(name);
                let version_in_force = document
                    .and_then(|document| document.version_in_force(now_ms))
                    .filter(|version| version.content.is_some());
                if version_in_force.map(|version| version.number) != known_version {
                    return;
                }

                let recheck_in_ms = document
                    .and_then(|document| document.next_in_force(now_ms))
                    .map(|next| (next.from_ms - now_ms).min(CLOCK_POLL_INTERVAL_MS));
                let _changed_or_timed_out = timeout(
                    recheck_in_ms.map_or(wait_max, Duration::from_millis),
                    control_changes.changed(),
                )
                .await;
            }
        };

        tokio::select! {
            _ = timeout(wait_max, wait_for_new_version) => {}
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
            .ok_or_else(|| missing_version_error(name, number))?
            .clone())
    }

    /// Returns the body of a version. The body of an old version is stored in a bucket, so reading
    /// it needs a read quorum.
    pub async fn body(&self, content: &Content) -> Result<Blob, NodeError> {
        let body = self.find_body(content).await?;
        body.ok_or_else(|| corrupt_error("the body of this old version is missing"))
    }

    /// Like [`Self::body`], but returns `None` if the body has been lost.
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
        let identical_version = documents
            .by_name(name)?
            .find_duplicate(&draft, draft.submitted_ms.max(documents.sealed_until_ms));
        Ok((identical_version.ok_or(NodeError::Busy)?.number, false))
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

    /// Moves the end of the sealed history back to the present. This is needed if wrong clocks have
    /// sealed a time in the future.
    pub async fn reset_seal(&self, caller: &Caller) -> Result<(), NodeError> {
        let command = DocumentCommand::ResetSeal {
            at_ms: self.command_time_ms().await,
        };
        self.control
            .submit(caller, Command::Document(command))
            .await
            .map(drop)
    }

    /// Returns the cluster's time for a command, once this node has compared clocks with its peers.
    /// A wrong time would do lasting harm, because every command seals the history up to its own
    /// time.
    async fn command_time_ms(&self) -> u64 {
        while !self.cluster.has_waited_for_clocks() {
            sleep(Duration::from_millis(20)).await;
        }
        self.cluster.earliest_time_ms()
    }
}
