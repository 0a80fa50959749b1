//! Loads and caches the routing table. The routing table is a configuration document. It maps each
//! request path to a target, such as a bucket or another server.

use std::sync::Arc;

use super::DocumentService;
use crate::errors::corrupt_error;
use ringfort_proto::documents::routes::Table;
use ringfort_proto::documents::{Content, routes};
use ringfort_runtime::error::NodeError;

impl DocumentService {
    /// Returns the version number and the contents of the routing table in force. Uses this node's
    /// copy of the cluster configuration.
    pub async fn current_routing_table(&self) -> Result<Option<(u64, Arc<Table>)>, NodeError> {
        let documents = self.documents();
        let now_ms = self.synchronized_now_ms(&documents).await;
        let version = documents
            .all
            .get(routes::DOCUMENT_NAME)
            .and_then(|document| document.version_in_force(now_ms));
        let Some((number, content)) =
            version.and_then(|version| Some((version.number, version.content.as_ref()?)))
        else {
            return Ok(None);
        };

        let cached_table = self
            .cached_routing_table
            .lock()
            .clone()
            .filter(|(sha256, _)| *sha256 == content.sha256);
        let table = match cached_table {
            Some((_, table)) => table,
            None => {
                let table = Arc::new(self.parse_routing_table(content).await?);
                *self.cached_routing_table.lock() = Some((content.sha256, Arc::clone(&table)));
                table
            }
        };
        Ok(Some((number, table)))
    }

    pub async fn parse_routing_table(&self, content: &Content) -> Result<Table, NodeError> {
        Table::parse(&self.body(content).await?.0).map_err(corrupt_error)
    }

    /// Returns the names of the buckets that appear in the table's rules but do not exist.
    pub fn missing_buckets(&self, table: &Table) -> std::collections::BTreeSet<String> {
        let view = self.control.view();
        table
            .rules
            .iter()
            .filter_map(|rule| rule.bucket())
            .filter(|name| view.user_bucket(name).is_err())
            .map(str::to_owned)
            .collect()
    }
}
