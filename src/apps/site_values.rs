//! Preserves the settings that an admin has changed at this site (this cluster) when an app package
//! is applied.
//!
//! A setting counts as changed if it differs from the manifest that was applied last. The site's
//! value is kept unless the new manifest changes that setting too. A changed address (such as a
//! sink's URL) is kept even then, because the app's vendor cannot know the site's addresses.

use ringfort_base::units;
use ringfort_proto::app::export_name_of;
use ringfort_proto::change_log::sink;
use ringfort_proto::control::State;
use ringfort_proto::{sources, tasks};

use crate::manifest::{Bucket, Manifest};
use ringfort_features::fleets::manage;

const ADDRESS_FIELD: &str = "address";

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

    /// Whether the site's value takes precedence over the new manifest. If so, a note is added.
    fn keeps_site_value<T: PartialEq>(
        &mut self,
        resource: &str,
        field: &str,
        [site, old, new]: ThreeWay<T>,
    ) -> bool {
        let is_kept = site != old && site != new && (old == new || field == ADDRESS_FIELD);
        if is_kept {
            self.add_note(resource, field);
        }
        is_kept
    }

    fn add_note(&mut self, resource: &str, field: &str) {
        self.notes.push(format!(
            "{resource} keeps this site's {field}, which differs from app.toml"
        ));
    }

    /// Whether the site's address is kept. A target that names one of the app's exported functions
    /// does not count as an address, because the vendor chooses it.
    fn keeps_address(&mut self, resource: &str, addresses: ThreeWay<&str>) -> bool {
        addresses
            .iter()
            .all(|address| export_name_of(address).is_none())
            && self.keeps_site_value(resource, ADDRESS_FIELD, addresses)
    }

    /// Sets a field of the merged definition to the site's value, if that value is kept.
    fn merge<D, T: PartialEq + Clone>(
        &mut self,
        (resource, field): (&str, &str),
        three_way @ [site, ..]: ThreeWay<&D>,
        merged: &mut T,
        field_of: impl Fn(&D) -> &T,
    ) {
        if self.keeps_site_value(resource, field, three_way.map(&field_of)) {
            merged.clone_from(field_of(site));
        }
    }

    /// Applies the site's additions and removals to the new manifest's list.
    fn merge_list(
        &mut self,
        (resource, field): (&str, &str),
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
            self.add_note(resource, field);
        }
    }

    /// Returns the merged schedule, or `None` if the new manifest's schedule applies unchanged. A
    /// time zone affects only a cron expression, so the site's zone is kept only if the site's
    /// schedule and the new schedule both use cron.
    fn merge_schedule(
        &mut self,
        resource: &str,
        schedules: ThreeWay<Schedule>,
    ) -> Option<Schedule> {
        let [site, old, new] = schedules;
        let timings = [&site, &old, &new].map(|it| (&it.every, &it.cron, it.always));
        if self.keeps_site_value(resource, "schedule", timings) {
            return Some(site);
        }

        let zones = [&site.zone, &old.zone, &new.zone];
        let keeps_zone = site.cron.is_some()
            && new.cron.is_some()
            && self.keeps_site_value(resource, "time zone", zones);
        keeps_zone.then_some(Schedule {
            zone: site.zone,
            ..new
        })
    }

    /// Whether the bucket keeps the TTL that was set at this site.
    pub(crate) fn keeps_ttl(&mut self, name: &str, declared: &Bucket) -> bool {
        // The outer `None` means that a manifest sets no TTL, or an invalid one.
        let ttl_of = |bucket: &Bucket| match bucket.ttl.as_deref()? {
            "none" => Some(None),
            ttl => units::parse_duration_ms(ttl).ok().map(Some),
        };
        let old = self
            .previous_manifest
            .and_then(|it| it.buckets.get(name))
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
            .and_then(|it| it.buckets.get(name))
            .map(|it| [it.n, it.r, it.w]);
        let (Some(old), Some(existing)) = (old, self.state.buckets.get(name)) else {
            return new;
        };

        // A deployment never changes a setting that the manifest omits, so compare only those that
        // the previous manifest declared.
        let site_quorums = [
            existing.definition.n,
            existing.definition.r,
            existing.definition.w,
        ];
        let mut site = old;
        for (quorum, site_quorum) in site.iter_mut().zip(site_quorums) {
            *quorum = quorum.and(Some(site_quorum));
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
        let old = self.previous_manifest.and_then(|it| it.fleets.get(name));
        let (Some(old), Ok(existing)) = (old, self.state.fleet(name)) else {
            return merged;
        };

        let resource = format!("fleet `{name}`");
        let site = old.rate.and(Some(existing.definition.rate));
        merged
            .rate
            .take_if(|new| self.keeps_site_value(&resource, "rate", [site, old.rate, Some(*new)]));
        let site = old.volume.and(Some(self.state.fleet_bytes_per_hour(name)));
        merged.volume.take_if(|new| {
            self.keeps_site_value(&resource, "volume", [site, old.volume, Some(*new)])
        });

        for (field, site, old, merged) in [
            (
                "list of `read` patterns",
                &existing.definition.read,
                &old.read,
                &mut merged.read,
            ),
            (
                "list of `write` patterns",
                &existing.definition.write,
                &old.write,
                &mut merged.write,
            ),
        ] {
            self.merge_list(
                (&resource, field),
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
        // Normalize a manifest's definition by parsing and formatting it. Its defaults and
        // durations then have the same form as in the site's definition, so the two can be
        // compared.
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
            .and_then(|it| it.sources.get(name))
            .and_then(normalize);
        let site = self
            .state
            .source(name)
            .ok()
            .map(|(source, task)| source.definition.to_document(&task.definition));
        let (Some(site), Some(old), Some(new)) = (site, old, normalize(declared)) else {
            return declared.clone();
        };

        let resource = format!("source `{name}`");
        let mut merged = declared.clone();
        let keeps_address = self.keeps_address(
            &resource,
            [&site.from, &old.from, &new.from].map(String::as_str),
        );
        if keeps_address {
            merged.from.clone_from(&site.from);
        }

        // The following settings describe the file that the source imports. If the site keeps its
        // own address, it also keeps its changes to these settings, whatever the new manifest
        // declares.
        let file_settings = [&site, &old, if keeps_address { &old } else { &new }];
        self.merge_file_settings(&resource, file_settings, &mut merged);

        let three_way = [&site, &old, &new];
        let schedules = three_way.map(|it| Schedule {
            every: it.every.clone(),
            cron: it.cron.clone(),
            zone: it.zone.clone(),
            always: false,
        });
        if let Some(schedule) = self.merge_schedule(&resource, schedules) {
            (merged.every, merged.cron, merged.zone) =
                (schedule.every, schedule.cron, schedule.zone);
        }
        self.merge((&resource, "`mode`"), three_way, &mut merged.mode, |it| {
            &it.mode
        });
        self.merge(
            (&resource, "`max_removed`"),
            three_way,
            &mut merged.max_removed,
            |it| &it.max_removed,
        );
        merged
    }

    /// Merges the settings that determine how a source's file is read, and into which bucket.
    fn merge_file_settings(
        &mut self,
        resource: &str,
        three_way: ThreeWay<&sources::definition::Document>,
        merged: &mut sources::definition::Document,
    ) {
        self.merge(
            (resource, "`bucket`"),
            three_way,
            &mut merged.bucket,
            |source| &source.bucket,
        );
        self.merge((resource, "`key`"), three_way, &mut merged.key, |source| {
            &source.key
        });
        self.merge(
            (resource, "`format`"),
            three_way,
            &mut merged.format,
            |source| &source.format,
        );
        self.merge(
            (resource, "`encoding`"),
            three_way,
            &mut merged.encoding,
            |source| &source.encoding,
        );
        self.merge(
            (resource, "`separator`"),
            three_way,
            &mut merged.separator,
            |source| &source.separator,
        );
        self.merge(
            (resource, "`sheet`"),
            three_way,
            &mut merged.sheet,
            |source| &source.sheet,
        );
        self.merge(
            (resource, "`skip_lines`"),
            three_way,
            &mut merged.skip_lines,
            |source| &source.skip_lines,
        );
        self.merge(
            (resource, "`no_header`"),
            three_way,
            &mut merged.no_header,
            |source| &source.no_header,
        );
        self.merge(
            (resource, "`skip_footer`"),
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
        let normalize = |it: &tasks::definition::Document| Some(it.parse().ok()?.to_document());
        let old = self
            .previous_manifest
            .and_then(|it| it.tasks.get(name))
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

        let resource = format!("task `{name}`");
        let mut merged = declared.clone();
        let three_way = [&site, &old, &new];
        if self.keeps_address(
            &resource,
            three_way.map(|it| it.call.as_deref().unwrap_or_default()),
        ) {
            merged.call.clone_from(&site.call);
        }

        self.merge((&resource, "`late`"), three_way, &mut merged.late, |task| {
            &task.late
        });
        self.merge(
            (&resource, "`overlap`"),
            three_way,
            &mut merged.overlap,
            |task| &task.overlap,
        );
        self.merge(
            (&resource, "`tries`"),
            three_way,
            &mut merged.tries,
            |task| &task.tries,
        );
        self.merge(
            (&resource, "`limit`"),
            three_way,
            &mut merged.limit,
            |task| &task.limit,
        );

        let schedules = [site, old, new].map(|it| Schedule {
            every: it.every,
            cron: it.cron,
            zone: it.zone,
            always: it.always,
        });
        if let Some(schedule) = self.merge_schedule(&resource, schedules) {
            (merged.every, merged.cron, merged.zone, merged.always) = (
                schedule.every,
                schedule.cron,
                schedule.zone,
                schedule.always,
            );
        }
        merged
    }

    /// Merges the definition of a sink, which delivers the changes of buckets to a consumer.
    /// Buckets that the sink has at this site always remain, and so does a longer retention period
    /// (`keep`), because dropping either would delete logged changes.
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
                .filter(|it| !declared.buckets.contains(it))
                .cloned(),
        );

        // If the definition is invalid, the caller reports the error.
        let Ok(new) = declared.parse() else {
            return merged;
        };
        if new.keep_ms < existing.definition.keep_ms {
            merged.keep = site.keep;
        }

        let Some(previous) = self.previous_manifest.and_then(|it| it.sinks.get(name)) else {
            return merged;
        };
        let Ok(old) = previous.parse() else {
            return merged;
        };

        let resource = format!("sink `{name}`");
        let three_way = [&existing.definition, &old, &new];
        if self.keeps_address(
            &resource,
            three_way.map(|it| it.url.as_deref().unwrap_or_default()),
        ) {
            merged.to = site.to;
        }
        self.merge(
            (&resource, "`single`"),
            three_way,
            &mut merged.single,
            |sink| &sink.one_event_per_request,
        );
        if self.keeps_site_value(&resource, "`behind`", three_way.map(|it| it.lag_alarm_ms)) {
            merged.behind = site.behind;
        }

        let was_removed = |bucket: &mut String| {
            previous.buckets.contains(bucket) && !site.buckets.contains(bucket)
        };
        // Deleting a bucket also removes it from the sink. The admin did not choose that removal,
        // so the manifest may add the bucket again.
        let stays_removed =
            |bucket: &mut String| was_removed(bucket) && self.state.buckets.contains_key(bucket);
        if merged.buckets.extract_if(.., stays_removed).count() > 0 {
            self.add_note(&resource, "list of buckets");
        }
        merged
    }
}
