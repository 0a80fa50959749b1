//! Forwards a write to an owner when this node may not create the version itself.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringfort_proto::kv::bucket::Kind;

use crate::Keys;
use crate::coordinator::{CompletedWrite, WriteRequest};
use ringfort_base::id::NodeId;
use ringfort_base::limits::ANSWER_BUDGET;
use ringfort_base::time::{self, SteadyTime};
use ringfort_proto::kv::forward;
use ringfort_proto::kv::forward::Forward;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{
    Ended, ForwardFailure, Forwarded, Request, Response, ResponseFrame, Why,
};
use ringfort_runtime::cluster::Forwarding;
use ringfort_runtime::cluster::transport::{Lane, NotAnswered, Waiting};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;

/// The result of trying the owners one after the other, under one view.
enum AttemptResult {
    Finished(Result<CompletedWrite, NodeError>),
    /// The owners refused because their views are newer. The value is the highest of their view
    /// indexes.
    StaleView(u64),
}

impl Keys {
    /// Sends the write to an owner, which coordinates it, and returns that owner's result.
    pub(crate) async fn forward(
        &self,
        request: &WriteRequest,
    ) -> Result<CompletedWrite, NodeError> {
        loop {
            let view = self.view();
            match self.try_forward(&view, request).await? {
                AttemptResult::Finished(result) => return result,
                AttemptResult::StaleView(index)
                    if self.0.control.wait_for_index(index, request.deadline).await => {}
                AttemptResult::StaleView(_) => {
                    return Err(NodeError::TooFewOwners {
                        answered: 0,
                        need: 1,
                    });
                }
            }
        }
    }

    async fn try_forward(
        &self,
        view: &View,
        request: &WriteRequest,
    ) -> Result<AttemptResult, NodeError> {
        let key = &request.key;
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
            request.deadline.as_millis(),
        );

        // A patch must not be applied twice, so a record goes to the next owner only if the
        // previous one certainly did nothing.
        let core = if known.kind == Kind::Map {
            core.once()
        } else {
            core
        };

        ForwardAttempt {
            kv: self,
            view,
            request,
            forwarding,
            core,
            in_flight: FuturesUnordered::new(),
            newest_view: 0,
            failure: None,
        }
        .run()
        .await
    }
}

struct ForwardAttempt<'r> {
    kv: &'r Keys,
    view: &'r View,
    request: &'r WriteRequest,
    forwarding: Forwarding,
    core: Forward,
    in_flight: FuturesUnordered<Waiting<(NodeId, OwnerResponse)>>,
    /// The highest view index of an owner that refused the write as stale.
    newest_view: u64,
    /// The latest failure that an owner reported.
    failure: Option<ForwardFailure>,
}

/// A failure that every owner would report ends the write. After a failure that is local to one
/// owner, the core tries the next owner.
fn input_for_failure(failure: &ForwardFailure) -> forward::Input {
    match failure {
        ForwardFailure::Refused(_) | ForwardFailure::TooLarge { .. } => forward::Input::Failed,
        ForwardFailure::Busy
        | ForwardFailure::LogFull
        | ForwardFailure::DiskFull { .. }
        | ForwardFailure::Corrupt(_)
        | ForwardFailure::NoQuorum { .. } => forward::Input::Undone,
    }
}

/// An owner's immediate response. The result of the write arrives later, in a separate message.
enum OwnerResponse {
    Input(forward::Input),
    Stale(u64),
}

impl ForwardAttempt<'_> {
    async fn run(mut self) -> Result<AttemptResult, NodeError> {
        loop {
            while let Some(effect) = self.core.poll_effect() {
                match effect {
                    forward::ForwardEffect::Ask(to) => self.send(to),
                    forward::ForwardEffect::GiveUp { perhaps_done: true } => {
                        return Ok(AttemptResult::Finished(Err(NodeError::OutcomeUnknown {
                            acked_by: Vec::new(),
                        })));
                    }
                    forward::ForwardEffect::GiveUp {
                        perhaps_done: false,
                    } => {
                        return Ok(match self.failure.take() {
                            Some(failure) => AttemptResult::Finished(Err(failure.into())),
                            None if self.newest_view > self.view.index => {
                                AttemptResult::StaleView(self.newest_view)
                            }
                            None => AttemptResult::Finished(Err(NodeError::TooFewOwners {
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
            let remaining = until.remaining();
            tokio::select! {
                Some((from, ended)) = self.forwarding.ended.recv() => match ended {
                    Ended::Ok { context, stamp, acked_by } => {
                        return Ok(AttemptResult::Finished(Ok(CompletedWrite { context, stamp, acked_by })));
                    }
                    Ended::Unknown { acked_by } => {
                        return Ok(AttemptResult::Finished(Err(NodeError::OutcomeUnknown { acked_by })));
                    }
                    Ended::Failed(failure) => {
                        self.core.handle(from, input_for_failure(&failure), SteadyTime::now().as_millis());
                        self.failure = Some(failure);
                    }
                },
                Some((from, response)) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    let input = match response {
                        OwnerResponse::Input(input) => input,
                        OwnerResponse::Stale(view) => {
                            self.newest_view = self.newest_view.max(view);
                            forward::Input::NotDone
                        }
                    };
                    self.core.handle(from, input, SteadyTime::now().as_millis());
                }
                () = tokio::time::sleep(remaining) => self.core.handle_timeout(SteadyTime::now().as_millis()),
            }
        }
    }

    fn send(&self, to: NodeId) {
        let WriteRequest {
            key,
            update,
            w,
            deadline,
            ..
        } = self.request;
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
        let body = self.kv.encode_request(
            self.view,
            key.partition(),
            left_ms,
            Request::Forward(Box::new(forwarded)),
        );
        let pending = self
            .kv
            .0
            .cluster
            .send_request(to, Lane::Requests, body, ANSWER_BUDGET);

        self.in_flight.push(Box::pin(async move {
            let response = match pending.await {
                Ok(ResponseFrame {
                    response: Response::Received,
                    ..
                }) => OwnerResponse::Input(forward::Input::Received),
                Ok(ResponseFrame {
                    response: Response::Refused(Why::Stale),
                    view,
                    ..
                }) => OwnerResponse::Stale(view),
                Ok(_) => OwnerResponse::Input(forward::Input::NotDone),
                Err(NotAnswered::NotSent) => OwnerResponse::Input(forward::Input::NotDone),
                Err(NotAnswered::Silent) => OwnerResponse::Input(forward::Input::Silent),
            };
            (to, response)
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::input_for_failure;
    use ringfort_proto::kv::forward::Input;
    use ringfort_proto::kv::object::apply::Refusal;
    use ringfort_proto::message::ForwardFailure;

    #[test]
    fn an_owner_with_trouble_of_its_own_is_not_the_last_that_is_asked() {
        let own = [
            ForwardFailure::Busy,
            ForwardFailure::DiskFull { reserve_mib: 1 },
            ForwardFailure::Corrupt(String::new()),
            ForwardFailure::NoQuorum {
                answered: 0,
                need: 2,
            },
        ];
        assert!(
            own.iter()
                .all(|failure| input_for_failure(failure) == Input::Undone)
        );
        assert_eq!(
            input_for_failure(&ForwardFailure::Refused(Refusal::ConditionFailed)),
            Input::Failed
        );
        assert_eq!(
            input_for_failure(&ForwardFailure::TooLarge { len: 9 }),
            Input::Failed
        );
    }
}
