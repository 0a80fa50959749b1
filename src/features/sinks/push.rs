//! Pushes change log entries to the receivers of sinks. Each node pushes the entries of the
//! partitions that are assigned to it. The entries are posted to the sink's URL as events, with a
//! Standard Webhooks signature. The URL may instead name a function of the app that is deployed in
//! the cluster; that function is then called with the events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Either;
use hyper::{Method, header};
use ring::hmac;
use ringfort_observe::outcomes::{SeriesKind, SeriesResult};
use ringfort_proto::app::export_name_of;
use serde_json::value::RawValue;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::view::Refusal;
use super::{SinkService, event, feeds_by_sink_name, verdict};
use crate::app_jobs::{AppJob, JobError};
use ringfort_base::time::{self, MonotonicTime, WallTime};
use ringfort_base::{checksum, codec, compressed, release, tasks};
use ringfort_net::call::{self, Endpoint, EndpointError, RequestError};
use ringfort_net::client::{BodyError, Response, Stream};
use ringfort_proto::change_log::backlog::FeedEntry;
use ringfort_proto::change_log::change::LoggedChange;
use ringfort_proto::change_log::delivery::{Delivery, ReceiverResponse, Suspects};
use ringfort_proto::change_log::entry::EntryId;
use ringfort_proto::change_log::pace::{BatchSize, BatchSizer};
use ringfort_proto::change_log::progress::DeliveryOutcome;
use ringfort_proto::change_log::sink::{self, Sink};
use ringfort_proto::secret::Secret;
use ringfort_runtime::outcomes;
use ringfort_runtime::settings::calls::CallError;
use ringfort_runtime::worker::{self, Worker};

/// The pause after a batch that was not full. It lets changes accumulate, so that a busy bucket
/// does not cause one request per write.
const LINGER_DELAY: Duration = Duration::from_millis(25);
/// How often an idle sender checks for waiting entries. New entries wake the sender at once.
/// Polling finds the others: entries that an operator resends or retries, and entries of a
/// partition that this node takes over.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A sender saves its progress after this many entries. This limits the duplicate deliveries after
/// a crash.
const UNSAVED_ENTRIES_MAX: usize = 1000;
/// The maximum size of a receiver's response. It is large enough for a long refusal reason per
/// event, or for an echo of the batch.
const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;

struct RenderedEvent {
    entry: FeedEntry,
    json: Box<RawValue>,
    /// The size of the change's key and value.
    payload_bytes: usize,
}

/// A running [`Sender`] and its target. Dropping this value aborts the sender's task.
struct SenderTask(PushTarget, JoinHandle<()>);

impl Drop for SenderTask {
    fn drop(&mut self) {
        self.1.abort();
    }
}

#[derive(Clone, PartialEq, Eq)]
struct PushTarget {
    url: String,
    /// Whether each request carries one event instead of a batch.
    is_one_event_per_request: bool,
    signing_key: Vec<u8>,
    authorization: Option<Secret>,
}

impl PushTarget {
    fn from_sink(sink: &Sink, authorization: Option<&Secret>) -> Option<Self> {
        let url = sink.definition.push_target.clone()?;
        let signing_key = if export_name_of(&url).is_some() {
            Vec::new()
        } else {
            sink::signing_key(sink.secret.as_ref()?)?
        };
        (!sink.paused).then_some(Self {
            url,
            is_one_event_per_request: sink.definition.one_event_per_request,
            signing_key,
            authorization: authorization.cloned(),
        })
    }
}

struct DeliveryResult {
    response_kind: ReceiverResponse,
    /// A description of the result. Anyone who may view the cluster can read it, so it never quotes
    /// the response body.
    summary: String,
    /// For a rejected batch, `summary` followed by the response body.
    rejection_reason: String,
    /// The individual events that the receiver refused in a 2xx response, each with its reason.
    refused_events: BTreeMap<EntryId, String>,
    retry_after: Duration,
}

