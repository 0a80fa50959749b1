//! Applies the commands that link this cluster to a second site: another cluster that shares some
//! buckets with this one. Also refuses other commands that would break the linked buckets.

use std::collections::BTreeMap;

use super::State;
use crate::app::DeclaredBuckets;
use crate::applied::Applied;
use crate::change_log::sink::{self, BUCKETS_MAX, SITE_SINK_NAME};
use crate::control::maker::is_site_invite_revoked;
use crate::control::migrate::VersionedRule;
use crate::kv::bucket::{Definition, Kind};
use crate::kv::key;
use crate::refusal::{Reason, Refused, invalid_field};
use crate::restore_marker;
use crate::site::{Invite, Link, LinkTerms, Site, SiteCommand, TTL_FORBIDDEN_REASON};
use crate::sources::definition::Mode;
use ringfort_base::id::ClusterId;

impl State {
    pub fn site_link(&self) -> Option<&Link> {
        self.sections.site.link.as_ref()
    }

    fn is_linked(&self, bucket: &str) -> bool {
        self.site_link()
            .is_some_and(|link| link.terms.buckets.contains(bucket))
    }

    /// Returns the pending invite for a second site, unless it has expired or its issuer has lost
    /// access.
    pub fn valid_site_invite(&self, now_ms: u64) -> Option<&Invite> {
        let invite = self.sections.site.invite.as_ref();
        invite.filter(|invite| now_ms < invite.expires_ms && !is_site_invite_revoked(self, now_ms))
    }

    pub(super) fn apply_to_site(&mut self, command: SiteCommand) -> Result<Applied, Refused> {
        match command {
            SiteCommand::Invite(invite) => {
                self.check_not_restored_copy()?;
                self.check_terms(&invite.terms)?;
                self.sections.site.invite = Some(invite);
                Ok(Applied::Created)
            }
            SiteCommand::Link {
                link,
                remote_buckets,
                invite_hash,
                is_remote_unlinked,
            } => {
                if invite_hash.is_some()
                    && self
                        .sections
                        .site
                        .invite
                        .as_ref()
                        .map(|pending_invite| pending_invite.secret_hash)
                        != invite_hash
                {
                    return Err(
                        Reason::Conflict.because("this invite is used or replaced; make another")
                    );
                }

                // Change a copy, because a later step may still refuse the command.
                let mut new_state = self.clone();
                new_state.link_site(*link, remote_buckets, is_remote_unlinked)?;
                *self = new_state;
                Ok(Applied::Created)
            }
            // Only the site that dials (opens) the connection adjusts its timestamps to the other
            // site's clock. So ignore the offset if this site does not dial.
            SiteCommand::SetClockOffset { .. }
                if self.site_link().and_then(Link::dial_config).is_none() =>
            {
                Ok(Applied::Unchanged)
            }
            SiteCommand::SetClockOffset { offset_ms } => {
                self.sections.site.clock_offset_ms = offset_ms;
                Ok(Applied::Changed)
            }
            SiteCommand::Remove if *self.sections.site == Site::default() => {
                Err(Reason::NotFound
                    .because("this cluster has no second site and no invite for one"))
            }
            SiteCommand::Remove => {
                if self
                    .site_link()
                    .is_some_and(|link| link.terms.direction.sends())
                {
                    self.remove_sink(SITE_SINK_NAME)?;
                }
                *self.sections.site = Site::default();
                Ok(Applied::Removed)
            }
        }
    }

    /// Fails if `remote_cluster` is this cluster itself, or if this cluster is already linked to a
    /// different site.
    pub fn check_can_link_to(&self, remote_cluster: ClusterId) -> Result<(), Refused> {
        if self
            .cluster_identity
            .as_ref()
            .is_some_and(|cluster_identity| cluster_identity.cluster == remote_cluster)
        {
            return Err(Reason::Invalid
                .because("this cluster made the invite; run the line on the other cluster"));
        }

        if self.sections.standby.pair.is_some() {
            return Err(
                Reason::Conflict.because("a cluster with a standby can have no two-way link")
            );
        }

        match self.site_link().filter(|link| link.remote_cluster != remote_cluster) {
            Some(link) => Err(Reason::Conflict.because(format!(
                "there is a link to site {} already, and two sites are the most; if that site is gone, run `ringfort site \
                 rm` on the one that remains",
                link.remote_cluster
            ))),
            None => Ok(()),
        }
    }

