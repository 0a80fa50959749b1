//! Which sources fill a bucket, and where its changes go.

use ringfort_node::Node;
use ringfort_proto::change_log::sink::SITE;
use ringfort_proto::sources::definition::Mode;

pub struct Flow {
    /// The source that mirrors into the bucket, and is its only writer.
    pub mirror: Option<String>,
    /// The sources that only add keys.
    pub sources: Vec<String>,
    pub sinks: Vec<String>,
    pub goes_to_second_site: bool,
    /// The app stores objects in the bucket, which only their methods should change.
    pub holds_objects: bool,
}

impl Flow {
    pub fn of(node: &Node, bucket: &str) -> Self {
        let state = node.control.state();
        let sources = |mode: Mode| {
            let all = state.sections.sources.iter();
            all.filter(move |(_, it)| it.definition.bucket == bucket && it.definition.mode == mode)
                .map(|(name, _)| name.clone())
        };

        let sinks = state
            .sections
            .sinks
            .by_name
            .iter()
            .filter(|(_, sink)| sink.feeds.contains_key(bucket));
        let (site, sinks): (Vec<_>, Vec<_>) = sinks
            .map(|(name, _)| name.clone())
            .partition(|name| name == SITE);

        let mirror = sources(Mode::Mirror).next();
        let holds_objects = node
            .app
            .package()
            .is_some_and(|app| app.manifest.object_buckets().any(|it| it == bucket));

        Self {
            mirror,
            sources: sources(Mode::Add).collect(),
            sinks,
            goes_to_second_site: !site.is_empty(),
            holds_objects,
        }
    }

    pub fn sends_changes(&self) -> bool {
        self.goes_to_second_site || !self.sinks.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.mirror.is_none() && self.sources.is_empty() && !self.sends_changes()
    }
}
