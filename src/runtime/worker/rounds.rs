//! The trait for the background work of subsystems. `node::background` runs each [`Worker`], and
//! records its state for the console and the support bundle.

use std::sync::Arc;
use std::time::Duration;

/// Background work that runs in rounds for as long as the node does.
///
/// `Progress` is the state that carries over from one round to the next. It is reset after a panic.
/// A subsystem can have several workers, by implementing this trait once for each `Progress` type.
pub trait Worker<Progress: Default + Send = ()>: Send + Sync + 'static {
    /// The worker's name in the console, the support bundle and the log.
    const NAME: &'static str;
    /// How the worker ends when the node stops.
    const STOP: Stop = Stop::AfterRound;
    /// When the first round begins.
    const START: Wake = Wake::Now;

    /// Runs one round. The return value schedules the next round. On an error, a worker calls
    /// [`record_error`](super::record_error) and retries in a later round.
    fn work(self: &Arc<Self>, progress: &mut Progress) -> impl Future<Output = Wake> + Send;

    /// Waits for an event that should start the next round early. The future may be cancelled.
    fn signal(&self, _: &mut Progress) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Runs once after the last round.
    fn finish(self: &Arc<Self>, _: &mut Progress) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// When a worker's next round begins. If a variant's event has already occurred during the current
/// round, the next round begins at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wake {
    Now,
    /// At the next [tick](ringfort_base::tick) of a periodic timer with this period.
    Tick(Duration),
    After(Duration),
    /// When the control state (the cluster's Raft-replicated metadata) changes.
    ControlChange,
    ControlChangeOrTick(Duration),
    SettingsChange,
    SettingsChangeOrTick(Duration),
    /// Only when [`Worker::signal`] completes.
    Signal,
    /// There is no further round, even if [`Worker::signal`] completes.
    Never,
}

/// How a worker ends when the node stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The current round runs to its end.
    AfterRound,
    /// The current round is cancelled.
    Cancel,
    /// The current round is cancelled, but only after the node has answered its last request.
    CancelAfterLastRequest,
    /// The worker runs until the process ends.
    Never,
}
