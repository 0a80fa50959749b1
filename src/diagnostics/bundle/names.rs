//! Replaces the customer's names and addresses in a diagnostics bundle with pseudonyms. A name has
//! the same pseudonym in every bundle of a cluster. Only the bundle's creator and admins can see
//! the real names.

use std::collections::BTreeMap;
use std::net::IpAddr;

use aho_corasick::{AhoCorasick, MatchKind};
use serde_json::Value;

use ringfort_base::checksum::HmacKey;
use ringfort_proto::access::audit::AuditChain;
use ringfort_proto::control::State;
use ringfort_proto::control::TOKEN_AREAS_MARKER;
use ringfort_proto::resource::{USERS_LABEL, VISITORS_LABEL};

/// Texts are not searched for names shorter than this, because such names would also match ordinary
/// words.
const NAME_BYTES_MIN: usize = 2;
/// Words that are common in Ringfort's messages. If a customer uses one as a name, such as a bucket
/// `backup`, it is hidden only where the context shows that it is a name.
const COMMON_WORDS: &str = include_str!("words.txt");
/// The phrases that precede a name in Ringfort's messages. Log lines and old audit records have no
/// structured list of their names, so the names are found by these phrases.
const NAME_PREFIXES: [&str; 14] = [
    "document `",
    "index `",
    "queue `",
    "register `",
    "fleet `",
    "sink `",
    "source `",
    "user `",
    "task `",
    "token `",
    "bucket `",
    "node `",
    "machine `",
    "`, in `",
];

/// Whether a bundle shows the customer's names, or replaces them with pseudonyms.
pub enum NameRedactor {
    Shown,
    Hidden(Box<Pseudonyms>),
}

/// The names of one cluster, and their pseudonyms.
pub struct Pseudonyms {
    /// The secret key from which pseudonyms are derived. It is fixed for the cluster, so a name has
    /// the same pseudonym in every bundle.
    key: HmacKey,
    /// Finds all known names in a text.
    name_finder: Option<AhoCorasick>,
    known_names: Vec<String>,
    /// The name behind each pseudonym that was used so far.
    name_by_pseudonym: BTreeMap<String, String>,
}

impl NameRedactor {
    /// Creates a redactor that replaces names with pseudonyms. It collects the names from the
    /// cluster's state and from the structured fields of `documents`.
    pub fn with_pseudonyms<'d>(state: &State, documents: impl Iterator<Item = &'d Value>) -> Self {
        let member_names = state.members.values().flat_map(|member| {
            let host = member.url.iter().flat_map(|url| hosts_of_urls(url));
            [member.name.clone(), member.zone.clone()]
                .into_iter()
                .chain(host)
        });
        let resource_names = state
            .users
            .keys()
            .chain(state.buckets.keys())
            .chain(state.tasks.by_name.keys())
            .chain(state.sections.documents.all.keys())
            .chain(state.sections.sinks.by_name.keys())
            .cloned();
        let token_and_fleet_names = state
            .tokens
            .values()
            .map(|token| token.name.clone())
            .chain(state.sections.fleets.keys().cloned());

        let mut known_names: Vec<String> = member_names
            .chain(resource_names)
            .chain(token_and_fleet_names)
            .collect();
        known_names.extend(
            state
                .sections
                .schemas
                .values()
                .flat_map(|schema| &schema.strong_fields)
                .map(|field| field.trim_start_matches('/').to_owned()),
        );
        for document in documents {
            collect_names(document, &mut known_names);
        }

        // Collect the names in the audit log too. Log lines may name buckets, tokens and users that
        // have since been removed, often without any of the `NAME_PREFIXES`.
        for entry in [AuditChain::All, AuditChain::Sessions]
            .into_iter()
            .flat_map(|chain| state.audit_chain(chain).entries())
        {
            known_names.extend(
                entry
                    .record
                    .resources
                    .iter()
                    .map(|resource| resource.name.clone()),
            );
            let quoted_names = NAME_PREFIXES
                .iter()
                .filter_map(|prefix| entry.description.split_once(prefix)?.1.split_once('`'));
            known_names.extend(quoted_names.map(|(name, _)| name.to_owned()));

            // The entry may contain the URL of an external server, used by a sink, a source, a task
            // or the app.
            known_names.extend(hosts_of_urls(&entry.description));
        }

        // Add the hosts of the external servers that the customer's app calls, because they appear
        // in error messages. The audit entries that name them may have expired.
        known_names.extend(
            state
                .sections
                .app
                .servers
                .values()
                .flat_map(|server| hosts_of_urls(&server.url)),
        );

        known_names.retain(|name| {
            name.len() >= NAME_BYTES_MIN && name != "default" && name.parse::<IpAddr>().is_err()
        });
        known_names.sort_unstable();
        known_names.dedup();

        let key = HmacKey::new(
            &state
                .cluster_identity
                .as_ref()
                .map_or([0; 32], |identity| identity.context_secret),
        );
        let name_finder = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(&known_names)
            .ok();
        Self::Hidden(Box::new(Pseudonyms {
            key,
            name_finder,
            known_names,
            name_by_pseudonym: BTreeMap::new(),
        }))
    }

    /// Replaces each name within `text` with its pseudonym, if names are hidden.
    pub fn redact_text(&mut self, text: &str) -> String {
        let Self::Hidden(pseudonyms) = self else {
            return text.to_owned();
        };
        let text = &pseudonyms.redact_private_spans(text);

        // In an audit text, `TOKEN_AREAS_MARKER` precedes the list of key prefixes that a token may
        // access. Hide everything after the marker. The end of the list cannot be found reliably,
        // because a prefix may contain any character and the text may be truncated.
        let Some((before, key_prefixes)) = text.split_once(TOKEN_AREAS_MARKER) else {
            return pseudonyms.redact_names(text);
        };

        let key_prefixes = key_prefixes
            .strip_suffix('`')
            .unwrap_or(key_prefixes)
            .split("`, `");
        let key_prefixes: Vec<String> = key_prefixes
            .map(|key_prefix| pseudonyms.pseudonym("name", key_prefix))
            .collect();
        format!(
            "{}{TOKEN_AREAS_MARKER}{}`",
            pseudonyms.redact_names(before),
            key_prefixes.join("`, `")
        )
    }

    /// Replaces the whole value `name` with its pseudonym, if names are hidden. An empty name and
    /// the built-in labels for web users and visitors stay unchanged.
    pub fn redact_name(&mut self, name: &str) -> String {
        match self {
            Self::Shown => name.to_owned(),
            Self::Hidden(_) if ["", USERS_LABEL, VISITORS_LABEL].contains(&name) => name.to_owned(),
            Self::Hidden(pseudonyms) => pseudonyms.pseudonym("name", name),
        }
    }

    /// The real name behind each pseudonym used so far.
    pub fn pseudonym_table(&self) -> BTreeMap<String, String> {
        if let Self::Hidden(pseudonyms) = self {
            pseudonyms.name_by_pseudonym.clone()
        } else {
            BTreeMap::new()
        }
    }
}

