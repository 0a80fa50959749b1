//! Reads the alarm codes that peers send by gossip. They need no request, and are the only source once a peer stops
//! answering.

use std::collections::{BTreeMap, BTreeSet};

use crate::alarms::{Alarms, AllAlarms, ReportedAlarm};
use ringfort_base::id::NodeId;
use ringfort_base::time;
use ringfort_observe::alarm::{Alarm, AlarmDocument, Finding, Key, Subject};
use ringfort_proto::cluster::member::view::{PeerState, Status};
use ringfort_proto::diagnostics::alarm_code::CodeSet;
use ringfort_proto::diagnostics::diagnosis::{DiagnosisRequest, DiagnosisResponse};
use ringfort_proto::legacy;
use ringfort_runtime::join::join_all;

/// When each alarm first arrived by gossip, in wall milliseconds.
pub(super) type FirstReported = BTreeMap<Key, u64>;

impl Alarms {
    /// Gossip carries only codes. This asks the machines for the causes of the alarms that they raised themselves.
    pub async fn with_causes(&self, mut alarms: Vec<Alarm>) -> Vec<Alarm> {
        let tellers: BTreeSet<NodeId> = alarms.iter().filter_map(|alarm| alarm.said_by).collect();
        let asked = tellers.into_iter().map(|node| async move {
            (node, self.cluster.diagnose_one(node, &DiagnosisRequest::Alarms, async { self.alarms_to_tell() }).await)
        });
        for (node, answer) in join_all(asked).await {
            let Ok(DiagnosisResponse::Alarms(told)) = answer else { continue };
            for told in told.iter().filter_map(|json| serde_json::from_slice::<AlarmDocument>(&json.0).ok()) {
                let is_it = |alarm: &&mut Alarm| {
                    alarm.said_by == Some(node) && alarm.node == told.node && alarm.code.name() == told.code
                };
                let Some(alarm) = alarms.iter_mut().find(is_it) else { continue };
                alarm.facts = told.facts();
                (alarm.cause, alarm.to_do) = (told.cause, told.to_do);
                legacy::quotes::remove(&mut alarm.cause);

                alarm.text = format!("{} {}", alarm.cause, alarm.to_do);
                alarm.since_ms = time::parse_rfc3339(&told.since).unwrap_or(alarm.since_ms);
            }
        }
        alarms
    }

    /// The alarms that live peers last gossiped about themselves.
    pub(super) fn gossiped_alarms(&self) -> Vec<Alarm> {
        let state = self.control.state();
        let peer_status = self.cluster.peer_status();
        let now_ms = time::wall_ms();
        let mut heard = self.heard.lock();
        let before = std::mem::take(&mut *heard);
        let mut told = Vec::new();
        for (node, codes) in peer_status.iter().filter_map(|(node, seen)| Some((*node, said(seen)?))) {
            let name = state.members.get(&node).map_or("", |member| member.name.as_str());
            for code in codes.iter() {
                let key = Key { code, subject: Subject::Node(node) };
                let since_ms = before.get(&key).copied().unwrap_or(now_ms);
                heard.insert(key, since_ms);
                let cause = format!("Node {node} ({name}) {}, as it says itself.", code.says());
                let to_do = "Ask it for the details: `ringfort status`, or Activity, Timeline.";
                let mut finding = Finding::new(code, key.subject, cause, to_do);
                finding.facts.digest = None;
                told.push(Alarm { said_by: Some(node), ..Alarm::new(finding, since_ms) });
            }
        }
        told
    }
}

/// The alarm codes of a peer, unless it is down.
fn said(seen: &PeerState) -> Option<CodeSet> {
    let there = matches!(seen.status, Status::Up | Status::Suspect | Status::Leaving);
    seen.news.as_ref().filter(|_| there).map(|news| news.alarms)
}

/// A sentence on the last alarms of a node that is gone, to append to other text.
pub(super) fn last_words(codes: CodeSet) -> String {
    let says: Vec<&str> = codes.iter().map(|code| code.says()).collect();
    if says.is_empty() { String::new() } else { format!(" It had said that it {}.", says.join(", that it ")) }
}

impl AllAlarms {
    /// Adds the gossiped alarms of the nodes that did not answer.
    pub(super) fn add_gossiped(&mut self, told: Vec<Alarm>) {
        for alarm in told {
            let Some(node) = alarm.said_by.filter(|node| self.unanswered.contains_key(node)) else { continue };
            self.alarms.push(ReportedAlarm { alarm: (&alarm).into(), told_by: vec![node] });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::last_words;
    use ringfort_proto::diagnostics::alarm_code::{Code, CodeSet};

    #[test]
    fn what_a_node_had_said_before_it_went_is_said() {
        assert_eq!(last_words(CodeSet::default()), "");
        let codes = CodeSet::from_iter([Code::SlowDisk, Code::DiskFull]);
        let words = " It had said that it has no room for new data, that it has a slow disk.";
        assert_eq!(last_words(codes), words);
    }
}
