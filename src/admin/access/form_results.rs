//! After a form is submitted in the web console, the browser is redirected to a result page. This
//! module holds that page until the browser requests it. The page may show a secret, such as a new
//! token. A load balancer may send the request to another node, which then fetches the page from
//! this node.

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

/// How long a result is retained. The time is short, because a browser follows a redirect at once
/// and a result may hold a secret.
const RESULT_TTL: Duration = Duration::from_secs(60);
const RESULTS_MAX: usize = 64;
/// The timeout for fetching a result from another node. The other node removes the page when it
/// responds, so a timeout loses the page. This timeout is therefore longer than that of other peer
/// queries.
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
    pending_results: Mutex<VecDeque<FormResult>>,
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
            pending_results: Mutex::default(),
        }
    }

    /// Stores a result page and returns its id, which begins with this node's id.
    pub fn store(&self, user: &str, html: String) -> Result<String, NodeError> {
        let random_bytes = rng::array::<16>().map_err(NodeError::io("keeping a result"))?;
        let id = format!(
            "{}-{}",
            self.cluster.identity.node,
            codec::hex(&random_bytes)
        );

        let mut pending_results = self.pending_results.lock();
        pending_results.retain(|result| result.stored_at.elapsed() < RESULT_TTL);
        if pending_results.len() == RESULTS_MAX {
            pending_results.pop_front();
        }
        pending_results.push_back(FormResult {
            id: id.clone(),
            user: user.to_owned(),
            html,
            stored_at: time::mono(),
        });
        Ok(id)
    }

    /// Removes a result page from the node that holds it, and returns the page. Returns `None` if
    /// the page was already taken, has expired or belongs to another user.
    pub async fn take(&self, user: &str, id: &str) -> Result<Option<String>, FetchError> {
        let Some(holder_node) = id
            .split('-')
            .next()
            .and_then(|node| node.parse().ok())
            .map(NodeId)
        else {
            return Ok(None);
        };
        if holder_node == self.cluster.identity.node {
            return Ok(self.take_local(user, id));
        }

        if self.control.state().member(holder_node).is_none() {
            return Ok(None);
        }

        let request = DiagnosisQuery::FormResult {
            user: user.to_owned(),
            id: id.to_owned(),
        };
        let response = self
            .cluster
            .query_peer(holder_node, request, FETCH_TIMEOUT)
            .await?;
        Ok(serde_json::from_slice(&response.0)?)
    }

    pub fn take_local(&self, user: &str, id: &str) -> Option<String> {
        let mut pending_results = self.pending_results.lock();
        pending_results.retain(|result| result.stored_at.elapsed() < RESULT_TTL);
        let index = pending_results
            .iter()
            .position(|result| result.id == id && result.user == user)?;
        pending_results.remove(index).map(|result| result.html)
    }
}
