//! Applies the commands for sinks. A sink delivers the changes of some buckets to another system,
//! and has one *feed* (subscription) per bucket. A bucket's undelivered changes are stored in its
//! *change log*, an internal bucket that exists only while the bucket has a sink.

use std::collections::{BTreeMap, BTreeSet};

use super::{Bucket, State};
use crate::applied::Applied;
use crate::change_log::backlog::LogDefinition;
use crate::change_log::entry::Sinks;
use crate::change_log::sink::{
    BUCKETS_MAX, Definition, Feed, SINKS_MAX, SITE_SINK_NAME, Sink, SinkCommand, log_bucket_name,
};
use crate::control::migrate::VersionedRule;
use crate::kv::bucket::{self, CHANGE_LOG_BIT, Kind};
use crate::kv::key;
use crate::refusal::{Reason, Refused, invalid_field};
use crate::secret::Secret;
use crate::sink_id::SinkId;
use ringfort_base::codec::Blob;
use ringfort_base::id::BucketId;

impl State {
    pub fn sink(&self, name: &str) -> Result<&Sink, Refused> {
        self.sections
            .sinks
            .by_name
            .get(name)
            .ok_or_else(|| Reason::NotFound.because(format!("there is no sink `{name}`")))
    }

    /// The id of the internal bucket that stores the change log of `bucket`.
    pub fn change_log_id(&self, bucket: &str) -> Option<BucketId> {
        let log_name = log_bucket_name(self.buckets.get(bucket)?.id);
        Some(self.buckets.get(&log_name)?.id)
    }

    /// All change logs, by the id of the bucket whose changes they hold.
    pub fn change_logs(&self) -> BTreeMap<BucketId, LogDefinition> {
        let mut feeds_by_bucket: BTreeMap<&String, (BTreeSet<SinkId>, u64)> = BTreeMap::new();
        for sink in self.sections.sinks.by_name.values() {
            for (bucket, feed) in &sink.feeds {
                let (feed_ids, retention_ms) = feeds_by_bucket.entry(bucket).or_default();
                feed_ids.insert(feed.id);
                *retention_ms = sink.definition.retention_ms.max(*retention_ms);
            }
        }

        let build_log = |(bucket, (feed_ids, retention_ms)): (&String, _)| {
            let sinks = Sinks::new(SinkId(self.sections.sinks.last_feed_id), feed_ids);
            Some((
                self.buckets.get(bucket)?.id,
                LogDefinition {
                    source_bucket: bucket.clone(),
                    id: self.change_log_id(bucket)?,
                    sinks,
                    retention_ms,
                },
            ))
        };
        feeds_by_bucket.into_iter().filter_map(build_log).collect()
    }

    pub(super) fn apply_to_sinks(&mut self, command: SinkCommand) -> Result<Applied, Refused> {
        match command {
            SinkCommand::Put {
                name,
                buckets,
                definition,
                secret,
                paused,
            } => {
                if key::check_bucket_name(&name).is_err() {
                    let explanation = "a sink's name has 1 to 63 characters a-z 0-9 . _ - and begins with a letter or digit";
                    return Err(Reason::Invalid.because(explanation));
                }
                self.put_sink(name, &buckets, definition, secret, paused)
            }
            SinkCommand::PutWithAuthorization {
                name,
                buckets,
                definition,
                secret,
                authorization,
            } => {
                let put_command = SinkCommand::Put {
                    name: name.clone(),
                    buckets,
                    definition,
                    secret,
                    paused: false,
                };
                let applied = self.apply_to_sinks(put_command)?;

                let authorizations = &mut self.sections.sink_authorizations;
                let is_authorization_changed = authorizations.remove(&name) != authorization;
                authorizations.extend(authorization.map(|authorization| (name, authorization)));
                Ok(
                    if is_authorization_changed && applied == Applied::Unchanged {
                        Applied::Changed
                    } else {
                        applied
                    },
                )
            }
            SinkCommand::Remove { name } => self.remove_sink(&name),
            SinkCommand::Pause { name, paused } => {
                let sink = self.sink(&name)?.clone();
                if !paused && sink.definition.http_url().is_some() && sink.secret.is_none() {
                    let explanation = format!(
                        "sink `{name}` has no secret, as after a restore; define it again with its secret"
                    );
                    return Err(Reason::Conflict.because(explanation));
                }

                Ok(self.store_sink(name, Sink { paused, ..sink }))
            }
            SinkCommand::StartFullCopy { name } => {
                let mut sink = self.sink(&name)?.clone();
                sink.feeds.values_mut().for_each(start_full_copy);
                Ok(self.store_sink(name, sink))
            }
            SinkCommand::FullCopyProgress {
                feed: feed_id,
                copy_count,
                cursor,
            } => {
                let mut feeds = self
                    .sections
                    .sinks
                    .by_name
                    .values_mut()
                    .flat_map(|sink| sink.feeds.values_mut());
                let copying_feed = feeds.find(|candidate| {
                    (candidate.id, candidate.full_copy_count) == (feed_id, copy_count)
                        && candidate.copy_cursor.is_some()
                });
                let Some(copying_feed) = copying_feed else {
                    return Ok(Applied::Unchanged);
                };

                copying_feed.copy_cursor = cursor;
                Ok(Applied::Changed)
            }
        }
    }

