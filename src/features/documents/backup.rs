//! Saves documents (versioned configuration) to a backup and restores them. A backup has one line
//! for each version, with its body.

use serde::{Deserialize, Serialize};

use super::DocumentService;
use ringfort_base::codec::{self, Blob};
use ringfort_control::consensus::Consensus as _;
use ringfort_proto::control::Command;
use ringfort_proto::documents::{Content, DocumentCommand, Version};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// One version of a document, as a line of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedVersion {
    pub document: String,
    pub number: u64,
    /// When the version takes effect.
    pub from_ms: u64,
    /// When the version was created.
    pub made_ms: u64,
    /// The time up to which the history of all documents was sealed (final) when the backup was
    /// made.
    pub sealed_ms: u64,
    pub author: String,
    /// Whether the version was created ahead of the time at which it takes effect.
    pub staged: bool,
    pub cancelled: bool,
    /// The content type and the body in base64, or `None` if the version removes the document.
    pub content: Option<(String, String)>,
    /// The metadata of the body, if the body itself was lost through data damage. `content` is then
    /// `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<Content>,
}

impl DocumentService {
    /// Builds the backup line of one version.
    pub async fn to_backup_line(
        &self,
        name: &str,
        version: &Version,
        sealed_ms: u64,
    ) -> Result<SavedVersion, NodeError> {
        let (content, lost) = match version.content.clone() {
            None => (None, None),
            Some(content) => match self.find_body(&content).await? {
                Some(body) => (Some((content.content_type, codec::base64(&body.0))), None),
                None => (None, Some(content)),
            },
        };

        Ok(SavedVersion {
            document: name.to_owned(),
            number: version.number,
            from_ms: version.from_ms,
            made_ms: version.created_ms,
            sealed_ms,
            author: version.author.clone(),
            staged: version.was_staged,
            cancelled: version.is_cancelled,
            content,
            lost,
        })
    }

    /// Appends a saved version after the version `previous_number`, unless an earlier attempt has
    /// done so. Returns false, and changes nothing, if this cluster has a different document with
    /// the same name.
    pub async fn restore_version(
        &self,
        caller: &Caller,
        saved: SavedVersion,
        previous_number: u64,
    ) -> Result<bool, NodeError> {
        let SavedVersion {
            document: name,
            number,
            from_ms,
            made_ms: created_ms,
            sealed_ms,
            author,
            staged,
            cancelled,
            content,
            lost,
        } = saved;

        let decode = |(content_type, body): (String, String)| {
            let body = codec::from_base64(&body)
                .ok_or_else(|| NodeError::Unprocessable(format!("document `{name}` is damaged")))?;
            Ok::<_, NodeError>(Content::new(content_type, Blob(body.into())))
        };
        let content = content
            .map(decode)
            .transpose()?
            .or(lost.map(|lost| Content { body: None, ..lost }));
        let version = Version {
            number,
            from_ms,
            created_ms,
            author,
            was_staged: staged,
            is_cancelled: cancelled,
            content,
        };

        if let Some(document) = self.documents().all.get(&name)
            && document.last_version_number() != previous_number
        {
            return Ok(document
                .version(number)
                .is_some_and(|existing| existing.is_copy_of(&version)));
        }

        let command = Command::Document(DocumentCommand::Restore {
            name,
            version: Box::new(version),
            sealed_ms,
        });
        // Audit only the first version of each document, because a long history would push all
        // other entries out of the audit log.
        if previous_number == 0 {
            self.control.submit(caller, command).await?;
        } else {
            self.control.raft.propose(command).await?;
        }

        // Move old bodies to their bucket after each version, so that the Raft-replicated state
        // never holds all of them.
        self.archive_old_bodies().await?;
        Ok(true)
    }
}
