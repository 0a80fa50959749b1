//! Preserves an admin's changes to resource settings when an app package is applied. The "site" is
//! this cluster, and a "site value" is a setting's current value here.
//!
//! This is a three-way merge of the site value, the previous manifest (applied last) and the new
//! manifest. A site value that differs from the previous manifest is an admin's change. It is kept
//! unless the new manifest changes the same setting. An admin's change to an address, such as a
//! URL, is kept even then, because the app's vendor cannot know the site's addresses.

use ringfort_base::units;
use ringfort_proto::app::export_name_of;
use ringfort_proto::change_log::sink;
use ringfort_proto::control::State;
use ringfort_proto::{sources, tasks};

use crate::manifest::{Bucket, Manifest};
use ringfort_features::fleets::manage;

const ADDRESS_LABEL: &str = "address";

/// Merges the admin's changes into the definitions of a new manifest.
pub(crate) struct SiteOverrides<'s> {
    state: &'s State,
    /// The manifest that was applied last.
    previous_manifest: Option<&'s Manifest>,
    /// Notes for the deployment plan, one for each setting that keeps the site's value.
    pub(crate) notes: Vec<String>,
}

/// The inputs of a three-way merge, in this order: the site's value, the previous manifest's value
/// and the new manifest's value.
type ThreeWay<T> = [T; 3];

struct Schedule {
    every: Option<String>,
    cron: Option<String>,
    zone: Option<String>,
    /// Whether the task runs continuously.
    always: bool,
}

impl<'s> SiteOverrides<'s> {
    pub(crate) fn new(state: &'s State, previous_manifest: Option<&'s Manifest>) -> Self {
        Self {
            state,
            previous_manifest,
            notes: Vec::new(),
        }
    }

    /// Whether the site's value takes precedence over the new manifest's value. If so, adds a note.
    /// `resource_label` and `field_label` are the texts for that note.
    fn keeps_site_value<T: PartialEq>(
        &mut self,
        resource_label: &str,
        field_label: &str,
        [site, old, new]: ThreeWay<T>,
    ) -> bool {
        let is_kept = site != old && site != new && (old == new || field_label == ADDRESS_LABEL);
        if is_kept {
            self.add_note(resource_label, field_label);
        }
        is_kept
    }

    fn add_note(&mut self, resource_label: &str, field_label: &str) {
        self.notes.push(format!(
            "{resource_label} keeps this site's {field_label}, which differs from app.toml"
        ));
    }

    /// Whether the site's address is kept. Always false if any of `addresses` has the form
    /// `app:EXPORT`. Such a value names one of the app's functions, so the vendor chooses it.
    fn keeps_address(&mut self, resource_label: &str, addresses: ThreeWay<&str>) -> bool {
        addresses
            .iter()
            .all(|address| export_name_of(address).is_none())
            && self.keeps_site_value(resource_label, ADDRESS_LABEL, addresses)
    }

    /// Merges one field, which `field_of` selects. Overwrites `merged` with the site's value if
    /// that value takes precedence.
    fn merge_field<D, T: PartialEq + Clone>(
        &mut self,
        (resource_label, field_label): (&str, &str),
        three_way @ [site, ..]: ThreeWay<&D>,
        merged: &mut T,
        field_of: impl Fn(&D) -> &T,
    ) {
        if self.keeps_site_value(resource_label, field_label, three_way.map(&field_of)) {
            merged.clone_from(field_of(site));
        }
    }

    /// Applies the site's additions and removals to `merged`, which initially holds the new
    /// manifest's list.
    fn merge_list(
        &mut self,
        (resource_label, field_label): (&str, &str),
        site: &[String],
        old: &[String],
        merged: &mut Vec<String>,
    ) {
        let new = merged.clone();
        merged.retain(|item| site.contains(item) || !old.contains(item));
        merged.extend(
            site.iter()
                .filter(|item| !old.contains(item) && !new.contains(item))
                .cloned(),
        );
        if *merged != new {
            self.add_note(resource_label, field_label);
        }
    }