    /// Validates the terms of a link: the shared buckets, and the direction in which changes flow.
    fn check_terms(&self, terms: &LinkTerms) -> Result<(), Refused> {
        if !(1..=BUCKETS_MAX).contains(&terms.buckets.len()) {
            return Err(invalid_field("buckets", format!("name 1 to {BUCKETS_MAX}")));
        }
        for name in &terms.buckets {
            if key::check_bucket_name(name).is_err() || restore_marker::is_marker(name) {
                return Err(invalid_field(
                    "buckets",
                    format!("`{}` is no bucket name", name.escape_debug()),
                ));
            }
            if let Some(bucket) = self.buckets.get(name) {
                super::registers::check_changes_sendable(name, bucket.definition.kind)?;
            }
        }

        // A source (a scheduled import) in mirror mode must be the only writer of its bucket. So
        // that bucket must not receive writes from the other site.
        let mut mirror_sources = self
            .sections
            .sources
            .iter()
            .filter(|(_, source)| source.definition.mode == Mode::Mirror);
        let linked_mirror =
            mirror_sources.find(|(_, source)| terms.buckets.contains(&source.definition.bucket));
        if let Some((name, source)) = linked_mirror
            && terms.direction.receives()
        {
            let bucket = &source.definition.bucket;
            return Err(Reason::Conflict.because(format!(
                "only source `{name}` writes bucket `{bucket}`, so its site can only send it"
            )));
        }

        // Changing the link's direction or unlinking a bucket would drop unsent writes.
        let drops_unsent_writes = |old_terms: &LinkTerms| {
            old_terms.direction != terms.direction || !old_terms.buckets.is_subset(&terms.buckets)
        };
        if self
            .site_link()
            .is_some_and(|link| drops_unsent_writes(&link.terms))
        {
            return Err(Reason::Conflict.because(
                "a link keeps its direction and its buckets; to change them, run `ringfort site rm` on both sites",
            ));
        }
        Ok(())
    }

    /// Whether this site's deployed app could overwrite newer values of `bucket` on the other site.
    /// That is possible after a restore, which resets the app's persistent objects to an older
    /// state. For example, an object that derives keys from a counter then reuses keys that the
    /// other site already holds.
    pub fn may_overwrite_other_site(&self, terms: &LinkTerms, bucket: &str) -> bool {
        let may_be_written_by_objects =
            |app: &DeclaredBuckets| !app.object_buckets.is_empty() && app.all.contains(bucket);
        // A full restore sets `last_full_restore_ms`. A restore of individual buckets does not, but
        // it suspends the app, which `is_app_blocked_by_restore` detects.
        (self.sections.last_full_restore_ms > 0 || self.is_app_blocked_by_restore())
            && terms.direction.sends()
            && self
                .declared_app_buckets()
                .is_some_and(may_be_written_by_objects)
            && self
                .buckets
                .get(bucket)
                .is_none_or(|existing| existing.definition.kind == Kind::Lww)
    }

    /// The names of the `map` buckets that `terms` adds to the link. `remote_buckets` holds the
    /// other site's bucket definitions.
    pub fn newly_linked_maps(
        &self,
        terms: &LinkTerms,
        remote_buckets: &BTreeMap<String, Definition>,
    ) -> Vec<String> {
        let is_map = |name: &&String| {
            let local_definition = self.buckets.get(*name).map(|bucket| &bucket.definition);
            local_definition
                .or(remote_buckets.get(*name))
                .is_some_and(|definition| definition.kind == Kind::Map)
        };
        terms
            .buckets
            .iter()
            .filter(|name| !self.is_linked(name))
            .filter(is_map)
            .cloned()
            .collect()
    }

