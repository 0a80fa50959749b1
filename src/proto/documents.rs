//! A document is a named piece of configuration, such as a tariff or the routing table. It has a
//! history of versions, each of which applies from a given time.
//!
//! Each version has a start time, `from_ms`. The version *in force* at a moment is the one that
//! started last; on a tie, the higher version number wins. A version that starts in the future is
//! *staged*.
//!
//! The history of all documents is immutable up to one common time, the *seal* (`sealed_until_ms`).
//! No command can change which version was in force up to the seal, so all nodes agree about that
//! period. The only exception is [`DocumentCommand::ResetSeal`], which moves the seal back after a
//! wrong clock has pushed it into the future.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::kv::key;
use crate::refusal::{Reason, Refused, invalid_field};
use crate::tasks::schedule::format_tick;
use ringfort_base::codec::Blob;
use ringfort_base::limits::BUCKET_NAME_BYTES_MAX;
use ringfort_base::shared::Shared;
use ringfort_base::{checksum, codec};

pub mod routes;
#[cfg(test)]
mod tests;

/// The internal bucket that archives the bodies of past and cancelled versions. A body's key is its
/// SHA-256.
pub const BUCKET: &str = "~documents";
/// The maximum size of a body. A version must fit into one command of the Raft log.
pub const BODY_BYTES_MAX: usize = 192 * 1024;
/// The maximum number of documents, not counting removed ones.
pub const DOCUMENTS_MAX: usize = 64;
/// The maximum total size of the bodies that are not archived: those of current and staged
/// versions. Every node holds them in memory.
const IN_MEMORY_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The maximum total number of versions of all documents: ten changes a day for thirteen years, or
/// about 5 MB of Raft-replicated state. A version that removes a document is exempt from this
/// limit.
const VERSIONS_MAX: usize = 50_000;
/// How far in the past a requested start time may be. A start time within this tolerance is treated
/// as "now", because a request takes time and clocks differ.
pub const PAST_START_TOLERANCE_MS: u64 = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Documents {
    /// The documents by name.
    pub all: BTreeMap<String, Shared<Document>>,
    /// The time up to which the history is sealed, in milliseconds since 1970.
    pub sealed_until_ms: u64,
    /// How often an admin has reset the seal.
    pub seal_reset_count: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Document {
    /// The versions, sorted by number. The numbers begin at 1. They may have a gap after a restore
    /// from a backup, or after a disaster recovery of the control state.
    pub versions: Vec<Version>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub number: u64,
    /// When the version comes into force.
    pub from_ms: u64,
    /// When the version was created.
    pub created_ms: u64,
    pub author: String,
    /// Whether the author scheduled the version for a future time.
    pub was_staged: bool,
    pub is_cancelled: bool,
    /// `None` if this version removes the document.
    pub content: Option<Content>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    pub content_type: String,
    /// The size of the body.
    pub bytes: u64,
    pub sha256: [u8; 32],
    /// The body, or `None` once it is archived in [`BUCKET`].
    pub body: Option<Blob>,
}

/// A proposed version, which has no number yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Draft {
    pub content: Option<Content>,
    /// When the version comes into force. `None` means at once.
    pub from_ms: Option<u64>,
    /// The number of the version that the author last saw, from the `If-Match` header. It is 0 if
    /// the author saw no version, and `None` if the header is missing.
    pub base_version: Option<u64>,
    pub author: String,
    /// When the draft was submitted.
    pub submitted_ms: u64,
}

/// A change to the documents. It is stored in the Raft log, so variants are appended, never
/// reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DocumentCommand {
    Put {
        name: String,
        draft: Box<Draft>,
    },
    /// Cancels a staged version.
    Cancel {
        name: String,
        number: u64,
        at_ms: u64,
    },
    /// Seals the history up to `at_ms`.
    Seal {
        at_ms: u64,
    },
    /// Moves the seal back to `at_ms`.
    ResetSeal {
        at_ms: u64,
    },
    /// Removes this version's body from the control state. The body must already be stored in
    /// [`BUCKET`].
    Archive {
        name: String,
        number: u64,
    },
    /// Appends a version from a backup, with its original number and times.
    Restore {
        name: String,
        version: Box<Version>,
        sealed_until_ms: u64,
    },
}

