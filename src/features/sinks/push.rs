//! Posts the entries of the partitions that this node leads to a sink's URL, signed as Standard
//! Webhooks, or passes them to the app.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Either;
use hyper::{Method, header};
use ring::hmac;
use ringfort_proto::app::export_of;
use serde_json::value::RawValue;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::view::Refusal;
use super::{SinkService, event, feeds_of, verdict};
use crate::app_jobs::{Job, JobError};
use ringfort_base::time::{self, SteadyTime, WallTime};
use ringfort_base::{checksum, codec, compressed, release};
use ringfort_net::call::{self, Endpoint};
use ringfort_net::client::{Response, Stream};
use ringfort_proto::change_log::backlog::Item;
use ringfort_proto::change_log::change::Change;
use ringfort_proto::change_log::delivery::{Answer, Delivery, Suspects};
use ringfort_proto::change_log::entry::EntryId;
use ringfort_proto::change_log::pace::{BatchSizer, Load};
use ringfort_proto::change_log::progress::Outcome;
use ringfort_proto::change_log::sink::{self, Sink};
use ringfort_proto::control::secret::Secret;
use ringfort_runtime::outcomes;
use ringfort_runtime::worker;

/// The pause after a batch that was not full, so that a busy bucket does not cause a request for
/// each write.
const LINGER: Duration = Duration::from_millis(25);
/// A sender also polls, because orders and takeovers do not wake it.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A sender saves after so many entries, however fast it is. That bounds the repeats after a crash.
const UNSAVED_MAX: usize = 1000;
/// Limits the receiver's response. It leaves room for a long reason for each event, or an echo of
/// the batch.
const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;

struct Event {
    item: Item,
    json: Box<RawValue>,
    /// The size of its key and value.
    bytes: usize,
}

/// A sender's task, which is aborted on drop.
struct Running(Target, JoinHandle<()>);

impl Drop for Running {
    fn drop(&mut self) {
        self.1.abort();
    }
}

#[derive(Clone, PartialEq, Eq)]
struct Target {
    url: String,
    single: bool,
    key: Vec<u8>,
    authorization: Option<Secret>,
}

impl Target {
    fn of(sink: &Sink, authorization: Option<&Secret>) -> Option<Self> {
        let url = sink.definition.url.clone()?;
        let key = if export_of(&url).is_some() {
            Vec::new()
        } else {
            sink::signing_key(sink.secret.as_ref()?)?
        };
        (!sink.paused).then_some(Self {
            url,
            single: sink.definition.single,
            key,
            authorization: authorization.cloned(),
        })
    }
}

struct Reply {
    answer: Answer,
    /// Everyone who may view the cluster sees this, so it never quotes the receiver.
    says: String,
    /// `says` plus the receiver's text, for a rejected batch.
    why: String,
    /// The events that a 2xx answer refuses, with their reasons.
    refused: BTreeMap<EntryId, String>,
    retry_after: Duration,
}

impl Reply {
    fn without_answer(answer: Answer, says: String) -> Self {
        Self {
            answer,
            says,
            why: String::new(),
            refused: BTreeMap::new(),
            retry_after: Duration::ZERO,
        }
    }

    fn of(response: &Response, body: &[u8], batch: &[Event]) -> Self {
        let says = format!("the receiver answers {}", response.head.status);
        match Answer::of_status(response.head.status.as_u16()) {
            Answer::Taken => match refused_of(response, body, batch) {
                Ok(refused) => Self {
                    refused,
                    ..Self::without_answer(Answer::Taken, says)
                },
                Err(flaw) => Self::without_answer(
                    Answer::Failed,
                    format!("{says}, which confirms nothing: {flaw}"),
                ),
            },
            Answer::Rejected => {
                let why = format!("{says}: {}", String::from_utf8_lossy(body).trim());
                Self {
                    why: why.trim_end_matches([':', ' ']).to_owned(),
                    ..Self::without_answer(Answer::Rejected, says)
                }
            }
            Answer::Unavailable if response.head.status.is_redirection() => Self::without_answer(
                Answer::Unavailable,
                format!("{says}, and a sink follows no redirect"),
            ),
            answer @ (Answer::Failed | Answer::Unavailable) => {
                let retry_after = call::retry_after(&response.head.headers).unwrap_or_default();
                let asks = format!(
                    "{says}, and asks for a pause of {} s",
                    retry_after.as_secs()
                );
                Self {
                    retry_after,
                    ..Self::without_answer(answer, if retry_after.is_zero() { says } else { asks })
                }
            }
        }
    }
}

