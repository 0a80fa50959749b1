//! Forwards a write to one of the key's owners (replicas) when this node cannot coordinate the
//! write itself.
//!
//! A *view* is a node's copy of the cluster's configuration, as of one Raft log entry. The *view
//! index* is the index of that entry.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ringfort_proto::kv::bucket::Kind;

use crate::Keys;
use crate::coordinator::{CompletedWrite, WriteRequest};
use ringfort_base::id::NodeId;
use ringfort_base::limits::REPLICA_RESPONSE_TIMEOUT;
use ringfort_base::time::{self, MonotonicTime};
use ringfort_proto::kv::forward;
use ringfort_proto::kv::forward::WriteForwarder;
use ringfort_proto::kv::wire::WireKey;
use ringfort_proto::message::{
    ForwardFailure, ForwardedWrite, RefusalReason, Request, Response, ResponseFrame, WriteOutcome,
};
use ringfort_runtime::cluster::PendingForward;
use ringfort_runtime::cluster::transport::{BoxedFuture, Lane, NoResponse};
use ringfort_runtime::control::view::View;
use ringfort_runtime::error::NodeError;

/// The result of trying the owners one after the other, all with the same view.
enum AttemptResult {
    Finished(Result<CompletedWrite, NodeError>),
    /// The owners refused because their views are newer. The value is the highest of their view
    /// indexes.
    StaleView(u64),
}

