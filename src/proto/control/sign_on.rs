//! Maps an OpenID Connect (OIDC) identity to a local user. The identity's claims determine the user
//! name, and its groups determine the access scopes. These are Ringfort's scopes, not OAuth scopes.
//! A grant, written `GROUP=SCOPE` in the settings, assigns a scope to the members of a group.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::access::scope::{self, Scope};
use crate::control::settings::Settings;
use crate::control::{State, User};
use crate::level::FormatLevel;
use crate::secret::Secret;
use ringfort_base::limits::NAME_BYTES_MAX;
use ringfort_base::{checksum, codec};

/// The prefix of an [`identity_hash`], which an OIDC user has in place of a password hash. No
/// password matches such a hash.
const OIDC_HASH_PREFIX: &str = "!oidc:";
/// How many hex digits of the identity hash are appended to a user name that is already taken.
const SUFFIX_DIGITS: usize = 8;

/// Detects a missing comma between grants: `a=admin b=data` would parse as the group `a=admin b`,
/// because group names may contain spaces and `=`. Returns true if `group` contains `=SCOPE`.
fn contains_another_grant(group: &str) -> bool {
    let scope_candidates = group
        .split('=')
        .skip(1)
        .filter_map(|rest| rest.trim_start().split([' ', ';', '|']).next());
    scope_candidates.filter_map(Scope::parse).next().is_some()
}

/// The error for a list item that does not have the form `GROUP=SCOPE`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{item}` is not GROUP=SCOPE, with commas between; the scopes are {}",
    scope::describe(&Scope::ALL)
)]
pub struct InvalidGrant {
    pub item: String,
}

/// Parses `GROUP=SCOPE,GROUP=SCOPE`.
pub fn parse_grants(text: &str) -> Result<Vec<(String, Scope)>, InvalidGrant> {
    let parse_grant = |item: &str| {
        let (group, scope) = item
            .rsplit_once('=')
            .filter(|(group, _)| !group.trim().is_empty() && !contains_another_grant(group))?;
        Some((group.trim().to_owned(), Scope::parse(scope.trim())?))
    };
    let invalid_grant = |item: &str| InvalidGrant {
        item: item.to_owned(),
    };
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(|item| parse_grant(item).ok_or_else(|| invalid_grant(item)))
        .collect()
}

const PROVIDER_SETTING_KEYS: [&str; 4] =
    ["oidc_issuer", "oidc_client", "oidc_claim", "oidc_audiences"];

/// Whether changing the settings from `old` to `new` may revoke rights of signed-in OIDC users.
pub fn may_revoke_rights(old: &Settings, new: &Settings) -> bool {
    let grants_in =
        |settings: &Settings| parse_grants(settings.get("oidc_scopes").map_or("", Secret::reveal));
    let keeps_grants = match (grants_in(old), grants_in(new)) {
        (Ok(old), Ok(new)) => old.iter().all(|grant| new.contains(grant)),
        (old, new) => old == new,
    };
    !keeps_grants
        || PROVIDER_SETTING_KEYS
            .iter()
            .any(|key| old.get(*key) != new.get(*key))
}

/// Returns the OIDC settings that determine this user's scopes, joined into one string. The string
/// is empty for a non-OIDC user, or if the cluster's data format level is below 4.
///
/// Sign-in links and invites that depend on the user become invalid when this string changes.
/// Checking the user's stored scopes would not be enough, because they are refreshed only at
/// sign-in and so can outlast a revoked grant.
pub fn oidc_settings_snapshot(state: &State, user: &User) -> String {
    if !user.is_oidc_user() || state.level() < FormatLevel::FOUR {
        return String::new();
    }

    let setting_value = |key: &&str| state.sections.settings.get(*key).map_or("", Secret::reveal);
    Vec::from_iter(
        PROVIDER_SETTING_KEYS
            .iter()
            .chain(&["oidc_scopes"])
            .map(setting_value),
    )
    .join("\n")
}

pub fn granted_scopes(grants: &[(String, Scope)], groups: &BTreeSet<String>) -> Vec<Scope> {
    let is_granted = |scope: &Scope| {
        grants
            .iter()
            .any(|(group, granted_scope)| granted_scope == scope && groups.contains(group))
    };
    Scope::ALL.into_iter().filter(is_granted).collect()
}

/// Returns the user's `groups` that the deployed app may see: those that appear in a grant. The
/// others are dropped because the result is stored, and a user may have hundreds of groups.
///
/// The result is empty if no grant allows access to the app's web pages.
pub fn groups_for_app(grants: &[(String, Scope)], groups: &BTreeSet<String>) -> BTreeSet<String> {
    let grants_page_access = grants.iter().any(|(_, scope)| scope.is_for_pages());
    grants
        .iter()
        .map(|(group, _)| group)
        .filter(|group| grants_page_access && groups.contains(*group))
        .cloned()
        .collect()
}