fn refused_of(
    response: &Response,
    body: &[u8],
    batch: &[Event],
) -> Result<BTreeMap<EntryId, String>, &'static str> {
    let is_coded = response
        .head
        .headers
        .get(header::CONTENT_ENCODING)
        .is_some_and(|coding| coding != "identity");

    // Some servers compress although the request asks them not to.
    let body = if is_coded && !body.is_empty() {
        &compressed::gunzip_prefix(body, ANSWER_BYTES_MAX + 1)
            .map_err(|_no_gzip| "its Content-Encoding cannot be read")?
    } else {
        body
    };
    if body.len() > ANSWER_BYTES_MAX {
        return Err("it is longer than 4 MiB");
    }
    refused_in(body, batch)
}

fn joined(batch: &[Event]) -> String {
    batch
        .iter()
        .map(|event| event.json.get())
        .collect::<Vec<_>>()
        .join(",")
}

fn refused_in(body: &[u8], batch: &[Event]) -> Result<BTreeMap<EntryId, String>, &'static str> {
    let of_batch = |Refusal { id, why }| {
        let id = EntryId::parse(&id).filter(|id| batch.iter().any(|event| event.item.1 == *id));
        id.map(|id| (id, why))
            .ok_or("it refuses an id that is not in the batch")
    };
    verdict::refused(body)?.into_iter().map(of_batch).collect()
}

struct Sender {
    service: Arc<SinkService>,
    name: String,
    target: Target,
    pace: BatchSizer,
    suspects: Suspects<Item>,
}

impl SinkService {
    /// Runs one sender for each push sink. A change of its target starts it again, without the
    /// pause of earlier failures.
    pub(super) async fn keep_pushing(self: &Arc<Self>) {
        let mut senders = BTreeMap::<String, Running>::new();
        let mut moved = self.control.watch_index();
        loop {
            let state = self.control.state();
            let wanted = state
                .sections
                .sinks
                .by_name
                .iter()
                .filter_map(|(name, sink)| {
                    Some((
                        name.clone(),
                        Target::of(sink, state.sections.sink_authorizations.get(name))?,
                    ))
                });
            let mut wanted: BTreeMap<String, Target> = wanted.collect();
            // On a restored copy the changes wait in their log. The app's consumers may call a
            // server too.
            if state.is_restored_copy() {
                wanted.clear();
            }
            senders.retain(|name, Running(target, task)| {
                wanted.get(name) == Some(target) && !task.is_finished()
            });
            self.errors
                .lock()
                .retain(|name, _| senders.contains_key(name));
            for (name, target) in wanted {
                senders.entry(name.clone()).or_insert_with(|| {
                    let sender = Sender {
                        service: Arc::clone(self),
                        name,
                        target: target.clone(),
                        pace: BatchSizer::FULL,
                        suspects: Suspects::default(),
                    };
                    Running(target, worker::spawn("sink", sender.run()))
                });
            }
            let _or_a_sender_panicked = timeout(Duration::from_secs(10), moved.changed()).await;
        }
    }
}