impl Keys {
    /// Sends the write to an owner, which coordinates it, and returns that owner's result.
    pub(crate) async fn forward_write(
        &self,
        request: &WriteRequest,
    ) -> Result<CompletedWrite, NodeError> {
        loop {
            let view = self.view();
            match self.try_forward(&view, request).await? {
                AttemptResult::Finished(result) => return result,
                AttemptResult::StaleView(view_index)
                    if self
                        .0
                        .control
                        .wait_for_index(view_index, request.deadline)
                        .await => {}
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
        let bucket_info = view
            .bucket_info(key.bucket())
            .ok_or(NodeError::BucketGone)?;
        let owners = self.0.cluster.sort_in_contact_order(
            view.assignment(key.partition())
                .write_owners(bucket_info.replication)
                .collect(),
        );

        let pending_forward = self.0.cluster.register_forwarded_write();
        let state_machine = WriteForwarder::new(
            owners,
            MonotonicTime::now().as_millis(),
            request.deadline.as_millis(),
        );

        // A write to a `map` bucket may be a patch, such as a counter increment, which must not be
        // applied twice. Such a write is sent to the next owner only if the previous owner
        // certainly did not apply it.
        let state_machine = if bucket_info.kind == Kind::Map {
            state_machine.at_most_once()
        } else {
            state_machine
        };

        ForwardAttempt {
            kv: self,
            view,
            request,
            pending_forward,
            state_machine,
            in_flight: FuturesUnordered::new(),
            newest_view_index: 0,
            last_failure: None,
        }
        .run()
        .await
    }
}

struct ForwardAttempt<'r> {
    kv: &'r Keys,
    view: &'r View,
    request: &'r WriteRequest,
    pending_forward: PendingForward,
    state_machine: WriteForwarder,
    in_flight: FuturesUnordered<BoxedFuture<(NodeId, OwnerResponse)>>,
    /// The highest view index among the owners that refused the write because this node's view is
    /// stale.
    newest_view_index: u64,
    /// The latest failure that an owner reported.
    last_failure: Option<ForwardFailure>,
}

/// Converts an owner's failure into an input for the state machine: `Rejected` if every owner would
/// fail in the same way, or `LocalFault` if the next owner is worth trying.
fn input_for_failure(failure: &ForwardFailure) -> forward::Input {
    match failure {
        ForwardFailure::Refused(_) | ForwardFailure::TooLarge { .. } => forward::Input::Rejected,
        ForwardFailure::Busy
        | ForwardFailure::ChangeLogFull
        | ForwardFailure::DiskFull { .. }
        | ForwardFailure::Corrupt(_)
        | ForwardFailure::NoQuorum { .. } => forward::Input::LocalFault,
    }
}

/// An owner's immediate response. The result of the write arrives later, in a separate message.
enum OwnerResponse {
    ForStateMachine(forward::Input),
    /// The owner refused because its view is newer. The number is that view's index.
    StaleView(u64),
}

impl ForwardAttempt<'_> {
    async fn run(mut self) -> Result<AttemptResult, NodeError> {
        loop {
            while let Some(effect) = self.state_machine.poll_effect() {
                match effect {
                    forward::ForwardEffect::SendTo(owner) => self.send(owner),
                    forward::ForwardEffect::GiveUp {
                        may_be_applied: true,
                    } => {
                        return Ok(AttemptResult::Finished(Err(NodeError::OutcomeUnknown {
                            acked_by: Vec::new(),
                        })));
                    }
                    forward::ForwardEffect::GiveUp {
                        may_be_applied: false,
                    } => {
                        return Ok(match self.last_failure.take() {
                            Some(failure) => AttemptResult::Finished(Err(failure.into())),
                            None if self.newest_view_index > self.view.index => {
                                AttemptResult::StaleView(self.newest_view_index)
                            }
                            None => AttemptResult::Finished(Err(NodeError::TooFewOwners {
                                answered: 0,
                                need: 1,
                            })),
                        });
                    }
                }
            }

            let next_timeout = self
                .state_machine
                .poll_timeout()
                .map_or_else(MonotonicTime::now, MonotonicTime::from_millis);
            let time_left = next_timeout.remaining();
            tokio::select! {
                Some((owner, write_result)) = self.pending_forward.results.recv() => match write_result {
                    WriteOutcome::Ok { context, stamp, acked_by } => {
                        return Ok(AttemptResult::Finished(Ok(CompletedWrite { context, stamp, acked_by })));
                    }
                    WriteOutcome::Unknown { acked_by } => {
                        return Ok(AttemptResult::Finished(Err(NodeError::OutcomeUnknown { acked_by })));
                    }
                    WriteOutcome::Failed(failure) => {
                        self.state_machine.handle(owner, input_for_failure(&failure), MonotonicTime::now().as_millis());
                        self.last_failure = Some(failure);
                    }
                },
                Some((owner, response)) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    let input = match response {
                        OwnerResponse::ForStateMachine(input) => input,
                        OwnerResponse::StaleView(view_index) => {
                            self.newest_view_index = self.newest_view_index.max(view_index);
                            forward::Input::Declined
                        }
                    };
                    self.state_machine.handle(owner, input, MonotonicTime::now().as_millis());
                }
                () = tokio::time::sleep(time_left) => self.state_machine.handle_timeout(MonotonicTime::now().as_millis()),
            }
        }
    }

    fn send(&self, owner: NodeId) {
        let WriteRequest {
            key,
            update,
            required_acks,
            deadline,
            ..
        } = self.request;
        let forwarded_write = ForwardedWrite {
            write_id: self.pending_forward.write_id,
            key: WireKey::from(key),
            action: update.action.clone(),
            replace_scope: update.replace_scope.clone(),
            condition: update.condition.clone(),
            op_id: update.op_id,
            has_idempotency_key: update.has_idempotency_key,
            write_quorum: *required_acks,
        };

        let time_left_ms = time::millis(deadline.remaining());
        let body = self.kv.encode_request(
            self.view,
            key.partition(),
            time_left_ms,
            Request::Forward(Box::new(forwarded_write)),
        );
        let pending_response =
            self.kv
                .0
                .cluster
                .send_request(owner, Lane::Foreground, body, REPLICA_RESPONSE_TIMEOUT);

        self.in_flight.push(Box::pin(async move {
            let response = match pending_response.await {
                Ok(ResponseFrame {
                    response: Response::Received,
                    ..
                }) => OwnerResponse::ForStateMachine(forward::Input::Received),
                Ok(ResponseFrame {
                    response: Response::Refused(RefusalReason::StaleEpoch),
                    view_index,
                    ..
                }) => OwnerResponse::StaleView(view_index),
                Ok(_) => OwnerResponse::ForStateMachine(forward::Input::Declined),
                Err(NoResponse::NotSent) => {
                    OwnerResponse::ForStateMachine(forward::Input::Declined)
                }
                Err(NoResponse::Unanswered) => {
                    OwnerResponse::ForStateMachine(forward::Input::Unreachable)
                }
            };
            (owner, response)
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
    fn the_next_owner_is_tried_only_after_an_owner_local_failure() {
        let local_failures = [
            ForwardFailure::Busy,
            ForwardFailure::DiskFull { reserve_mib: 1 },
            ForwardFailure::Corrupt(String::new()),
            ForwardFailure::NoQuorum {
                response_count: 0,
                needed_count: 2,
            },
        ];
        assert!(
            local_failures
                .iter()
                .all(|failure| input_for_failure(failure) == Input::LocalFault)
        );
        assert_eq!(
            input_for_failure(&ForwardFailure::Refused(Refusal::ConditionFailed)),
            Input::Rejected
        );
        assert_eq!(
            input_for_failure(&ForwardFailure::TooLarge { total_bytes: 9 }),
            Input::Rejected
        );
    }
}
