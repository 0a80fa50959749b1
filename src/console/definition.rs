//! Converts between a definition and the fields of its HTML form. A definition is the configuration
//! of a resource, such as a bucket, a scheduled task or an import source.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::form;
use crate::form::Form;
use ringfort_http::problem::Problem;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

/// What the signed-in user may do with sinks (outgoing change feeds) or with sources (imports of
/// external data).
#[derive(Clone, Copy)]
pub struct Rights {
    /// Whether the user may operate the cluster; see [`Need::Operate`].
    pub operate: bool,
    /// Whether the user may create and change definitions.
    pub define: bool,
    /// Whether the user may read stored data.
    pub read: bool,
}

impl Rights {
    pub fn of(caller: &Caller, may_define: fn(&Caller) -> bool) -> Self {
        Self {
            operate: caller.may(Need::Operate),
            define: may_define(caller),
            read: caller.may(Need::ReadData),
        }
    }
}

/// The names of the definition's fields that appear in its form. Secret fields are omitted, so that
/// they are never sent back to the browser.
pub struct FieldNames {
    pub text_fields: &'static [&'static str],
    pub number_fields: &'static [&'static str],
}

/// The text of each field of a form, by field name.
#[derive(Default)]
pub struct Fields(BTreeMap<&'static str, String>);

impl Fields {
    pub fn get(&self, field: &str) -> &str {
        self.0.get(field).map_or("", String::as_str)
    }
}

impl FieldNames {
    fn collect_fields(&self, text_of: impl Fn(&str) -> String) -> Fields {
        Fields(
            self.text_fields
                .iter()
                .chain(self.number_fields)
                .map(|field| (*field, text_of(field)))
                .collect(),
        )
    }

    /// Returns the text of each form field for a stored definition.
    pub fn fields_from_stored(&self, definition: &impl Serialize) -> Fields {
        let json = serde_json::to_value(definition).unwrap_or_default();
        self.collect_fields(|field| match json.get(field) {
            None | Some(Value::Null) => String::new(),
            Some(Value::String(text)) => text.clone(),
            Some(number) => number.to_string(),
        })
    }

    /// Parses a form as a definition. Empty fields are left out.
    pub fn parse_form<T: DeserializeOwned>(&self, form: &Form) -> Result<T, Problem> {
        self.parse_edited_form(form, &Fields::default())
    }

    /// Like [`Self::parse_form`], but an unchanged text field keeps its exact stored text.
    ///
    /// A round trip through the form would remove line breaks and outer spaces. These can be
    /// significant, for example in the name of a spreadsheet column.
    pub fn parse_edited_form<T: DeserializeOwned>(
        &self,
        form: &Form,
        stored_fields: &Fields,
    ) -> Result<T, Problem> {
        let fields = self.collect_fields(|field| {
            let is_unchanged =
                form.text(field) == stored_fields.get(field).replace(['\r', '\n'], "");
            if is_unchanged {
                stored_fields.get(field)
            } else {
                form.text(field).trim()
            }
            .to_owned()
        });

        let mut json = Map::new();
        let is_filled_in = |field: &&&str| !fields.get(field).is_empty();
        json.extend(
            self.text_fields
                .iter()
                .filter(is_filled_in)
                .map(|field| ((*field).to_owned(), fields.get(field).into())),
        );
        for field in self.number_fields {
            json.extend(
                form.number::<u32>(field)?
                    .map(|number| ((*field).to_owned(), number.into())),
            );
        }
        serde_json::from_value(Value::Object(json))
            .map_err(|error| form::field_error("form", error))
    }
}
