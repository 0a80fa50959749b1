//! Revokes invites and sign-in links when their issuer loses access. An invite admits either a new
//! node or a second site (another cluster that shares data with this one).
//!
//! A node invite or a sign-in link is valid only while its issuer remains an admin with an
//! unchanged token or password. [`super::operations`] stores the issuer of each invite.

use serde::{Deserialize, Serialize};

use crate::access::audit::Via;
use crate::access::audit::record::{AuditAction, AuditRecord, Detail};
use crate::access::scope::Need;
use crate::control::State;
use crate::control::members::Invite;
use crate::control::sign_on;
use ringfort_base::{checksum, codec};

/// The admin who issued an invite or a sign-in link. Stored in the control state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuingAdmin {
    pub name: String,
    /// How the admin authenticated: with a token, a session or the local control socket.
    pub via: Via,
    /// A fingerprint of the admin's token or password. It changes when the password changes, or
    /// when a new token or user takes the same name.
    pub(super) fingerprint: String,
}

impl IssuingAdmin {
    /// Looks up the token or user `name`, and records its current fingerprint. Returns `None` if
    /// that token or user is not a valid admin.
    pub fn from_name(state: &State, via: Via, name: &str, now_ms: u64) -> Option<Self> {
        let fingerprint = credential_fingerprint(state, via, name, now_ms)?;
        Some(Self {
            name: name.to_owned(),
            via,
            fingerprint,
        })
    }

    /// Returns the admin who issued an invite, if that is known.
    pub fn of_invite(state: &State, invite: &Invite) -> Option<Self> {
        let (invite_id, _) = state
            .invites
            .iter()
            .find(|entry| entry.1.secret_hash == invite.secret_hash)?;
        state
            .sections
            .operations
            .invite_issuers
            .get(invite_id)
            .cloned()
    }

    /// Returns the audit record for a new invite. The record includes this admin's fingerprint.
    pub fn audit_record(&self, invite: &Invite) -> AuditRecord {
        let fingerprint = self.fingerprint.clone();
        AuditRecord::from(AuditAction::InviteNode).with_detail(Detail::Invite {
            reference: invite_reference(invite),
            fingerprint,
        })
    }

    /// Whether the invites and links that this admin has issued are still valid.
    pub fn still_authorizes(&self, state: &State, now_ms: u64) -> bool {
        credential_fingerprint(state, self.via, &self.name, now_ms)
            .is_some_and(|fingerprint| fingerprint == self.fingerprint)
    }
}

/// Whether an unused invite is revoked because its issuer has lost access. An invite whose issuer
/// is unknown counts as revoked.
pub fn is_invite_revoked(state: &State, invite: &Invite, now_ms: u64) -> bool {
    invite.used_by.is_none()
        && !IssuingAdmin::of_invite(state, invite)
            .is_some_and(|issuer| issuer.still_authorizes(state, now_ms))
}

/// Whether the pending invite for a second site is revoked. It is revoked if its issuer is:
/// - a token that is no longer valid;
/// - a user who no longer has access to the data;
/// - unknown or anonymous.
pub fn is_site_invite_revoked(state: &State, now_ms: u64) -> bool {
    let Some((via, name)) = &state.sections.operations.site_invite_issuer else {
        return true;
    };

    let has_access = match via {
        Via::Local => true,
        Via::Anonymous => false,
        Via::Token => state
            .tokens
            .values()
            .any(|token| token.name == *name && token.is_valid_at(now_ms)),
        Via::Session => state
            .users
            .get(name)
            .is_some_and(|user| Need::Data.is_met_by(&user.scopes)),
    };
    !has_access
}

/// Returns a fingerprint of the current credential of the token or user `name`. Returns `None` if
/// that token or user is not a valid admin.
fn credential_fingerprint(state: &State, via: Via, name: &str, now_ms: u64) -> Option<String> {
    match via {
        Via::Local => Some("0".to_owned()),
        Via::Anonymous => None,
        Via::Token => {
            let (token_id, token) = state.tokens.iter().find(|(_, token)| token.name == name)?;
            let is_valid = token.is_valid_at(now_ms);
            (is_valid && Need::Admin.is_met_by(&token.rights.scopes)).then(|| token_id.to_string())
        }
        Via::Session => {
            let user = state
                .users
                .get(name)
                .filter(|user| Need::Admin.is_met_by(&user.scopes))?;
            // The fingerprint appears in the audit log. It cannot be used to check password
            // guesses, because the password hash contains a random salt.
            let oidc_settings = sign_on::oidc_settings_snapshot(state, user);
            Some(short_digest(&[
                user.password_hash.as_bytes(),
                &user.created_ms.to_le_bytes(),
                oidc_settings.as_bytes(),
            ]))
        }
    }
}

/// Identifies an invite without revealing the hash of its secret.
pub(super) fn invite_reference(invite: &Invite) -> String {
    short_digest(&[&invite.secret_hash])
}

fn short_digest(parts: &[&[u8]]) -> String {
    codec::hex(&checksum::sha256(parts))
        .chars()
        .take(12)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::is_invite_revoked;
    use crate::access::audit::{Attribution, AuditOutcome, Via};
    use crate::access::scope::Scope;
    use crate::control::members::Invite;
    use crate::control::{State, Token};

    const INVITE: Invite = Invite {
        secret_hash: [0; 32],
        created_ms: 10,
        expires_ms: 100,
        replaces: None,
        used_by: None,
    };

    fn state_with_invite(audit_text: &str, token_id: u64, token_created_ms: u64) -> State {
        let mut state = State::default();
        let rights = vec![Scope::Admin].into();
        state.tokens.insert(
            token_id,
            Token {
                name: "ci".to_owned(),
                hash: [1; 32],
                rights,
                created_ms: token_created_ms,
                expires_ms: Some(50),
            },
        );
        let attribution = Attribution {
            name: "ci".to_owned(),
            via: Via::Token,
            address: None,
            at_ms: 10,
        };
        state
            .access_audit
            .push(attribution, audit_text.to_owned(), None, AuditOutcome::Made);
        state.invites.insert(1, INVITE);
        state.derive_operations();
        state
    }

    #[test]
    fn the_audit_text_binds_an_invite_to_the_id_of_its_issuers_token() {
        let audit_text = "makes an invite for one node, good until 1970-01-01T00:00:00.100Z (ref 66687aadf862-7)";
        assert!(
            !is_invite_revoked(&state_with_invite(audit_text, 7, 15), &INVITE, 20),
            "clocks that differ do not matter"
        );
        assert!(is_invite_revoked(
            &state_with_invite(audit_text, 8, 5),
            &INVITE,
            20
        ));
        assert!(
            is_invite_revoked(&state_with_invite(audit_text, 7, 5), &INVITE, 50),
            "the token has expired"
        );
        assert!(
            is_invite_revoked(
                &state_with_invite(audit_text, 7, 5),
                &Invite {
                    secret_hash: [2; 32],
                    ..INVITE
                },
                20
            ),
            "its maker is unknown"
        );
    }

    #[test]
    fn an_invite_without_a_credential_fingerprint_is_revoked() {
        let audit_text = "makes an invite for one node, good until 1970-01-01T00:00:00.100Z";
        assert!(is_invite_revoked(
            &state_with_invite(audit_text, 7, 5),
            &INVITE,
            20
        ));
    }
}
