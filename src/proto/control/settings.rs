//! Stores the cluster-wide settings as text. The `config` crate defines the keys and validates the
//! values, so a release can add a key without a new storage format.

use std::collections::BTreeMap;

use super::{State, User};
use crate::applied::Applied;
use crate::control::sign_on;
use crate::level::FormatLevel;
use crate::refusal::{Reason, Refused};
use crate::secret::Secret;

/// The maximum size of a value, enough for a few CA certificates in PEM form. Every node holds all
/// values in memory.
pub const VALUE_BYTES_MAX: usize = 32 * 1024;
const SETTINGS_MAX: usize = 64;
pub const MAIL_SERVER: &str = "mail_server";
pub const MAIL_PASSWORD: &str = "mail_password";
pub const OIDC_SECRET: &str = "oidc_secret";
pub const SITE_NAME: &str = "site_name";
pub const S3_URL: &str = "backup_s3_url";
pub const S3_SECRET: &str = "backup_s3_secret";

/// The settings by key. Every value is treated as a secret, because even a URL can contain a
/// password or a signature.
pub type Settings = BTreeMap<String, Secret>;

/// The new value of each changed setting; `None` removes the setting.
pub type SettingChanges = BTreeMap<String, Option<Secret>>;

/// Whether the stored mail password must be dropped, because `changes` replaces or removes the mail
/// server but does not mention the password.
pub fn drops_mail_password(settings: &Settings, changes: &SettingChanges) -> bool {
    let is_server_changed = changes
        .get(MAIL_SERVER)
        .zip(settings.get(MAIL_SERVER))
        .is_some_and(|(new, old)| new.as_ref() != Some(old));
    is_server_changed
        && settings.contains_key(MAIL_PASSWORD)
        && !changes.contains_key(MAIL_PASSWORD)
}

impl State {
    pub(super) fn change_settings(&mut self, changes: SettingChanges) -> Result<Applied, Refused> {
        let mut new_settings = Settings::clone(&self.sections.settings);
        // Drop the mail password when the server changes. Otherwise an admin could obtain the
        // password by switching to a server that they control.
        if drops_mail_password(&new_settings, &changes) {
            new_settings.remove(MAIL_PASSWORD);
        }

        for (key, value) in changes {
            match value {
                Some(value) if value.reveal().len() > VALUE_BYTES_MAX => {
                    return Err(Reason::Invalid
                        .because(format!("{key}: has more than {VALUE_BYTES_MAX} bytes")));
                }
                Some(value) => drop(new_settings.insert(key, value)),
                None => drop(new_settings.remove(&key)),
            }
        }

        if new_settings.len() > SETTINGS_MAX {
            return Err(
                Reason::Full.because(format!("a cluster has at most {SETTINGS_MAX} settings"))
            );
        }
        if new_settings == *self.sections.settings {
            return Ok(Applied::Unchanged);
        }

        // An OIDC user's scopes are refreshed only at sign-in. So if the change may revoke rights,
        // sign out all OIDC users.
        if self.level() >= FormatLevel::FOUR
            && sign_on::may_revoke_rights(&self.sections.settings, &new_settings)
        {
            let users = &self.users;
            self.sessions
                .retain(|_, session| !users.get(&session.user).is_some_and(User::is_oidc_user));
        }

        self.sections.settings = new_settings.into();
        Ok(Applied::Changed)
    }
}

#[cfg(test)]
mod tests {
    use super::{MAIL_PASSWORD, MAIL_SERVER, VALUE_BYTES_MAX};
    use crate::access::scope::Scope;
    use crate::applied::Applied;
    use crate::control::tests::fixtures::{
        assert_stored_bytes_end_with, data_token, state_at_level, user,
    };
    use crate::control::{Command, State};
    use crate::level::FormatLevel;
    use crate::refusal::Refused;
    use crate::secret::Secret;
    use ringfort_base::codec;

