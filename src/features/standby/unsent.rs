//! Exports and drops the *unsent writes*: those that this cluster took as the primary, and that the
//! new primary never received.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;
use tokio::sync::mpsc;

use super::StandbyService;
use super::pages::decode_objects;
use ringfort_base::{codec, time};
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::control::Command;
use ringfort_proto::kv::key::Key;
use ringfort_proto::kv::object::Object;
use ringfort_proto::kv::strong::cell;
use ringfort_proto::standby::{SavedKeys, StandbyCommand};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_transfer::import::exported::{self, JsonWhitespace};

impl StandbyService {
    /// Fails while a former primary has yet to save its unsent writes, so that an export is never
    /// taken for complete too early.
    async fn saved_unsent_writes(&self) -> Result<Vec<SavedKeys>, NodeError> {
        self.control.raft.catch_up().await?;
        let state = self.control.state();
        let standby = &state.sections.standby;
        if standby.former().is_some_and(|it| it.changed_keys.is_none()) {
            return Err(NodeError::conflict(
                "the unsent writes are not saved yet; run `ringfort standby rejoin`, and wait until this site is the standby",
            ));
        }
        Ok(standby.unsent_writes().collect())
    }

    /// Streams the unsent writes as JSON lines.
    pub async fn export_unsent(self: &Arc<Self>, caller: &Caller) -> Result<BodyChunks, NodeError> {
        let unsent = self.saved_unsent_writes().await?;
        let audit_text = "exports the unsent writes".to_owned();
        self.control
            .record_audit(caller, AuditAction::Inspect, audit_text)
            .await?;

        let this = Arc::clone(self);
        let (chunk_tx, chunks) = mpsc::channel(1);
        worker::spawn_producer("exporting unsent writes", chunk_tx.clone(), async move {
            for saved_keys in unsent {
                for page_number in 0..saved_keys.pages.count {
                    let lines = this.lines_of_page(saved_keys, page_number).await;
                    let has_failed = lines.is_err();
                    if chunk_tx.send(lines).await.is_err() || has_failed {
                        return;
                    }
                }
            }
        });
        Ok(chunks)
    }

    async fn lines_of_page(&self, saved_keys: SavedKeys, page_number: u32) -> io::Result<Bytes> {
        let page = self
            .read_page(saved_keys.pages, page_number)
            .await
            .map_err(io::Error::other)?;

        let mut lines = Vec::new();
        for (key, object) in decode_objects(&page).map_err(io::Error::other)? {
            if let Some(bucket) = page.bucket_names.get(&key.bucket()) {
                let key = Key::new(key.user_key().to_vec()).map_err(io::Error::other)?;
                write_line((bucket, saved_keys.since_ms), &key, &object, &mut lines)?;
            }
        }
        Ok(lines.into())
    }

    pub async fn drop_unsent(&self, caller: &Caller) -> Result<(), NodeError> {
        let unsent = self.saved_unsent_writes().await?;
        if self.control.state().sections.standby.former().is_some() {
            return Err(NodeError::conflict(
                "the rejoin still needs these keys; wait until this site is the standby",
            ));
        }

        for saved_keys in unsent {
            let command = StandbyCommand::DropUnsent(saved_keys.pages);
            self.control
                .submit(caller, Command::Standby(command))
                .await?;
            self.delete_pages(saved_keys.pages).await;
        }
        Ok(())
    }
}

/// Writes a key as a line of an export, with its bucket in the field `in`, and the moment of the
/// takeover in `after`. Expired values are written too, because the export may be made much later.
fn write_line(
    (bucket, since_ms): (&str, u64),
    key: &Key,
    object: &Object,
    lines: &mut Vec<u8>,
) -> io::Result<()> {
    let values = if cell::is_cell(object) {
        Vec::from_iter(cell::value(object).filter(|value| value.live_value(0).is_some()))
    } else {
        Vec::from_iter(object.live_siblings(0))
    };

    let mut line = Vec::new();
    if values.is_empty() {
        let deletion = match key.as_text() {
            Some(text) => json!({ "key": text, "deleted": true }),
            None => json!({ "key_b64": codec::base64(key.as_bytes()), "deleted": true }),
        };
        line = format!("{deletion}\n").into_bytes();
    } else {
        exported::write_line(
            key,
            &values,
            0,
            (None, JsonWhitespace::Flattened),
            &mut line,
        )?;
    }

    lines.extend(
        format!(
            r#"{{"in":{},"after":"{}","#,
            json!(bucket),
            time::rfc3339(since_ms)
        )
        .bytes(),
    );
    lines.extend(line.into_iter().skip(1));
    Ok(())
}
