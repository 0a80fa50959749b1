//! Completes the report of a restore, with notes on what the operator still has to do.

use std::collections::BTreeMap;

use super::contents::SavedBucket;
use super::copy::COPY_NOTE;
use super::{Restore, RestoreReport};
use ringfort_proto::app::row::ALARMS_INDEX;
use ringfort_proto::control::State;

const STALE_APP_OBJECTS_NOTE: &str = "the app's objects are as old as the backup; if they number their puts, advance their \
    counters before they put into a bucket with newer values";

impl Restore {
    pub(super) fn complete_report(&self, report: &mut RestoreReport) {
        let state = self.backups.control.state();
        match &self.lock.replaced_bucket {
            Some(name) => {
                report.buckets.push(name.clone());
                let note_for_sink =
                    |sink| format!("sink `{sink}` sends the restored values of `{name}` as a copy");
                report.notes.extend(state.sinks_of(name).map(note_for_sink));
            }
            None => self.report_buckets(report),
        }

        let has_app_objects =
            |bucket: &SavedBucket| bucket.header.indexes.contains_key(ALARMS_INDEX);
        if self.options.target_bucket().is_some()
            && self
                .contents
                .selected_buckets(&self.options)
                .iter()
                .any(has_app_objects)
        {
            report.notes.push(STALE_APP_OBJECTS_NOTE.to_owned());
        }
        if state.is_restored_copy() {
            report.is_copy = true;
            report.notes.push(COPY_NOTE.to_owned());
        }
    }

    /// Adds each bucket's outcome to the report.
    fn report_buckets(&self, report: &mut RestoreReport) {
        let Self {
            options,
            contents,
            lock,
            ..
        } = self;
        if options.bucket.is_none() {
            report.notes.extend(missing_secrets_note(
                &contents.configuration.settings,
                &self.backups.control.state(),
            ));
        }
        let has_omitted_buckets = !options.excluded_buckets.is_empty()
            || contents.buckets.iter().any(|it| it.header.omits_values);
        if has_omitted_buckets
            && self
                .backups
                .control
                .state()
                .declared_app_buckets()
                .is_some_and(|it| !it.object_buckets.is_empty())
        {
            report.notes.push(STALE_APP_OBJECTS_NOTE.to_owned());
        }

        for SavedBucket { header, .. } in contents.selected_buckets(options) {
            let name = header.name;
            report.notes.extend(self.missing_sink_notes(&name));
            if header.omits_values {
                report.notes.push(format!(
                    "the backup has no values of bucket `{name}`, because of `backup_without`"
                ));
            } else if !lock.must_fill(&name) {
                if self.backups.control.local_bucket(&name).is_ok() {
                    report.kept.push(format!("bucket {name}"));
                }
            } else if options.excluded_buckets.contains(&name) {
                report
                    .notes
                    .push(format!("bucket `{name}` was left out, and is empty"));
            } else {
                report.buckets.push(name);
            }
        }

        if lock.is_resumed {
            report.users = contents.configuration.users.len() as u64;
            report.tokens = contents.configuration.tokens.len() as u64;
            let note = "an earlier attempt has restored the definitions; sinks and sources are paused until you resume them";
            report.notes.push(note.to_owned());
        }
    }

    /// Returns a note for each sink (a feed to an external consumer) that received the changes of
    /// `bucket` in the backup, but does not now. That happens after a single-bucket restore, which
    /// reattaches no sinks, or if the bucket was removed during a full restore.
    fn missing_sink_notes(&self, bucket: &String) -> Vec<String> {
        let state = self.backups.control.state();
        let saved_sinks = self
            .contents
            .configuration
            .sinks
            .iter()
            .filter(|(_, sink)| sink.buckets.contains(bucket));
        saved_sinks
            .filter(|(name, _)| !state.sink(name).is_ok_and(|sink| sink.feeds.contains_key(bucket)))
            .map(|(name, _)| {
                format!(
                    "bucket `{bucket}` no longer feeds sink `{name}`, and its undelivered changes were not restored; \
                     add it to that sink if you still need it"
                )
            })
            .collect()
    }
}

/// A note that lists the secrets that the admin must set again. A backup does not record which
/// secrets it omitted, so they are inferred from related settings. For example, a saved `mail_user`
/// implies a `mail_password`.
fn missing_secrets_note(settings: &BTreeMap<String, String>, state: &State) -> Option<String> {
    /// For each secret: the saved settings that imply it, its own setting, and its name in the note.
    const IMPLIED_SECRETS: [(&[&str], Option<&str>, &str); 6] = [
        (
            &["hub_bundles", "check_in_every", "support_key"],
            Some("hub_url"),
            "`hub_url` (and `update_window`)",
        ),
        (&["mail_user"], Some("mail_password"), "`mail_password`"),
        (&["oidc_client"], Some("oidc_secret"), "`oidc_secret`"),
        (
            &["backup_s3_access_key"],
            Some("backup_s3_secret"),
            "`backup_s3_secret`",
        ),
        (
            &["may_call", "backup_s3_url"],
            Some("call_proxy"),
            "`call_proxy` if it had a login",
        ),
        (&["may_call"], None, "and the secrets of sinks and sources"),
    ];

    let mut missing_secrets = Vec::new();
    for (implying_keys, secret_key, name) in IMPLIED_SECRETS {
        let is_implied = implying_keys.iter().any(|key| settings.contains_key(*key));
        let is_set = secret_key.is_some_and(|key| state.sections.settings.contains_key(key));
        if is_implied && !is_set {
            missing_secrets.push(name);
        }
    }
    (!missing_secrets.is_empty()).then(|| {
        format!(
            "a backup has no secrets for other servers; set those that you use again: {}",
            missing_secrets.join(", ")
        )
    })
}