    /// Creates or changes a sink. `name` may be [`SITE_SINK_NAME`], the internal sink that
    /// replicates to a second site.
    pub(super) fn put_sink(
        &mut self,
        name: String,
        buckets: &[String],
        definition: Definition,
        secret: Option<Secret>,
        paused: bool,
    ) -> Result<Applied, Refused> {
        let existing_sink = self.sections.sinks.by_name.get(&name).cloned();
        let user_sink_count = self
            .sections
            .sinks
            .by_name
            .keys()
            .filter(|other| *other != SITE_SINK_NAME)
            .count();
        if existing_sink.is_none() && name != SITE_SINK_NAME && user_sink_count >= SINKS_MAX {
            return Err(Reason::Full.because(format!(
                "there are {SINKS_MAX} sinks already; remove one first"
            )));
        }
        if !(1..=BUCKETS_MAX).contains(&buckets.len()) {
            return Err(invalid_field("buckets", format!("name 1 to {BUCKETS_MAX}")));
        }

        if let Some(missing_bucket) = buckets
            .iter()
            .find(|bucket| !self.visible_buckets().any(|(name, _)| name == *bucket))
        {
            return Err(Refused::not_found("bucket", missing_bucket.clone()));
        }
        for (bucket_name, bucket) in buckets
            .iter()
            .filter_map(|name| self.buckets.get_key_value(name))
        {
            if bucket.definition.kind == Kind::Strong && name != SITE_SINK_NAME {
                crate::control::migrate::check_strong_sinks_supported(self)?;
            } else {
                super::registers::check_changes_sendable(bucket_name, bucket.definition.kind)?;
            }
        }

        // Drop the stored authorization if the target server changes. Otherwise someone could
        // obtain that credential by pointing the sink at their own server.
        if existing_sink.as_ref().is_some_and(|existing_sink| {
            existing_sink.definition.public_target() != definition.public_target()
        }) {
            self.sections.sink_authorizations.remove(&name);
        }

        let (mut feeds, paused, old_secret) = match existing_sink {
            Some(existing_sink) => (
                existing_sink.feeds,
                existing_sink.paused,
                existing_sink.secret,
            ),
            None => (BTreeMap::new(), paused, None),
        };
        feeds.retain(|bucket, _| buckets.contains(bucket));
        for bucket in buckets {
            feeds.entry(bucket.clone()).or_insert_with(|| {
                self.sections.sinks.last_feed_id += 1;
                Feed {
                    id: SinkId(self.sections.sinks.last_feed_id),
                    full_copy_count: 0,
                    copy_cursor: Some(Blob::default()),
                }
            });
        }

        let secret = if definition.http_url().is_some() {
            secret.or(old_secret)
        } else {
            None
        };
        Ok(self.store_sink(
            name,
            Sink {
                definition,
                feeds,
                secret,
                paused,
            },
        ))
    }

