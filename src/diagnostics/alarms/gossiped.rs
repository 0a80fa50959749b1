//! Builds alarms from the alarm codes that peers send in their gossip messages. The codes arrive
//! without a request, so they are the only information about a peer that no longer responds to
//! requests.

use std::collections::{BTreeMap, BTreeSet};

use crate::alarms::{Alarms, AllAlarms, ReportedAlarm};
use ringfort_base::id::NodeId;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::alarm::{Alarm, AlarmDocument, AlarmKey, Finding, Subject};
use ringfort_proto::alarm_code::CodeSet;
use ringfort_proto::cluster::member::view::{PeerState, Status};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_runtime::join::join_all;

/// When each alarm first arrived by gossip.
pub(super) type ArrivalTimes = BTreeMap<AlarmKey, WallTime>;

impl Alarms {
    /// Fills in the details of gossiped alarms, because gossip carries only codes. Sends one
    /// request to each reporting node.
    pub async fn fetch_causes(&self, mut alarms: Vec<Alarm>) -> Vec<Alarm> {
        let reporters: BTreeSet<NodeId> = alarms
            .iter()
            .filter_map(|alarm| alarm.gossiped_by)
            .collect();
        let requests = reporters.into_iter().map(|node| async move {
            let local_response = async { self.alarms_response() };
            let request = DiagnosisRequest::Alarms;
            (
                node,
                self.cluster
                    .diagnose_one(node, &request, local_response)
                    .await,
            )
        });

        for (node, response) in join_all(requests).await {
            let Ok(DiagnosisResponse::Alarms(documents)) = response else {
                continue;
            };
            for document in documents
                .iter()
                .filter_map(|json| serde_json::from_slice::<AlarmDocument>(&json.0).ok())
            {
                let is_same_alarm = |alarm: &&mut Alarm| {
                    alarm.gossiped_by == Some(node)
                        && alarm.node == document.node
                        && alarm.code.name() == document.code
                };
                let Some(alarm) = alarms.iter_mut().find(is_same_alarm) else {
                    continue;
                };

                alarm.facts = document.facts();
                (alarm.cause, alarm.to_do) = (document.cause, document.to_do);
                alarm.text = format!("{} {}", alarm.cause, alarm.to_do);
                alarm.since_ms = time::parse_rfc3339(&document.since).unwrap_or(alarm.since_ms);
            }
        }
        alarms
    }

    /// The alarms that live peers last gossiped about themselves.
    pub(super) fn gossiped_alarms(&self) -> Vec<Alarm> {
        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let now = WallTime::now();

        let mut first_gossiped = self.gossip_arrival_times.lock();
        // Rebuild the map, so that it forgets the alarms that have ended.
        let previous_times = std::mem::take(&mut *first_gossiped);

        let mut gossiped_alarms = Vec::new();
        for (node, codes) in peer_status
            .iter()
            .filter_map(|(node, peer)| Some((*node, gossiped_codes(peer)?)))
        {
            let name = state
                .members
                .get(&node)
                .map_or("", |member| member.name.as_str());
            for code in codes.iter() {
                let key = AlarmKey {
                    code,
                    subject: Subject::Node(node),
                };
                let first_arrived_at = previous_times.get(&key).copied().unwrap_or(now);
                first_gossiped.insert(key, first_arrived_at);

                let cause = format!(
                    "Machine `{name}` {}, as it says itself.",
                    code.description()
                );
                let remedy = "Ask it for the details: `ringfort status`, or Activity, Timeline.";
                let mut finding = Finding::new(code, key.subject, cause, remedy);
                finding.facts.digest = None;
                gossiped_alarms.push(Alarm {
                    gossiped_by: Some(node),
                    ..Alarm::new(finding, first_arrived_at.as_millis())
                });
            }
        }
        gossiped_alarms
    }
}

/// The alarm codes of a peer, unless it is down.
fn gossiped_codes(peer: &PeerState) -> Option<CodeSet> {
    let is_alive = matches!(peer.status, Status::Up | Status::Suspect | Status::Leaving);
    if is_alive {
        peer.report.as_ref().map(|news| news.alarms)
    } else {
        None
    }
}

/// Describes the last alarms that a node gossiped before it stopped responding, as a sentence to
/// append to other text.
pub(super) fn describe_last_alarms(codes: CodeSet) -> String {
    let phrases: Vec<&str> = codes.iter().map(|code| code.description()).collect();
    if phrases.is_empty() {
        String::new()
    } else {
        format!(" It had reported that it {}.", phrases.join(", that it "))
    }
}

impl AllAlarms {
    /// Adds the gossiped alarms of the nodes that did not respond.
    pub(super) fn add_gossiped(&mut self, gossiped_alarms: Vec<Alarm>) {
        for alarm in gossiped_alarms {
            let Some(node) = alarm
                .gossiped_by
                .filter(|node| self.unanswered.contains_key(node))
            else {
                continue;
            };
            self.alarms.push(ReportedAlarm {
                alarm: (&alarm).into(),
                told_by: vec![node],
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::describe_last_alarms;
    use ringfort_proto::alarm_code::{Code, CodeSet};

    #[test]
    fn last_alarms_of_a_vanished_node_are_described() {
        assert_eq!(describe_last_alarms(CodeSet::default()), "");
        let codes = CodeSet::from_iter([Code::SlowDisk, Code::DiskFull]);
        let expected =
            " It had reported that it has no room for new data, that it has a slow disk.";
        assert_eq!(describe_last_alarms(codes), expected);
    }
}
