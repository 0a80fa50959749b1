//! What a node knows of the programs that hold ids. Only the control leader receives their
//! heartbeats, so the node caches its list. Lookups and refused takes then cost the leader nothing.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ProgramRef;
use crate::tasks::TaskService;
use ringfort_base::id::BucketId;
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::tasks::TaskError;
use ringfort_proto::tasks::lives::Lives;
use ringfort_proto::tasks::program::{Life, Program};
use ringfort_proto::tasks::scheduler::{TaskRequest, TaskResponse};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;

/// How long a copy of the list is used.
const FRESH_FOR: Duration = Duration::from_millis(250);
/// Lookups wait this long for a leader, and then use the old copy for [`AFTER_FAILURE`].
const ASK_WITHIN: Duration = Duration::from_millis(300);
const AFTER_FAILURE: Duration = Duration::from_secs(3);

pub(super) struct Programs {
    control: Arc<Control>,
    tasks: Arc<TaskService>,
    node: String,
    /// The copy, and when to ask for the next.
    heard: Mutex<(Arc<Heard>, SteadyTime)>,
}

#[derive(Default)]
pub(super) struct Heard {
    at: SteadyTime,
    /// Each program with its `Life` as text, and how long it had been silent at `at`.
    all: Vec<(String, Program, u64)>,
}

impl Heard {
    fn find(&self, life: &str) -> Option<(&Program, u64)> {
        let (_, program, silent_ms) = self.all.iter().find(|(text, ..)| text == life)?;
        Some((program, silent_ms + time::millis(self.at.elapsed())))
    }

    /// None if that life is over.
    pub(super) fn holder(&self, lives: &Lives, life: &str) -> Option<ProgramRef> {
        let enrolment = lives.get(life)?;
        let heard = self.find(life);
        let url = heard
            .and_then(|(program, _)| program.url.clone())
            .or_else(|| enrolment.url.clone());
        let silent_ms = heard.map(|(_, silent_ms)| silent_ms);
        Some(ProgramRef {
            name: enrolment.life.name.clone(),
            life: Some(life.to_owned()),
            url,
            silent_ms,
        })
    }

    /// The first program in the id's rendezvous order other than its holder. The order uses names,
    /// so a restart keeps it.
    pub(super) fn next(
        &self,
        lives: &Lives,
        key: &IndexKey,
        holder: Option<&str>,
    ) -> Option<ProgramRef> {
        let age_ms = time::millis(self.at.elapsed());
        let seed = xxh3_64_with_seed(key.user_key(), 0);
        let up = self.all.iter().filter(|(life, program, silent_ms)| {
            Some(life.as_str()) != holder && silent_ms + age_ms < program.life.patience_ms
        });
        let (_, program, silent_ms) = up.max_by_key(|(life, program, _)| {
            (
                lives.is_enrolled(life, key.bucket()),
                program.url.is_some(),
                xxh3_64_with_seed(program.life.name.as_bytes(), seed),
            )
        })?;
        let name = program.life.name.clone();
        let url = program.url.clone();
        Some(ProgramRef {
            name,
            life: None,
            url,
            silent_ms: Some(silent_ms + age_ms),
        })
    }
}

/// Whether this copy of the control state can tell if a row's holder is still running. It may lack
/// the enrolment.
pub(super) fn is_known(lives: &Lives, life: &str) -> bool {
    lives.get(life).is_some()
        || Life::parse("holder", life).is_ok_and(|life| lives.is_retired(&life))
}

impl Programs {
    pub(super) fn new(control: Arc<Control>, tasks: Arc<TaskService>, node: String) -> Self {
        Self {
            control,
            tasks,
            node,
            heard: Mutex::default(),
        }
    }

    pub(super) async fn heard(&self) -> Arc<Heard> {
        let mut heard = self.heard.lock().await;
        let at = SteadyTime::now();
        if at >= heard.1 && self.control.state().tasks.is_used() {
            let asked = timeout(
                ASK_WITHIN,
                Box::pin(self.tasks.ask_about_lives(TaskRequest::Programs)),
            )
            .await;
            if let Ok(Ok(TaskResponse::Programs(programs))) = asked {
                let all = programs
                    .into_iter()
                    .map(|(it, silent_ms)| (it.life.to_string(), it, silent_ms))
                    .collect();
                *heard = (Arc::new(Heard { at, all }), at + FRESH_FOR);
            } else {
                heard.1 = SteadyTime::now() + AFTER_FAILURE;
            }
        }
        Arc::clone(&heard.0)
    }

    /// Refuses a `Life` that no heartbeat has issued. An enrolment counts as a heartbeat, so a
    /// caller that may send none could otherwise fill the list of programs.
    pub(super) async fn check_is_known(&self, life: &Life, text: &str) -> Result<(), NodeError> {
        if is_known(&self.control.state().tasks.lives, text) {
            return Ok(());
        }
        if let TaskResponse::Programs(all) =
            self.tasks.ask_about_lives(TaskRequest::Programs).await?
            && all.iter().any(|(program, _)| program.life == *life)
        {
            return Ok(());
        }
        let why = "no heartbeat has given this life, and a heartbeat needs the scope data; nothing was changed";
        Err(NodeError::Forbidden(why.to_owned()))
    }

    /// Waits until the control state has this `Life`, which must happen before any row names it.
    pub(super) async fn enrol(
        &self,
        life: &Life,
        text: &str,
        register: BucketId,
    ) -> Result<(), NodeError> {
        let lives = self.control.state().tasks.lives.clone();
        if lives.is_enrolled(text, register) {
            return Ok(());
        }
        if lives.is_retired(life) {
            return Err(TaskError::LifeOver(life.name.clone()).into());
        }
        let program = Program {
            life: life.clone(),
            node: self.node.clone(),
            url: None,
        };
        Box::pin(
            self.tasks
                .ask_about_lives(TaskRequest::Enrol { program, register }),
        )
        .await?;
        self.control.catch_up_if_possible().await;
        self.heard.lock().await.1 = SteadyTime::ZERO;
        Ok(())
    }

    /// How long the holder of a row has been silent. `None` if its `Life` is over, or this
    /// challenge ends it.
    pub(super) async fn challenge(&self, holder: &str) -> Result<Option<u64>, NodeError> {
        if !is_known(&self.control.state().tasks.lives, holder) {
            self.control.group.catch_up().await?;
        }
        let Some(life) = self
            .control
            .state()
            .tasks
            .lives
            .get(holder)
            .map(|it| it.life.clone())
        else {
            return Ok(None);
        };
        let silent_ms = self
            .heard()
            .await
            .find(holder)
            .map(|(_, silent_ms)| silent_ms);
        if silent_ms.is_some_and(|silent_ms| silent_ms < life.patience_ms) {
            return Ok(silent_ms);
        }
        let patience_ms = life.patience_ms;
        if let TaskResponse::Heard { silent_ms } = self
            .tasks
            .ask_about_lives(TaskRequest::Challenge(life))
            .await?
        {
            return Ok(Some(silent_ms));
        }
        // The answer may come from a leader that is deposed and behind. Only the state counts.
        self.control.group.catch_up().await?;
        Ok(self
            .control
            .state()
            .tasks
            .lives
            .get(holder)
            .map(|_| patience_ms))
    }
}
