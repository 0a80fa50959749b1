//! The routing table is a configuration document. Its rules map the path of a device's HTTP request
//! to a redirect or to a stored value.
//!
//! A rule matches one exact path. If the rule's path ends in `*`, it matches all paths with that
//! prefix. An exact rule wins over a prefix rule, and a longer prefix over a shorter one.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::access::rights::Area;

/// The name of the document that holds the routing table.
pub const DOCUMENT_NAME: &str = "routes";
/// The maximum size of a table without white space. A table must fit into one command of the Raft
/// log.
pub const TABLE_BYTES_MAX: usize = 240 * 1024;
/// The maximum size of a table as a client sends it, including white space.
pub const UPLOAD_BYTES_MAX: usize = 1024 * 1024;
const FIELD_BYTES_MAX: usize = 1024;
const EXAMPLE_TABLE: &str = r#"{"rules":[{"path":"/stations/*","to":"https://host/api"}]}"#;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    pub path: String,
    pub to: String,
}

/// Where a path is routed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Redirect(String),
    Value { bucket: String, key: Vec<u8> },
}

/// A validated [`RoutingTable`], with its rules indexed by path.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Table {
    pub rules: Vec<Rule>,
    /// The index in `rules` of the rule for each exact path.
    exact_paths: BTreeMap<Vec<u8>, usize>,
    /// The index in `rules` of the rule for each prefix.
    prefixes: BTreeMap<Vec<u8>, usize>,
    /// The distinct lengths of the prefixes.
    prefix_lengths: BTreeSet<usize>,
}

// The JSON form of a table, before its rules are parsed and validated.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RoutingTable<'t> {
    #[serde(borrow)]
    #[schemars(with = "Vec<Rule>")]
    rules: Vec<&'t RawValue>,
}

/// Why a text is not a routing table. Rules are numbered from 1.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    #[error("{0}; a table is {EXAMPLE_TABLE}")]
    Malformed(#[source] serde_json::Error),
    #[error("rule {number}: {}", text_without_position(.source))]
    MalformedRule {
        number: usize,
        source: serde_json::Error,
    },
    /// `path` is truncated, to keep the message short.
    #[error("rule {number} (`{}`): {source}", .path.escape_debug())]
    InvalidRule {
        number: usize,
        path: String,
        source: RuleError,
    },
}

/// Why a rule cannot be part of a routing table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error("`path` may have {FIELD_BYTES_MAX} bytes")]
    PathTooLong,
    #[error("`path` begins with a slash, and may have a `*` only at its end")]
    InvalidPath,
    #[error("rule {earlier_number} has the same path")]
    DuplicatePath { earlier_number: usize },
    #[error("`to` may have {FIELD_BYTES_MAX} bytes")]
    TargetTooLong,
    #[error("`to` names no bucket; write bucket:stations")]
    InvalidBucket,
    #[error("`to` is an http or https URL, or bucket:NAME")]
    UnknownScheme,
    #[error("`to` needs a host and perhaps a port, without a user or password")]
    InvalidAuthority,
    #[error("the request's path is appended to `to`, so it has no query, fragment or space")]
    InvalidUrlPath,
}

/// Returns the error's text without its line and column. They would mislead, because they are
/// relative to the rule and not to the table.
fn text_without_position(error: &serde_json::Error) -> String {
    let mut text = error.to_string();
    text.truncate(text.find(" at line ").unwrap_or(text.len()));
    text
}

impl Table {
    /// Parses a table from JSON. The error names the first bad rule.
    pub fn parse(text: &[u8]) -> Result<Self, TableError> {
        let raw_table: RoutingTable<'_> =
            serde_json::from_slice(text).map_err(TableError::Malformed)?;

        let mut table = Self::default();
        for (index, raw_rule) in raw_table.rules.into_iter().enumerate() {
            let number = index + 1;
            let rule: Rule = serde_json::from_str(raw_rule.get())
                .map_err(|source| TableError::MalformedRule { number, source })?;
            let path: String = rule.path.chars().take(80).collect();
            table.add(rule).map_err(|source| TableError::InvalidRule {
                number,
                path,
                source,
            })?;
        }
        Ok(table)
    }

