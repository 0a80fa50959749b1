//! Serves the API's event stream from the timeline (the cluster's history of events). The stream
//! has only the latest events, which are held in memory. A restart discards them, and subscribers
//! are then notified of the gap. [`crate::event_watcher`] produces the events.

use std::fmt;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::timeline::Timeline;
use ringfort_base::flight;
use ringfort_base::id::NodeId;
use ringfort_base::time::{self, WallTime};
use ringfort_observe::event::{Event, Kind, NumberedEvent};
use ringfort_proto::access::audit::record::AuditAction;

/// Identifies an event. The text form is `NODE.INCARNATION.SEQ`. The incarnation number increases
/// with each start of the node, and `seq` counts the events since the last start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventId {
    pub node: NodeId,
    pub incarnation: u64,
    pub seq: u64,
}

impl EventId {
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.').map(str::parse::<u64>);
        let node = parts.next()?.ok()?;
        let incarnation = parts.next()?.ok()?;
        let seq = parts.next()?.ok()?;
        parts.next().is_none().then_some(Self {
            node: NodeId(node),
            incarnation,
            seq,
        })
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.node, self.incarnation, self.seq)
    }
}

/// An event as the API shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventView {
    pub id: String,
    pub kind: String,
    /// When this node observed the event.
    pub at: String,
    /// The node that the event is about, if any.
    pub node: Option<NodeId>,
    /// The alarm code, if the event is about an alarm.
    pub code: Option<String>,
    pub text: String,
}

/// The events that follow a given event id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventBatch {
    /// Whether events are missing. Either they are no longer in memory, or the requested id is from
    /// another node or an earlier incarnation.
    pub has_missed_events: bool,
    /// The events, oldest first.
    pub events: Vec<EventView>,
    /// The id to pass in the next request.
    pub last_id: EventId,
}

impl Timeline {
    /// Records that this node reloaded its configuration.
    pub(crate) fn record_reload(&self, caller_name: &str, changes_text: &str) {
        let node = self.cluster.identity.node;
        let name = &self.cluster.identity.name;
        let text = format!(
            "machine `{name}` reloaded its configuration, by order of `{caller_name}`: {changes_text}"
        );

        let mut event = Event::of_node(Kind::ConfigReloaded, node, text);
        event.facts.action = Some(AuditAction::Change);
        self.record_events(vec![Event {
            requested_by: Some(caller_name.to_owned()),
            ..event
        }]);
    }

    pub(crate) fn record_events(&self, events: Vec<Event>) {
        if events.is_empty() {
            return;
        }

        let timestamp = WallTime::now().rfc3339();
        for event in &events {
            flight::record_event(format!("{timestamp} {}", event.text).as_bytes());
        }
        self.append_to_timeline(events);
    }

    /// Returns a receiver that signals each new event.
    pub fn watch_new_events(&self) -> watch::Receiver<u64> {
        self.last_seq.subscribe()
    }

    /// Returns the events in memory that follow `last_seen_id`, or all of them if it is `None`.
    pub fn events_after(&self, last_seen_id: Option<EventId>) -> EventBatch {
        // Every event since this node's start has the same node and incarnation as `base_id`.
        let base_id = EventId {
            node: self.cluster.identity.node,
            incarnation: self.incarnation(),
            seq: 0,
        };
        let resume_from = last_seen_id
            .filter(|id| (id.node, id.incarnation) == (base_id.node, base_id.incarnation));

        let recent = self.recent_events.lock();
        let replay = recent.replay_after(resume_from.map_or(0, |id| id.seq));
        let last_id = EventId {
            seq: recent.last_seq(),
            ..base_id
        };
        let events = replay
            .events
            .into_iter()
            .map(|numbered_event| event_view(base_id, numbered_event))
            .collect();

        // A request without an id is a subscriber's first, so it cannot have missed anything.
        EventBatch {
            has_missed_events: last_seen_id.is_some() && (resume_from.is_none() || replay.has_gap),
            events,
            last_id,
        }
    }

    /// Returns the incarnation number, which increases with each start of this node.
    pub(super) fn incarnation(&self) -> u64 {
        self.cluster
            .ring_state
            .read(|ring_state| ring_state.last_incarnation)
    }
}

fn event_view(base_id: EventId, numbered_event: NumberedEvent) -> EventView {
    let (seq, event) = (numbered_event.seq, numbered_event.event);
    EventView {
        id: EventId { seq, ..base_id }.to_string(),
        kind: event.kind.name().to_owned(),
        at: time::rfc3339(numbered_event.at_ms),
        node: event.node,
        code: event.alarm_code.map(str::to_owned),
        text: event.text,
    }
}

#[cfg(test)]
mod tests {
    use super::EventId;
    use ringfort_base::id::NodeId;

    #[test]
    fn event_id_round_trips_and_malformed_ids_are_rejected() {
        let id = EventId {
            node: NodeId(3),
            incarnation: 17,
            seq: 42,
        };
        assert_eq!(
            (id.to_string().as_str(), EventId::parse("3.17.42")),
            ("3.17.42", Some(id))
        );
        for malformed_id in [
            "",
            "3",
            "3.17",
            "3.17.42.1",
            "3.17.-1",
            "a.b.c",
            "3.17.99999999999999999999",
        ] {
            assert_eq!(EventId::parse(malformed_id), None, "{malformed_id}");
        }
    }
}
