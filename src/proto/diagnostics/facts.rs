//! The structured fields ("facts") of alarms and timeline entries. Code branches only on these
//! facts, never on the display texts. Nodes exchange the facts as JSON, so fields may be added but
//! not removed or renamed.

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
    /// The fleet whose definition causes the alarm. Its name is empty if the fleet was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limiting_fleet: Option<Resource>,
    /// When each cause began, in milliseconds since 1970. An alarm can gain a cause long after it
    /// was raised.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub onsets_ms: Vec<u64>,
    /// The name of the machine that has raised this alarm about itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// A hash of the cause's text without its numbers, so that the same cause matches across
    /// machines. Null if gossip has delivered only the alarm's code.
    pub digest: Option<u32>,
}

impl AlarmFacts {
    /// Facts that hold only the digest of this cause text.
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
    /// What an operator or a schedule has done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<AuditAction>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<Resource>,
    /// The node that a command concerns, or the previous leader.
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

/// The category of a crash's cause, which links the crash to related timeline entries. `unrecorded`
/// means that the node left no report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CrashCause {
    Unrecorded,
    Hang,
    Disk,
    Other,
}

/// Returns `None` for facts that cannot be parsed, such as those with a variant from a later
/// release. The alarm or timeline entry that contains them is then still shown.
pub fn deserialize_or_none<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Ok(serde_json::from_value(serde_json::Value::deserialize(deserializer)?).ok())
}