/// Reads the groups from a claim. `claim_name` is a key or a dotted path such as
/// `realm_access.roles`. `None` if the claim is missing or has an unsupported type.
pub fn parse_groups(claims: &Value, claim_name: &str) -> Option<BTreeSet<String>> {
    let claim_value = claims.get(claim_name).or_else(|| {
        claim_name
            .split('.')
            .try_fold(claims, |inner, name| inner.get(name))
    })?;

    // The provider Zitadel sends an object that maps each role to an object of the organisations
    // that grant it. Any other value for a role, such as `false`, makes the whole claim
    // unsupported.
    if let Some(roles) = claim_value.as_object() {
        return roles
            .iter()
            .map(|(role, organisations)| organisations.is_object().then(|| role.clone()))
            .collect();
    }
    let group_values = claim_value
        .as_array()
        .map_or(std::slice::from_ref(claim_value), Vec::as_slice);
    group_values
        .iter()
        .map(|group| Some(group.as_str()?.to_owned()))
        .collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GroupsClaimError {
    #[error("the provider names no groups of yours")]
    Missing,
    #[error(
        "you are in too many groups for the provider's token; let it send only those of this application, or roles"
    )]
    TooMany,
    #[error("the provider has not verified your address")]
    Unverified,
}

/// Reads the groups from the first claim set that has them. `claim_sets` holds the claims of the ID
/// token, and perhaps those of the user info endpoint.
pub fn groups_from_claims(
    claim_sets: &[Value],
    claim_name: &str,
) -> Result<BTreeSet<String>, GroupsClaimError> {
    let mut verified_flags = claim_sets
        .iter()
        .filter_map(|claims| claims.get(format!("{claim_name}_verified")));
    if verified_flags.any(|flag| flag != true && flag != "true") {
        return Err(GroupsClaimError::Unverified);
    }

    // If a person has more than 200 groups, Microsoft Entra ID omits them and sends a link to its
    // own API.
    let has_groups_link = claim_sets.iter().any(|claims| {
        claims
            .get("_claim_names")
            .is_some_and(|names| names.get(claim_name).is_some())
    });
    claim_sets
        .iter()
        .find_map(|claims| parse_groups(claims, claim_name))
        .ok_or(if has_groups_link {
            GroupsClaimError::TooMany
        } else {
            GroupsClaimError::Missing
        })
}

/// The claims that may hold a user's name, in order of preference. Microsoft AD FS sends only the
/// last two.
const NAME_CLAIMS: [&str; 4] = ["preferred_username", "email", "upn", "unique_name"];

pub fn name_from_claims(claim_sets: &[Value]) -> Option<&str> {
    NAME_CLAIMS.iter().find_map(|name| {
        claim_sets
            .iter()
            .find_map(|claims| claims.get(name)?.as_str().filter(|value| !value.is_empty()))
    })
}

/// Whether users can typically edit this claim themselves at their identity provider.
pub fn is_user_editable_claim(claim: &str) -> bool {
    [
        "email",
        "family_name",
        "given_name",
        "name",
        "nickname",
        "phone_number",
        "preferred_username",
    ]
    .contains(&claim)
}

/// Returns the hash that identifies an OIDC user, and is stored in place of a password hash. It
/// covers only the issuer and the subject, because people can often edit their other claims (OpenID
/// Connect Core, 5.7).
pub fn identity_hash(issuer: &str, subject: &str) -> String {
    format!(
        "{OIDC_HASH_PREFIX}{}",
        codec::hex(&checksum::sha256(&[
            issuer.as_bytes(),
            b"\0",
            subject.as_bytes()
        ]))
    )
}

impl User {
    /// Returns the id by which the deployed app identifies this user. The id survives a restore. A
    /// later user of the same name gets a different id, unless both have the same OIDC identity.
    pub fn id(&self, name: &str) -> String {
        let hash = if self.is_oidc_user() {
            checksum::sha256(&[self.password_hash.as_bytes()])
        } else {
            checksum::sha256(&[&self.created_ms.to_le_bytes(), name.as_bytes()])
        };
        codec::hex(hash.split_at(12).0)
    }

    pub fn has_password(&self) -> bool {
        !self.password_hash.starts_with(crate::control::NO_PASSWORD)
    }

    pub fn is_oidc_user(&self) -> bool {
        self.password_hash.starts_with(OIDC_HASH_PREFIX)
    }
}

