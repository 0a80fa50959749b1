//! Lists the app's stored objects with their alarms and state. A stored object is an instance of
//! one of the app's classes, and its state is stored in one row. This module supplies the data for
//! the operator's object list and device list.

use std::collections::BTreeSet;

use super::Objects;
use ringfort_base::search::Phrase;
use ringfort_features::kv_requests::forward_range;
use ringfort_proto::app::call::ObjectError;
use ringfort_proto::app::row::ObjectRow;
use ringfort_proto::app::turn::Refusal;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

/// The maximum number of ids that `Objects::ids_with_alarms` reads for each class and alarm.
pub const IDS_PER_ALARM_MAX: usize = 1000;

/// Selects the object ids to list.
pub enum IdSearch<'a> {
    Prefix(&'a str),
    /// Matches ids that contain the phrase. This scans all ids of the class.
    Phrase(Phrase),
}

pub struct ListedObject {
    pub id: String,
    /// When the object's row was last written, in Unix milliseconds.
    pub written_ms: u64,
    pub row: Result<ObjectRow, NodeError>,
}

impl Objects {
    /// Reads an object's row. Returns an empty row if the object does not exist.
    pub(crate) async fn read_stored_row(
        &self,
        class: &str,
        id: &str,
    ) -> Result<ObjectRow, NodeError> {
        let value = self.kv.strong().read(&self.resolve(class, id)?.key).await?;
        let Some((_, body)) = value.as_ref().and_then(|value| value.live_value(0)) else {
            return Ok(ObjectRow::default());
        };
        Ok(ObjectRow::decode(&body.0).ok_or(ObjectError::Refused(Refusal::Unreadable))?)
    }

    /// Returns one page of a class's objects, and the id after which the next page begins.
    pub async fn list_objects_of_class(
        &self,
        class: &str,
        (search, after_id): (&IdSearch<'_>, &str),
        limit: usize,
    ) -> Result<(Vec<ListedObject>, Option<String>), NodeError> {
        // All objects of a class share one bucket, so a placeholder id is enough to find it.
        let bucket = self.resolve(class, "-")?.bucket_name;
        let range_with_prefix = |prefix: &str| forward_range(prefix, after_id);
        let (listed_keys, cursor_key) = match search {
            IdSearch::Prefix(prefix) => {
                let page = self
                    .kv
                    .list(&bucket, range_with_prefix(prefix), limit)
                    .await?;
                (page.keys, page.resume_after)
            }
            IdSearch::Phrase(phrase) => {
                let has_phrase = |key: &[u8], _: &_| phrase.is_in(&String::from_utf8_lossy(key));
                let (scan_page, _) = self
                    .kv
                    .scan_values(&bucket, range_with_prefix(""), limit, has_phrase)
                    .await?;
                (
                    scan_page.rows.into_iter().map(|(entry, _)| entry).collect(),
                    scan_page.resume_after,
                )
            }
        };

        let mut objects = join_all(listed_keys.iter().map(|entry| async move {
            let id = String::from_utf8_lossy(&entry.key).into_owned();
            ListedObject {
                row: self.read_stored_row(class, &id).await,
                id,
                written_ms: entry.modified_ms,
            }
        }))
        .await;

        // Omit removed objects. Their rows remain for a day, but have no state.
        objects.retain(|object| !object.row.as_ref().is_ok_and(|row| row.state.is_none()));
        Ok((
            objects,
            cursor_key.map(|key| String::from_utf8_lossy(&key).into_owned()),
        ))
    }

    /// Returns the ids of the objects with a raised alarm, and whether the result was truncated.
    pub(crate) async fn ids_with_alarms(&self) -> Result<(BTreeSet<String>, bool), NodeError> {
        let mut ids = BTreeSet::new();
        let mut is_truncated = false;
        let Some(package) = self.host.running_package() else {
            return Ok((ids, is_truncated));
        };

        for class in package.manifest.classes.values() {
            for alarm_name in package.manifest.object_alarm_names() {
                let page = self
                    .query_alarm_index(&class.bucket, Some(alarm_name), None, IDS_PER_ALARM_MAX)
                    .await?;
                is_truncated |= page.next_cursor.is_some();
                ids.extend(page.ids);
            }
        }
        Ok((ids, is_truncated))
    }
}
