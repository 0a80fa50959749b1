//! The rescue process replaces a worker that fails at every start ([`crate::supervisor`]). It tells
//! operators what happened and what to do. It opens no store, peer connection or control group. It
//! reads the data directory and writes only its own log lines there.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use ringfort_config::age_key::AgeKey;
use tokio::sync::{Notify, Semaphore};

use crate::bundle::Bundle;
use crate::crashes::view::{CrashQuery, CrashesView};
use crate::logs::Logs;
use crate::logs::merged::{LogPage, LogQuery};
use ringfort_base::exit::Exit;
use ringfort_base::id::{ClusterId, NodeId};
use ringfort_observe::crash::{CrashId, Report};
use ringfort_observe::rescue::RescueHandover;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_store::crashes::Crashes;
use ringfort_store::data_dir::DataDirError;
use ringfort_store::{data_dir, identity};

mod bundle;
pub mod examine;
pub mod look;
pub mod people;

use examine::{Examining, ExaminingView};
use look::{DataLocation, LOCK, Overview};
use people::People;

/// How long a disk operation may take before the disk is reported as not answering.
const RESCUE_DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// Concurrent disk operations. On a hung disk, each holds a thread.
const RESCUE_LOOKS_MAX: usize = 8;
/// How often the console checks a full disk for free space.
const RESCUE_ROOM_EVERY: Duration = Duration::from_secs(1);

/// The environment variable that makes a process the rescue console. It holds the
/// [`RescueHandover`].
pub const RESCUE: &str = "RINGFORT_RESCUE";

/// The exit status with which the console asks for a worker to be tried.
pub const AGAIN: Exit = Exit::TryAgain;

#[derive(Debug, Clone)]
pub struct RescueOptions {
    pub data: PathBuf,
    /// Additional names of the node.
    pub names: Vec<String>,
    /// The name to use if the directory has none.
    pub name: String,
    /// Bytes of the disk that are kept free.
    pub reserve: u64,
    pub handover: RescueHandover,
    /// Bundles are encrypted to this key.
    pub age_key: Option<AgeKey>,
}

/// The state of a rescue console. Cheap to clone.
#[derive(Clone)]
pub struct Rescue(Arc<Inner>);

struct Inner {
    place: DataLocation,
    handover: RescueHandover,
    names: Vec<String>,
    name: String,
    node: Option<NodeId>,
    cluster: ClusterId,
    people: People,
    examining: Mutex<Examining>,
    looks: Arc<Semaphore>,
    again: Notify,
    age_key: Option<AgeKey>,
    /// The last bundle that was made.
    bundle: Mutex<Option<Arc<Bundle>>>,
}

impl Rescue {
    /// Reads the node's identity, and opens without it if it is unreadable. Fails only if the
    /// kernel has no entropy yet.
    pub fn open(options: RescueOptions) -> Result<Self, NodeError> {
        let RescueOptions {
            data,
            names,
            name,
            reserve,
            handover,
            age_key,
        } = options;
        let who = identity::read(&data.join("identity"))
            .inspect_err(|error| tracing::error!(%error, "who is this?"));
        let who = who.ok().flatten();
        Ok(Self(Arc::new(Inner {
            handover,
            names,
            name: who.as_ref().map_or(name, |who| who.name.clone()),
            node: who.as_ref().map(|who| who.node),
            cluster: who.as_ref().map_or(ClusterId(0), |who| who.cluster),
            people: People::new(data.join("identity"))?,
            place: DataLocation { data, reserve },
            examining: Mutex::default(),
            looks: Arc::new(Semaphore::new(RESCUE_LOOKS_MAX)),
            again: Notify::new(),
            age_key,
            bundle: Mutex::default(),
        })))
    }

    /// Writes the log into the node's log directory. If that fails, lines go to standard error
    /// only.
    pub fn keep_log(&self, logs: &Logs) {
        let dir = self.0.place.log_dir();
        let node = self.0.node.unwrap_or(NodeId(0));
        // Do not create a missing directory.
        if dir.is_dir()
            && let Err(error) = logs.keep(&dir, node)
        {
            tracing::error!(%error, "the log cannot be kept on disk; it goes to standard error only");
        }
    }

    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn node(&self) -> Option<NodeId> {
        self.0.node
    }

    /// 0 if it is unknown.
    pub fn cluster(&self) -> ClusterId {
        self.0.cluster
    }

    /// Whether this is the node's own name or one of the configured ones.
    pub fn is_called(&self, name: &str) -> bool {
        self.0
            .names
            .iter()
            .chain([&self.0.name])
            .any(|known| known.eq_ignore_ascii_case(name))
    }

    pub fn handover(&self) -> &RescueHandover {
        &self.0.handover
    }