    /// Returns the merged schedule, or `None` if the new manifest's schedule applies unchanged. A
    /// time zone affects only cron expressions. So the site's zone is kept only if both the site
    /// and the new manifest use cron.
    fn merge_schedule(
        &mut self,
        resource_label: &str,
        schedules: ThreeWay<Schedule>,
    ) -> Option<Schedule> {
        let [site, old, new] = schedules;
        let timings =
            [&site, &old, &new].map(|schedule| (&schedule.every, &schedule.cron, schedule.always));
        if self.keeps_site_value(resource_label, "schedule", timings) {
            return Some(site);
        }

        let zones = [&site.zone, &old.zone, &new.zone];
        let keeps_zone = site.cron.is_some()
            && new.cron.is_some()
            && self.keeps_site_value(resource_label, "time zone", zones);
        keeps_zone.then_some(Schedule {
            zone: site.zone,
            ..new
        })
    }

    /// Whether the bucket keeps the TTL that was set at this site.
    pub(crate) fn keeps_ttl(&mut self, name: &str, declared: &Bucket) -> bool {
        // The outer `None` means that the manifest's TTL is absent or invalid. `Some(None)` means
        // that values never expire.
        let ttl_of = |bucket: &Bucket| match bucket.ttl.as_deref()? {
            "none" => Some(None),
            ttl => units::parse_duration_ms(ttl).ok().map(Some),
        };
        let old = self
            .previous_manifest
            .and_then(|manifest| manifest.buckets.get(name))
            .and_then(ttl_of);
        let site = self
            .state
            .buckets
            .get(name)
            .map(|existing| existing.definition.ttl_ms);
        let (Some(site), Some(old), Some(new)) = (site, old, ttl_of(declared)) else {
            return false;
        };
        self.keeps_site_value(&format!("bucket `{name}`"), "TTL", [site, old, new])
    }

    /// Returns the replica count N and the quorums R and W to set for a bucket. `None` leaves a
    /// setting unchanged.
    pub(crate) fn merge_quorums(&mut self, name: &str, declared: &Bucket) -> [Option<u8>; 3] {
        let new = [declared.n, declared.r, declared.w];
        let old = self
            .previous_manifest
            .and_then(|manifest| manifest.buckets.get(name))
            .map(|bucket| [bucket.n, bucket.r, bucket.w]);
        let (Some(old), Some(existing)) = (old, self.state.buckets.get(name)) else {
            return new;
        };

        // A deployment never changes a setting that the manifest omits. So compare only the
        // settings that the previous manifest declared.
        let current_quorums = [
            existing.definition.n,
            existing.definition.r,
            existing.definition.w,
        ];
        let mut site = old;
        for (quorum, current_quorum) in site.iter_mut().zip(current_quorums) {
            *quorum = quorum.and(Some(current_quorum));
        }

        if self.keeps_site_value(&format!("bucket `{name}`"), "quorums", [site, old, new]) {
            site
        } else {
            new
        }
    }

    pub(crate) fn merge_fleet(
        &mut self,
        name: &str,
        declared: &manage::Document,
    ) -> manage::Document {
        let mut merged = declared.clone();
        let old = self
            .previous_manifest
            .and_then(|manifest| manifest.fleets.get(name));
        let (Some(old), Ok(existing)) = (old, self.state.fleet(name)) else {
            return merged;
        };

        let resource_label = format!("fleet `{name}`");
        let site = old.rate.and(Some(existing.definition.requests_per_second));
        merged.rate.take_if(|new| {
            self.keeps_site_value(&resource_label, "rate", [site, old.rate, Some(*new)])
        });
        let site = old.volume.and(Some(self.state.fleet_bytes_per_hour(name)));
        merged.volume.take_if(|new| {
            self.keeps_site_value(&resource_label, "volume", [site, old.volume, Some(*new)])
        });

        for (field_label, site, old, merged) in [
            (
                "list of `read` patterns",
                &existing.definition.read_patterns,
                &old.read,
                &mut merged.read,
            ),
            (
                "list of `write` patterns",
                &existing.definition.write_patterns,
                &old.write,
                &mut merged.write,
            ),
        ] {
            self.merge_list(
                (&resource_label, field_label),
                &Vec::from_iter(site.iter().map(ToString::to_string)),
                old,
                merged,
            );
        }
        merged
    }