impl Sender {
    async fn run(mut self) {
        let service = Arc::clone(&self.service);
        let mut delivery = Delivery::<Event>::default();
        let mut more = service.store.log_events().more();
        let mut unsaved = 0;
        loop {
            while SteadyTime::now().as_millis() < delivery.not_before_ms() {
                sleep(SteadyTime::from_millis(delivery.not_before_ms()).remaining()).await;
            }
            more.mark_unchanged();
            let is_halving = delivery.is_halving();
            let waiting = if is_halving {
                Vec::new()
            } else {
                self.waiting().await
            };
            let Some(batch) = delivery.next(SteadyTime::now().as_millis(), || waiting) else {
                service.errors.lock().remove(&self.name);
                let _or_time_to_look = timeout(LOOK_EVERY, more.changed()).await;
                sleep(LINGER).await;
                continue;
            };
            let load = Load {
                entries: batch.len(),
                bytes: batch.iter().map(|event| event.bytes).sum(),
            };
            let is_full =
                is_halving || load.entries >= self.limit() || load.bytes >= self.pace.bytes_max();
            let alone = if let [only] = batch {
                Some(only.item)
            } else {
                None
            };
            let reply = self.send(batch, load).await;
            let ended = delivery.answered(reply.answer, SteadyTime::now().as_millis());
            delivery.pause_until((SteadyTime::now() + reply.retry_after).as_millis());
            let suspect = alone.filter(|_| reply.answer == Answer::Failed);
            suspect
                .into_iter()
                .for_each(|item| self.suspects.add(item, delivery.not_before_ms()));
            self.note_error(&reply, suspect);
            service.record(ended.iter().map(|(event, outcome)| {
                let named = || reply.refused.get(&event.item.1).map(String::as_str);
                (
                    event.item,
                    if *outcome == Outcome::Parked {
                        Some(reply.why.as_str())
                    } else {
                        named()
                    },
                )
            }));
            unsaved += ended.len();
            if unsaved >= UNSAVED_MAX {
                unsaved = 0;
                service.save().await;
            } else if !is_full {
                sleep(LINGER).await;
            }
        }
    }

    fn limit(&self) -> usize {
        if self.target.single {
            1
        } else {
            self.pace.entries_max()
        }
    }

    async fn waiting(&mut self) -> Vec<Event> {
        let service = &self.service;
        self.suspects
            .retain(|item| service.backlog.lock().is_waiting(*item));
        let mut found = Vec::new();
        if !self.suspects.is_due(SteadyTime::now().as_millis()) {
            found = service
                .gather(
                    &self.name,
                    self.limit(),
                    self.pace.bytes_max(),
                    self.suspects.all(),
                )
                .await;
        }
        if found.is_empty()
            && let Some(suspect) = self.suspects.take()
        {
            found = service
                .changes_of(&self.name, vec![suspect], self.pace.bytes_max())
                .await;
        }
        let state = service.control.state();
        let feeds = state
            .sink(&self.name)
            .map(|sink| feeds_of(&state, sink))
            .unwrap_or_default();
        let render = |(item, change): (Item, Change)| {
            let bucket = &feeds.iter().find(|fed| fed.id == item.0)?.bucket;
            let json = event::render(service.cluster.who.cluster, item.1, bucket, &change);
            Some(Event {
                item,
                json,
                bytes: change.bytes(),
            })
        };
        found.into_iter().filter_map(render).collect()
    }

    /// Posts a batch within its deadline, and sizes the next one by how that went.
    async fn send(&mut self, batch: &[Event], load: Load) -> Reply {
        let posting = if let Some(export) = export_of(&self.target.url) {
            Either::Left(self.pass_to_app(export, batch))
        } else {
            match self.connect().await {
                Ok((endpoint, stream)) => Either::Right(self.post(endpoint, stream, batch)),
                Err(why) => return Reply::without_answer(Answer::Unavailable, why),
            }
        };
        let deadline = Duration::from_millis(self.pace.deadline_ms(load));
        let began = time::mono();
        let posted = timeout(deadline, posting).await;
        let late = |_elapsed| {
            Err(format!(
                "the receiver did not answer in {} s",
                deadline.as_secs()
            ))
        };
        let reply = posted
            .unwrap_or_else(late)
            .unwrap_or_else(|why| Reply::without_answer(Answer::Failed, why));
        match reply.answer {
            Answer::Taken => self.pace.succeeded(load, time::millis(began.elapsed())),
            Answer::Failed => self.pace.failed(load, time::millis(began.elapsed())),
            Answer::Rejected | Answer::Unavailable => {}
        }
        reply
    }