impl DocumentCommand {
    /// The audit log text. It follows the author's name, as in "alice removes document `tariff`".
    pub fn describe(&self) -> String {
        match self {
            Self::Put { name, draft } => {
                let from_text = draft
                    .from_ms
                    .map(|ms| format!(" from {}", format_tick(ms)))
                    .unwrap_or_default();
                match &draft.content {
                    Some(content) => {
                        format!("sets document `{name}`{from_text}: {} bytes", content.bytes)
                    }
                    None => format!("removes document `{name}`{from_text}"),
                }
            }
            Self::Cancel { name, number, .. } => {
                format!("cancels version {number} of document `{name}`")
            }
            Self::Seal { .. } => "seals the history of documents".to_owned(),
            Self::ResetSeal { at_ms } => {
                format!("resets the seal of documents to {}", format_tick(*at_ms))
            }
            Self::Archive { name, number } => {
                format!("archives version {number} of document `{name}`")
            }
            Self::Restore { name, version, .. } => {
                format!("restores version {} of document `{name}`", version.number)
            }
        }
    }
}

impl Content {
    pub fn new(content_type: String, body: Blob) -> Self {
        Self {
            content_type,
            bytes: body.0.len() as u64,
            sha256: checksum::sha256(&[&body.0]),
            body: Some(body),
        }
    }

    /// The body's key in [`BUCKET`].
    pub fn archive_key(&self) -> String {
        codec::hex(&self.sha256)
    }
}

impl Version {
    /// The body. `None` if it is archived, or if this version removes the document.
    pub fn body(&self) -> Option<&Blob> {
        self.content.as_ref()?.body.as_ref()
    }

    /// Returns the content type and the SHA-256. They identify the content even if its body is
    /// archived.
    fn content_identity(content: Option<&Content>) -> Option<(&str, &[u8; 32])> {
        content.map(|content| (content.content_type.as_str(), &content.sha256))
    }

    /// Whether `self` and `other` are the same version, even if one of them was read from a backup.
    pub fn is_copy_of(&self, other: &Self) -> bool {
        (
            self.number,
            self.created_ms,
            Self::content_identity(self.content.as_ref()),
        ) == (
            other.number,
            other.created_ms,
            Self::content_identity(other.content.as_ref()),
        )
    }
}

impl Document {
    fn uncancelled_versions(&self) -> impl Iterator<Item = &Version> {
        self.versions.iter().filter(|version| !version.is_cancelled)
    }

    pub fn version(&self, number: u64) -> Option<&Version> {
        self.versions.get(self.version_index(number)?)
    }

    fn version_mut(&mut self, number: u64) -> Option<&mut Version> {
        let index = self.version_index(number)?;
        self.versions.get_mut(index)
    }

    fn version_index(&self, number: u64) -> Option<usize> {
        self.versions
            .binary_search_by_key(&number, |version| version.number)
            .ok()
    }

    /// The number of the latest version, or 0 if there is none.
    pub fn last_version_number(&self) -> u64 {
        self.versions.last().map_or(0, |version| version.number)
    }

    pub fn version_in_force(&self, at_ms: u64) -> Option<&Version> {
        self.uncancelled_versions()
            .filter(|version| version.from_ms <= at_ms)
            .max_by_key(|version| (version.from_ms, version.number))
    }

    /// The versions that come into force after `at_ms`.
    pub fn staged_versions(&self, at_ms: u64) -> impl Iterator<Item = &Version> {
        self.uncancelled_versions()
            .filter(move |version| version.from_ms > at_ms)
    }

    /// The version that comes into force next.
    pub fn next_in_force(&self, at_ms: u64) -> Option<&Version> {
        self.version_in_force(
            self.staged_versions(at_ms)
                .map(|version| version.from_ms)
                .min()?,
        )
    }

