//! Backs up and restores documents (versioned configuration). Each version, including its body, is
//! one line of the backup.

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
    #[serde(rename = "document")]
    pub document_name: String,
    pub number: u64,
    /// When the version takes effect.
    pub from_ms: u64,
    /// When the version was created.
    #[serde(rename = "made_ms")]
    pub created_ms: u64,
    /// The time up to which the history of all documents was sealed (could no longer change) when
    /// the backup was made.
    #[serde(rename = "sealed_ms")]
    pub sealed_until_ms: u64,
    pub author: String,
    /// Whether the version was scheduled in advance, to take effect after its creation.
    #[serde(rename = "staged")]
    pub was_staged: bool,
    #[serde(rename = "cancelled")]
    pub is_cancelled: bool,
    /// The content type and the base64-encoded body. `None` if the version removes the document, or
    /// if its body was lost.
    pub content: Option<(String, String)>,
    /// The body's metadata, set only if the body itself has been lost. `content` is then `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "lost")]
    pub lost_content: Option<Content>,
}

impl DocumentService {
    /// Builds the backup line of one version.
    pub async fn to_backup_line(
        &self,
        name: &str,
        version: &Version,
        sealed_until_ms: u64,
    ) -> Result<SavedVersion, NodeError> {
        let (content, lost_content) = match version.content.clone() {
            None => (None, None),
            Some(content) => match self.find_body(&content).await? {
                Some(body) => (Some((content.content_type, codec::base64(&body.0))), None),
                None => (None, Some(content)),
            },
        };

        Ok(SavedVersion {
            document_name: name.to_owned(),
            number: version.number,
            from_ms: version.from_ms,
            created_ms: version.created_ms,
            sealed_until_ms,
            author: version.author.clone(),
            was_staged: version.was_staged,
            is_cancelled: version.is_cancelled,
            content,
            lost_content,
        })
    }

    /// Appends a saved version after version `previous_number`, which is 0 for a document's first
    /// version. Does nothing if an earlier restore attempt has already appended it. Returns false,
    /// and changes nothing, if this cluster has a different document with the same name.
    pub async fn restore_version(
        &self,
        caller: &Caller,
        saved_version: SavedVersion,
        previous_number: u64,
    ) -> Result<bool, NodeError> {
        let SavedVersion {
            document_name: name,
            number,
            from_ms,
            created_ms,
            sealed_until_ms,
            author,
            was_staged,
            is_cancelled,
            content,
            lost_content,
        } = saved_version;

        let decode_content = |(content_type, body): (String, String)| {
            let body = codec::from_base64(&body)
                .ok_or_else(|| NodeError::Unprocessable(format!("document `{name}` is damaged")))?;
            Ok::<_, NodeError>(Content::new(content_type, Blob(body.into())))
        };
        let content = content
            .map(decode_content)
            .transpose()?
            .or(lost_content.map(|lost_content| Content {
                body: None,
                ..lost_content
            }));
        let version = Version {
            number,
            from_ms,
            created_ms,
            author,
            was_staged,
            is_cancelled,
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
            sealed_until_ms,
        });
        // Audit only the first version of each document, because a long history would push all
        // other entries out of the audit log.
        if previous_number == 0 {
            self.control.submit(caller, command).await?;
        } else {
            self.control.raft.propose(command).await?;
        }

        // After each version, move old bodies out of the Raft-replicated state, so that the state
        // never holds all the bodies at once.
        self.archive_old_bodies().await?;
        Ok(true)
    }
}
