//! The structured fields ("facts") of alarms and of the entries in the event timeline. Code that
//! inspects an alarm or an entry reads its facts, and never parses its display text. Nodes exchange
//! the facts as JSON, so fields may be added but not removed or renamed.

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use crate::access::audit::record::{AuditAction, AuditRecord};
use crate::resource::{Resource, ResourceKind};
use ringfort_base::checksum;
use ringfort_base::id::NodeId;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AlarmFacts {
    /// The resources that the alarm is about.
    pub resources: Vec<Resource>,
    /// The fleet (group of devices) whose limits or permissions cause the alarm. Its name is empty
    /// if the fleet was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limiting_fleet: Option<Resource>,
    /// When each of the alarm's causes began, in milliseconds since 1970. An alarm that is already
    /// active can gain further causes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub onsets_ms: Vec<u64>,
    /// The name of the machine, if a machine has raised the alarm about itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// A hash of the text that describes the alarm's cause. Only letters are hashed, so that
    /// machines reporting the same cause with different numbers get the same hash. Null if the text
    /// is unknown because gossip has delivered only the alarm's code.
    pub digest: Option<u32>,
}

impl AlarmFacts {
    /// Creates facts that contain only the digest of the text `cause`.
    pub fn from_cause(cause: &str) -> Self {
        let letters: String = cause.matches(char::is_alphabetic).collect();
        let [a, b, c, d, ..] = checksum::sha256_16(&[letters.as_bytes()]);
        Self {
            digest: Some(u32::from_le_bytes([a, b, c, d])),
            ..Self::default()
        }
    }

    pub fn first_resource_name(&self, kind: ResourceKind) -> Option<&str> {
        self.resources
            .iter()
            .find(|resource| resource.kind == kind)
            .map(|resource| resource.name.as_str())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EventFacts {
    /// The action that an operator or a schedule has performed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<AuditAction>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<Resource>,
    /// The node that the action concerns. For a change of the Raft leader, this is the previous
    /// leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crash: Option<CrashCause>,
}

impl From<AuditRecord> for EventFacts {
    fn from(
        AuditRecord {
            action,
            resources,
            node,
            ..
        }: AuditRecord,
    ) -> Self {
        Self {
            action: Some(action),
            resources,
            node,
            crash: None,
        }
    }
}

/// The category of a crash's cause. It is used to find related timeline entries. `unrecorded` means
/// that the node wrote no crash report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CrashCause {
    Unrecorded,
    Hang,
    Disk,
    Other,
}

/// Deserializes facts, and returns `None` instead of an error if they cannot be parsed. For
/// example, they may contain a variant from a later release. The enclosing alarm or timeline entry
/// can then still be shown.
pub fn deserialize_or_none<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Ok(serde_json::from_value(serde_json::Value::deserialize(deserializer)?).ok())
}