    /// Whether the document has content at `at_ms`, or a staged version with content.
    pub fn is_in_use(&self, at_ms: u64) -> bool {
        self.version_in_force(at_ms)
            .into_iter()
            .chain(self.staged_versions(at_ms))
            .any(|version| version.content.is_some())
    }

    /// The existing version that `draft` duplicates, if there is one.
    pub fn find_duplicate(&self, draft: &Draft, now_ms: u64) -> Option<&Version> {
        let current = self.version_in_force(draft.from_ms.unwrap_or(0).max(now_ms))?;
        let has_same_start = draft
            .from_ms
            .is_none_or(|from_ms| from_ms <= now_ms || from_ms == current.from_ms);
        (has_same_start
            && Version::content_identity(current.content.as_ref())
                == Version::content_identity(draft.content.as_ref()))
        .then_some(current)
    }

    /// Checks that `base_version`, the version that the author last saw, is the version in force or
    /// the newest staged one.
    ///
    /// `None` is refused while a version is staged, so that the author learns of a version that
    /// would later replace their change.
    fn check_base_version(
        &self,
        name: &str,
        base_version: Option<u64>,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let current_number = self
            .version_in_force(now_ms)
            .filter(|version| version.content.is_some())
            .map_or(0, |version| version.number);
        let staged = self
            .staged_versions(now_ms)
            .max_by_key(|version| version.number);
        match (base_version, staged) {
            (None, None) => Ok(()),
            (None, Some(Version { number, from_ms, .. })) => Err(Reason::VersionRequired.because(format!(
                "version {number} of `{name}` is staged for {}; look at it, then send `If-Match: \"{number}\"` (`--if-match {number}`)",
                format_tick(*from_ms)
            ))),
            (Some(0), None) if current_number == 0 => Ok(()),
            (Some(base_number), _) if base_number > 0 && (base_number == current_number || staged.is_some_and(|staged| staged.number == base_number)) => Ok(()),
            (Some(_), _) => {
                let current_text = if current_number == 0 { "no version".to_owned() } else { format!("version {current_number}") };
                let staged_text = staged.map(|staged| format!(", and version {} is staged", staged.number)).unwrap_or_default();
                Err(Reason::VersionChanged.because(format!("`{name}` is not as you saw it: {current_text} is in force{staged_text}")))
            }
        }
    }
}

impl Documents {
    pub fn has_documents(&self) -> bool {
        !self.all.is_empty()
    }

    pub fn by_name(&self, name: &str) -> Result<&Document, Refused> {
        self.all
            .get(name)
            .map(|document| &**document)
            .ok_or_else(|| missing_document_error(name))
    }

    fn versions(&self) -> impl Iterator<Item = &Version> {
        self.all.values().flat_map(|document| &document.versions)
    }

    /// The start time of each uncancelled version that starts after the seal.
    pub fn unsealed_start_times(&self) -> impl Iterator<Item = u64> {
        self.all
            .values()
            .flat_map(|document| document.staged_versions(self.sealed_until_ms))
            .map(|version| version.from_ms)
    }

    /// The versions that will never be in force again, but whose body is not archived yet.
    pub fn versions_to_archive(&self) -> impl Iterator<Item = (&String, &Version)> {
        self.all.iter().flat_map(move |(name, document)| {
            let current_number = document
                .version_in_force(self.sealed_until_ms)
                .map(|version| version.number);
            let is_obsolete = move |version: &&Version| {
                version.is_cancelled
                    || (version.from_ms <= self.sealed_until_ms
                        && Some(version.number) != current_number)
            };
            document
                .versions
                .iter()
                .filter(|version| version.body().is_some())
                .filter(is_obsolete)
                .map(move |version| (name, version))
        })
    }