/// Why a batch got no usable response from its receiver.
#[derive(Debug, thiserror::Error)]
enum DeliveryError {
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error(transparent)]
    Connect(#[from] CallError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error(transparent)]
    Job(#[from] JobError),
    #[error("the app's result confirms nothing: {problem}")]
    Unconfirmed { problem: &'static str },
    #[error("the receiver did not answer in {} s", time_limit.as_secs())]
    Timeout { time_limit: Duration },
}

impl DeliveryResult {
    fn new(response_kind: ReceiverResponse, summary: String) -> Self {
        Self {
            response_kind,
            summary,
            rejection_reason: String::new(),
            refused_events: BTreeMap::new(),
            retry_after: Duration::ZERO,
        }
    }

    fn from_response(response: &Response, body: &[u8], batch: &[RenderedEvent]) -> Self {
        let summary = format!("the receiver answers {}", response.head.status);
        match ReceiverResponse::from_http_status(response.head.status.as_u16()) {
            ReceiverResponse::Accepted => match refusals_in_response(response, body, batch) {
                Ok(refused_events) => Self {
                    refused_events,
                    ..Self::new(ReceiverResponse::Accepted, summary)
                },
                Err(problem) => Self::new(
                    ReceiverResponse::Failed,
                    format!("{summary}, which confirms nothing: {problem}"),
                ),
            },
            ReceiverResponse::Rejected => {
                let reason = format!("{summary}: {}", String::from_utf8_lossy(body).trim());
                Self {
                    rejection_reason: reason.trim_end_matches([':', ' ']).to_owned(),
                    ..Self::new(ReceiverResponse::Rejected, summary)
                }
            }
            ReceiverResponse::Unavailable if response.head.status.is_redirection() => Self::new(
                ReceiverResponse::Unavailable,
                format!("{summary}, and a sink follows no redirect"),
            ),
            response_kind @ (ReceiverResponse::Failed | ReceiverResponse::Unavailable) => {
                let retry_after = call::retry_after(&response.head.headers).unwrap_or_default();
                let summary_with_pause = format!(
                    "{summary}, and asks for a pause of {} s",
                    retry_after.as_secs()
                );
                Self {
                    retry_after,
                    ..Self::new(
                        response_kind,
                        if retry_after.is_zero() {
                            summary
                        } else {
                            summary_with_pause
                        },
                    )
                }
            }
        }
    }
}

fn refusals_in_response(
    response: &Response,
    body: &[u8],
    batch: &[RenderedEvent],
) -> Result<BTreeMap<EntryId, String>, &'static str> {
    let is_compressed = response
        .head
        .headers
        .get(header::CONTENT_ENCODING)
        .is_some_and(|coding| coding != "identity");

    // Some servers compress the response even though the request has `Accept-Encoding: identity`.
    let body = if is_compressed && !body.is_empty() {
        &compressed::gunzip_prefix(body, RESPONSE_BYTES_MAX + 1)
            .map_err(|_not_gzip| "its Content-Encoding cannot be read")?
    } else {
        body
    };
    if body.len() > RESPONSE_BYTES_MAX {
        return Err("it is longer than 4 MiB");
    }

    refusals_in_body(body, batch)
}

fn join_events(batch: &[RenderedEvent]) -> String {
    batch
        .iter()
        .map(|event| event.json.get())
        .collect::<Vec<_>>()
        .join(",")
}

fn refusals_in_body(
    body: &[u8],
    batch: &[RenderedEvent],
) -> Result<BTreeMap<EntryId, String>, &'static str> {
    let validate_refusal = |Refusal { id, why }| {
        let id = EntryId::parse(&id).filter(|id| batch.iter().any(|event| event.entry.1 == *id));
        id.map(|id| (id, why))
            .ok_or("it refuses an id that is not in the batch")
    };
    verdict::parse_refusal_response(body)?
        .into_iter()
        .map(validate_refusal)
        .collect()
}

struct Sender {
    service: Arc<SinkService>,
    sink_name: String,
    target: PushTarget,
    sizer: BatchSizer,
    /// The events whose delivery failed even when they were sent alone. They are retried
    /// separately, so that they do not block other events.
    suspects: Suspects<FeedEntry>,
}