/// Whether a word from [`COMMON_WORDS`], such as `backup`, is used as an ordinary word and not as a
/// customer's name. `before` and `after` are the text around the word. In Ringfort's messages, a
/// name appears only in quotes, as a whole value, within a path or a command, or as the author of
/// an action (`anna: signs in`).
fn is_ordinary_word(before: &str, after: &str) -> bool {
    if ["ringfort ", "ringfort::", "--", "/v1/"]
        .iter()
        .any(|prefix| before.ends_with(prefix))
    {
        return true;
    }

    let is_quoted = before.matches('`').count() % 2 == 1 || before.matches('"').count() % 2 == 1;
    let is_value_or_author =
        ["", "source ", "app "].contains(&before) && (after.is_empty() || after.starts_with(':'));
    let starts_word = before.is_empty() || before.ends_with([' ', '(']);
    let rest = after
        .strip_prefix("'s")
        .unwrap_or(after)
        .trim_start_matches(['.', ',', ':', ';', ')']);
    let ends_word = rest.is_empty() || rest.starts_with(char::is_whitespace);
    starts_word && ends_word && !is_quoted && !is_value_or_author
}

fn hosts_of_urls(text: &str) -> impl Iterator<Item = String> {
    let ends_host = |c: char| !c.is_alphanumeric() && !matches!(c, '.' | '-');
    text.split("://")
        .skip(1)
        .filter_map(move |rest| rest.split(ends_host).next())
        .map(str::to_owned)
}

/// Collects the names in all `resources` and `bucket` fields within `value`. The cluster's state
/// may lack these names, because an alarm or a refused request can name a resource that does not
/// exist.
fn collect_names(value: &Value, names: &mut Vec<String>) {
    if let Some(fields) = value.as_object() {
        let resources = fields
            .get("resources")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        // An export is a function of the deployed app. Do not hide its name, which comes from the
        // app's vendor and is often an ordinary word.
        let resources =
            resources.filter(|resource| resource.get("kind").is_none_or(|kind| kind != "export"));
        let name_values = resources
            .filter_map(|resource| resource.get("object"))
            .chain(fields.get("bucket"));
        names.extend(name_values.filter_map(Value::as_str).map(str::to_owned));

        for field in fields.values() {
            collect_names(field, names);
        }
    } else if let Some(items) = value.as_array() {
        for item in items {
            collect_names(item, names);
        }
    }
}

