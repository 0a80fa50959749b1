//! How a person of an OpenID provider becomes a user: which scopes their groups give, and what they
//! are called.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::access::scope::{self, Scope};
use crate::control::settings::Settings;
use crate::control::{State, User};
use crate::level::Level;
use crate::secret::Secret;
use ringfort_base::limits::NAME_BYTES_MAX;
use ringfort_base::{checksum, codec};

/// The prefix of the text that stands in place of such a user's password hash. No password matches
/// it.
const MARK: &str = "!oidc:";
/// The number of digits of the mark that distinguish two people with the same name.
const SUFFIX_DIGITS: usize = 8;

/// A group's name may have spaces and `=`, so a wrong separator would make one group of two grants.
fn hides_a_grant(group: &str) -> bool {
    let first_words = group
        .split('=')
        .skip(1)
        .filter_map(|rest| rest.trim_start().split([' ', ';', '|']).next());
    first_words.filter_map(Scope::parse).next().is_some()
}

/// An item in a list of grants is not `GROUP=SCOPE`.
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
    let grant = |item: &str| {
        let (group, scope) = item
            .rsplit_once('=')
            .filter(|(group, _)| !group.trim().is_empty() && !hides_a_grant(group))?;
        Some((group.trim().to_owned(), Scope::parse(scope.trim())?))
    };
    let invalid = |item: &str| InvalidGrant {
        item: item.to_owned(),
    };
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(|item| grant(item).ok_or_else(|| invalid(item)))
        .collect()
}

const PROVIDER_SETTINGS: [&str; 4] = ["oidc_issuer", "oidc_client", "oidc_claim", "oidc_audiences"];

/// Whether a change of the settings may take rights from people who have signed in through the
/// provider.
pub fn withdraws_rights(old: &Settings, new: &Settings) -> bool {
    let grants =
        |settings: &Settings| parse_grants(settings.get("oidc_scopes").map_or("", Secret::reveal));
    let keeps_grants = match (grants(old), grants(new)) {
        (Ok(old), Ok(new)) => old.iter().all(|grant| new.contains(grant)),
        (old, new) => old == new,
    };
    !keeps_grants
        || PROVIDER_SETTINGS
            .iter()
            .any(|key| old.get(*key) != new.get(*key))
}

/// The settings from which a user of the provider has its scopes. Its stored scopes are as old as
/// its last sign-in, so a link or an invite that relies on them is bound to this. Empty for other
/// users.
pub fn basis_of_rights(state: &State, user: &User) -> String {
    if !user.is_of_provider() || state.level() < Level::FOUR {
        return String::new();
    }

    let value = |key: &&str| state.sections.settings.get(*key).map_or("", Secret::reveal);
    Vec::from_iter(PROVIDER_SETTINGS.iter().chain(&["oidc_scopes"]).map(value)).join("\n")
}

pub fn scopes(grants: &[(String, Scope)], groups: &BTreeSet<String>) -> Vec<Scope> {
    let is_granted = |scope: &Scope| {
        grants
            .iter()
            .any(|(group, granted)| granted == scope && groups.contains(group))
    };
    Scope::ALL.into_iter().filter(is_granted).collect()
}

/// The groups that the app sees: those that a grant names. All others stay at the provider, because
/// a person may have hundreds. Empty unless a grant opens the app's pages.
pub fn groups_for_app(grants: &[(String, Scope)], groups: &BTreeSet<String>) -> BTreeSet<String> {
    let uses_pages = grants.iter().any(|(_, scope)| scope.is_for_pages());
    grants
        .iter()
        .map(|(group, _)| group)
        .filter(|group| uses_pages && groups.contains(*group))
        .cloned()
        .collect()
}

/// `claim` is a name, or a path such as `realm_access.roles`. `None` if it is missing or has no
/// names.
pub fn groups(claims: &Value, claim: &str) -> Option<BTreeSet<String>> {
    let found = claims.get(claim).or_else(|| {
        claim
            .split('.')
            .try_fold(claims, |inner, name| inner.get(name))
    })?;

    // Zitadel maps each role to the organisations that grant it. A key with a value such as `false`
    // grants nothing.
    if let Some(roles) = found.as_object() {
        return roles
            .iter()
            .map(|(role, grants)| grants.is_object().then(|| role.clone()))
            .collect();
    }
    let all = found
        .as_array()
        .map_or(std::slice::from_ref(found), Vec::as_slice);
    all.iter()
        .map(|group| Some(group.as_str()?.to_owned()))
        .collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoGroups {
    #[error("the provider names no groups of yours")]
    Missing,
    #[error(
        "you are in too many groups for the provider's token; let it send only those of this application, or roles"
    )]
    TooMany,
    #[error("the provider has not verified your address")]
    Unverified,
}

/// `all` has the claims of the ID token, and perhaps those of the user info.
pub fn groups_among(all: &[Value], claim: &str) -> Result<BTreeSet<String>, NoGroups> {
    let mut marks = all
        .iter()
        .filter_map(|claims| claims.get(format!("{claim}_verified")));
    if marks.any(|mark| mark != true && mark != "true") {
        return Err(NoGroups::Unverified);
    }

    // Entra ID sends a link to its own API in place of more than 200 groups.
    let is_elsewhere = all.iter().any(|claims| {
        claims
            .get("_claim_names")
            .is_some_and(|names| names.get(claim).is_some())
    });
    all.iter()
        .find_map(|claims| groups(claims, claim))
        .ok_or(if is_elsewhere {
            NoGroups::TooMany
        } else {
            NoGroups::Missing
        })
}

