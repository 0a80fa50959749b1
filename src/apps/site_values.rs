//! Keeps what an admin has changed at this site when a package is applied.
//!
//! A value is the site's own if it differs from the manifest that was applied last. It stays,
//! unless the new manifest changes it too. An address stays even then, because a vendor cannot know
//! it.

use ringfort_base::units;
use ringfort_proto::app::export_of;
use ringfort_proto::change_log::sink;
use ringfort_proto::control::State;
use ringfort_proto::{sources, tasks};

use crate::manifest::{Bucket, Manifest};
use ringfort_features::fleets::manage;

const ADDRESS: &str = "address";

pub(crate) struct SiteValues<'s> {
    state: &'s State,
    /// The manifest that was applied last.
    previous: Option<&'s Manifest>,
    /// The notes for the plan, one for each value of the site that is kept.
    pub(crate) notes: Vec<String>,
}

/// The three sides of a merge, in this order: a value at the site, in the previous manifest and in
/// the new one.
type ThreeWay<T> = [T; 3];

struct Schedule {
    every: Option<String>,
    cron: Option<String>,
    zone: Option<String>,
    always: bool,
}

impl<'s> SiteValues<'s> {
    pub(crate) fn new(state: &'s State, previous: Option<&'s Manifest>) -> Self {
        Self {
            state,
            previous,
            notes: Vec::new(),
        }
    }

    /// Whether the site's value takes precedence over the new manifest. If so, a note is added.
    fn keeps<T: PartialEq>(
        &mut self,
        owner: &str,
        field: &str,
        [site, old, new]: ThreeWay<T>,
    ) -> bool {
        let is_kept = site != old && site != new && (old == new || field == ADDRESS);
        if is_kept {
            self.note(owner, field);
        }
        is_kept
    }

    fn note(&mut self, owner: &str, field: &str) {
        self.notes.push(format!(
            "{owner} keeps this site's {field}, which differs from app.toml"
        ));
    }

    /// Whether the site's address is kept. An export of the app does not count as an address,
    /// because the vendor chooses it.
    fn keeps_address(&mut self, owner: &str, addresses: ThreeWay<&str>) -> bool {
        addresses.iter().all(|address| export_of(address).is_none())
            && self.keeps(owner, ADDRESS, addresses)
    }

    /// Sets a field of the merged definition to the site's value, if that value is kept.
    fn merge<D, T: PartialEq + Clone>(
        &mut self,
        (owner, field): (&str, &str),
        all @ [site, ..]: ThreeWay<&D>,
        merged: &mut T,
        value: impl Fn(&D) -> &T,
    ) {
        if self.keeps(owner, field, all.map(&value)) {
            merged.clone_from(value(site));
        }
    }

