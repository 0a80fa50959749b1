//! Lists objects with their alarms and state, for the lists of objects and of devices.

use std::collections::BTreeSet;

use super::Objects;
use ringfort_base::search::Phrase;
use ringfort_features::kv_requests::forward_range;
use ringfort_proto::app::call::ObjectError;
use ringfort_proto::app::row::ObjectRow;
use ringfort_proto::app::turn::Refusal;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::join::join_all;

/// The maximum number of objects per class and alarm that the list of devices searches.
pub const ALARMED_MAX: usize = 1000;

/// Which ids of a class are listed.
pub enum IdSearch<'a> {
    Prefix(&'a str),
    /// Matches ids that contain the phrase. This scans all ids of the class.
    Phrase(Phrase),
}

pub struct ListedObject {
    pub id: String,
    pub written_ms: u64,
    pub row: Result<ObjectRow, NodeError>,
}

impl Objects {
    /// Reads an object's row. An object that does not exist yields a row without state.
    pub(crate) async fn stored_row(&self, class: &str, id: &str) -> Result<ObjectRow, NodeError> {
        let value = self
            .keys
            .strong()
            .read(&self.resolve(class, id)?.key)
            .await?;
        let Some((_, body)) = value.as_ref().and_then(|value| value.live(0)) else {
            return Ok(ObjectRow::default());
        };
        Ok(ObjectRow::decode(&body.0).ok_or(ObjectError::Refused(Refusal::Unreadable))?)
    }

    /// A page of a class's objects, and the id after which the next page begins.
    pub async fn list_class(
        &self,
        class: &str,
        (search, after): (&IdSearch<'_>, &str),
        limit: usize,
    ) -> Result<(Vec<ListedObject>, Option<String>), NodeError> {
        // Any id resolves to the bucket of its class.
        let bucket = self.resolve(class, "-")?.bucket;
        let range = |prefix: &str| forward_range(prefix, after);
        let (keys, next) = match search {
            IdSearch::Prefix(prefix) => {
                let page = self.keys.list(&bucket, range(prefix), limit).await?;
                (page.keys, page.next)
            }
            IdSearch::Phrase(phrase) => {
                let has_phrase = |key: &[u8], _: &_| phrase.is_in(&String::from_utf8_lossy(key));
                let (found, _) = self
                    .keys
                    .scan(&bucket, range(""), limit, has_phrase)
                    .await?;
                (
                    found.rows.into_iter().map(|(listed, _)| listed).collect(),
                    found.next,
                )
            }
        };

        let mut objects = join_all(keys.iter().map(|listed| async move {
            let id = String::from_utf8_lossy(&listed.key).into_owned();
            ListedObject {
                row: self.stored_row(class, &id).await,
                id,
                written_ms: listed.at_ms,
            }
        }))
        .await;

        // A removed object keeps its row for a day.
        objects.retain(|it| !it.row.as_ref().is_ok_and(|row| row.state.is_none()));
        Ok((
            objects,
            next.map(|key| String::from_utf8_lossy(&key).into_owned()),
        ))
    }

    /// The ids of objects that have an alarm, and whether there are more than those.
    pub(crate) async fn alarmed_ids(&self) -> Result<(BTreeSet<String>, bool), NodeError> {
        let mut ids = BTreeSet::new();
        let mut has_more = false;
        let Some(package) = self.host.package() else {
            return Ok((ids, has_more));
        };

        for class in package.manifest.objects.values() {
            for alarm in package.manifest.object_alarms() {
                let page = self
                    .query_alarm_index(&class.bucket, Some(alarm), None, ALARMED_MAX)
                    .await?;
                has_more |= page.next.is_some();
                ids.extend(page.ids);
            }
        }
        Ok((ids, has_more))
    }
}
