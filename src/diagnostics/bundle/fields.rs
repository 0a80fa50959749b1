//! Decides which fields of a diagnostics bundle's JSON documents may leave the customer's site. The
//! file `fields.txt` declares the allowed fields. The value of any other field is removed, so that
//! a new field cannot leak a secret unnoticed.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::bundle::names::NameRedactor;
use crate::secrets;
use ringfort_base::redact;

/// The placeholder that replaces the value of an undeclared field.
pub const UNDECLARED_PLACEHOLDER: &str = "[not declared]";

/// Configuration keys whose values identify a person or a place.
const IDENTIFYING_CONFIG_KEYS: [&str; 35] = [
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
    /// The value may leave the site. If the bundle hides names, any names within the text become
    /// pseudonyms.
    Public,
    /// The value is normally a fixed keyword, such as an alarm code, and is not redacted. A value
    /// with characters other than lowercase letters and underscores is treated as [`Self::Public`].
    Keyword,
    /// The value identifies one of the customer's people or systems. If the bundle hides names, the
    /// whole value becomes a pseudonym.
    Identifying,
    /// The value is an object whose keys are data, not field names.
    Map,
}

/// The class of each declared field, by its name.
pub struct FieldClasses(BTreeMap<&'static str, FieldClass>);

impl FieldClasses {
    /// Parses `fields.txt`.
    pub fn declared() -> Self {
        let mut fields = BTreeMap::new();
        let mut current_class = FieldClass::Public;
        for word in include_str!("fields.txt")
            .lines()
            .filter(|line| !line.starts_with('#'))
            .flat_map(str::split_whitespace)
        {
            match word {
                "PUBLIC" => current_class = FieldClass::Public,
                "KEYWORD" => current_class = FieldClass::Keyword,
                "IDENTIFYING" => current_class = FieldClass::Identifying,
                "MAP" => current_class = FieldClass::Map,
                field => drop(fields.insert(field, current_class)),
            }
        }
        Self(fields)
    }

    /// Removes or hides everything that must not leave the site.
    pub fn redact(&self, value: &mut Value, name_redactor: &mut NameRedactor) {
        match value {
            Value::String(text) => *text = name_redactor.redact_text(&without_secrets(text)),
            Value::Array(items) => items
                .iter_mut()
                .for_each(|item| self.redact(item, name_redactor)),
            Value::Object(object) => {
                // A configuration entry has the form `{ "key": ..., "value": ... }`. Hide its value
                // if the key is one of `IDENTIFYING_CONFIG_KEYS`.
                let is_identifying = object
                    .get("key")
                    .and_then(Value::as_str)
                    .is_some_and(|key| IDENTIFYING_CONFIG_KEYS.contains(&key));
                if is_identifying && let Some(value) = object.get_mut("value") {
                    redact_as_names(value, name_redactor);
                }

                // The reason for draining a node or for pausing data transfers is free text from an
                // admin, and may name anybody.
                for command in ["drain", "pause"] {
                    if let Some(reason) = object
                        .get_mut(command)
                        .and_then(|command| command.get_mut("reason"))
                    {
                        redact_as_names(reason, name_redactor);
                    }
                }

                for (field_name, field_value) in object.iter_mut() {
                    match self.0.get(field_name.as_str()) {
                        Some(FieldClass::Keyword)
                            if field_value.as_str().is_some_and(is_keyword) => {}
                        Some(FieldClass::Public | FieldClass::Keyword) => {
                            self.redact(field_value, name_redactor)
                        }
                        Some(FieldClass::Identifying) => {
                            redact_as_names(field_value, name_redactor)
                        }
                        Some(FieldClass::Map) => {
                            // The map's keys are data and not declared fields, so redact only its
                            // values.
                            match field_value.as_object_mut() {
                                Some(map) => map
                                    .values_mut()
                                    .for_each(|map_value| self.redact(map_value, name_redactor)),
                                None => self.redact(field_value, name_redactor),
                            }
                        }
                        None => *field_value = UNDECLARED_PLACEHOLDER.into(),
                    }
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}

/// Removes secrets from a text: access tokens, and passwords and signatures within URLs.
pub fn without_secrets(text: &str) -> String {
    redact::without_credentials(&secrets::mask_tokens(text))
}

fn is_keyword(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

/// Redacts a string, or each string in an array, as one name, which becomes a pseudonym if names
/// are hidden. Leaves JSON objects unchanged.
fn redact_as_names(value: &mut Value, name_redactor: &mut NameRedactor) {
    match value {
        Value::String(text) => *text = name_redactor.redact_name(&without_secrets(text)),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| redact_as_names(item, name_redactor)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::FieldClasses;
    use crate::bundle::names::NameRedactor;

    #[test]
    fn value_of_an_undeclared_field_is_replaced() {
        let mut document = json!({ "alarms": [{ "code": "twin", "password": "hunter2" }], "unanswered": { "3": "silent" } });
        FieldClasses::declared().redact(&mut document, &mut NameRedactor::Shown);
        let expected = json!({ "alarms": [{ "code": "twin", "password": "[not declared]" }], "unanswered": { "3": "silent" } });
        assert_eq!(document, expected);
    }
}