    /// Repeats the site's additions and removals in the new manifest's list.
    fn merge_list(
        &mut self,
        (owner, field): (&str, &str),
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
            self.note(owner, field);
        }
    }

    /// Returns the merged schedule if it keeps a value of the site. A time zone belongs to a cron
    /// expression, so the site's zone is kept only while both schedules have one.
    fn merge_schedule(&mut self, owner: &str, schedules: ThreeWay<Schedule>) -> Option<Schedule> {
        let [site, old, new] = schedules;
        let times = [&site, &old, &new].map(|it| (&it.every, &it.cron, it.always));
        if self.keeps(owner, "schedule", times) {
            return Some(site);
        }

        let zones = [&site.zone, &old.zone, &new.zone];
        let keeps_zone =
            site.cron.is_some() && new.cron.is_some() && self.keeps(owner, "time zone", zones);
        keeps_zone.then_some(Schedule {
            zone: site.zone,
            ..new
        })
    }

    /// Whether the site's own TTL stays.
    pub(crate) fn keeps_ttl(&mut self, name: &str, declared: &Bucket) -> bool {
        // The outer `None` means that a manifest sets no TTL, or an invalid one.
        let ttl_of = |bucket: &Bucket| match bucket.ttl.as_deref()? {
            "none" => Some(None),
            ttl => units::parse_duration_ms(ttl).ok().map(Some),
        };
        let old = self
            .previous
            .and_then(|it| it.buckets.get(name))
            .and_then(ttl_of);
        let site = self
            .state
            .buckets
            .get(name)
            .map(|known| known.definition.ttl_ms);
        let (Some(site), Some(old), Some(new)) = (site, old, ttl_of(declared)) else {
            return false;
        };
        self.keeps(&format!("bucket `{name}`"), "TTL", [site, old, new])
    }

    /// Returns the N, R and W to set for a bucket. `None` leaves a number unchanged.
    pub(crate) fn bucket(&mut self, name: &str, declared: &Bucket) -> [Option<u8>; 3] {
        let new = [declared.n, declared.r, declared.w];
        let old = self
            .previous
            .and_then(|it| it.buckets.get(name))
            .map(|it| [it.n, it.r, it.w]);
        let (Some(old), Some(known)) = (old, self.state.buckets.get(name)) else {
            return new;
        };

        // A number that a manifest omits is never changed, so compare only the declared ones.
        let numbers = [known.definition.n, known.definition.r, known.definition.w];
        let mut site = old;
        for (quorum, number) in site.iter_mut().zip(numbers) {
            *quorum = quorum.and(Some(number));
        }

        if self.keeps(&format!("bucket `{name}`"), "quorums", [site, old, new]) {
            site
        } else {
            new
        }
    }

    pub(crate) fn fleet(&mut self, name: &str, declared: &manage::Document) -> manage::Document {
        let mut merged = declared.clone();
        let old = self.previous.and_then(|it| it.fleets.get(name));
        let (Some(old), Ok(known)) = (old, self.state.fleet(name)) else {
            return merged;
        };

        let owner = format!("fleet `{name}`");
        let site = old.rate.and(Some(known.definition.rate));
        merged
            .rate
            .take_if(|new| self.keeps(&owner, "rate", [site, old.rate, Some(*new)]));
        let site = old.volume.and(Some(self.state.fleet_volume(name)));
        merged
            .volume
            .take_if(|new| self.keeps(&owner, "volume", [site, old.volume, Some(*new)]));

        for (field, site, old, merged) in [
            (
                "list of `read` patterns",
                &known.definition.read,
                &old.read,
                &mut merged.read,
            ),
            (
                "list of `write` patterns",
                &known.definition.write,
                &old.write,
                &mut merged.write,
            ),
        ] {
            self.merge_list(
                (&owner, field),
                &Vec::from_iter(site.iter().map(ToString::to_string)),
                old,
                merged,
            );
        }
        merged
    }

    pub(crate) fn source(
        &mut self,
        name: &str,
        declared: &sources::definition::Document,
    ) -> sources::definition::Document {
        // Parsing and formatting a definition writes its defaults and durations in the same form as
        // the site's definition, so that the two can be compared.
        let normalize = |document: &sources::definition::Document| {
            Some(document.parse().ok()?.document(&document.task(name).ok()?))
        };
        let old = self
            .previous
            .and_then(|it| it.sources.get(name))
            .and_then(normalize);
        let site = self
            .state
            .source(name)
            .ok()
            .map(|(source, task)| source.definition.document(&task.definition));
        let (Some(site), Some(old), Some(new)) = (site, old, normalize(declared)) else {
            return declared.clone();
        };

        let owner = format!("source `{name}`");
        let mut merged = declared.clone();
        let keeps_address = self.keeps_address(
            &owner,
            [&site.from, &old.from, &new.from].map(String::as_str),
        );
        if keeps_address {
            merged.from.clone_from(&site.from);
        }

        // The following settings describe the source's file. If the site's address is kept, so are
        // its changes to them, regardless of the new manifest.
        let file_settings = [&site, &old, if keeps_address { &old } else { &new }];
        self.merge_file_settings(&owner, file_settings, &mut merged);

        let all = [&site, &old, &new];
        let schedules = all.map(|it| Schedule {
            every: it.every.clone(),
            cron: it.cron.clone(),
            zone: it.zone.clone(),
            always: false,
        });
        if let Some(kept) = self.merge_schedule(&owner, schedules) {
            (merged.every, merged.cron, merged.zone) = (kept.every, kept.cron, kept.zone);
        }
        self.merge((&owner, "`mode`"), all, &mut merged.mode, |it| &it.mode);
        self.merge(
            (&owner, "`max_removed`"),
            all,
            &mut merged.max_removed,
            |it| &it.max_removed,
        );
        merged
    }

    /// Merges the settings that determine how a source's file is read, and into which bucket.
    fn merge_file_settings(
        &mut self,
        owner: &str,
        all: ThreeWay<&sources::definition::Document>,
        merged: &mut sources::definition::Document,
    ) {
        self.merge((owner, "`bucket`"), all, &mut merged.bucket, |source| {
            &source.bucket
        });
        self.merge((owner, "`key`"), all, &mut merged.key, |source| &source.key);
        self.merge((owner, "`format`"), all, &mut merged.format, |source| {
            &source.format
        });
        self.merge((owner, "`encoding`"), all, &mut merged.encoding, |source| {
            &source.encoding
        });
        self.merge(
            (owner, "`separator`"),
            all,
            &mut merged.separator,
            |source| &source.separator,
        );
        self.merge((owner, "`sheet`"), all, &mut merged.sheet, |source| {
            &source.sheet
        });
        self.merge(
            (owner, "`skip_lines`"),
            all,
            &mut merged.skip_lines,
            |source| &source.skip_lines,
        );
        self.merge(
            (owner, "`no_header`"),
            all,
            &mut merged.no_header,
            |source| &source.no_header,
        );
        self.merge(
            (owner, "`skip_footer`"),
            all,
            &mut merged.skip_footer,
            |source| &source.skip_footer,
        );
    }

    pub(crate) fn task(
        &mut self,
        name: &str,
        declared: &tasks::definition::Document,
    ) -> tasks::definition::Document {
        let normalize = |it: &tasks::definition::Document| Some(it.parse().ok()?.document());
        let old = self
            .previous
            .and_then(|it| it.tasks.get(name))
            .and_then(normalize);
        let site = self
            .state
            .tasks
            .all
            .get(name)
            .map(|task| task.definition.document());
        let (Some(site), Some(old), Some(new)) = (site, old, normalize(declared)) else {
            return declared.clone();
        };

        let owner = format!("task `{name}`");
        let mut merged = declared.clone();
        let all = [&site, &old, &new];
        if self.keeps_address(&owner, all.map(|it| it.call.as_deref().unwrap_or_default())) {
            merged.call.clone_from(&site.call);
        }

        self.merge((&owner, "`late`"), all, &mut merged.late, |task| &task.late);
        self.merge((&owner, "`overlap`"), all, &mut merged.overlap, |task| {
            &task.overlap
        });
        self.merge((&owner, "`tries`"), all, &mut merged.tries, |task| {
            &task.tries
        });
        self.merge((&owner, "`limit`"), all, &mut merged.limit, |task| {
            &task.limit
        });

        let schedules = [site, old, new].map(|it| Schedule {
            every: it.every,
            cron: it.cron,
            zone: it.zone,
            always: it.always,
        });
        if let Some(kept) = self.merge_schedule(&owner, schedules) {
            (merged.every, merged.cron, merged.zone, merged.always) =
                (kept.every, kept.cron, kept.zone, kept.always);
        }
        merged
    }

    /// Merges a sink's definition. The site's buckets and a longer `keep` are always kept, because
    /// dropping them would delete logged changes.
    pub(crate) fn sink(&mut self, name: &str, declared: &sink::Document) -> sink::Document {
        let Ok(known) = self.state.sink(name) else {
            return declared.clone();
        };
        let site = known.document();
        let mut merged = declared.clone();
        merged.buckets.splice(
            ..0,
            site.buckets
                .iter()
                .filter(|it| !declared.buckets.contains(it))
                .cloned(),
        );

        // The caller reports a definition that is invalid.
        let Ok(new) = declared.parse() else {
            return merged;
        };
        if new.keep_ms < known.definition.keep_ms {
            merged.keep = site.keep;
        }

        let Some(previous) = self.previous.and_then(|it| it.sinks.get(name)) else {
            return merged;
        };
        let Ok(old) = previous.parse() else {
            return merged;
        };

        let owner = format!("sink `{name}`");
        let all = [&known.definition, &old, &new];
        if self.keeps_address(&owner, all.map(|it| it.url.as_deref().unwrap_or_default())) {
            merged.to = site.to;
        }
        self.merge((&owner, "`single`"), all, &mut merged.single, |sink| {
            &sink.single
        });
        if self.keeps(&owner, "`behind`", all.map(|it| it.behind_ms)) {
            merged.behind = site.behind;
        }

        let was_removed = |bucket: &mut String| {
            previous.buckets.contains(bucket) && !site.buckets.contains(bucket)
        };
        // A deleted bucket leaves the sink automatically. That is not an admin's choice, so the
        // manifest adds it again.
        let stays_removed =
            |bucket: &mut String| was_removed(bucket) && self.state.buckets.contains_key(bucket);
        if merged.buckets.extract_if(.., stays_removed).count() > 0 {
            self.note(&owner, "list of buckets");
        }
        merged
    }
}
