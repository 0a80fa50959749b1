//! Keeps what an admin has changed at this site when a package is applied.
//!
//! A value is the site's own if it differs from the manifest that was applied last. It stays, unless the new manifest
//! changes it too. An address stays even then, because a vendor cannot know it.

use std::collections::BTreeSet;

use ringfort_base::units;
use ringfort_proto::app::export_of;
use ringfort_proto::control::State;
use ringfort_proto::log::sink;
use ringfort_proto::{sources, tasks};

use crate::manifest::{Bucket, Manifest};
use ringfort_features::fleets::manage;

const ADDRESS: &str = "address";

pub(crate) struct SiteValues<'s> {
    state: &'s State,
    /// The manifest that was applied last.
    previous: Option<&'s Manifest>,
    /// What is kept, for the plan.
    pub(crate) notes: Vec<String>,
}

/// One value at the site, in the previous manifest and in the new one.
struct Three<T> {
    site: T,
    old: T,
    new: T,
}

impl<'s> SiteValues<'s> {
    pub(crate) fn new(state: &'s State, previous: Option<&'s Manifest>) -> Self {
        Self { state, previous, notes: Vec::new() }
    }

    fn keeps<T: PartialEq>(&mut self, owner: &str, field: &str, Three { site, old, new }: Three<T>) -> bool {
        let is_kept = site != old && site != new && (old == new || field == ADDRESS);
        if is_kept {
            self.notes.push(format!("{owner} keeps this site's {field}, which differs from app.toml"));
        }
        is_kept
    }

    /// An export of the app is no address: the vendor decides about that.
    fn keeps_address(&mut self, owner: &str, addresses: Three<&str>) -> bool {
        let Three { site, old, new } = addresses;
        [site, old, new].iter().all(|address| export_of(address).is_none()) && self.keeps(owner, ADDRESS, addresses)
    }

    /// Sets a field of the merged definition to the site's value, if that stays.
    fn merge<D, T: PartialEq + Clone>(
        &mut self,
        (owner, field): (&str, &str),
        [site, old, new]: [&D; 3],
        merged: &mut T,
        value: impl Fn(&D) -> &T,
    ) {
        if self.keeps(owner, field, Three { site: value(site), old: value(old), new: value(new) }) {
            merged.clone_from(value(site));
        }
    }

    /// Whether the site's own TTL stays.
    pub(crate) fn keeps_ttl(&mut self, name: &str, declared: &Bucket) -> bool {
        // `None` if a manifest leaves the TTL alone, or has an invalid one.
        let ttl_of = |bucket: &Bucket| match bucket.ttl.as_deref()? {
            "none" => Some(None),
            ttl => units::parse_duration_ms(ttl).ok().map(Some),
        };
        let old = self.previous.and_then(|it| it.buckets.get(name)).and_then(ttl_of);
        let site = self.state.buckets.get(name).map(|known| known.definition.ttl_ms);
        let (Some(site), Some(old), Some(new)) = (site, old, ttl_of(declared)) else { return false };
        self.keeps(&format!("bucket `{name}`"), "TTL", Three { site, old, new })
    }

    pub(crate) fn bucket(&mut self, name: &str, declared: &Bucket) -> [Option<u8>; 3] {
        let new = [declared.n, declared.r, declared.w];
        let old = self.previous.and_then(|it| it.buckets.get(name)).map(|it| [it.n, it.r, it.w]);
        let (Some(old), Some(known)) = (old, self.state.buckets.get(name)) else { return new };

        // A number that the manifest leaves out stays in any case.
        let numbers = [known.definition.n, known.definition.r, known.definition.w];
        let mut site = old;
        site.iter_mut().zip(numbers).for_each(|(declared, number)| *declared = declared.and(Some(number)));
        if self.keeps(&format!("bucket `{name}`"), "quorums", Three { site, old, new }) { site } else { new }
    }

    pub(crate) fn fleet(&mut self, name: &str, declared: &manage::Document) -> manage::Document {
        let mut merged = declared.clone();
        let old = self.previous.and_then(|it| it.fleets.get(name));
        let (Some(old), Ok(known)) = (old, self.state.fleet(name)) else { return merged };

        let owner = format!("fleet `{name}`");
        let site = old.rate.and(Some(known.definition.rate));
        merged.rate.take_if(|new| self.keeps(&owner, "rate", Three { site, old: old.rate, new: Some(*new) }));
        let site = old.volume.and(Some(self.state.fleet_volume(name)));
        merged.volume.take_if(|new| self.keeps(&owner, "volume", Three { site, old: old.volume, new: Some(*new) }));

        let declared_patterns =
            |it: &manage::Document| [&it.read, &it.write].map(|all| BTreeSet::from_iter(all.clone()));
        let site = [&known.definition.read, &known.definition.write]
            .map(|all| all.iter().map(ToString::to_string).collect::<BTreeSet<_>>());
        let patterns = Three { site: &site, old: &declared_patterns(old), new: &declared_patterns(declared) };
        if self.keeps(&owner, "patterns", patterns) {
            [merged.read, merged.write] = site.map(Vec::from_iter);
        }
        merged
    }