    pub(crate) fn merge_source(
        &mut self,
        name: &str,
        declared: &sources::definition::Document,
    ) -> sources::definition::Document {
        // Normalize a manifest's definition by parsing and formatting it. Defaults and durations
        // then have the same form as in the site's definition, which makes the two comparable.
        let normalize = |document: &sources::definition::Document| {
            Some(
                document
                    .parse()
                    .ok()?
                    .to_document(&document.task_definition(name).ok()?),
            )
        };
        let old = self
            .previous_manifest
            .and_then(|manifest| manifest.sources.get(name))
            .and_then(normalize);
        let site = self
            .state
            .source(name)
            .ok()
            .map(|(source, task)| source.definition.to_document(&task.definition));
        let (Some(site), Some(old), Some(new)) = (site, old, normalize(declared)) else {
            return declared.clone();
        };

        let resource_label = format!("source `{name}`");
        let mut merged = declared.clone();
        let keeps_address = self.keeps_address(
            &resource_label,
            [&site.from, &old.from, &new.from].map(String::as_str),
        );
        if keeps_address {
            merged.from.clone_from(&site.from);
        }

        // Some settings describe the imported file, such as its format. If the site keeps its own
        // address, it imports its own file, so its changes to these settings must always win. To
        // achieve that, pass `old` in place of `new`, which makes the manifest appear unchanged.
        let file_settings = [&site, &old, if keeps_address { &old } else { &new }];
        self.merge_file_settings(&resource_label, file_settings, &mut merged);

        let three_way = [&site, &old, &new];
        let schedules = three_way.map(|source| Schedule {
            every: source.every.clone(),
            cron: source.cron.clone(),
            zone: source.zone.clone(),
            always: false,
        });
        if let Some(schedule) = self.merge_schedule(&resource_label, schedules) {
            (merged.every, merged.cron, merged.zone) =
                (schedule.every, schedule.cron, schedule.zone);
        }
        self.merge_field(
            (&resource_label, "`mode`"),
            three_way,
            &mut merged.mode,
            |source| &source.mode,
        );
        self.merge_field(
            (&resource_label, "`max_removed`"),
            three_way,
            &mut merged.max_removed,
            |source| &source.max_removed,
        );
        merged
    }

    /// Merges the settings that determine how a source (a scheduled import) reads its file, and
    /// which bucket it fills.
    fn merge_file_settings(
        &mut self,
        resource_label: &str,
        three_way: ThreeWay<&sources::definition::Document>,
        merged: &mut sources::definition::Document,
    ) {
        self.merge_field(
            (resource_label, "`bucket`"),
            three_way,
            &mut merged.bucket,
            |source| &source.bucket,
        );
        self.merge_field(
            (resource_label, "`key`"),
            three_way,
            &mut merged.key,
            |source| &source.key,
        );
        self.merge_field(
            (resource_label, "`format`"),
            three_way,
            &mut merged.format,
            |source| &source.format,
        );
        self.merge_field(
            (resource_label, "`encoding`"),
            three_way,
            &mut merged.encoding,
            |source| &source.encoding,
        );
        self.merge_field(
            (resource_label, "`separator`"),
            three_way,
            &mut merged.separator,
            |source| &source.separator,
        );
        self.merge_field(
            (resource_label, "`sheet`"),
            three_way,
            &mut merged.sheet,
            |source| &source.sheet,
        );
        self.merge_field(
            (resource_label, "`skip_lines`"),
            three_way,
            &mut merged.skip_lines,
            |source| &source.skip_lines,
        );
        self.merge_field(
            (resource_label, "`no_header`"),
            three_way,
            &mut merged.no_header,
            |source| &source.no_header,
        );
        self.merge_field(
            (resource_label, "`skip_footer`"),
            three_way,
            &mut merged.skip_footer,
            |source| &source.skip_footer,
        );
    }