impl Pseudonyms {
    fn pseudonym(&mut self, prefix: &str, name: &str) -> String {
        let [a, b, c, ..] = self.key.mac_16(&[b"pseudonym", name.as_bytes()]);
        let pseudonym = format!("{prefix}-{a:02x}{b:02x}{c:02x}");
        self.name_by_pseudonym
            .insert(pseudonym.clone(), name.to_owned());
        pseudonym
    }

    /// Hides the text that `privacy::mark_private` has enclosed in curly quotes. A truncated text
    /// may lack the closing quote.
    fn redact_private_spans(&mut self, text: &str) -> String {
        let mut parts = text.split('“');
        let mut redacted = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (private_text, rest) = part.split_once('”').unwrap_or((part, ""));
            redacted += &format!("“{}”{rest}", self.pseudonym("name", private_text));
        }
        redacted
    }

    /// Hides the known names, quoted names and addresses in a text.
    fn redact_names(&mut self, text: &str) -> String {
        let is_part_of_word = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
        let matches: Vec<_> = self
            .name_finder
            .iter()
            .flat_map(|finder| finder.find_iter(text))
            .collect();

        let mut redacted = String::with_capacity(text.len());
        let mut copied_len = 0;
        for name_match in matches {
            let before = text.get(..name_match.start()).unwrap_or_default();
            let after = text.get(name_match.end()..).unwrap_or_default();
            if is_part_of_word(before.chars().next_back()) || is_part_of_word(after.chars().next())
            {
                continue;
            }
            let Some(name) = self
                .known_names
                .get(name_match.pattern().as_usize())
                .cloned()
            else {
                continue;
            };
            if COMMON_WORDS.split_whitespace().any(|word| word == name)
                && is_ordinary_word(before, after)
            {
                continue;
            }

            redacted.push_str(text.get(copied_len..name_match.start()).unwrap_or_default());
            redacted.push_str(&self.pseudonym("name", &name));
            copied_len = name_match.end();
        }

        redacted.push_str(text.get(copied_len..).unwrap_or_default());
        let redacted = self.redact_names_after_prefixes(redacted);
        self.redact_addresses(&redacted)
    }

    /// Hides each name in backticks that follows one of [`NAME_PREFIXES`], even if the name is not
    /// in `known_names`.
    fn redact_names_after_prefixes(&mut self, mut text: String) -> String {
        for prefix in NAME_PREFIXES {
            let mut search_from = 0;
            while let Some(name_start) = text
                .get(search_from..)
                .and_then(|rest| rest.find(prefix))
                .map(|offset| search_from + offset + prefix.len())
            {
                let Some(name_end) = text
                    .get(name_start..)
                    .and_then(|rest| rest.find('`'))
                    .map(|offset| name_start + offset)
                else {
                    break;
                };

                let name = text
                    .get(name_start..name_end)
                    .unwrap_or_default()
                    .to_owned();
                search_from = name_end;
                if !name.is_empty() && !name.starts_with("name-") {
                    let pseudonym = self.pseudonym("name", &name);
                    text.replace_range(name_start..name_end, &pseudonym);
                    search_from = name_start + pseudonym.len();
                }
            }
        }
        text
    }

    /// Hides IPv4 and IPv6 addresses, except loopback and unspecified ones.
    fn redact_addresses(&mut self, text: &str) -> String {
        let is_address_char = |c: char| c.is_ascii_hexdigit() || c == '.' || c == ':';
        let mut redacted = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(word_start) = rest.find(is_address_char) {
            let (before, word) = rest.split_at(word_start);
            let word_len = word.find(|c| !is_address_char(c)).unwrap_or(word.len());
            let (word, after) = word.split_at(word_len);
            redacted.push_str(before);

            let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
            // Skip a match within a longer word. A module path such as `node::diagnostics` contains
            // `de::d`, which would parse as an IPv6 address.
            let is_inside_word =
                redacted.ends_with(is_word_char) || after.starts_with(is_word_char);
            redacted.push_str(&if is_inside_word {
                word.to_owned()
            } else {
                self.redact_leading_address(word)
            });
            rest = after;
        }
        redacted + rest
    }

    /// Hides the address at the start of `word`. A port or the end of a sentence may follow it.
    fn redact_leading_address(&mut self, word: &str) -> String {
        let candidate_ends = word
            .char_indices()
            .filter(|(_, c)| matches!(c, ':' | '.'))
            .map(|(offset, _)| offset)
            .chain([word.len()]);
        for end in candidate_ends.collect::<Vec<_>>().into_iter().rev() {
            let (address, after) = word.split_at(end);
            match address.parse::<IpAddr>() {
                Ok(ip) if ip.is_loopback() || ip.is_unspecified() => return word.to_owned(),
                Ok(ip) => return self.pseudonym("ip", &ip.to_string()) + after,
                Err(_) => {}
            }
        }
        word.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::NameRedactor;
    use ringfort_base::id::{ClusterId, NodeId};
    use ringfort_proto::app::Server;
    use ringfort_proto::control::{ClusterIdentity, Command, NO_PASSWORD, State, User};

    #[test]
    fn resource_name_of_an_alarm_is_hidden_in_any_text() {
        let alarms = serde_json::json!([{ "facts": { "resources": [{ "kind": "bucket", "object": "raedings" }] } }]);
        let mut redactor = NameRedactor::with_pseudonyms(&State::default(), [alarms].iter());
        assert_eq!(
            redactor.redact_text("raedings is unknown"),
            format!("{} is unknown", redactor.redact_name("raedings"))
        );
    }

    #[test]
    fn common_word_is_hidden_only_where_it_is_used_as_a_name() {
        let documents =
            ["app", "backup", "release"].map(|name| serde_json::json!({ "bucket": name }));
        let mut redactor = NameRedactor::with_pseudonyms(&State::default(), documents.iter());
        let pseudonym = redactor.redact_name("backup");

        for sentence in [
            "makes a backup",
            "the app's release 2 (backup), at /v1/app",
            "run `ringfort backup --app`",
        ] {
            assert_eq!(redactor.redact_text(sentence), sentence);
        }
        for text in [
            "@",
            "@: signs in",
            "into `@`",
            "`ringfort bucket rm @`",
            "/srv/@.csv",
            "name=@",
            "\"a @ b\"",
        ] {
            assert_eq!(
                redactor.redact_text(&text.replace('@', "backup")),
                text.replace('@', &pseudonym)
            );
        }
    }

    #[test]
    fn external_server_host_is_hidden_even_without_an_audit_entry() {
        let mut state = State::default();
        let server = Server {
            url: "https://erp.example:8443/api".to_owned(),
            header: String::new(),
            secret: None,
        };
        state.sections.app.servers.insert("erp".to_owned(), server);

        let mut redactor = NameRedactor::with_pseudonyms(&state, [].iter());
        assert_eq!(
            redactor.redact_text("resolving erp.example:8443"),
            format!("resolving {}:8443", redactor.redact_name("erp.example"))
        );
    }

    #[test]
    fn names_and_addresses_are_hidden_and_words_are_not() {
        let mut state = State::default();
        let identity = ClusterIdentity {
            cluster: ClusterId(1),
            first_node: NodeId(1),
            created_ms: 1,
            context_secret: [3; 32],
        };
        state.apply(Command::Bootstrap(identity)).unwrap();
        let user = User {
            password_hash: NO_PASSWORD.to_owned(),
            scopes: Vec::new(),
            created_ms: 1,
        };
        state
            .apply(Command::PutUser {
                name: "anna".to_owned(),
                user,
            })
            .unwrap();
        let mut redactor = NameRedactor::with_pseudonyms(&state, [].iter());
        let redacted =
            redactor.redact_text("anna signs in from 10.1.2.3:7480, and annabel from 127.0.0.1 at 12:30:01. See fd00::7.");
        assert!(!redacted.contains("anna "), "{redacted}");
        assert!(!redacted.contains("10.1.2.3"), "{redacted}");
        assert!(!redacted.contains("fd00"), "{redacted}");
        assert!(
            redacted.contains(":7480, and annabel from 127.0.0.1 at 12:30:01. See ip-"),
            "{redacted}"
        );
        assert_eq!(
            redactor.redact_text("anna"),
            redactor.redact_name("anna"),
            "the same everywhere"
        );
        assert_eq!(redactor.redact_name("web:visitors"), "web:visitors");
        assert_eq!(
            redactor.redact_text("ringfort::node::diagnostics"),
            "ringfort::node::diagnostics"
        );
        assert!(
            !redactor
                .redact_text("removes user `zacharias` for ever")
                .contains("zacharias"),
            "gone before the bundle was made"
        );
        assert!(
            redactor
                .pseudonym_table()
                .values()
                .any(|name| name == "10.1.2.3"),
            "{:?}",
            redactor.pseudonym_table()
        );

        let mut member = serde_json::json!({ "drain": { "reason": "Roe swaps a disk" }, "text": "“to:roe@host in Kiel”" });
        crate::bundle::fields::FieldClasses::declared().redact(&mut member, &mut redactor);
        assert!(
            ["Roe", "Kiel"]
                .iter()
                .all(|word| !member.to_string().contains(word)),
            "{member}"
        );
        assert_eq!(
            NameRedactor::Shown.redact_text("anna at 10.1.2.3"),
            "anna at 10.1.2.3"
        );
    }
}