    /// Applies a command. A new version's number is greater than `version_number_floor`, so that
    /// numbers are not reused after a restore. An error leaves the state unchanged.
    pub fn apply(
        &mut self,
        command: DocumentCommand,
        version_number_floor: u64,
    ) -> Result<Applied, Refused> {
        match command {
            DocumentCommand::Put { name, draft } => self.put(name, *draft, version_number_floor),
            DocumentCommand::Cancel {
                name,
                number,
                at_ms,
            } => self.cancel(&name, number, at_ms),
            DocumentCommand::Seal { at_ms }
                if self.has_documents() && at_ms > self.sealed_until_ms =>
            {
                self.sealed_until_ms = at_ms;
                Ok(Applied::Changed)
            }
            DocumentCommand::Seal { .. } => Ok(Applied::Unchanged),
            DocumentCommand::ResetSeal { at_ms } => Ok(self.reset_seal(at_ms)),
            DocumentCommand::Archive { name, number } => {
                let may_archive = self.versions_to_archive().any(|(document_name, version)| {
                    *document_name == name && version.number == number
                });
                if !may_archive {
                    return Ok(Applied::Unchanged);
                }

                let version = self
                    .all
                    .get_mut(&name)
                    .and_then(|document| document.version_mut(number));
                let body = version.and_then(|version| version.content.as_mut()?.body.take());
                Ok(Applied::changed_if(body.is_some()))
            }
            DocumentCommand::Restore {
                name,
                version,
                sealed_until_ms,
            } => self.restore(name, *version, sealed_until_ms),
        }
    }

    fn put(
        &mut self,
        name: String,
        draft: Draft,
        version_number_floor: u64,
    ) -> Result<Applied, Refused> {
        check_name(&name)?;

        let empty_document = Document::default();
        let now_ms = draft.submitted_ms.max(self.sealed_until_ms);
        let document = if draft.content.is_some() {
            self.by_name(&name).unwrap_or(&empty_document)
        } else {
            self.by_name(&name)?
        };
        if document.find_duplicate(&draft, now_ms).is_some() {
            return Ok(Applied::Unchanged);
        }

        self.check_start_time(&draft)?;
        document.check_base_version(&name, draft.base_version, now_ms)?;
        if let Some(content) = &draft.content {
            self.check_limits(content, !document.is_in_use(now_ms), now_ms)?;
        }

        let number = document.last_version_number().max(version_number_floor) + 1;
        let from_ms = draft
            .from_ms
            .unwrap_or(0)
            .max(draft.submitted_ms)
            .max(self.sealed_until_ms.saturating_add(1));
        let was_staged = draft
            .from_ms
            .is_some_and(|requested_ms| requested_ms > now_ms);
        // Moving the seal to an unstaged version's start puts that version in force on every node
        // at once, because a node whose clock is behind the seal uses the seal as the current time.
        self.sealed_until_ms = if was_staged { now_ms } else { from_ms };

        let Draft {
            content,
            author,
            submitted_ms,
            ..
        } = draft;
        let version = Version {
            number,
            from_ms,
            created_ms: submitted_ms,
            author,
            was_staged,
            is_cancelled: false,
            content,
        };
        self.all.entry(name).or_default().versions.push(version);
        Ok(Applied::VersionAdded(number))
    }

    fn check_start_time(&self, draft: &Draft) -> Result<(), Refused> {
        let Some(from_ms) = draft.from_ms else {
            return Ok(());
        };

        let from_text = format_tick(from_ms);
        let now_text = format_tick(draft.submitted_ms);
        if from_ms.saturating_add(PAST_START_TOLERANCE_MS) < draft.submitted_ms {
            return Err(invalid_field(
                "from",
                format!(
                    "{from_text} is in the past (it is {now_text}), and history does not change"
                ),
            ));
        }
        if (draft.submitted_ms.saturating_add(PAST_START_TOLERANCE_MS)..=self.sealed_until_ms)
            .contains(&from_ms)
        {
            return Err(Reason::Conflict.because(format!(
                "history is sealed up to {}, although it is {now_text}; correct the clocks, then run `ringfort document reset-seal`",
                format_tick(self.sealed_until_ms)
            )));
        }

        Ok(())
    }