    pub(crate) fn merge_task(
        &mut self,
        name: &str,
        declared: &tasks::definition::Document,
    ) -> tasks::definition::Document {
        let normalize = |task: &tasks::definition::Document| Some(task.parse().ok()?.to_document());
        let old = self
            .previous_manifest
            .and_then(|manifest| manifest.tasks.get(name))
            .and_then(normalize);
        let site = self
            .state
            .tasks
            .by_name
            .get(name)
            .map(|task| task.definition.to_document());
        let (Some(site), Some(old), Some(new)) = (site, old, normalize(declared)) else {
            return declared.clone();
        };

        let resource_label = format!("task `{name}`");
        let mut merged = declared.clone();
        let three_way = [&site, &old, &new];
        if self.keeps_address(
            &resource_label,
            three_way.map(|task| task.call.as_deref().unwrap_or_default()),
        ) {
            merged.call.clone_from(&site.call);
        }

        self.merge_field(
            (&resource_label, "`late`"),
            three_way,
            &mut merged.late,
            |task| &task.late,
        );
        self.merge_field(
            (&resource_label, "`overlap`"),
            three_way,
            &mut merged.overlap,
            |task| &task.overlap,
        );
        self.merge_field(
            (&resource_label, "`tries`"),
            three_way,
            &mut merged.tries,
            |task| &task.tries,
        );
        self.merge_field(
            (&resource_label, "`limit`"),
            three_way,
            &mut merged.limit,
            |task| &task.limit,
        );

        let schedules = [site, old, new].map(|task| Schedule {
            every: task.every,
            cron: task.cron,
            zone: task.zone,
            always: task.always,
        });
        if let Some(schedule) = self.merge_schedule(&resource_label, schedules) {
            (merged.every, merged.cron, merged.zone, merged.always) = (
                schedule.every,
                schedule.cron,
                schedule.zone,
                schedule.always,
            );
        }
        merged
    }

    /// Merges the definition of a sink, which delivers the changes of buckets to a consumer. The
    /// merge never removes a bucket that the sink has now, and never shortens the retention period
    /// (`keep`). Either would delete logged changes.
    pub(crate) fn merge_sink(&mut self, name: &str, declared: &sink::Document) -> sink::Document {
        let Ok(existing) = self.state.sink(name) else {
            return declared.clone();
        };
        let site = existing.to_document();
        let mut merged = declared.clone();
        merged.buckets.splice(
            ..0,
            site.buckets
                .iter()
                .filter(|bucket| !declared.buckets.contains(bucket))
                .cloned(),
        );

        // If the definition is invalid, the caller reports the error.
        let Ok(new) = declared.parse() else {
            return merged;
        };
        if new.retention_ms < existing.definition.retention_ms {
            merged.keep = site.keep;
        }

        let Some(previous_sink) = self
            .previous_manifest
            .and_then(|manifest| manifest.sinks.get(name))
        else {
            return merged;
        };
        let Ok(old) = previous_sink.parse() else {
            return merged;
        };

        let resource_label = format!("sink `{name}`");
        let three_way = [&existing.definition, &old, &new];
        if self.keeps_address(
            &resource_label,
            three_way.map(|sink| sink.push_target.as_deref().unwrap_or_default()),
        ) {
            merged.to = site.to;
        }
        self.merge_field(
            (&resource_label, "`single`"),
            three_way,
            &mut merged.single,
            |sink| &sink.one_event_per_request,
        );
        if self.keeps_site_value(
            &resource_label,
            "`behind`",
            three_way.map(|sink| sink.lag_alarm_ms),
        ) {
            merged.behind = site.behind;
        }

        let was_removed = |bucket: &mut String| {
            previous_sink.buckets.contains(bucket) && !site.buckets.contains(bucket)
        };
        // A bucket that an admin has removed from the sink stays removed. But deleting a bucket
        // also removes it from the sink. So if the bucket no longer exists, the manifest may add it
        // again.
        let stays_removed =
            |bucket: &mut String| was_removed(bucket) && self.state.buckets.contains_key(bucket);
        if merged.buckets.extract_if(.., stays_removed).count() > 0 {
            self.add_note(&resource_label, "list of buckets");
        }
        merged
    }
}