impl SinkService {
    /// Runs one sender for each push sink. When a sink's [`PushTarget`] changes, its sender is
    /// restarted, which also resets the sender's retry backoff.
    pub(super) async fn run_push_senders(self: &Arc<Self>) {
        let mut senders = BTreeMap::<String, SenderTask>::new();
        let mut control_changes = self.control.watch_index();
        loop {
            let state = self.control.state();
            let targets = state
                .sections
                .sinks
                .by_name
                .iter()
                .filter_map(|(name, sink)| {
                    Some((
                        name.clone(),
                        PushTarget::from_sink(sink, state.sections.sink_authorizations.get(name))?,
                    ))
                });

            let mut targets: BTreeMap<String, PushTarget> = targets.collect();

            // A cluster that was restored from another cluster's backup must not call external
            // servers. So it runs no senders, and its changes stay in the log. Sinks that target
            // the app are stopped too, because the app may call external servers.
            if state.is_restored_copy() {
                targets.clear();
            }

            senders.retain(|name, SenderTask(target, task)| {
                targets.get(name) == Some(target) && !task.is_finished()
            });
            self.last_errors
                .lock()
                .retain(|name, _| senders.contains_key(name));

            for (name, target) in targets {
                senders.entry(name.clone()).or_insert_with(|| {
                    let sender = Sender {
                        service: Arc::clone(self),
                        sink_name: name,
                        target: target.clone(),
                        sizer: BatchSizer::FULL_SIZE,
                        suspects: Suspects::default(),
                    };
                    SenderTask(target, worker::spawn("sink", sender.run()))
                });
            }

            // The timeout lets the loop restart a sender that has panicked.
            let _changed_or_timed_out =
                timeout(Duration::from_secs(10), control_changes.changed()).await;
        }
    }
}

impl Sender {
    async fn run(mut self) {
        let service = Arc::clone(&self.service);
        let mut delivery = Delivery::<RenderedEvent>::default();
        let mut new_entries = service.store.change_log_events().subscribe();
        let mut unsaved_count = 0;
        loop {
            while MonotonicTime::now().as_millis() < delivery.next_post_ms() {
                sleep(MonotonicTime::from_millis(delivery.next_post_ms()).remaining()).await;
            }

            new_entries.mark_unchanged();
            // When the receiver rejects a batch, `delivery` resends it in halves to isolate the bad
            // events.
            let is_halving = delivery.is_halving();
            let waiting_events = if is_halving {
                Vec::new()
            } else {
                self.next_events().await
            };
            let Some(batch) =
                delivery.next_batch(MonotonicTime::now().as_millis(), || waiting_events)
            else {
                service.last_errors.lock().remove(&self.sink_name);
                let _changed_or_timed_out = timeout(POLL_INTERVAL, new_entries.changed()).await;
                sleep(LINGER_DELAY).await;
                continue;
            };

            let batch_size = BatchSize {
                entry_count: batch.len(),
                bytes: batch.iter().map(|event| event.payload_bytes).sum(),
            };
            let is_batch_full = is_halving
                || batch_size.entry_count >= self.batch_limit()
                || batch_size.bytes >= self.sizer.bytes_max();
            let single_entry = if let [only_event] = batch {
                Some(only_event.entry)
            } else {
                None
            };

            let delivery_result = self.send(batch, batch_size).await;
            let completed_events = delivery.handle_response(
                delivery_result.response_kind,
                MonotonicTime::now().as_millis(),
            );
            delivery.pause_until((MonotonicTime::now() + delivery_result.retry_after).as_millis());
            let suspect = if delivery_result.response_kind == ReceiverResponse::Failed {
                single_entry
            } else {
                None
            };
            if let Some(entry) = suspect {
                self.suspects.add(entry, delivery.next_post_ms());
            }

            self.update_last_error(&delivery_result, suspect);
            service.record_deliveries(completed_events.iter().map(|(event, outcome)| {
                let reason = if *outcome == DeliveryOutcome::Parked {
                    Some(delivery_result.rejection_reason.as_str())
                } else {
                    delivery_result
                        .refused_events
                        .get(&event.entry.1)
                        .map(String::as_str)
                };
                (event.entry, reason)
            }));

            unsaved_count += completed_events.len();
            if unsaved_count >= UNSAVED_ENTRIES_MAX {
                unsaved_count = 0;
                service.save_progress().await;
            } else if !is_batch_full {
                sleep(LINGER_DELAY).await;
            }
        }
    }

