//! Posts the entries of the partitions that this node leads to a sink's URL, signed as Standard Webhooks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use ring::hmac;
use rustls::pki_types::CertificateDer;
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::view::Refusal;
use super::{BATCH_BYTES, BATCH_EVENTS_MAX, SinkService, event, feeds_of};
use crate::cluster::view::now_ms;
use crate::worker;
use ringfort_base::release;
use ringfort_base::{checksum, codec, time};
use ringfort_net::call::Endpoint;
use ringfort_net::roots;
use ringfort_proto::log::book::Item;
use ringfort_proto::log::delivery::{Answer, Delivery};
use ringfort_proto::log::progress::Outcome;
use ringfort_proto::log::sink::{self, Sink};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// After a batch that was not full, so that a busy bucket does not get a request for each write.
const LINGER: Duration = Duration::from_millis(25);
/// Orders and takeovers do not wake a sender.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A sender saves after so many entries, however fast it is. That bounds the repeats after a crash.
const UNSAVED_MAX: usize = 1000;
/// Of the receiver's answer.
const ANSWER_BYTES_MAX: usize = 256 * 1024;

type Event = (Item, Box<RawValue>);

/// A sender's task, which ends with this.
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
}

impl Target {
    fn of(sink: &Sink) -> Option<Self> {
        let (url, key) = (sink.definition.url.clone()?, sink::signing_key(sink.secret.as_ref()?)?);
        (!sink.paused).then_some(Self { url, single: sink.definition.single, key })
    }
}

#[derive(Default, Deserialize)]
struct Verdict {
    refused: Vec<Refusal>,
}

struct Sender {
    service: Arc<SinkService>,
    name: String,
    target: Target,
    authorities: Vec<CertificateDer<'static>>,
}

