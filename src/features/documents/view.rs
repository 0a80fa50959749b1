//! Builds the views of documents (versioned configuration) for the API, the console and the CLI.
//! The views show documents, their versions, and diffs between versions.

use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use similar::TextDiff;

use super::{DocumentService, check_read_access};
use ringfort_base::api_enum;
use ringfort_base::{schema, sort};
use ringfort_proto::documents::{Content, Document, Version};
use ringfort_proto::tasks::schedule::format_tick;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::subsystem::{BundlePart, Subsystem};
use ringfort_runtime::telemetry::Gauge;
use ringfort_runtime::worker;

/// A support bundle groups the routing table's rules by first path segment and target. It lists at
/// most this many groups.
const BUNDLE_ROUTES_MAX: usize = 100;

/// After this time the diff algorithm stops optimizing. The diff is then still correct, but may not
/// be the shortest.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "DocumentVersion")]
pub struct VersionView {
    pub version: u64,
    pub state: VersionState,
    /// When the version takes effect.
    #[schemars(transform = schema::time)]
    pub from: String,
    /// When the version was created.
    #[schemars(transform = schema::time)]
    pub made: String,
    pub author: String,
    /// Whether this version removes the document.
    pub removes: bool,
    pub content_type: Option<String>,
    pub bytes: u64,
    pub sha256: Option<String>,
}

api_enum! {
    pub enum VersionState {
        Past = "past",
        Current = "current",
        Staged = "staged",
        Cancelled = "cancelled",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "TimedDocument")]
pub struct DocumentView {
    pub name: String,
    pub current: Option<VersionView>,
    /// The versions that have not taken effect yet, the earliest first.
    pub staged: Vec<VersionView>,
    /// The number of versions.
    pub versions: u64,
}

/// A page of versions, the highest number first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "DocumentVersions")]
pub struct VersionsView {
    pub versions: Vec<VersionView>,
    /// Pass this as `before` to get the next page.
    pub next: Option<u64>,
}

impl VersionView {
    fn new(version: &Version, current_number: Option<u64>, now_ms: u64) -> Self {
        let state = if version.is_cancelled {
            VersionState::Cancelled
        } else if version.from_ms > now_ms {
            VersionState::Staged
        } else if Some(version.number) == current_number {
            VersionState::Current
        } else {
            VersionState::Past
        };

        let content = version.content.as_ref();
        Self {
            version: version.number,
            state,
            from: format_tick(version.from_ms),
            made: format_tick(version.created_ms),
            author: version.author.clone(),
            removes: content.is_none(),
            content_type: content.map(|content| content.content_type.clone()),
            bytes: content.map_or(0, |content| content.bytes),
            sha256: content.map(Content::archive_key),
        }
    }
}

impl DocumentView {
    fn new(name: &str, document: &Document, now_ms: u64) -> Self {
        let current = document.version_in_force(now_ms);
        let to_view =
            |version| VersionView::new(version, current.map(|current| current.number), now_ms);
        let mut staged: Vec<_> = document.staged_versions(now_ms).collect();
        sort::by_key(&mut staged, |version| version.from_ms);
        let staged = staged.into_iter().map(to_view).collect();

        let version_count = document.versions.len() as u64;
        Self {
            name: name.to_owned(),
            current: current.map(to_view),
            staged,
            versions: version_count,
        }
    }
}

impl DocumentService {
    /// Returns all documents sorted by name, including removed documents.
    pub fn views(&self) -> Vec<DocumentView> {
        let documents = self.documents();
        let now_ms = self.display_time_ms(&documents);
        documents
            .all
            .iter()
            .map(|(name, document)| DocumentView::new(name, document, now_ms))
            .collect()
    }

    /// Returns the time that selects which version is shown as current.
    ///
    /// Until this node has checked its clock against its peers, the result is `sealed_until_ms`,
    /// the time up to which the version history is final. `Self::now_ms` is avoided until then,
    /// because with a wrong clock that call could permanently switch this node to a future version.
    fn display_time_ms(&self, documents: &ringfort_proto::documents::Documents) -> u64 {
        if self.cluster.has_waited_for_clocks() {
            self.now_ms(documents)
        } else {
            documents.sealed_until_ms
        }
    }

    pub async fn view(&self, caller: &Caller, name: &str) -> Result<DocumentView, NodeError> {
        check_read_access(caller, name)?;
        let documents = self.documents_refreshed_for(name).await;
        Ok(DocumentView::new(
            name,
            documents.by_name(name)?,
            self.synchronized_now_ms(&documents).await,
        ))
    }

    pub async fn versions(
        &self,
        caller: &Caller,
        name: &str,
        before_number: Option<u64>,
        limit: usize,
    ) -> Result<VersionsView, NodeError> {
        check_read_access(caller, name)?;
        let documents = self.documents_refreshed_for(name).await;
        let document = documents.by_name(name)?;
        let now_ms = self.synchronized_now_ms(&documents).await;
        let current_number = document
            .version_in_force(now_ms)
            .map(|version| version.number);

        let older_versions = document.versions.iter().rev().filter(|version| {
            before_number.is_none_or(|before_number| version.number < before_number)
        });
        let versions: Vec<_> = older_versions
            .take(limit)
            .map(|version| VersionView::new(version, current_number, now_ms))
            .collect();

        let first_number = document.versions.first().map(|first| first.number);
        Ok(VersionsView {
            next: versions
                .last()
                .map(|last| last.version)
                .filter(|last| Some(*last) > first_number),
            versions,
        })
    }