    pub(crate) fn source(
        &mut self,
        name: &str,
        declared: &sources::definition::Document,
    ) -> sources::definition::Document {
        // A round trip spells defaults and durations as the site's definition does.
        let normal = |it: &sources::definition::Document| Some(it.parse().ok()?.document(&it.task(name).ok()?));
        let old = self.previous.and_then(|it| it.sources.get(name)).and_then(normal);
        let site = self.state.source(name).ok().map(|(source, task)| source.definition.document(&task.definition));
        let (Some(site), Some(old), Some(new)) = (site, old, normal(declared)) else { return declared.clone() };

        let owner = format!("source `{name}`");
        let mut merged = declared.clone();
        let keeps_address = self.keeps_address(&owner, Three { site: &site.from, old: &old.from, new: &new.from });
        if keeps_address {
            merged.from.clone_from(&site.from);
        }

        // These describe the file, so they stay with its address.
        let [at_site, old_options, new_options] = [&site, &old, &new].map(|it| {
            let it = it.clone();
            (it.key, it.format, it.encoding, it.separator, it.sheet, it.skip_lines, it.no_header, it.skip_footer)
        });
        let options = Three { site: &at_site, old: &old_options, new: &new_options };
        if (keeps_address && at_site != old_options) || self.keeps(&owner, "options for its file", options) {
            let it = &mut merged;
            (it.key, it.format, it.encoding, it.separator, it.sheet, it.skip_lines, it.no_header, it.skip_footer) =
                at_site;
        }

        let [at_site, old_schedule, new_schedule] =
            [&site, &old, &new].map(|it| (it.every.clone(), it.cron.clone(), it.zone.clone()));
        if self.keeps(&owner, "schedule", Three { site: &at_site, old: &old_schedule, new: &new_schedule }) {
            (merged.every, merged.cron, merged.zone) = at_site;
        }
        let all = [&site, &old, &new];
        self.merge((&owner, "`mode`"), all, &mut merged.mode, |it| &it.mode);
        self.merge((&owner, "`max_removed`"), all, &mut merged.max_removed, |it| &it.max_removed);
        merged
    }

    pub(crate) fn task(&mut self, name: &str, declared: &tasks::definition::Document) -> tasks::definition::Document {
        let normal = |it: &tasks::definition::Document| Some(it.parse().ok()?.document());
        let old = self.previous.and_then(|it| it.tasks.get(name)).and_then(normal);
        let site = self.state.tasks.all.get(name).map(|task| task.definition.document());
        let (Some(site), Some(old), Some(new)) = (site, old, normal(declared)) else { return declared.clone() };

        let owner = format!("task `{name}`");
        let mut merged = declared.clone();
        if let (Some(site), Some(old), Some(new)) = (&site.call, &old.call, &new.call)
            && self.keeps_address(&owner, Three { site, old, new })
        {
            merged.call = Some(site.clone());
        }

        let all = [&site, &old, &new];
        self.merge((&owner, "`late`"), all, &mut merged.late, |it| &it.late);
        self.merge((&owner, "`overlap`"), all, &mut merged.overlap, |it| &it.overlap);
        self.merge((&owner, "`tries`"), all, &mut merged.tries, |it| &it.tries);
        self.merge((&owner, "`limit`"), all, &mut merged.limit, |it| &it.limit);

        let [at_site, old, new] = [site, old, new].map(|it| (it.every, it.cron, it.zone, it.always));
        if self.keeps(&owner, "schedule", Three { site: &at_site, old: &old, new: &new }) {
            (merged.every, merged.cron, merged.zone, merged.always) = at_site;
        }
        merged
    }

    /// Existing buckets and a longer `keep` always stay, because dropping them would delete logged changes.
    pub(crate) fn sink(&mut self, name: &str, declared: &sink::Document) -> sink::Document {
        let Ok(known) = self.state.sink(name) else { return declared.clone() };
        let site = known.document();
        let mut merged = declared.clone();
        merged.buckets.splice(..0, site.buckets.into_iter().filter(|it| !declared.buckets.contains(it)));

        // The caller reports a definition that is invalid.
        let Ok(new) = declared.parse() else { return merged };
        if new.keep_ms < known.definition.keep_ms {
            merged.keep = site.keep;
        }

        let old = self.previous.and_then(|it| it.sinks.get(name)).and_then(|it| it.parse().ok());
        let Some(old) = old else { return merged };
        let owner = format!("sink `{name}`");
        if let (Some(site), Some(old), Some(new)) = (&known.definition.url, &old.url, &new.url)
            && self.keeps_address(&owner, Three { site, old, new })
        {
            merged.to.clone_from(site);
        }
        if self.keeps(
            &owner,
            "`behind`",
            Three { site: known.definition.behind_ms, old: old.behind_ms, new: new.behind_ms },
        ) {
            merged.behind = site.behind;
        }
        merged
    }
}