    fn add(&mut self, rule: Rule) -> Result<(), RuleError> {
        rule.check_path()?;
        rule.check_target()?;

        let literal_path = rule.path_without_star();
        let is_prefix = literal_path.len() < rule.path.len();
        if is_prefix {
            self.prefix_lengths.insert(literal_path.len());
        }
        let rule_indexes = if is_prefix {
            &mut self.prefixes
        } else {
            &mut self.exact_paths
        };
        if let Some(earlier_index) =
            rule_indexes.insert(literal_path.as_bytes().to_vec(), self.rules.len())
        {
            return Err(RuleError::DuplicatePath {
                earlier_number: earlier_index + 1,
            });
        }
        self.rules.push(rule);
        Ok(())
    }

    /// The table as it is stored: JSON with one rule per line, so that a diff shows whole rules.
    pub fn to_stored_json(&self) -> String {
        let lines: Vec<String> = self
            .rules
            .iter()
            .filter_map(|rule| serde_json::to_string(rule).ok())
            .collect();
        format!("{{\"rules\":[\n{}\n]}}\n", lines.join(",\n"))
    }

    /// Finds the rule that matches a percent-decoded path. Returns the rule's number (counted from
    /// 1) and the rule.
    pub fn find_rule(&self, path: &[u8]) -> Option<(usize, &Rule)> {
        let find_by_prefix = || {
            self.prefix_lengths
                .range(..=path.len())
                .rev()
                .find_map(|len| self.prefixes.get(path.get(..*len)?))
        };
        let index = *self.exact_paths.get(path).or_else(find_by_prefix)?;
        Some((index + 1, self.rules.get(index)?))
    }
}

/// Decodes the escape, such as `%2F`, that starts at `offset`. Returns `None` if no valid escape
/// starts there.
fn escaped_byte(path: &[u8], offset: usize) -> Option<u8> {
    let [b'%', high, low] = *path.get(offset..)?.first_chunk()? else {
        return None;
    };
    u8::try_from(char::from(high).to_digit(16)? * 16 + char::from(low).to_digit(16)?).ok()
}

/// Percent-decodes a path, because rules match the decoded form. A `%` that does not start a valid
/// escape stays unchanged.
pub fn percent_decode(raw_path: &str) -> Vec<u8> {
    let mut path = Vec::with_capacity(raw_path.len());
    let mut offset = 0;
    while let Some(byte) = raw_path.as_bytes().get(offset) {
        let decoded_byte = escaped_byte(raw_path.as_bytes(), offset);
        path.push(decoded_byte.unwrap_or(*byte));
        offset += if decoded_byte.is_some() { 3 } else { 1 };
    }
    path
}

impl Rule {
    pub fn check_path(&self) -> Result<(), RuleError> {
        if self.path.len() > FIELD_BYTES_MAX {
            return Err(RuleError::PathTooLong);
        }

        let literal_path = self.path_without_star();
        if !literal_path.starts_with('/')
            || literal_path.contains('*')
            || literal_path.contains(char::is_control)
        {
            return Err(RuleError::InvalidPath);
        }
        Ok(())
    }

    pub fn check_target(&self) -> Result<(), RuleError> {
        if self.to.len() > FIELD_BYTES_MAX {
            return Err(RuleError::TargetTooLong);
        }

        match self.to.strip_prefix("bucket:") {
            Some(bucket_and_prefix)
                if Area::parse_bucket_and_prefix(bucket_and_prefix).is_err() =>
            {
                Err(RuleError::InvalidBucket)
            }
            Some(_) => Ok(()),
            None => check_url(&self.to),
        }
    }

    fn path_without_star(&self) -> &str {
        self.path.strip_suffix('*').unwrap_or(&self.path)
    }