    fn check_limits(
        &self,
        content: &Content,
        is_new_document: bool,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let in_memory_bytes: u64 = self
            .versions()
            .filter_map(Version::body)
            .map(|body| body.0.len() as u64)
            .sum();
        let full_error = |text: String| Err(Reason::Full.because(text));
        if is_new_document
            && self
                .all
                .values()
                .filter(|document| document.is_in_use(now_ms))
                .count()
                >= DOCUMENTS_MAX
        {
            return full_error(format!(
                "there are {DOCUMENTS_MAX} documents already, which is the most; remove one first"
            ));
        }
        if in_memory_bytes + content.bytes > IN_MEMORY_BYTES_MAX {
            return full_error(format!(
                "the current and staged versions of all documents may have {} MiB together",
                IN_MEMORY_BYTES_MAX >> 20
            ));
        }
        if self.versions().count() >= VERSIONS_MAX {
            return full_error(format!(
                "all documents together may have {VERSIONS_MAX} versions"
            ));
        }

        Ok(())
    }

    fn cancel(&mut self, name: &str, number: u64, at_ms: u64) -> Result<Applied, Refused> {
        let version = self
            .by_name(name)?
            .version(number)
            .ok_or_else(|| missing_version_error(name, number))?;
        if version.is_cancelled {
            return Ok(Applied::Unchanged);
        }
        if version.from_ms <= at_ms.max(self.sealed_until_ms) {
            let from_text = format_tick(version.from_ms);
            return Err(Reason::Conflict.because(format!(
                "the time of version {number}, {from_text}, has come; replace it with a new version"
            )));
        }

        if let Some(version) = self
            .all
            .get_mut(name)
            .and_then(|document| document.version_mut(number))
        {
            version.is_cancelled = true;
        }
        Ok(Applied::Removed)
    }

    /// Moves the seal back to `at_ms`, after a clock that was ahead has pushed it into the future.
    ///
    /// That clock may also have given future start times to versions that were meant to start at
    /// once (not `was_staged`). Those move back to `at_ms` too, so that the versions stay in force.
    fn reset_seal(&mut self, at_ms: u64) -> Applied {
        if !self.has_documents() {
            return Applied::Unchanged;
        }

        for document in self.all.values_mut() {
            for version in &mut document.versions {
                if !version.was_staged {
                    version.from_ms = version.from_ms.min(at_ms);
                }
            }
        }

        self.sealed_until_ms = self.sealed_until_ms.min(at_ms);
        self.seal_reset_count += 1;
        Applied::Changed
    }

    fn restore(
        &mut self,
        name: String,
        version: Version,
        sealed_until_ms: u64,
    ) -> Result<Applied, Refused> {
        check_name(&name)?;
        if self.by_name(&name).map_or(0, Document::last_version_number) >= version.number {
            return Err(Reason::Conflict
                .because(format!("document `{name}` was changed during the restore")));
        }

        self.sealed_until_ms = self.sealed_until_ms.max(sealed_until_ms);
        self.all.entry(name).or_default().versions.push(version);
        Ok(Applied::Changed)
    }
}

fn check_name(name: &str) -> Result<(), Refused> {
    let rule_text = format!(
        "a document's name has 1 to {BUCKET_NAME_BYTES_MAX} of a-z 0-9 . _ - and begins with a letter or digit"
    );
    key::check_bucket_name(name).map_err(|_bucket_name_error| Refused::BadName(rule_text))
}

fn missing_document_error(name: &str) -> Refused {
    Reason::NotFound.because(format!("there is no document `{name}`"))
}

pub fn missing_version_error(name: &str, number: u64) -> Refused {
    Reason::NotFound.because(format!("document `{name}` has no version {number}"))
}

/// Parses an RFC 3339 time, which must have a UTC offset. `field` names the input in the error.
pub fn parse_time(field: &str, text: &str) -> Result<u64, Refused> {
    // Do not assume UTC. A wrong guess could, for example, put a tariff in force an hour early.
    let period = crate::typed_time::Period::parse(text).filter(|period| period.is_zone_known);
    period.map(|period| period.first_ms).ok_or_else(|| {
        Reason::Invalid.because(format!(
            "{field}: `{}` is no time with a zone; write it as 2026-12-20T01:00:00Z or 2026-12-20T02:00:00+01:00",
            text.escape_debug()
        ))
    })
}