/// The claims that may hold a user's name, in order of preference. AD FS has only the last two.
const NAME_CLAIMS: [&str; 4] = ["preferred_username", "email", "upn", "unique_name"];

pub fn name_among(all: &[Value]) -> Option<&str> {
    NAME_CLAIMS.iter().find_map(|name| {
        all.iter()
            .find_map(|claims| claims.get(name)?.as_str().filter(|value| !value.is_empty()))
    })
}

/// Whether many providers let people change this claim themselves.
pub fn is_editable(claim: &str) -> bool {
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

/// Only issuer and subject identify a person (OpenID Connect Core, 5.7). People can often choose
/// their other claims.
pub fn mark(issuer: &str, subject: &str) -> String {
    format!(
        "{MARK}{}",
        codec::hex(&checksum::sha256(&[
            issuer.as_bytes(),
            b"\0",
            subject.as_bytes()
        ]))
    )
}

impl User {
    /// Identifies the user to the app. It survives a restore, and a later user of the same name
    /// gets another.
    pub fn id(&self, name: &str) -> String {
        let hash = if self.is_of_provider() {
            checksum::sha256(&[self.password_hash.as_bytes()])
        } else {
            checksum::sha256(&[&self.made_ms.to_le_bytes(), name.as_bytes()])
        };
        codec::hex(hash.split_at(12).0)
    }

    pub fn has_password(&self) -> bool {
        !self.password_hash.starts_with(crate::control::NO_PASSWORD)
    }

    pub fn is_of_provider(&self) -> bool {
        self.password_hash.starts_with(MARK)
    }
}

/// Returns the name that this person already has, or else a free one like `preferred_name`.
pub fn user_name(state: &State, mark: &str, preferred_name: &str) -> Option<String> {
    if let Some((name, _)) = state
        .users
        .iter()
        .find(|(_, user)| user.password_hash == mark)
    {
        return Some(name.clone());
    }

    let plain = |c: char| {
        if c.is_ascii_alphanumeric() || "._-@".contains(c) {
            c
        } else {
            '_'
        }
    };
    let name: String = preferred_name
        .chars()
        .map(plain)
        .take(NAME_BYTES_MAX - SUFFIX_DIGITS - 1)
        .collect();
    let longer = format!("{name}-{}", mark.strip_prefix(MARK)?.get(..SUFFIX_DIGITS)?);

    // A name of dots alone cannot stand in a URL's path.
    let is_free = |name: &String| {
        name.contains(|c| c != '.')
            && !state
                .users
                .keys()
                .any(|taken| taken.eq_ignore_ascii_case(name))
    };
    [name, longer].into_iter().find(is_free)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_refusal_distinguishes_an_unverified_address_and_too_many_groups_from_none() {
        for (claims, claim, why) in [
            (
                json!({ "email": "a", "email_verified": "true" }),
                "email",
                None,
            ),
            (
                json!({ "email": "a", "email_verified": false }),
                "email",
                Some(NoGroups::Unverified),
            ),
            (
                json!({ "_claim_names": { "groups": "src1" } }),
                "groups",
                Some(NoGroups::TooMany),
            ),
            (
                json!({ "roles": { "admin": false } }),
                "roles",
                Some(NoGroups::Missing),
            ),
        ] {
            assert_eq!(groups_among(&[claims], claim).err(), why);
        }
    }

    #[test]
    fn groups_give_scopes() {
        let grants = parse_grants("Help Desk = support, /ops=operate,/ops=data,").unwrap();
        let of = |claims, claim| groups(&claims, claim).map(|groups| scopes(&grants, &groups));
        assert_eq!(
            of(json!({ "a": { "b": ["/ops", "x"] } }), "a.b"),
            Some(vec![Scope::Data, Scope::Operate])
        );
        assert_eq!(
            of(json!({ "a.b": "Help Desk" }), "a.b"),
            Some(vec![Scope::Support])
        );
        assert_eq!(of(json!({ "g": ["help desk"] }), "g"), Some(vec![]));
        assert_eq!(of(json!({ "g": { "/ops": 1 } }), "g"), None);
        assert!(
            [
                "ops",
                "=admin",
                "ops=root",
                "a=admin; b=data",
                "a=admin b=data"
            ]
            .iter()
            .all(|wrong| parse_grants(wrong).is_err())
        );
    }

    #[test]
    fn the_id_of_a_user_never_changes() {
        let id = |hash: &str, made_ms| {
            User {
                password_hash: hash.to_owned(),
                scopes: Vec::new(),
                made_ms,
            }
            .id("a")
        };
        assert_eq!(
            [id("$old", 1), id("$new", 1)],
            ["ae6121c88ba555f64c3d8121"; 2]
        );
        assert_ne!(id("$old", 1), id("$old", 2));
        assert_eq!(id(&mark("issuer", "1"), 1), id(&mark("issuer", "1"), 2));
    }

    #[test]
    fn nobody_gets_the_account_of_another_by_its_name() {
        let user = |hash: &str| User {
            password_hash: hash.to_owned(),
            scopes: Vec::new(),
            made_ms: 0,
        };
        let [known, new] = ["1", "2"].map(|subject| mark("https://id.example", subject));
        let mut state = State::default();
        state.users.extend([
            ("admin".to_owned(), user("$argon2id$")),
            ("first".to_owned(), user(&known)),
        ]);
        assert_eq!(user_name(&state, &known, "renamed").unwrap(), "first");
        assert_eq!(user_name(&state, &new, "<ü>").unwrap(), "___");
        for taken in ["Admin", "first", "", ".."] {
            assert_eq!(
                user_name(&state, &new, taken).unwrap(),
                format!("{taken}-{}", &new[6..14])
            );
        }
    }
}
