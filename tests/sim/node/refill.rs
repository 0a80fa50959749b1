//! A node whose disk was wiped: it counts for nothing until it has merged its partitions from the
//! other owners. The product finds the loss out by asking its peers; here the node knows.

use super::Node;
use crate::control::{Change, View};
use crate::disk::Disk;
use crate::io::{Event, Io};
use crate::marks::MarksFile;
use ringfort_proto::cluster::ring::layout::Assignment;
use ringfort_proto::cluster::ring::sources::MergeSources;

impl Node {
    pub fn lose_disk(&mut self, io: &mut Io) {
        self.crash(io);
        (self.disk, self.marks) = (
            Disk::new(self.disk.durable.objects.len()),
            MarksFile::default(),
        );
        // It goes on only with a control state that it has fetched since.
        (self.refills, self.view) = (true, io.log.len() - 1);
    }

    pub(super) fn refill_of(&self, assignment: &Assignment, view: &View) -> Option<MergeSources> {
        assignment
            .lists()
            .any(|list| list.owners.contains(&self.id))
            .then(|| assignment.refill_sources(self.id, &view.numbers()))
    }

    pub(super) fn refill(&mut self, io: &mut Io, view: &View) {
        if !view.layout.is_lost(self.id) {
            return io.queue.after(1000, Event::Change(Change::Lost(self.id)));
        }
        self.pull_slots(io, view);
        let lacks = |(partition, assignment)| {
            self.refill_of(assignment, view).is_some_and(|sources| {
                self.marks.durable.synced.get(&partition) < Some(&sources.target_list_id)
            })
        };
        self.refills = view.layout.assignments().any(lacks);
    }
}
