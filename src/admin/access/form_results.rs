//! Keeps the page that answers a form of the console, such as a new token's secret, until the
//! browser has followed the redirect to it. A load balancer may send that request to another node,
//! which fetches the page from this one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use ringfort_base::id::NodeId;
use ringfort_base::{codec, rng, time};
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_runtime::Runtime;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::QueryError;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;

/// How long a result is kept. It is short, because a browser follows a redirect at once and a
/// result may hold a secret.
const LIFETIME: Duration = Duration::from_secs(60);
const RESULTS_MAX: usize = 64;
/// The timeout for fetching a result from another node. It is longer than that of other requests
/// that are served from memory, because a late response loses the page.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a result cannot be fetched from the node that has it.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

pub struct FormResults {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    waiting: Mutex<VecDeque<FormResult>>,
}

struct FormResult {
    id: String,
    user: String,
    html: String,
    stored_at: Instant,
}

impl FormResults {
    pub fn new(runtime: &Runtime) -> Self {
        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            waiting: Mutex::default(),
        }
    }

    /// Returns the result's id, which begins with that of this node.
    pub fn store(&self, user: &str, html: String) -> Result<String, NodeError> {
        let random = rng::array::<16>().map_err(NodeError::io("keeping a result"))?;
        let id = format!("{}-{}", self.cluster.who.node, codec::hex(&random));

        let mut waiting = self.waiting.lock();
        waiting.retain(|result| result.stored_at.elapsed() < LIFETIME);
        if waiting.len() == RESULTS_MAX {
            waiting.pop_front();
        }
        waiting.push_back(FormResult {
            id: id.clone(),
            user: user.to_owned(),
            html,
            stored_at: time::mono(),
        });
        Ok(id)
    }

    /// Removes a result from the node that has it. `None` if it has been taken, has expired or is
    /// another user's.
    pub async fn take(&self, user: &str, id: &str) -> Result<Option<String>, FetchError> {
        let Some(holder) = id
            .split('-')
            .next()
            .and_then(|node| node.parse().ok())
            .map(NodeId)
        else {
            return Ok(None);
        };
        if holder == self.cluster.who.node {
            return Ok(self.take_local(user, id));
        }

        if self.control.state().member(holder).is_none() {
            return Ok(None);
        }

        let request = DiagnosisQuery::FormResult {
            user: user.to_owned(),
            id: id.to_owned(),
        };
        let json = self
            .cluster
            .ask_json(holder, request, FETCH_TIMEOUT)
            .await?;
        Ok(serde_json::from_slice(&json.0)?)
    }

    pub fn take_local(&self, user: &str, id: &str) -> Option<String> {
        let mut waiting = self.waiting.lock();
        waiting.retain(|result| result.stored_at.elapsed() < LIFETIME);
        let position = waiting
            .iter()
            .position(|result| result.id == id && result.user == user)?;
        waiting.remove(position).map(|result| result.html)
    }
}