    /// Describes the target for support reports, naming only its bucket or its server. The rest of
    /// a URL is omitted, because it may contain a secret.
    pub fn redacted_target(&self) -> String {
        if let Some(bucket) = self.bucket() {
            return format!("bucket `{bucket}`");
        }
        let (scheme, rest) = self.to.split_once("://").unwrap_or_default();
        let server = rest
            .split(['/', '?', '#'])
            .next()
            .and_then(|authority| authority.rsplit('@').next())
            .unwrap_or_default();
        crate::privacy::mark_private(&format!("{scheme}://{server}"))
    }

    /// The bucket that the rule reads from, or `None` for a redirect.
    pub fn bucket(&self) -> Option<&str> {
        self.to.strip_prefix("bucket:")?.split('/').next()
    }

    /// The target for a request's percent-encoded path. Returns `None` if the rule is a redirect
    /// and the path has a `.` or `..` segment, because such a path could escape from the rule's
    /// base URL.
    pub fn target(&self, raw_path: &str) -> Option<Target> {
        let path = &percent_decode(raw_path);
        if let Some(bucket_and_prefix) = self.to.strip_prefix("bucket:") {
            let (bucket, prefix) = bucket_and_prefix
                .split_once('/')
                .unwrap_or((bucket_and_prefix, ""));
            let key_suffix = path.get(self.path_without_star().rfind('/')? + 1..)?;
            return Some(Target::Value {
                bucket: bucket.to_owned(),
                key: [prefix.as_bytes(), key_suffix].concat(),
            });
        }

        if path
            .split(|byte| b"/\\".contains(byte))
            .any(|segment| matches!(segment, b"." | b".."))
        {
            return None;
        }

        let mut url = self.to.trim_end_matches('/').to_owned();
        // Preserve the path's escapes, because a server may distinguish `%2F` from `/`.
        for (offset, byte) in raw_path.as_bytes().iter().enumerate() {
            let is_escape = *byte == b'%' && escaped_byte(raw_path.as_bytes(), offset).is_some();
            if is_escape || byte.is_ascii_alphanumeric() || b"/-._~!$&'()*+,;=:@".contains(byte) {
                url.push(char::from(*byte));
            } else {
                url.push_str(&format!("%{byte:02X}"));
            }
        }
        Some(Target::Redirect(url))
    }
}

