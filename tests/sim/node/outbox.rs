//! A node that moves the versions of strong keys from their outboxes to the change log.

use super::log::Purpose;
use super::{Node, ReplyTo};
use crate::control::View;
use crate::disk::KeyId;
use crate::io::Io;
use crate::log::About;
use ringfort_proto::change_log::entry::Addressees;
use ringfort_proto::kv::causal::Dot;
use ringfort_proto::kv::strong::cell::Cell;
use ringfort_proto::kv::strong::outbox::Trim;
use ringfort_proto::mutant::Mutant;
use ringfort_proto::paxos::operation::{Operation, OperationOutcome};

impl Node {
    /// What follows the end of a request that this node has begun.
    pub(super) fn after_strong(
        &mut self,
        io: &mut Io,
        reply: &ReplyTo,
        key: KeyId,
        outcome: &OperationOutcome,
    ) {
        match (reply, outcome) {
            // A request whose client has left ends before this.
            (ReplyTo::Client { .. }, OperationOutcome::Written { dot, stamp })
                if io.changes.leftover_ms > 0 =>
            {
                io.changes.acked_versions.push((key, *stamp, *dot));
                if io.rng.chance(900_000) {
                    self.log_version(io, key, *dot);
                }
            }
            (ReplyTo::Nobody, OperationOutcome::Outbox(versions)) => {
                io.changes.leftovers += versions.len() as u64;
                versions
                    .iter()
                    .for_each(|version| self.log_version(io, key, version.dot));
            }
            (ReplyTo::Copy { sink, .. }, OperationOutcome::Found(value)) => {
                let about = About::CopyOfVersion(value.as_ref().map(|it| (it.stamp, it.dot)));
                self.log_alone(
                    io,
                    key,
                    Addressees::Only(*sink),
                    about,
                    Purpose::Copy(*sink, key),
                );
            }
            _ => {}
        }
    }

    fn log_version(&mut self, io: &mut Io, key: KeyId, dot: Dot) {
        let Some(sink) = self.view(io).sinks.newest_current() else {
            return;
        };
        let trim = Trim {
            logged_dots: vec![dot],
            newest_sink: Some(sink),
        };
        self.log_alone(
            io,
            key,
            Addressees::UpTo(sink),
            About::Version(dot),
            Purpose::Trim(key, trim),
        );
    }

    /// The product forwards the entry of a node that is no owner. Here the owners finish for it.
    fn log_alone(
        &mut self,
        io: &mut Io,
        key: KeyId,
        to: Addressees,
        about: About,
        purpose: Purpose,
    ) {
        if self.owns_strong(io, &self.view(io), key) && !self.refills {
            let entry = self.new_entry(io, key, to, about);
            self.write_own(io, entry, purpose);
        }
    }

    fn owns_strong(&self, io: &Io, view: &View, key: KeyId) -> bool {
        let numbers = view.buckets[io.bucket_of[usize::from(key)]].numbers;
        Self::assignment(view, io.partition_of[usize::from(key)]).is_owner(self.id, numbers)
    }

    /// Finishes for others where the oldest version of an outbox stays the same.
    pub(super) fn tick_outboxes(&mut self, io: &mut Io, view: &View) {
        for key in 0..io.changes.strong_keys {
            let outbox = Cell::from_object(self.disk.durable.objects[usize::from(key)].as_deref())
                .state
                .outbox
                .0;
            let Some(oldest) = outbox.first().filter(|_| self.owns_strong(io, view, key)) else {
                continue;
            };
            io.changes.busy_until = io.changes.busy_until.max(io.queue.now());
            let until_ms = io.now_ms()
                + io.changes.leftover_ms * if self.sends(io, view, key) { 1 } else { 2 };
            let seen = self
                .proposers
                .oldest_versions
                .entry(key)
                .or_insert((oldest.dot, until_ms));
            let is_left = seen.0 == oldest.dot && seen.1 <= io.now_ms();
            if is_left || seen.0 != oldest.dot {
                *seen = (oldest.dot, until_ms);
            }
            if is_left && Mutant::LogUnchosenVersions.is_on() {
                outbox
                    .iter()
                    .for_each(|version| self.log_version(io, key, version.dot));
            } else if is_left {
                self.strong_request(io, ReplyTo::Nobody, key, Operation::Trim(Trim::default()));
            }
        }
    }
}