    /// Fails if the disk does not answer.
    pub async fn overview(&self) -> Result<Overview, NodeError> {
        let handover = self.0.handover.clone();
        let own = self.examined().is_some_and(|view| view.running);
        let mut seen = self
            .look("looking at the node", move |place| {
                Ok(place.overview(Some(&handover)))
            })
            .await?;
        // This console's own examination holds the lock while it runs.
        seen.checks.retain(|check| !own || check.name != LOCK);
        Ok(seen)
    }

    /// The matching crash reports on this machine, newest first.
    pub async fn crashes(&self, query: CrashQuery) -> Result<CrashesView, NodeError> {
        self.look("listing crash reports", move |place| place.crashes(&query))
            .await
    }

    pub async fn crash(&self, id: &str) -> Result<Report, NodeError> {
        let missing = || NodeError::NotFound {
            what: "crash report",
            name: id.to_owned(),
        };
        let id = CrashId::parse(id).ok_or_else(missing)?;
        let read = self.look("reading a crash report", move |place| {
            let read = Crashes::of(&place.data).read(&id);
            read.map_err(|source| NodeError::Io {
                doing: "reading a crash report",
                source,
            })
        });
        read.await?.ok_or_else(missing)
    }

    /// Lines of this node's log. Fails if the log is unreadable or the search is invalid.
    pub async fn log_page(&self, query: LogQuery) -> Result<LogPage, NodeError> {
        let name = self.0.name.clone();
        self.look("looking through the log", move |place| {
            place.log(&query, &name)
        })
        .await
    }

    /// Starts checking everything stored, unless a check is running.
    pub fn begin_examining(&self) {
        self.examining().begin(&self.0.place.data);
    }

    /// The progress of that check.
    pub fn examined(&self) -> Option<ExaminingView> {
        self.examining().view()
    }

    /// Ends this process, so that the supervisor tries a worker. Fails with
    /// [`NodeError::Unsuitable`] if another process holds the directory, because no worker could
    /// take it.
    pub async fn start_again(&self) -> Result<(), NodeError> {
        let own = self.examining().stop();
        let busy = self.look("looking who has the directory", move |place| {
            Ok(!own && matches!(data_dir::lock(&place.data), Err(DataDirError::InUse { .. })))
        });
        // A failed check does not prevent the attempt.
        if busy.await.unwrap_or(false) {
            let reason = "another process has the data directory, such as `ringfort doctor`; nothing was changed; try again \
                          when it is done";
            return Err(NodeError::Unsuitable(reason.to_owned()));
        }
        tracing::warn!("a worker is tried again because an operator asks for it");
        self.0.again.notify_one();
        Ok(())
    }

    /// Ends this process, so that the previous release starts. Fails with [`NodeError::Unsuitable`]
    /// if the way back is closed.
    pub async fn go_back(&self) -> Result<(), NodeError> {
        let previous = self
            .look("choosing the previous release", |place| place.go_back())
            .await?;
        tracing::warn!(
            previous,
            "the previous release starts because an operator asks for it"
        );
        self.examining().stop();
        self.0.again.notify_one();
        Ok(())
    }

    /// Returns when a worker is to be tried: an operator asks for it, or a full disk has room
    /// again.
    pub async fn asked_again(&self) {
        tokio::select! {
            () = self.0.again.notified() => {}
            () = self.room_came() => tracing::warn!("there is room on the disk again: a worker is tried"),
        }
    }

    async fn room_came(&self) {
        let waited_for = self
            .look("looking for room", |place| Ok(place.room_waited_for()))
            .await;
        let Ok(Some(bytes)) = waited_for else {
            return std::future::pending().await;
        };
        let mut every = tokio::time::interval(RESCUE_ROOM_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            every.tick().await;
            if self
                .look("looking for room", move |place| Ok(place.has_room(bytes)))
                .await
                .unwrap_or(false)
            {
                return;
            }
        }
    }

    /// Stops a running examination.
    pub fn close(&self) {
        self.examining().stop();
    }

    fn examining(&self) -> MutexGuard<'_, Examining> {
        self.0.examining.lock()
    }

    /// Runs a disk operation on a blocking thread with a timeout, because the disk may be what
    /// hangs.
    async fn look<T: Send + 'static>(
        &self,
        doing: &'static str,
        work: impl FnOnce(&DataLocation) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let turn = Arc::clone(&self.0.looks)
            .try_acquire_owned()
            .map_err(|_full| NodeError::Busy)?;
        let place = self.0.place.clone();
        let work = worker::block(doing, move || {
            let _turn = turn;
            work(&place)
        });
        let late = |_late| {
            let text = format!(
                "the disk did not answer within {} s",
                RESCUE_DISK_TIMEOUT.as_secs()
            );
            Err(NodeError::Io {
                doing,
                source: std::io::Error::new(std::io::ErrorKind::TimedOut, text),
            })
        };
        tokio::time::timeout(RESCUE_DISK_TIMEOUT, work)
            .await
            .unwrap_or_else(late)
    }
}