    fn store_sink(&mut self, name: String, sink: Sink) -> Applied {
        let feed_ids = |sink: &Sink| sink.feeds.values().map(|feed| feed.id).collect::<Vec<_>>();
        let old_sink = self.sections.sinks.by_name.insert(name, sink.clone());
        if old_sink.as_ref().map(feed_ids) != Some(feed_ids(&sink)) {
            self.reconcile_change_logs();
        }

        match old_sink {
            None => Applied::Created,
            Some(old_sink) if old_sink == sink => Applied::Unchanged,
            Some(_) => Applied::Changed,
        }
    }

    pub(super) fn remove_sink(&mut self, name: &str) -> Result<Applied, Refused> {
        self.sink(name)?;

        self.sections.sinks.by_name.remove(name);
        self.sections.sink_authorizations.remove(name);
        self.reconcile_change_logs();
        Ok(Applied::Removed)
    }

    /// Adds and removes change logs to match the sinks.
    ///
    /// Also raises the epoch of every partition. Replicas refuse a write with an older epoch, so
    /// each write in flight restarts and sees the current sinks.
    fn reconcile_change_logs(&mut self) {
        let buckets: Vec<_> = self
            .user_buckets()
            .map(|(name, bucket)| (name.clone(), bucket.clone()))
            .collect();
        for (name, bucket) in buckets {
            let log_name = log_bucket_name(bucket.id);
            if self.sinks_of(&name).next().is_none() {
                self.buckets.remove(&log_name);
            } else if !self.buckets.contains_key(&log_name) {
                // Use a new id, because the deletion of this bucket's earlier change log may still
                // be in progress.
                let id = BucketId(self.next_bucket_id | CHANGE_LOG_BIT);
                self.next_bucket_id = self.next_bucket_id.saturating_add(1);
                self.buckets
                    .insert(log_name, change_log_bucket_for(id, &bucket));
            }
        }

        self.layout.raise_epochs();
    }

    /// Makes the sinks of a bucket resend all its values, after a restore has replaced the bucket.
    pub(super) fn resend_bucket_to_sinks(&mut self, bucket: &str) {
        if self.sinks_of(bucket).next().is_none() {
            return;
        }

        self.sections
            .sinks
            .by_name
            .values_mut()
            .filter_map(|sink| sink.feeds.get_mut(bucket))
            .for_each(start_full_copy);
        self.reconcile_change_logs();
    }

    /// Copies a bucket's current replica count and quorums to its change log.
    pub(super) fn sync_change_log_definition(&mut self, name: &str) {
        if let (Some(bucket), Some(id)) =
            (self.buckets.get(name).cloned(), self.change_log_id(name))
        {
            self.buckets.insert(
                log_bucket_name(bucket.id),
                change_log_bucket_for(id, &bucket),
            );
        }
    }

    pub fn sinks_of<'s>(&'s self, bucket: &'s str) -> impl Iterator<Item = &'s String> {
        self.sections
            .sinks
            .by_name
            .iter()
            .filter(move |(_, sink)| sink.feeds.contains_key(bucket))
            .map(|(name, _)| name)
    }

    /// Prepares the removal of a bucket. A bucket that a restore has closed to clients is detached
    /// from its sinks. For any other bucket with a sink, this fails, because undelivered changes
    /// would be lost.
    pub(super) fn prepare_sinks_for_removal(&mut self, bucket: &str) -> Result<(), Refused> {
        let sink_names: Vec<String> = self.sinks_of(bucket).cloned().collect();

        // A retried restore must be able to remove the buckets that it has closed. It then
        // recreates those buckets and their sinks from the backup.
        if self.is_closed_by_restore(bucket) {
            for sink in &sink_names {
                self.detach_closed_bucket(sink, bucket)?;
            }
            return Ok(());
        }

        match sink_names.first().map(String::as_str) {
            None => Ok(()),
            Some(SITE_SINK_NAME) => Err(format!(
                "bucket `{bucket}` is linked to the second site; run `ringfort site rm` first"
            )),
            Some(sink) => Err(format!(
                "sink `{sink}` sends bucket `{bucket}`; change or remove the sink first"
            )),
        }
        .map_err(|explanation| Reason::Conflict.because(explanation))
    }