fn check_url(url: &str) -> Result<(), RuleError> {
    let rest = url
        .strip_prefix("https://")
        .or_else(|| url.strip_prefix("http://"));
    let rest = rest.ok_or(RuleError::UnknownScheme)?;
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));

    let (host, port) = authority
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .unwrap_or((authority, "1"));
    let is_valid_host = match host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
    {
        Some(address) => address.parse::<core::net::Ipv6Addr>().is_ok(),
        None => {
            !host.is_empty()
                && host
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        }
    };
    if !is_valid_host || port.starts_with('+') || !port.parse::<u16>().is_ok_and(|port| port > 0) {
        return Err(RuleError::InvalidAuthority);
    }

    if !path
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && !b"?#\\".contains(&byte))
    {
        return Err(RuleError::InvalidUrlPath);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::{Rule, Table, TableError, Target};

    fn table(rules: &[(&str, &str)]) -> Result<Table, TableError> {
        let rules: Vec<_> = rules
            .iter()
            .map(|(path, to)| json!({ "path": path, "to": to }))
            .collect();
        Table::parse(json!({ "rules": rules }).to_string().as_bytes())
    }

    fn naive_match<'r>(rules: &'r [Rule], path: &str) -> Option<&'r Rule> {
        let prefix_matches = rules.iter().filter(|rule| {
            rule.path
                .strip_suffix('*')
                .is_some_and(|prefix| path.starts_with(prefix))
        });
        rules
            .iter()
            .find(|rule| rule.path == path)
            .or_else(|| prefix_matches.max_by_key(|rule| rule.path.len()))
    }

    /// Builds a path from random bits. The alphabet is small, so that many paths share a prefix.
    fn random_path(bits: u32, min_letters: u32) -> String {
        let letters = (0..min_letters + bits % 7)
            .map(|index| ['a', 'b', 'é', '/'][(bits >> (4 + 2 * index)) as usize % 4]);
        std::iter::once('/').chain(letters).collect()
    }

    proptest! {
                #![proptest_config(ProptestConfig { cases: 3, max_shrink_iters: 0, rng_seed: RngSeed::Fixed(34), ..ProptestConfig::default() })]
                #[test]
                fn a_table_of_3000_rules_matches_as_a_naive_matcher_does(
                    rules in proptest::collection::vec(any::<u32>(), 5000), paths in proptest::collection::vec(any::<u32>(), 500)) {
        let rules: std::collections::BTreeSet<String> = rules.iter().map(|bits| random_path(*bits, 4) + if bits >> 31 == 0 { "*" } else { "" }).collect();
        let rules: Vec<_> = rules.into_iter().take(3000).collect();
    let paths: Vec<_> = paths.iter().map(|bits| random_path(*bits, 2)).collect();
        prop_assert_eq!(rules.len(), 3000);
                    let table = table(&rules.iter().map(|path| (path.as_str(), "http://h")).collect::<Vec<_>>()).unwrap();
                    prop_assert_eq!(&Table::parse(table.to_stored_json().as_bytes()).unwrap(), &table);
                    for path in &paths {
                        prop_assert_eq!(table.find_rule(path.as_bytes()).map(|(_, rule)| rule), naive_match(&table.rules, path));
                    }
                    let matched_count = paths.iter().filter(|path| naive_match(&table.rules, path).is_some()).count();
                    prop_assert!((50..500).contains(&matched_count), "{}", matched_count);
                }
            }

    #[test]
    fn a_table_with_a_bad_rule_is_rejected_and_the_error_names_the_rule() {
        let bad_targets = [
            "ftp://h",
            "https://",
            "https://u:p@h",
            "http://h:99999",
            "http://h/a?b",
            "http://h/a b",
            "bucket:",
            "bucket:~runs",
        ];
        let bad_rules = bad_targets
            .map(|to| ("/b", to))
            .into_iter()
            .chain(["b", "/a*b", "/a"].map(|path| (path, "http://h")));
        for rule in bad_rules {
            let error = table(&[("/a", "https://[::1]:8/x/"), rule])
                .unwrap_err()
                .to_string();
            assert!(error.starts_with("rule 2 (`"), "{rule:?}: {error}");
        }
        assert_eq!(
            Table::parse(br#"{"rules":[{"path":"/a"}]}"#)
                .unwrap_err()
                .to_string(),
            "rule 1: missing field `to`"
        );
    }

    #[test]
    fn a_request_path_cannot_escape_the_base_url_or_key_prefix_of_its_rule() {
        let target = |to: &str, path: &str| {
            Rule {
                path: "/s/E*".to_owned(),
                to: to.to_owned(),
            }
            .target(path)
        };
        let url = |text: &str| Some(Target::Redirect(text.to_owned()));
        assert_eq!(
            target("https://h/api/", "/s/E ?#%\\\r%FF"),
            url("https://h/api/s/E%20%3F%23%25%5C%0D%FF")
        );
        assert_eq!(
            target("https://h", "/s/E%2Fa%3B;b/c"),
            url("https://h/s/E%2Fa%3B;b/c")
        );
        assert_eq!(target("https://h/api", "/s/E%2F%2e%2e%2Fadmin"), None);
        assert_eq!(
            target("https://h", "/s/E@other"),
            url("https://h/s/E@other")
        );
        assert_eq!(target("https://h/api", "/s/E/../../../admin"), None);
        let value = |key: &[u8]| {
            Some(Target::Value {
                bucket: "b".to_owned(),
                key: key.to_vec(),
            })
        };
        assert_eq!(
            [
                target("bucket:b", "/s/EDDF"),
                target("bucket:b/eu/", "/s/ED/..")
            ],
            [value(b"EDDF"), value(b"eu/ED/..")]
        );
    }
}
