//! Decides which fields of a bundle's documents may leave the customer's site. The value of a field
//! that `fields.txt` does not declare is removed, so that a new field cannot leak a secret
//! unnoticed.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::bundle::names::Names;
use crate::secrets;
use ringfort_base::redact;

/// The placeholder that replaces the value of an undeclared field.
pub const UNDECLARED: &str = "[not declared]";

/// Configuration keys whose values identify a person or a place.
const IDENTIFYING_KEYS: [&str; 35] = [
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
enum FieldClass {
    /// The value may leave the site. Names in its text are hidden on request.
    Public,
    /// A single-word value is one of Ringfort's own keywords, so it is never replaced with a
    /// pseudonym. Any other value is treated like [`Self::Public`].
    Keyword,
    /// The value identifies a person or thing at the customer.
    Identifying,
    /// The value is an object whose keys are data, not field names.
    Map,
}

/// The class of each declared field, by its name.
pub struct Fields(BTreeMap<&'static str, FieldClass>);

impl Fields {
    /// Parses `fields.txt`.
    pub fn declared() -> Self {
        let mut fields = BTreeMap::new();
        let mut class = FieldClass::Public;
        for word in include_str!("fields.txt")
            .lines()
            .filter(|line| !line.starts_with('#'))
            .flat_map(str::split_whitespace)
        {
            match word {
                "PUBLIC" => class = FieldClass::Public,
                "KEYWORD" => class = FieldClass::Keyword,
                "IDENTIFYING" => class = FieldClass::Identifying,
                "MAP" => class = FieldClass::Map,
                field => drop(fields.insert(field, class)),
            }
        }
        Self(fields)
    }

    /// Removes or hides everything that must not leave the site.
    pub fn clean(&self, value: &mut Value, names: &mut Names) {
        match value {
            Value::String(text) => *text = names.redact_text(&without_secrets(text)),
            Value::Array(items) => items.iter_mut().for_each(|item| self.clean(item, names)),
            Value::Object(object) => {
                // In a configuration entry, the field `key` decides whether the field `value` is
                // hidden.
                let is_identifying = object
                    .get("key")
                    .and_then(Value::as_str)
                    .is_some_and(|key| IDENTIFYING_KEYS.contains(&key));
                if is_identifying && let Some(value) = object.get_mut("value") {
                    hide(value, names);
                }

                // The reason for a drain or a pause is free text from an admin, and may name
                // anybody.
                for command in ["drain", "pause"] {
                    if let Some(reason) = object
                        .get_mut(command)
                        .and_then(|command| command.get_mut("reason"))
                    {
                        hide(reason, names);
                    }
                }

                for (name, field_value) in object.iter_mut() {
                    match self.0.get(name.as_str()) {
                        Some(FieldClass::Keyword)
                            if field_value.as_str().is_some_and(is_keyword) => {}
                        Some(FieldClass::Public | FieldClass::Keyword) => {
                            self.clean(field_value, names)
                        }
                        Some(FieldClass::Identifying) => hide(field_value, names),
                        Some(FieldClass::Map) => {
                            // The map's keys are data and not declared fields, so clean only its
                            // values.
                            match field_value.as_object_mut() {
                                Some(inner) => inner
                                    .values_mut()
                                    .for_each(|inner| self.clean(inner, names)),
                                None => self.clean(field_value, names),
                            }
                        }
                        None => *field_value = UNDECLARED.into(),
                    }
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}

/// Removes tokens, and the passwords and signatures of URLs, from a text.
pub fn without_secrets(text: &str) -> String {
    redact::addresses(&secrets::mask_tokens(text))
}

fn is_keyword(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

/// Treats each string in `value` as one name, which becomes a pseudonym if names are hidden.
fn hide(value: &mut Value, names: &mut Names) {
    match value {
        Value::String(text) => *text = names.redact_name(&without_secrets(text)),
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
    fn value_of_an_undeclared_field_is_replaced() {
        let mut document = json!({ "alarms": [{ "code": "twin", "password": "hunter2" }], "unanswered": { "3": "silent" } });
        Fields::declared().clean(&mut document, &mut Names::Shown);
        let expected = json!({ "alarms": [{ "code": "twin", "password": "[not declared]" }], "unanswered": { "3": "silent" } });
        assert_eq!(document, expected);
    }
}