/// Returns the name of the existing user with this `identity_hash`. If there is no such user,
/// derives an unused name from `preferred_name`. Returns `None` if that name is taken even with a
/// suffix from the hash.
pub fn resolve_user_name(
    state: &State,
    identity_hash: &str,
    preferred_name: &str,
) -> Option<String> {
    if let Some((name, _)) = state
        .users
        .iter()
        .find(|(_, user)| user.password_hash == identity_hash)
    {
        return Some(name.clone());
    }

    let sanitize_char = |c: char| {
        if c.is_ascii_alphanumeric() || "._-@".contains(c) {
            c
        } else {
            '_'
        }
    };
    let name: String = preferred_name
        .chars()
        .map(sanitize_char)
        .take(NAME_BYTES_MAX - SUFFIX_DIGITS - 1)
        .collect();
    let suffixed_name = format!(
        "{name}-{}",
        identity_hash
            .strip_prefix(OIDC_HASH_PREFIX)?
            .get(..SUFFIX_DIGITS)?
    );

    // A name that consists only of dots cannot be a segment of a URL's path.
    let is_free = |name: &String| {
        name.contains(|c| c != '.')
            && !state
                .users
                .keys()
                .any(|existing_name| existing_name.eq_ignore_ascii_case(name))
    };
    [name, suffixed_name].into_iter().find(is_free)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unverified_claims_too_many_groups_and_missing_groups_have_distinct_errors() {
        for (claims, claim, expected_error) in [
            (
                json!({ "email": "a", "email_verified": "true" }),
                "email",
                None,
            ),
            (
                json!({ "email": "a", "email_verified": false }),
                "email",
                Some(GroupsClaimError::Unverified),
            ),
            (
                json!({ "_claim_names": { "groups": "src1" } }),
                "groups",
                Some(GroupsClaimError::TooMany),
            ),
            (
                json!({ "roles": { "admin": false } }),
                "roles",
                Some(GroupsClaimError::Missing),
            ),
        ] {
            assert_eq!(groups_from_claims(&[claims], claim).err(), expected_error);
        }
    }

    #[test]
    fn grants_map_groups_to_scopes() {
        let grants = parse_grants("Help Desk = support, /ops=operate,/ops=data,").unwrap();
        let scopes_for_claim = |claims, claim| {
            parse_groups(&claims, claim).map(|groups| granted_scopes(&grants, &groups))
        };
        assert_eq!(
            scopes_for_claim(json!({ "a": { "b": ["/ops", "x"] } }), "a.b"),
            Some(vec![Scope::Data, Scope::Operate])
        );
        assert_eq!(
            scopes_for_claim(json!({ "a.b": "Help Desk" }), "a.b"),
            Some(vec![Scope::Support])
        );
        assert_eq!(
            scopes_for_claim(json!({ "g": ["help desk"] }), "g"),
            Some(vec![])
        );
        assert_eq!(scopes_for_claim(json!({ "g": { "/ops": 1 } }), "g"), None);
        assert!(
            [
                "ops",
                "=admin",
                "ops=root",
                "a=admin; b=data",
                "a=admin b=data"
            ]
            .iter()
            .all(|invalid_grants| parse_grants(invalid_grants).is_err())
        );
    }

    #[test]
    fn the_id_of_a_user_never_changes() {
        let id = |hash: &str, created_ms| {
            User {
                password_hash: hash.to_owned(),
                scopes: Vec::new(),
                created_ms,
            }
            .id("a")
        };
        assert_eq!(
            [id("$old", 1), id("$new", 1)],
            ["ae6121c88ba555f64c3d8121"; 2]
        );
        assert_ne!(id("$old", 1), id("$old", 2));
        assert_eq!(
            id(&identity_hash("issuer", "1"), 1),
            id(&identity_hash("issuer", "1"), 2)
        );
    }

    #[test]
    fn a_new_identity_cannot_take_over_a_user_with_the_same_name() {
        let user = |hash: &str| User {
            password_hash: hash.to_owned(),
            scopes: Vec::new(),
            created_ms: 0,
        };
        let [existing_hash, new_hash] =
            ["1", "2"].map(|subject| identity_hash("https://id.example", subject));
        let mut state = State::default();
        state.users.extend([
            ("admin".to_owned(), user("$argon2id$")),
            ("first".to_owned(), user(&existing_hash)),
        ]);
        assert_eq!(
            resolve_user_name(&state, &existing_hash, "renamed").unwrap(),
            "first"
        );
        assert_eq!(resolve_user_name(&state, &new_hash, "<ü>").unwrap(), "___");
        for unusable_name in ["Admin", "first", "", ".."] {
            assert_eq!(
                resolve_user_name(&state, &new_hash, unusable_name).unwrap(),
                format!("{unusable_name}-{}", &new_hash[6..14])
            );
        }
    }
}