    /// The error stays while an event that has failed alone waits.
    fn note_error(&self, reply: &Reply, suspect: Option<Item>) {
        let errors = &self.service.errors;
        if matches!(reply.answer, Answer::Failed | Answer::Unavailable) {
            self.service.failed_requests.fetch_add(1, Ordering::Relaxed);
            self.service.outcomes.add(
                &outcomes::Outcome::new("deliveries", ("sink", &self.name), "failed"),
                1,
            );
            let error = suspect.map_or_else(
                || reply.says.clone(),
                |(_, id)| format!("{} (event {id})", reply.says),
            );
            if errors
                .lock()
                .insert(self.name.clone(), error.clone())
                .is_none()
            {
                tracing::warn!(
                    sink = self.name,
                    error,
                    "a sink cannot deliver; it tries again"
                );
            }
        } else if self.suspects.all().is_empty() && errors.lock().remove(&self.name).is_some() {
            tracing::info!(sink = self.name, "a sink delivers again");
        }
    }

    async fn connect(&self) -> Result<(Endpoint, Box<dyn Stream>), String> {
        let settings = Arc::clone(&self.service.settings.borrow());
        let mut endpoint = Endpoint::new(&self.target.url, &settings.may_call)?;
        let stream = settings.calls.connect(&mut endpoint).await?;
        Ok((endpoint, stream))
    }

    async fn pass_to_app(&self, export: &str, batch: &[Event]) -> Result<Reply, String> {
        let job = Job {
            name: &self.name,
            export,
            input: format!("[{}]", joined(batch)),
            lease: None,
        };
        let answer = match self.service.app.run_job(job).await {
            Err(JobError::NotBegun(why)) => {
                return Ok(Reply::without_answer(Answer::Unavailable, why.to_owned()));
            }
            Err(JobError::Failed(why) | JobError::Unknown(why)) => return Err(why.to_owned()),
            Ok(answer) => answer,
        };
        let refused = refused_in(answer.as_bytes(), batch)
            .map_err(|flaw| format!("the app's result confirms nothing: {flaw}"))?;
        Ok(Reply {
            refused,
            ..Reply::without_answer(Answer::Taken, String::new())
        })
    }

    async fn post(
        &self,
        endpoint: Endpoint,
        stream: Box<dyn Stream>,
        batch: &[Event],
    ) -> Result<Reply, String> {
        let events = joined(batch);
        let (content_type, body) = if self.target.single {
            ("application/cloudevents+json", events)
        } else {
            ("application/cloudevents-batch+json", format!("[{events}]"))
        };
        // The same events get the same id, as the standard asks of a retry.
        let id = format!(
            "msg_{}",
            codec::hex(&checksum::sha256_16(&[body.as_bytes()]))
        );
        let seconds = WallTime::now().as_millis() / 1000;
        let mut headers = vec![
            ("user-agent", format!("ringfort/{}", release::own())),
            ("content-type", content_type.to_owned()),
            ("accept-encoding", "identity".to_owned()),
            (
                "webhook-signature",
                signature(&self.target.key, &id, seconds, body.as_bytes()),
            ),
            ("webhook-id", id),
            ("webhook-timestamp", seconds.to_string()),
        ];
        headers.extend(
            self.target
                .authorization
                .iter()
                .map(|it| ("authorization", it.reveal().to_owned())),
        );
        let mut response = endpoint
            .request(stream, Method::POST, &headers, Bytes::from(body))
            .await?;
        let mut answer = Vec::new();
        while answer.len() <= ANSWER_BYTES_MAX
            && let Some(piece) = response.next_chunk().await?
        {
            answer.extend_from_slice(&piece);
        }
        Ok(Reply::of(&response, &answer, batch))
    }
}

fn signature(key: &[u8], id: &str, seconds: u64, body: &[u8]) -> String {
    let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    mac.update(format!("{id}.{seconds}.").as_bytes());
    mac.update(body);
    format!("v1,{}", codec::base64(mac.sign().as_ref()))
}