    fn batch_limit(&self) -> usize {
        if self.target.is_one_event_per_request {
            1
        } else {
            self.sizer.entries_max()
        }
    }

    async fn next_events(&mut self) -> Vec<RenderedEvent> {
        let service = &self.service;
        self.suspects
            .retain(|entry| service.backlog.lock().is_waiting(*entry));

        let mut changes = Vec::new();
        if !self.suspects.is_retry_due(MonotonicTime::now().as_millis()) {
            changes = service
                .next_changes(
                    &self.sink_name,
                    self.batch_limit(),
                    self.sizer.bytes_max(),
                    self.suspects.entries(),
                )
                .await;
        }

        if changes.is_empty()
            && let Some(suspect) = self.suspects.take_oldest()
        {
            changes = service
                .read_changes(&self.sink_name, vec![suspect], self.sizer.bytes_max())
                .await;
        }

        let feeds = feeds_by_sink_name(&service.control.state(), &self.sink_name);
        let render = |(entry, change): (FeedEntry, LoggedChange)| {
            let bucket = &feeds
                .iter()
                .find(|bucket_feed| bucket_feed.id == entry.0)?
                .bucket;
            let json = event::render(service.event_source(), entry.1, bucket, &change);
            Some(RenderedEvent {
                entry,
                json,
                payload_bytes: change.payload_bytes(),
            })
        };
        changes.into_iter().filter_map(render).collect()
    }

    /// Sends a batch with a timeout, and adapts the size of the next batch to the result.
    async fn send(&mut self, batch: &[RenderedEvent], batch_size: BatchSize) -> DeliveryResult {
        let request = if let Some(export) = export_name_of(&self.target.url) {
            Either::Left(self.pass_to_app(export, batch))
        } else {
            match self.connect().await {
                Ok((endpoint, stream)) => Either::Right(self.post(endpoint, stream, batch)),
                Err(error) => {
                    return DeliveryResult::new(ReceiverResponse::Unavailable, error.to_string());
                }
            }
        };
        let time_limit = Duration::from_millis(self.sizer.deadline_ms(batch_size));
        let started_at = time::mono();
        let result = timeout(time_limit, request).await;

        let delivery_result = result
            .unwrap_or(Err(DeliveryError::Timeout { time_limit }))
            .unwrap_or_else(|error| {
                DeliveryResult::new(ReceiverResponse::Failed, error.to_string())
            });
        match delivery_result.response_kind {
            ReceiverResponse::Accepted => self
                .sizer
                .record_success(batch_size, time::millis(started_at.elapsed())),
            ReceiverResponse::Failed => self
                .sizer
                .record_failure(batch_size, time::millis(started_at.elapsed())),
            ReceiverResponse::Rejected | ReceiverResponse::Unavailable => {}
        }
        delivery_result
    }

    /// Records the sink's error after a failed request. After any other result, clears the error,
    /// unless `self.suspects` still has undelivered events.
    fn update_last_error(&self, delivery_result: &DeliveryResult, suspect: Option<FeedEntry>) {
        let errors = &self.service.last_errors;
        if matches!(
            delivery_result.response_kind,
            ReceiverResponse::Failed | ReceiverResponse::Unavailable
        ) {
            self.service
                .failed_request_count
                .fetch_add(1, Ordering::Relaxed);
            self.service.outcome_metrics.add(
                &outcomes::Outcome::new(
                    "deliveries",
                    (SeriesKind::Sink, &self.sink_name),
                    SeriesResult::Failed,
                ),
                1,
            );
            let error = match suspect {
                Some((_, id)) => format!("{} (event {id})", delivery_result.summary),
                None => delivery_result.summary.clone(),
            };
            // This sender is a separate task, so pass `SinkService::NAME` to make its errors appear
            // under the sink service.
            tasks::record_error(
                SinkService::NAME,
                format!("sink `{}`: {error}", self.sink_name),
            );
            if errors
                .lock()
                .insert(self.sink_name.clone(), error.clone())
                .is_none()
            {
                tracing::warn!(
                    sink = self.sink_name,
                    error,
                    "a sink cannot deliver; it tries again"
                );
            }
        } else if self.suspects.entries().is_empty()
            && errors.lock().remove(&self.sink_name).is_some()
        {
            tracing::info!(sink = self.sink_name, "a sink delivers again");
        }
    }