    /// Removes `bucket`, which a restore has closed, from a sink. The sink remains if it has other
    /// buckets, because those may have undelivered changes.
    ///
    /// If the cluster's format level is too old for the rule `KeepsSinksOfOpenBuckets`, the whole
    /// sink is removed in any case.
    fn detach_closed_bucket(&mut self, sink_name: &str, bucket: &str) -> Result<Applied, Refused> {
        let mut sink = self.sink(sink_name)?.clone();
        sink.feeds.remove(bucket);
        if sink.feeds.is_empty() || !self.is_rule_active(VersionedRule::KeepsSinksOfOpenBuckets) {
            return self.remove_sink(sink_name);
        }
        Ok(self.store_sink(sink_name.to_owned(), sink))
    }
}

/// Makes a feed send all existing values of its bucket, starting at the first key.
fn start_full_copy(feed: &mut Feed) {
    feed.full_copy_count = feed.full_copy_count.wrapping_add(1);
    feed.copy_cursor = Some(Blob::default());
}

fn change_log_bucket_for(id: BucketId, bucket: &Bucket) -> Bucket {
    let definition = bucket::Definition {
        kind: Kind::Siblings,
        ttl_ms: None,
        ..bucket.definition.clone()
    };
    Bucket {
        id,
        definition,
        replication: bucket.replication,
        csv_columns: Vec::new(),
    }
}

