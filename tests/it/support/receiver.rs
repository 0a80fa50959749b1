//! A webhook receiver inside the test. It needs a runtime with threads if the test blocks.

use std::collections::BTreeMap;
use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;

use crate::support::eventually;

/// The status and body of the answer to these events. A text is sent as it is.
type Rule = Box<dyn Fn(&[Value]) -> (u16, Value) + Send>;

#[derive(Default)]
struct State {
    rule: Option<Rule>,
    /// Of answers that are no success.
    retry_after_s: Option<u64>,
    requests: Vec<(HeaderMap, Bytes)>,
    taken: BTreeMap<String, Value>,
}

pub struct Receiver {
    pub url: String,
    state: Arc<Mutex<State>>,
}

impl Receiver {
    pub async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/in", listener.local_addr().unwrap());
        let state = Arc::default();
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let state = Arc::clone(&shared);
                let service = service_fn(move |request| answer(Arc::clone(&state), request));
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        Self { url, state }
    }

    pub fn answer_by(&self, rule: impl Fn(&[Value]) -> (u16, Value) + Send + 'static) {
        self.state.lock().rule = Some(Box::new(rule));
    }

    pub fn answer_with(&self, status: u16) {
        self.answer_by(move |_| (status, Value::Null));
    }

    pub fn ask_for_pauses_of(&self, seconds: u64) {
        self.state.lock().retry_after_s = Some(seconds);
    }

    pub fn requests(&self) -> Vec<(HeaderMap, Bytes)> {
        self.state.lock().requests.clone()
    }

    /// The events that it has accepted, each id once.
    pub fn events(&self) -> Vec<Value> {
        self.state.lock().taken.values().cloned().collect()
    }

    pub async fn has(&self, count: usize) -> Vec<Value> {
        eventually("events at the receiver", async || {
            Some(self.events()).filter(|it| it.len() >= count)
        })
        .await
    }

    /// As after a restore of an old backup.
    pub fn forget(&self, is_lost: impl Fn(&str) -> bool) {
        self.state.lock().taken.retain(|id, _| !is_lost(id));
    }
}

async fn answer(
    state: Arc<Mutex<State>>,
    request: Request<Incoming>,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let document: Value =
        serde_json::from_slice(if head.method == "HEAD" { b"[]" } else { &body }).unwrap();
    let events = document
        .as_array()
        .cloned()
        .unwrap_or_else(|| vec![document]);
    let mut state = state.lock();
    let (status, answer) = state
        .rule
        .as_ref()
        .map_or((200, Value::Null), |rule| rule(&events));
    let is_refused = |event: &Value| {
        answer["refused"]
            .as_array()
            .is_some_and(|all| all.iter().any(|it| it["id"] == event["id"]))
    };
    for event in events
        .into_iter()
        .filter(|event| status < 300 && !is_refused(event))
    {
        state
            .taken
            .insert(event["id"].as_str().unwrap().to_owned(), event);
    }
    state.requests.push((head.headers, body));
    let json = if answer.is_null() {
        String::new()
    } else {
        answer.to_string()
    };
    let text = answer.as_str().map_or(json, str::to_owned);
    let mut response = Response::builder()
        .status(status)
        .header("content-type", "application/json");
    if let Some(seconds) = state.retry_after_s.filter(|_| status >= 300) {
        response = response.header("retry-after", seconds);
    }
    Ok(response.body(Full::from(text)).unwrap())
}

/// What a receiver's table holds after these events: each key's value of the highest version.
pub fn table(events: &[Value]) -> BTreeMap<String, Value> {
    let mut events: Vec<&Value> = events.iter().collect();
    events.sort_by_key(|event| event["version"].as_str().unwrap());
    let last: BTreeMap<&str, &Value> = events
        .into_iter()
        .map(|it| (it["subject"].as_str().unwrap(), it))
        .collect();
    let present = last
        .into_iter()
        .filter(|(_, event)| event["type"] == "ringfort.put");
    present
        .map(|(key, event)| (key.to_owned(), event["data"].clone()))
        .collect()
}