    /// Returns a unified diff of two versions. The new version defaults to the highest-numbered
    /// version that is not cancelled. The old version defaults to the one that the new version
    /// replaces.
    pub async fn diff(
        &self,
        caller: &Caller,
        name: &str,
        old_number: Option<u64>,
        new_number: Option<u64>,
    ) -> Result<String, NodeError> {
        check_read_access(caller, name)?;
        let documents = self.documents_refreshed_for(name).await;
        let document = documents.by_name(name)?;

        let latest_number = document
            .versions
            .iter()
            .rev()
            .find(|version| !version.is_cancelled)
            .map_or(1, |version| version.number);
        let new_version = self
            .version(caller, name, new_number.unwrap_or(latest_number))
            .await?;

        let earlier_versions = document.versions.iter().filter(|version| {
            !version.is_cancelled
                && (version.from_ms, version.number) < (new_version.from_ms, new_version.number)
        });
        let replaced_number = earlier_versions
            .max_by_key(|version| (version.from_ms, version.number))
            .map(|version| version.number);
        let old_version = match old_number.or(replaced_number) {
            Some(number) => Some(self.version(caller, name, number).await?),
            None => None,
        };

        let old_text = self.diff_text(old_version.as_ref()).await?;
        let new_text = self.diff_text(Some(&new_version)).await?;
        let titles = [
            old_version.map_or(0, |old_version| old_version.number),
            new_version.number,
        ]
        .map(|number| format!("{name} version {number}"));

        worker::run_blocking("comparing documents", move || {
            let diff = TextDiff::configure()
                .timeout(DIFF_TIMEOUT)
                .diff_lines(&old_text, &new_text);
            Ok(diff
                .unified_diff()
                .header(&titles[0], &titles[1])
                .to_string())
        })
        .await
    }

    /// Returns the text of a version for a diff. Single-line JSON is split into lines, because any
    /// change would otherwise mark the whole document as changed.
    async fn diff_text(&self, version: Option<&Version>) -> Result<String, NodeError> {
        let Some(content) = version.and_then(|version| version.content.as_ref()) else {
            return Ok(String::new());
        };

        let body = self.body(content).await?;
        let Ok(text) = std::str::from_utf8(&body.0) else {
            return Ok(format!(
                "{} bytes that are not text, SHA-256 {}\n",
                content.bytes,
                content.archive_key()
            ));
        };

        let is_one_line_json = !text.trim_end().contains('\n')
            && serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok();
        Ok(if is_one_line_json {
            split_json_into_lines(text.trim_end())
        } else {
            text.to_owned()
        })
    }
}

impl Subsystem for DocumentService {
    fn gauges(&self) -> Vec<Gauge> {
        let documents = self.documents();
        let gauge = |name, help, value: usize| Gauge {
            name,
            help,
            value: value as u64,
        };
        let now_ms = self.display_time_ms(&documents);
        vec![
            gauge(
                "ringfort_documents",
                "Documents that are not removed.",
                documents
                    .all
                    .values()
                    .filter(|document| document.is_in_use(now_ms))
                    .count(),
            ),
            gauge(
                "ringfort_document_versions_staged",
                "Versions that wait for their time.",
                documents
                    .unsealed_start_times()
                    .filter(|from_ms| *from_ms > now_ms)
                    .count(),
            ),
        ]
    }

    /// Lists the documents for the support bundle, without their content. Also lists the path
    /// prefixes and target servers of the routing table.
    fn bundle_part(&self) -> Option<BundlePart<'_>> {
        Some(BundlePart::new("documents", async {
            let version_to_json = |name: &str, version: &VersionView| {
                let description = if version.removes {
                    "removes it".to_owned()
                } else {
                    format!("{} bytes", version.bytes)
                };
                json!({ "name": name, "version": version.version, "from": version.from, "at": version.made, "by": version.author, "what": description })
            };

            let views = self.views();
            let current: Vec<_> = views
                .iter()
                .filter_map(|document| {
                    Some(version_to_json(&document.name, document.current.as_ref()?))
                })
                .collect();
            let staged: Vec<_> = views
                .iter()
                .flat_map(|document| {
                    document
                        .staged
                        .iter()
                        .map(|version| version_to_json(&document.name, version))
                })
                .collect();

            let table_result = self.current_routing_table().await;
            let rules = table_result
                .iter()
                .flatten()
                .flat_map(|(_, table)| &table.rules);
            // A table may have a rule for each device, so rules are grouped by the first segment of
            // their path.
            let mut rule_counts = BTreeMap::<_, usize>::new();
            for rule in rules {
                let first_segment = rule
                    .path
                    .trim_start_matches('/')
                    .split_once('/')
                    .map_or_else(String::new, |(first, _)| format!("/{first}"));
                *rule_counts
                    .entry((format!("{first_segment}/…"), rule.redacted_target()))
                    .or_default() += 1;
            }
            let routes = rule_counts.into_iter().take(BUNDLE_ROUTES_MAX).map(
                |((path, target), count)| json!({ "patterns": path, "to": target, "count": count }),
            );

            let failure = table_result
                .as_ref()
                .err()
                .map(|_| "the routing table cannot be read");
            json!({ "documents": current, "staged": staged, "routes": Vec::from_iter(routes), "failure": failure })
        }))
    }
}

/// Splits valid JSON into lines. Unlike reformatting with a parser, this preserves the notation of
/// numbers and the order of object members.
fn split_json_into_lines(json: &str) -> String {
    let mut text = String::new();
    let mut is_in_string = false;
    let mut is_escaped = false;
    for character in json.chars() {
        if !is_in_string && matches!(character, '}' | ']') && !text.ends_with('\n') {
            text.push('\n');
        }
        if is_in_string || !character.is_whitespace() {
            text.push(character);
        }
        if !is_in_string && matches!(character, '{' | '[' | ',') {
            text.push('\n');
        }

        is_in_string ^= character == '"' && !is_escaped;
        is_escaped = is_in_string && character == '\\' && !is_escaped;
    }
    text + "\n"
}
