//! Decides which fields of documents may leave the site. A field that `fields.txt` does not declare
//! is left out, so that a new field cannot leak a secret unnoticed.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::bundle::names::Names;
use crate::bundle::secrets;
use ringfort_base::redact;

/// Replaces the value of an undeclared field.
pub const UNDECLARED: &str = "[not declared]";

/// Configuration keys whose values identify a person or a place.
const OF_CUSTOMER: [&str; 35] = [
    "backup_s3_url",
    "backup_s3_kms_key",
    "backup_s3_folder",
    "backup_s3_access_key",
    "backup_without",
    "support_mail",
    "may_call",
    "oidc_scopes",
    "oidc_client",
    "oidc_issuer",
    "syslog_url",
    "call_direct",
    "call_proxy",
    "cors_origins",
    "web_url",
    "web_console_url",
    "web_proxies",
    "names",
    "cluster_names",
    "site_name",
    "mail_alarms",
    "oidc_audiences",
    "oidc_request_scopes",
    "advertise",
    "zone",
    "update_url",
    "update_proxy",
    "support_url",
    "hub_url",
    "mail_server",
    "mail_to",
    "mail_from",
    "mail_user",
    "name",
    "listen",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    /// May leave unchanged. Names in its text are hidden on request.
    Public,
    /// If it is one word, Ringfort has chosen it from a fixed set, so it is no name. Otherwise like
    /// [`Self::Public`].
    Keyword,
    /// Identifies a person or thing at the customer.
    Identifying,
    /// An object whose keys are data, not field names.
    Map,
}

pub struct Fields(BTreeMap<&'static str, Class>);

impl Fields {
    /// Parses `fields.txt`.
    pub fn declared() -> Self {
        let mut fields = BTreeMap::new();
        let mut class = Class::Public;
        for word in include_str!("fields.txt")
            .lines()
            .filter(|line| !line.starts_with('#'))
            .flat_map(str::split_whitespace)
        {
            match word {
                "PUBLIC" => class = Class::Public,
                "KEYWORD" => class = Class::Keyword,
                "IDENTIFYING" => class = Class::Identifying,
                "MAP" => class = Class::Map,
                field => drop(fields.insert(field, class)),
            }
        }
        Self(fields)
    }

    /// Removes or hides everything that must not leave the site.
    pub fn clean(&self, value: &mut Value, names: &mut Names) {
        match value {
            Value::String(text) => *text = names.show(&without_secrets(text)),
            Value::Array(items) => items.iter_mut().for_each(|item| self.clean(item, names)),
            Value::Object(members) => {
                // A row of the configuration.
                let is_of_customer = members
                    .get("key")
                    .and_then(Value::as_str)
                    .is_some_and(|key| OF_CUSTOMER.contains(&key));
                if let Some(value) = members.get_mut("value").filter(|_| is_of_customer) {
                    hide(value, names);
                }
                // An admin's own words may name anybody.
                for order in ["drain", "pause"] {
                    if let Some(reason) = members
                        .get_mut(order)
                        .and_then(|order| order.get_mut("reason"))
                    {
                        hide(reason, names);
                    }
                }
                for (name, member) in members.iter_mut() {
                    match self.0.get(name.as_str()) {
                        Some(Class::Keyword) if member.as_str().is_some_and(is_keyword) => {}
                        Some(Class::Public | Class::Keyword) => self.clean(member, names),
                        Some(Class::Identifying) => hide(member, names),
                        Some(Class::Map) => {
                            // Clean each value alone, because its key is data.
                            match member.as_object_mut() {
                                Some(inner) => inner
                                    .values_mut()
                                    .for_each(|inner| self.clean(inner, names)),
                                None => self.clean(member, names),
                            }
                        }
                        None => *member = UNDECLARED.into(),
                    }
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}

/// A text without tokens, and without the passwords and signatures of URLs.
pub fn without_secrets(text: &str) -> String {
    redact::addresses(&secrets::mask_tokens(text))
}

fn is_keyword(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

fn hide(value: &mut Value, names: &mut Names) {
    match value {
        Value::String(text) => *text = names.replace(&without_secrets(text)),
        Value::Array(items) => items.iter_mut().for_each(|item| hide(item, names)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Fields;
    use crate::bundle::names::Names;

    #[test]
    fn what_nobody_declared_does_not_go() {
        let mut document = json!({ "alarms": [{ "code": "twin", "password": "hunter2" }], "unanswered": { "3": "silent" } });
        Fields::declared().clean(&mut document, &mut Names::Shown);
        let clean = json!({ "alarms": [{ "code": "twin", "password": "[not declared]" }], "unanswered": { "3": "silent" } });
        assert_eq!(document, clean);
    }
}