impl SinkCommand {
    /// Returns the audit text. It shows only the server part of a URL, because the rest may hold a
    /// secret.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Put {
                name,
                buckets,
                definition,
                ..
            }
            | Self::PutWithAuthorization {
                name,
                buckets,
                definition,
                ..
            } => {
                let buckets: Vec<_> = buckets
                    .iter()
                    .map(|bucket| format!("bucket `{bucket}`"))
                    .collect();
                let authorization_note = if matches!(self, Self::Put { .. }) {
                    ""
                } else {
                    ", and changes its authorization"
                };
                format!(
                    "defines sink `{name}` for {}, to {}{authorization_note}",
                    buckets.join(", "),
                    definition.abridged_target()
                )
            }
            Self::Remove { name } => format!("removes sink `{name}`"),
            Self::Pause { name, paused } => format!(
                "{} sink `{name}`",
                if *paused { "pauses" } else { "resumes" }
            ),
            Self::StartFullCopy { name } => format!("starts a copy for sink `{name}`"),
            Self::FullCopyProgress { .. } => "notes the progress of a sink's copy".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::Command;
    use crate::control::tests::fixtures::{
        assert_stored_bytes_end_with, create_bucket, one_node_cluster_at, put_bucket, remove_bucket,
    };
    use crate::level::FormatLevel;
    use ringfort_base::codec;
    use ringfort_base::id::PartitionId;

    fn state_with_bucket() -> State {
        let mut state = one_node_cluster_at(FormatLevel::OLDEST);
        create_bucket(&mut state, "b", Kind::Lww);
        state
    }

    fn put_sink(name: &str) -> SinkCommand {
        let definition = Definition {
            push_target: Some("http://a".to_owned()),
            one_event_per_request: true,
            retention_ms: 2,
            lag_alarm_ms: 3,
        };
        let secret = Some(Secret::new("s".to_owned()));
        SinkCommand::Put {
            name: name.to_owned(),
            buckets: vec!["b".to_owned()],
            definition,
            secret,
            paused: false,
        }
    }

    #[test]
    fn a_change_log_shares_its_buckets_quorums_and_exists_only_while_there_is_a_sink() {
        let mut state = state_with_bucket();
        let mut apply_and_observe = |command| {
            let old_epoch = state.layout.assignment(PartitionId(7)).epoch;
            state.apply(Command::Sink(command)).unwrap();
            (
                state.layout.assignment(PartitionId(7)).epoch > old_epoch,
                state.change_log_id("b"),
            )
        };
        let remove = |name: &str| SinkCommand::Remove {
            name: name.to_owned(),
        };
        let first_log_id = Some(BucketId(2 | CHANGE_LOG_BIT));
        let second_log_id = Some(BucketId(3 | CHANGE_LOG_BIT));
        let epoch_raised_and_log_id = [
            put_sink("x"),
            put_sink("x"),
            put_sink("y"),
            remove("x"),
            remove("y"),
            put_sink("x"),
        ]
        .map(&mut apply_and_observe);
        assert_eq!(
            epoch_raised_and_log_id,
            [
                (true, first_log_id),
                (false, first_log_id),
                (true, first_log_id),
                (true, first_log_id),
                (true, None),
                (true, second_log_id)
            ]
        );

        let definition = bucket::Definition {
            n: 5,
            r: 3,
            w: 3,
            ..bucket::Definition::default()
        };
        state.apply(put_bucket("b", definition)).unwrap();
        assert_eq!(
            state.buckets["~log.1"].replication,
            state.buckets["b"].replication
        );
        assert!(state.apply(remove_bucket("b")).is_err());
    }

    #[test]
    fn the_audit_text_hides_the_url_path_but_notes_its_change() {
        let put_sink_with_url = |url: &str| {
            let definition = Definition {
                push_target: Some(url.to_owned()),
                one_event_per_request: true,
                retention_ms: 2,
                lag_alarm_ms: 3,
            };
            let buckets = vec!["b".to_owned()];
            Command::Sink(SinkCommand::Put {
                name: "x".to_owned(),
                buckets,
                definition,
                secret: None,
                paused: false,
            })
        };
        let mut state = state_with_bucket();
        assert_eq!(
            put_sink_with_url("http://a/one").describe_with_old_values(&state),
            "defines sink `x` for bucket `b`, to http://a/…"
        );

        state.apply(put_sink_with_url("http://a/one")).unwrap();
        assert_eq!(
            put_sink_with_url("http://a/two").describe_with_old_values(&state),
            "changes sink `x`: receiver from “http://a/…” to “http://a/…” (the path changes)"
        );
    }

    #[test]
    fn a_stale_progress_report_does_not_end_a_newer_full_copy() {
        let mut state = state_with_bucket();
        let report_copy_end = |copy_count| SinkCommand::FullCopyProgress {
            feed: SinkId(1),
            copy_count,
            cursor: None,
        };
        let copying_flags = [
            put_sink("x"),
            SinkCommand::StartFullCopy {
                name: "x".to_owned(),
            },
            report_copy_end(0),
            report_copy_end(1),
        ]
        .map(|command| {
            state.apply(Command::Sink(command)).unwrap();
            state.sink("x").unwrap().feeds["b"].copy_cursor.is_some()
        });
        assert_eq!(copying_flags, [true, true, true, false]);
    }

    #[test]
    fn sinks_and_their_commands_match_golden_bytes() {
        let mut state = state_with_bucket();
        let name = || "x".to_owned();
        state.apply(Command::Sink(put_sink("x"))).unwrap();
        assert_stored_bytes_end_with(
            &state,
            "041c0101780108687474703a2f2f61010203010162010001000101730001",
        );
        let commands = [
            put_sink("x"),
            SinkCommand::Remove { name: name() },
            SinkCommand::Pause {
                name: name(),
                paused: true,
            },
            SinkCommand::StartFullCopy { name: name() },
            SinkCommand::FullCopyProgress {
                feed: SinkId(1),
                copy_count: 2,
                cursor: Some(Blob(b"k"[..].into())),
            },
        ];
        let golden_hex =
            "0001780101620108687474703a2f2f61010203010173000101780201780103017804010201016b";
        assert_eq!(
            codec::hex(&postcard::to_vec(&commands).unwrap()),
            golden_hex
        );
    }
}