impl SinkService {
    /// Runs one sender for each push sink. A change of its target starts it again, without the pause of earlier failures.
    pub(super) async fn keep_pushing(self: &Arc<Self>) {
        let (mut senders, mut moved) = (BTreeMap::<String, Running>::new(), self.control.moved());
        loop {
            let state = self.control.state();
            let wanted =
                state.sections.sinks.by_name.iter().filter_map(|(name, sink)| Some((name.clone(), Target::of(sink)?)));
            let wanted: BTreeMap<String, Target> = wanted.collect();
            senders.retain(|name, Running(target, task)| wanted.get(name) == Some(target) && !task.is_finished());
            self.errors.lock().retain(|name, _| senders.contains_key(name));
            for (name, target) in wanted {
                senders.entry(name.clone()).or_insert_with(|| {
                    let sender =
                        Sender { service: Arc::clone(self), name, target: target.clone(), authorities: Vec::new() };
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
        let (mut delivery, mut more, mut unsaved) =
            (Delivery::<Event>::default(), service.store.log_events().more(), 0);
        let limit = if self.target.single { 1 } else { BATCH_EVENTS_MAX };
        loop {
            while now_ms() < delivery.not_before_ms() {
                sleep(Duration::from_millis(delivery.not_before_ms() - now_ms().min(delivery.not_before_ms()))).await;
            }
            more.mark_unchanged();
            let is_halving = delivery.is_halving();
            let waiting = if is_halving { Vec::new() } else { self.waiting(limit).await };
            let Some(batch) = delivery.next(now_ms(), || waiting) else {
                service.errors.lock().remove(&self.name);
                let _or_time_to_look = timeout(LOOK_EVERY, more.changed()).await;
                sleep(LINGER).await;
                continue;
            };
            let is_full = is_halving
                || batch.len() == limit
                || batch.iter().map(|(_, it)| it.get().len()).sum::<usize>() >= BATCH_BYTES;
            let posted = timeout(REQUEST_TIMEOUT, self.post(batch)).await;
            let (answer, why, refused) =
                self.judge(posted.unwrap_or_else(|_late| Err("the receiver did not answer in 30 s".to_owned())));
            let ended = delivery.answered(answer, now_ms());
            service.record(ended.iter().map(|((item, _), outcome)| {
                let named = || refused.iter().find(|it| it.id == item.1.to_string()).map(|it| it.why.as_str());
                (*item, if *outcome == Outcome::Parked { Some(why.as_str()) } else { named() })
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

    async fn waiting(&self, limit: usize) -> Vec<Event> {
        let found = self.service.gather(&self.name, limit, BATCH_BYTES).await;
        let state = self.service.control.state();
        let feeds = state.sink(&self.name).map(|sink| feeds_of(&state, sink)).unwrap_or_default();
        let render = |((feed, id), change): (Item, _)| {
            let bucket = &feeds.iter().find(|fed| fed.id == feed)?.bucket;
            Some(((feed, id), event::render(self.service.cluster.who.cluster, id, bucket, &change)))
        };
        found.into_iter().filter_map(render).collect()
    }

    /// What an answer means, in the receiver's words, and the events that it refuses by name.
    fn judge(&self, posted: Result<(StatusCode, Vec<u8>), String>) -> (Answer, String, Vec<Refusal>) {
        let answer = posted.as_ref().map_or(Answer::Failed, |(status, _)| Answer::of_status(status.as_u16()));
        // Everybody who may look at the cluster sees the error, so it never quotes the body.
        let says = posted.as_ref().map_or_else(String::clone, |(status, _)| format!("the receiver answers {status}"));
        let body = posted.map(|(_, body)| body).unwrap_or_default();
        if answer == Answer::Failed {
            self.service.failed_requests.fetch_add(1, Ordering::Relaxed);
            if self.service.errors.lock().insert(self.name.clone(), says.clone()).is_none() {
                tracing::warn!(sink = self.name, error = says, "a sink cannot deliver; it tries again");
            }
        } else if self.service.errors.lock().remove(&self.name).is_some() {
            tracing::info!(sink = self.name, "a sink delivers again");
        }
        let why = format!("{says}: {}", String::from_utf8_lossy(&body).trim());
        (
            answer,
            why.trim_end_matches([':', ' ']).to_owned(),
            serde_json::from_slice::<Verdict>(&body).unwrap_or_default().refused,
        )
    }

    async fn post(&mut self, batch: &[Event]) -> Result<(StatusCode, Vec<u8>), String> {
        let endpoint = Endpoint::new(&self.target.url, &self.service.settings.borrow().may_call)?;
        if endpoint.is_tls && self.authorities.is_empty() {
            let load = worker::block("reading certificate authorities", || Ok(roots::load(None)));
            self.authorities = load.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        }
        let events = batch.iter().map(|(_, event)| event.get()).collect::<Vec<_>>().join(",");
        let (content_type, body) = if self.target.single {
            ("application/cloudevents+json", events)
        } else {
            ("application/cloudevents-batch+json", format!("[{events}]"))
        };
        // The same events get the same id, as the standard asks of a retry.
        let (id, seconds) =
            (format!("msg_{}", codec::hex(&checksum::sha256_16(&[body.as_bytes()]))), time::wall_ms() / 1000);
        let headers = [
            ("user-agent", format!("ringfort/{}", release::own())),
            ("content-type", content_type.to_owned()),
            ("webhook-signature", signature(&self.target.key, &id, seconds, body.as_bytes())),
            ("webhook-id", id),
            ("webhook-timestamp", seconds.to_string()),
        ];
        // A failed connection reads the authorities again: an admin may have added one.
        let stream = endpoint.connect(self.authorities.clone()).await.inspect_err(|_| self.authorities.clear())?;
        let mut response = endpoint.request(stream, Method::POST, &headers, Bytes::from(body)).await?;
        let mut answer = Vec::new();
        while answer.len() < ANSWER_BYTES_MAX
            && let Some(piece) = response.piece().await?
        {
            answer.extend_from_slice(&piece);
        }
        Ok((response.status, answer))
    }
}

fn signature(key: &[u8], id: &str, seconds: u64, body: &[u8]) -> String {
    let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    mac.update(format!("{id}.{seconds}.").as_bytes());
    mac.update(body);
    format!("v1,{}", codec::base64(mac.sign().as_ref()))
}