    async fn connect(&self) -> Result<(Endpoint, Box<dyn Stream>), DeliveryError> {
        let settings = Arc::clone(&self.service.settings.borrow());
        let mut endpoint = Endpoint::new(&self.target.url, &settings.outbound_allowlist)?;
        let stream = settings.outbound.connect(&mut endpoint).await?;
        Ok((endpoint, stream))
    }

    async fn pass_to_app(
        &self,
        export_name: &str,
        batch: &[RenderedEvent],
    ) -> Result<DeliveryResult, DeliveryError> {
        let job = AppJob {
            name: &self.sink_name,
            export_name,
            input: format!("[{}]", join_events(batch)),
            lease: None,
        };
        let output = match self.service.app_job_runner.run_job(job).await {
            Err(JobError::NotStarted(reason)) => {
                return Ok(DeliveryResult::new(
                    ReceiverResponse::Unavailable,
                    reason.to_owned(),
                ));
            }
            Err(error @ (JobError::Failed(_) | JobError::OutcomeUnknown(_))) => {
                return Err(error.into());
            }
            Ok(output) => output,
        };
        let refused_events = refusals_in_body(output.as_bytes(), batch)
            .map_err(|problem| DeliveryError::Unconfirmed { problem })?;
        Ok(DeliveryResult {
            refused_events,
            ..DeliveryResult::new(ReceiverResponse::Accepted, String::new())
        })
    }

    async fn post(
        &self,
        endpoint: Endpoint,
        stream: Box<dyn Stream>,
        batch: &[RenderedEvent],
    ) -> Result<DeliveryResult, DeliveryError> {
        let events = join_events(batch);
        let (content_type, body) = if self.target.is_one_event_per_request {
            ("application/cloudevents+json", events)
        } else {
            ("application/cloudevents-batch+json", format!("[{events}]"))
        };

        // Derive the id from the body, because Standard Webhooks requires a retry to have the same
        // id.
        let webhook_id = format!(
            "msg_{}",
            codec::hex(&checksum::sha256_16(&[body.as_bytes()]))
        );
        let timestamp_s = WallTime::now().as_millis() / 1000;
        let mut headers = vec![
            ("user-agent", format!("ringfort/{}", release::own())),
            ("content-type", content_type.to_owned()),
            ("accept-encoding", "identity".to_owned()),
            (
                "webhook-signature",
                signature(
                    &self.target.signing_key,
                    &webhook_id,
                    timestamp_s,
                    body.as_bytes(),
                ),
            ),
            ("webhook-id", webhook_id),
            ("webhook-timestamp", timestamp_s.to_string()),
        ];
        headers.extend(
            self.target
                .authorization
                .iter()
                .map(|authorization| ("authorization", authorization.reveal().to_owned())),
        );

        let mut response = endpoint
            .request(stream, Method::POST, &headers, Bytes::from(body))
            .await?;

        let mut response_body = Vec::new();
        while response_body.len() <= RESPONSE_BYTES_MAX
            && let Some(chunk) = response.next_chunk().await?
        {
            response_body.extend_from_slice(&chunk);
        }

        Ok(DeliveryResult::from_response(
            &response,
            &response_body,
            batch,
        ))
    }
}

fn signature(key: &[u8], webhook_id: &str, timestamp_s: u64, body: &[u8]) -> String {
    let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    mac.update(format!("{webhook_id}.{timestamp_s}.").as_bytes());
    mac.update(body);
    format!("v1,{}", codec::base64(mac.sign().as_ref()))
}
