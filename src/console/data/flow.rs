//! Finds the data flows of a bucket: the sources that import external data into it, and the sinks
//! that deliver its changes to other systems.

use ringfort_node::Node;
use ringfort_proto::change_log::sink::SITE_SINK_NAME;
use ringfort_proto::sources::definition::Mode;

/// The data flows into and out of a bucket.
pub struct DataFlows {
    /// The name of the source that mirrors its data into the bucket, if any. Such a source is the
    /// bucket's only writer.
    pub mirror: Option<String>,
    /// The names of the sources that add keys to the bucket, without mirroring.
    pub sources: Vec<String>,
    pub sinks: Vec<String>,
    /// Whether the bucket is replicated to a remote cluster.
    pub goes_to_second_site: bool,
    /// Whether the bucket holds the state of the deployed app's stateful objects. That state should
    /// be changed only through the objects' methods.
    pub holds_objects: bool,
}

impl DataFlows {
    pub fn of(node: &Node, bucket: &str) -> Self {
        let state = node.control.state();
        let source_names = |mode: Mode| {
            let all_sources = state.sections.sources.iter();
            all_sources
                .filter(move |(_, source)| {
                    source.definition.bucket == bucket && source.definition.mode == mode
                })
                .map(|(name, _)| name.clone())
        };

        let sinks = state
            .sections
            .sinks
            .by_name
            .iter()
            .filter(|(_, sink)| sink.feeds.contains_key(bucket));
        let (site_sinks, sinks): (Vec<_>, Vec<_>) = sinks
            .map(|(name, _)| name.clone())
            .partition(|name| name == SITE_SINK_NAME);

        let mirror = source_names(Mode::Mirror).next();
        let holds_objects = node
            .app
            .running_package()
            .is_some_and(|app| app.manifest.object_buckets().any(|name| name == bucket));

        Self {
            mirror,
            sources: source_names(Mode::Add).collect(),
            sinks,
            goes_to_second_site: !site_sinks.is_empty(),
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
