//! Forwards a write to an owner when this node may not create the version itself.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringfort_proto::kv::bucket::Kind;

use crate::Keys;
use crate::coordinator::{Done, WriteRequest};
use ringfort_base::id::NodeId;
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::kv::forward;
use ringfort_proto::kv::forward::Forward;
use ringfort_proto::message::{
    Ended, Failure, Forwarded, Request, Response, ResponseFrame, Why, WireKey,
};
use ringfort_runtime::cluster::Forwarding;
use ringfort_runtime::cluster::view::{Lane, NotAnswered, View, Waiting};
use ringfort_runtime::error::NodeError;

/// The result of trying the owners in turn.
enum Round {
    Over(Result<Done, NodeError>),
    /// The owners refused because their views are newer. Holds the highest view index.
    Behind(u64),
}

impl Keys {
    /// Has an owner coordinate the write, and returns that owner's result.
    pub(crate) async fn forward(&self, wanted: &WriteRequest) -> Result<Done, NodeError> {
        loop {
            let view = self.view();
            match self.forward_by(&view, wanted).await? {
                Round::Over(result) => return result,
                Round::Behind(index)
                    if self.0.control.wait_for_index(index, wanted.deadline).await => {}
                Round::Behind(_) => {
                    return Err(NodeError::TooFewOwners {
                        answered: 0,
                        need: 1,
                    });
                }
            }
        }
    }

    async fn forward_by(&self, view: &View, wanted: &WriteRequest) -> Result<Round, NodeError> {
        let key = &wanted.key;
        let known = view.bucket(key.bucket()).ok_or(NodeError::BucketGone)?;
        let owners = self.0.cluster.nearest(
            view.assignment(key.partition())
                .write_owners(known.numbers)
                .collect(),
        );
        let forwarding = self.0.cluster.begin_forward();
        let core = Forward::new(
            owners,
            SteadyTime::now().as_millis(),
            wanted.deadline.as_millis(),
        );
        let core = if known.kind == Kind::Map {
            core.once()
        } else {
            core
        };
        Run {
            kv: self,
            view,
            wanted,
            forwarding,
            core,
            waits: FuturesUnordered::new(),
            ahead: 0,
            failure: None,
        }
        .run()
        .await
    }
}

struct Run<'r> {
    kv: &'r Keys,
    view: &'r View,
    wanted: &'r WriteRequest,
    forwarding: Forwarding,
    core: Forward,
    waits: FuturesUnordered<Waiting<(NodeId, OwnerAnswer)>>,
    ahead: u64,
    failure: Option<Failure>,
}

/// A failure that every owner would report ends the write. After a failure local to one owner, the
/// next one is tried.
fn input_of(failure: &Failure) -> forward::Input {
    match failure {
        Failure::Refused(_) | Failure::TooLarge { .. } => forward::Input::Failed,
        Failure::Busy
        | Failure::LogFull
        | Failure::DiskFull { .. }
        | Failure::Corrupt(_)
        | Failure::NoQuorum { .. } => forward::Input::Undone,
    }
}

enum OwnerAnswer {
    Input(forward::Input),
    Stale(u64),
}

impl Run<'_> {
    async fn run(mut self) -> Result<Round, NodeError> {
        loop {
            while let Some(effect) = self.core.poll_effect() {
                match effect {
                    forward::Effect::Ask(to) => self.ask(to),
                    forward::Effect::GiveUp { perhaps_done: true } => {
                        return Ok(Round::Over(Err(NodeError::OutcomeUnknown {
                            acked_by: Vec::new(),
                        })));
                    }
                    forward::Effect::GiveUp {
                        perhaps_done: false,
                    } => {
                        return Ok(match self.failure.take() {
                            Some(failure) => Round::Over(Err(failure.into())),
                            None if self.ahead > self.view.index => Round::Behind(self.ahead),
                            None => Round::Over(Err(NodeError::TooFewOwners {
                                answered: 0,
                                need: 1,
                            })),
                        });
                    }
                }
            }
            let until = self
                .core
                .poll_timeout()
                .map_or_else(SteadyTime::now, SteadyTime::from_millis);
            let rest = until.remaining();
            tokio::select! {
                Some((from, ended)) = self.forwarding.ended.recv() => match ended {
                    Ended::Ok { context, stamp, acked_by } => {
                        return Ok(Round::Over(Ok(Done { context, stamp, acked_by })));
                    }
                    Ended::Unknown { acked_by } => {
                        return Ok(Round::Over(Err(NodeError::OutcomeUnknown { acked_by })));
                    }
                    Ended::Failed(failure) => {
                        self.core.handle(from, input_of(&failure), SteadyTime::now().as_millis());
                        self.failure = Some(failure);
                    }
                },
                Some((from, heard)) = self.waits.next(), if !self.waits.is_empty() => {
                    let input = match heard {
                        OwnerAnswer::Input(input) => input,
                        OwnerAnswer::Stale(view) => {
                            self.ahead = self.ahead.max(view);
                            forward::Input::NotDone
                        }
                    };
                    self.core.handle(from, input, SteadyTime::now().as_millis());
                }
                () = tokio::time::sleep(rest) => self.core.handle_timeout(SteadyTime::now().as_millis()),
            }
        }
    }

    fn ask(&self, to: NodeId) {
        let WriteRequest {
            key,
            update,
            w,
            deadline,
            ..
        } = self.wanted;
        let forwarded = Forwarded {
            job: self.forwarding.job,
            key: WireKey::from(key),
            action: update.action.clone(),
            basis: update.basis.clone(),
            condition: update.condition.clone(),
            op: update.op,
            keyed: update.keyed,
            w: *w,
        };
        let left_ms = time::millis(deadline.remaining());
        let body = self.kv.question(
            self.view,
            key.partition(),
            left_ms,
            Request::Forward(Box::new(forwarded)),
        );
        let answer = self
            .kv
            .0
            .cluster
            .ask(to, Lane::Requests, body, ANSWER_BUDGET);
        self.waits.push(Box::pin(async move {
            let heard = match answer.await {
                Ok(ResponseFrame {
                    response: Response::Received,
                    ..
                }) => OwnerAnswer::Input(forward::Input::Received),
                Ok(ResponseFrame {
                    response: Response::Refused(Why::Stale),
                    view,
                    ..
                }) => OwnerAnswer::Stale(view),
                Ok(_) => OwnerAnswer::Input(forward::Input::NotDone),
                Err(NotAnswered::NotSent) => OwnerAnswer::Input(forward::Input::NotDone),
                Err(NotAnswered::Silent) => OwnerAnswer::Input(forward::Input::Silent),
            };
            (to, heard)
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::input_of;
    use ringfort_proto::kv::forward::Input;
    use ringfort_proto::kv::object::apply::Refusal;
    use ringfort_proto::message::Failure;

    #[test]
    fn an_owner_with_trouble_of_its_own_is_not_the_last_that_is_asked() {
        let own = [
            Failure::Busy,
            Failure::DiskFull { reserve_mib: 1 },
            Failure::Corrupt(String::new()),
            Failure::NoQuorum {
                answered: 0,
                need: 2,
            },
        ];
        assert!(own.iter().all(|failure| input_of(failure) == Input::Undone));
        assert_eq!(
            input_of(&Failure::Refused(Refusal::ConditionFailed)),
            Input::Failed
        );
        assert_eq!(input_of(&Failure::TooLarge { len: 9 }), Input::Failed);
    }
}
