//! Builds alarms from the alarm codes that peers announce in their gossip messages. Gossip needs no
//! request, so it still reveals the alarms of a peer that no longer responds to requests.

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
    /// Fills in the details of gossiped alarms, which gossip does not carry. Sends one request to
    /// each node that announced an alarm.
    pub async fn fetch_alarm_details(&self, mut alarms: Vec<Alarm>) -> Vec<Alarm> {
        let reporting_nodes: BTreeSet<NodeId> = alarms
            .iter()
            .filter_map(|alarm| alarm.gossiped_by)
            .collect();
        let requests = reporting_nodes.into_iter().map(|node| async move {
            let local_response = async { self.alarms_response() };
            let request = DiagnosisRequest::Alarms;
            (
                node,
                self.cluster
                    .diagnose_local_or_peer(node, &request, local_response)
                    .await,
            )
        });

        for (node, response) in join_all(requests).await {
            let Ok(DiagnosisResponse::Alarms(encoded_alarms)) = response else {
                continue;
            };
            for detailed_alarm in encoded_alarms
                .iter()
                .filter_map(|json| serde_json::from_slice::<AlarmDocument>(&json.0).ok())
            {
                let is_same_alarm = |alarm: &&mut Alarm| {
                    alarm.gossiped_by == Some(node)
                        && alarm.node == detailed_alarm.node
                        && alarm.code.name() == detailed_alarm.code
                };
                let Some(alarm) = alarms.iter_mut().find(is_same_alarm) else {
                    continue;
                };

                alarm.facts = detailed_alarm.facts();
                (alarm.cause, alarm.to_do) = (detailed_alarm.cause, detailed_alarm.to_do);
                alarm.text = format!("{} {}", alarm.cause, alarm.to_do);
                alarm.since_ms =
                    time::parse_rfc3339(&detailed_alarm.since).unwrap_or(alarm.since_ms);
            }
        }
        alarms
    }

    /// Returns the alarms that live peers announced about themselves in their latest gossip.
    pub(super) fn gossiped_alarms(&self) -> Vec<Alarm> {
        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let now = WallTime::now();

        let mut arrival_times = self.gossip_arrival_times.lock();
        // Rebuild the map from scratch, which removes the alarms that have ended.
        let previous_arrival_times = std::mem::take(&mut *arrival_times);

        let mut gossiped_alarms = Vec::new();
        for (node, codes) in peer_status
            .iter()
            .filter_map(|(node, peer)| Some((*node, gossiped_codes(peer)?)))
        {
            let machine_name = state
                .members
                .get(&node)
                .map_or("", |member| member.name.as_str());
            for code in codes.iter() {
                let key = AlarmKey {
                    code,
                    subject: Subject::Node(node),
                };
                let first_arrived_at = previous_arrival_times.get(&key).copied().unwrap_or(now);
                arrival_times.insert(key, first_arrived_at);

                let cause = format!(
                    "Machine `{machine_name}` {}, as it says itself.",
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

/// Returns the alarm codes in a peer's latest gossip, or `None` if the peer is down.
fn gossiped_codes(peer: &PeerState) -> Option<CodeSet> {
    let is_alive = matches!(peer.status, Status::Up | Status::Suspect | Status::Leaving);
    if is_alive {
        peer.report.as_ref().map(|peer_report| peer_report.alarms)
    } else {
        None
    }
}

/// Describes the last alarms that a node gossiped before it stopped responding. Returns a sentence
/// with a leading space, or an empty string if there were no alarms.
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
                .filter(|node| self.errors_by_node.contains_key(node))
            else {
                continue;
            };
            self.alarms.push(ReportedAlarm {
                alarm: (&alarm).into(),
                reported_by: vec![node],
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
