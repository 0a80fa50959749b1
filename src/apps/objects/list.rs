//! Lists the app's stored objects with their alarms and state. A stored object is an instance of
//! one of the app's classes, whose state is stored in one row. The lists of objects and of devices
//! that operators see are both built from this module.

use std::collections::BTreeSet;

use super::Objects;
use ringfort_base::search::Phrase;
use ringfort_features::kv_requests::forward_range;
use ringfort_proto::app::call::ObjectError;
use ringfort_proto::app::row::ObjectRow;
use ringfort_proto::app::turn::Refusal;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

/// The maximum number of objects that `Objects::alarmed_ids` reads for each class and alarm.
pub const ALARMED_OBJECTS_MAX: usize = 1000;

/// Selects the object ids to list.
pub enum IdSearch<'a> {
    Prefix(&'a str),
    /// Matches ids that contain the phrase. This scans all ids of the class.
    Phrase(Phrase),
}

pub struct ListedObject {
    pub id: String,
    /// When the object's row was last written, as Unix time.
    pub written_ms: u64,
    pub row: Result<ObjectRow, NodeError>,
}

impl Objects {
    /// Reads an object's row. An object that does not exist yields a row without state.
    pub(crate) async fn stored_row(&self, class: &str, id: &str) -> Result<ObjectRow, NodeError> {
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
        (search, after): (&IdSearch<'_>, &str),
        limit: usize,
    ) -> Result<(Vec<ListedObject>, Option<String>), NodeError> {
        // All objects of a class share one bucket, so a placeholder id is enough to find it.
        let bucket = self.resolve(class, "-")?.bucket;
        let range = |prefix: &str| forward_range(prefix, after);
        let (keys, next_key) = match search {
            IdSearch::Prefix(prefix) => {
                let page = self.kv.list(&bucket, range(prefix), limit).await?;
                (page.keys, page.resume_after)
            }
            IdSearch::Phrase(phrase) => {
                let has_phrase = |key: &[u8], _: &_| phrase.is_in(&String::from_utf8_lossy(key));
                let (scanned, _) = self
                    .kv
                    .scan_values(&bucket, range(""), limit, has_phrase)
                    .await?;
                (
                    scanned.rows.into_iter().map(|(entry, _)| entry).collect(),
                    scanned.resume_after,
                )
            }
        };

        let mut objects = join_all(keys.iter().map(|entry| async move {
            let id = String::from_utf8_lossy(&entry.key).into_owned();
            ListedObject {
                row: self.stored_row(class, &id).await,
                id,
                written_ms: entry.modified_ms,
            }
        }))
        .await;

        // Omit removed objects, whose rows remain without state for a day.
        objects.retain(|it| !it.row.as_ref().is_ok_and(|row| row.state.is_none()));
        Ok((
            objects,
            next_key.map(|key| String::from_utf8_lossy(&key).into_owned()),
        ))
    }

    /// Returns the ids of the objects with a raised alarm, and whether the result was truncated.
    pub(crate) async fn alarmed_ids(&self) -> Result<(BTreeSet<String>, bool), NodeError> {
        let mut ids = BTreeSet::new();
        let mut has_more = false;
        let Some(package) = self.host.package() else {
            return Ok((ids, has_more));
        };

        for class in package.manifest.objects.values() {
            for alarm in package.manifest.object_alarm_names() {
                let page = self
                    .query_alarm_index(&class.bucket, Some(alarm), None, ALARMED_OBJECTS_MAX)
                    .await?;
                has_more |= page.next_cursor.is_some();
                ids.extend(page.ids);
            }
        }
        Ok((ids, has_more))
    }
}