    fn change_settings(
        state: &mut State,
        changes: &[(&str, Option<&str>)],
    ) -> Result<Applied, Refused> {
        let changes = changes.iter().map(|(key, value)| {
            (
                (*key).to_owned(),
                value.map(|text| Secret::new(text.to_owned())),
            )
        });
        state.apply(Command::ChangeSettings(changes.collect()))
    }

    #[test]
    fn changing_the_mail_relay_drops_the_stored_password() {
        let has_password = |state: &State| state.sections.settings.contains_key(MAIL_PASSWORD);
        for (change, keeps_password) in [
            (&[(MAIL_SERVER, Some("smtp://a"))][..], true),
            (&[("mail_to", Some("x@a"))], true),
            (
                &[
                    (MAIL_SERVER, Some("smtp://b")),
                    (MAIL_PASSWORD, Some("new")),
                ],
                true,
            ),
            (&[(MAIL_SERVER, Some("smtp://b"))], false),
            (&[(MAIL_SERVER, None)], false),
        ] {
            let mut state = state_at_level(FormatLevel::OLDEST);
            change_settings(&mut state, &[(MAIL_PASSWORD, Some("old"))]).unwrap();
            change_settings(&mut state, &[(MAIL_SERVER, Some("smtp://a"))]).unwrap();
            change_settings(&mut state, change).unwrap();
            assert_eq!(has_password(&state), keeps_password, "{change:?}");
        }
    }

    #[test]
    fn a_refused_change_keeps_all_values() {
        let mut state = state_at_level(FormatLevel::OLDEST);
        let oversized_value = "x".repeat(VALUE_BYTES_MAX + 1);
        assert!(
            change_settings(
                &mut state,
                &[("a", Some("1")), ("b", Some(&oversized_value))]
            )
            .is_err()
        );
        assert_eq!(state, state_at_level(FormatLevel::OLDEST));
    }

    #[test]
    fn a_withdrawn_oidc_grant_ends_only_the_sessions_of_oidc_users() {
        use crate::access::audit::Via;
        use crate::control::Session;
        use crate::control::maker::IssuingAdmin;

        let mut state = state_at_level(FormatLevel::FOUR);
        change_settings(&mut state, &[("oidc_scopes", Some("it=admin"))]).unwrap();
        for (key_byte, name, password_hash) in [(1, "local", "!"), (2, "provided", "!oidc:subject")]
        {
            let admin = user(&[Scope::Admin], password_hash);
            state.users.insert(name.to_owned(), admin);
            state.sessions.insert(
                [key_byte; 32],
                Session {
                    user: name.to_owned(),
                    created_ms: 0,
                    expires_ms: 9,
                },
            );
        }

        change_settings(&mut state, &[("oidc_scopes", Some("it=admin,depot=app"))]).unwrap();
        assert_eq!(state.sessions.len(), 2);
        let issuer_named =
            |state: &State, name| IssuingAdmin::from_name(state, Via::Session, name, 0).unwrap();
        let issuers = ["local", "provided"].map(|name| issuer_named(&state, name));

        change_settings(&mut state, &[("oidc_scopes", Some("depot=app"))]).unwrap();
        assert_eq!(
            issuers.map(|issuer| issuer.still_authorizes(&state, 0)),
            [true, false]
        );
        assert_eq!(
            Vec::from_iter(state.sessions.values().map(|session| &session.user)),
            ["local"]
        );
    }

    #[test]
    fn settings_and_removed_tokens_match_golden_bytes() {
        let mut state = state_at_level(FormatLevel::OLDEST);
        change_settings(&mut state, &[("a", Some("1"))]).unwrap();
        state.apply(Command::AddToken(data_token())).unwrap();
        state.apply(Command::RemoveToken { id: 0 }).unwrap();
        assert_eq!(state.removed_token_name(&[7; 32]), Some("t"));
        let golden_hex = format!("090501016101310a2301{}0174", "07".repeat(32));
        assert_stored_bytes_end_with(&state, &golden_hex);
        let command =
            Command::ChangeSettings([("a".to_owned(), Some(Secret::new("1".to_owned())))].into());
        assert_eq!(
            codec::hex(&postcard::to_vec(&command).unwrap()),
            "1e010161010131"
        );
    }
}