    fn link_site(
        &mut self,
        link: Link,
        mut remote_buckets: BTreeMap<String, Definition>,
        is_remote_unlinked: bool,
    ) -> Result<(), Refused> {
        self.check_not_restored_copy()?;
        self.check_can_link_to(link.remote_cluster)?;
        self.check_terms(&link.terms)?;

        if self.is_rule_active(VersionedRule::RefusesTtlOnLinkedMaps) {
            for name in self.newly_linked_maps(&link.terms, &remote_buckets) {
                let local_definition = self.buckets.get(&name).map(|bucket| &bucket.definition);
                if local_definition
                    .into_iter()
                    .chain(remote_buckets.get(&name))
                    .any(|definition| definition.ttl_ms.is_some())
                {
                    let remedy = format!(
                        "run `ringfort bucket set {name} --ttl none` where it has one, and write its records again"
                    );
                    return Err(Reason::Conflict.because(format!(
                        "map `{name}` has a ttl; {TTL_FORBIDDEN_REASON}; {remedy}"
                    )));
                }
                self.sections.site.buckets_without_ttl.insert(name);
            }
        }

        // Each linked bucket must exist on both sites, with the same kind. If this site lacks the
        // bucket, create it from the other site's definition.
        for name in &link.terms.buckets {
            if let Some(definition) = remote_buckets.get(name) {
                super::registers::check_changes_sendable(name, definition.kind)?;
            }
            match (
                self.buckets.get(name).map(|bucket| bucket.definition.kind),
                remote_buckets.remove(name),
            ) {
                (None, None) => {
                    return Err(Reason::NotFound.because(format!(
                        "neither site has a bucket `{name}`; create it on one"
                    )));
                }
                (None, Some(definition)) => drop(self.put_bucket(name.clone(), definition)?),
                (Some(kind), Some(definition)) if kind != definition.kind => {
                    let [local_kind, remote_kind] = [kind, definition.kind].map(Kind::name);
                    return Err(Reason::Conflict.because(format!(
                        "bucket `{name}` is of kind {local_kind} here and {remote_kind} on the other site; remove one of them"
                    )));
                }
                (Some(_), _) => {}
            }
        }

        if link.terms.direction.sends() {
            let definition = sink::Definition {
                retention_ms: 0,
                lag_alarm_ms: link.terms.lag_alarm_ms,
                ..Default::default()
            };
            self.put_sink(
                SITE_SINK_NAME.to_owned(),
                &Vec::from_iter(link.terms.buckets.clone()),
                definition,
                None,
                false,
            )?;
            // If this site still has the link but the other site has lost or removed its end, send
            // all data again.
            if is_remote_unlinked && self.site_link().is_some() {
                self.apply_to_sinks(sink::SinkCommand::StartFullCopy {
                    name: SITE_SINK_NAME.to_owned(),
                })?;
            }
        }

        if link.dial_config().is_none() {
            self.sections.site.clock_offset_ms = 0;
        }
        self.sections.site.invite = None;
        self.sections.site.link = Some(link);
        Ok(())
    }

    /// Fails if `definition` would add a TTL to a linked `map` bucket that has none.
    pub fn check_no_new_ttl_on_linked_map(
        &self,
        name: &str,
        definition: &Definition,
    ) -> Result<(), Refused> {
        let had_no_ttl = self
            .buckets
            .get(name)
            .is_some_and(|bucket| bucket.definition.ttl_ms.is_none());
        let is_linked = self.is_linked(name);

        if definition.kind == Kind::Map && definition.ttl_ms.is_some() && had_no_ttl && is_linked {
            return Err(Reason::Conflict.because(format!(
                "bucket `{name}` is linked to the second site; {TTL_FORBIDDEN_REASON}"
            )));
        }
        Ok(())
    }

    pub fn check_not_linked(&self, bucket: &str) -> Result<(), Refused> {
        if self.is_linked(bucket) {
            let explanation = format!(
                "bucket `{bucket}` is linked to the second site; run `ringfort site rm` first"
            );
            return Err(Reason::Conflict.because(explanation));
        }
        Ok(())
    }

    /// Fails if the bucket receives writes from the other site. A scheduled import in mirror mode
    /// must not fill such a bucket, because the import would undo those writes.
    pub(super) fn check_receives_no_remote_writes(&self, bucket: &str) -> Result<(), Refused> {
        if self
            .site_link()
            .is_some_and(|link| link.terms.direction.receives())
        {
            self.check_not_linked(bucket)
        } else {
            Ok(())
        }
    }
}
