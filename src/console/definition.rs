//! Converts a definition, such as that of a bucket, a scheduled task or an import source, to the
//! fields of a form and back.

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
    /// Whether the user has the operator's rights.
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

/// The names of the definition's fields that its form contains. Secrets are not listed, so that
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
    fn fields(&self, text: impl Fn(&str) -> String) -> Fields {
        Fields(
            self.text_fields
                .iter()
                .chain(self.number_fields)
                .map(|field| (*field, text(field)))
                .collect(),
        )
    }

    /// Returns the form's texts for a stored definition.
    pub fn fields_from_stored(&self, document: &impl Serialize) -> Fields {
        let json = serde_json::to_value(document).unwrap_or_default();
        self.fields(|field| match json.get(field) {
            None | Some(Value::Null) => String::new(),
            Some(Value::String(text)) => text.clone(),
            Some(number) => number.to_string(),
        })
    }

    /// Parses a form as a definition. Empty fields are left out.
    pub fn parse_form<T: DeserializeOwned>(&self, form: &Form) -> Result<T, Problem> {
        self.parse_edited_form(form, &Fields::default())
    }

    /// Like [`Self::parse_form`], but an unchanged field keeps its stored text exactly. That
    /// matters for the name of a spreadsheet's sheet or column, which may end in a space or contain
    /// a line break that a browser's input drops.
    pub fn parse_edited_form<T: DeserializeOwned>(
        &self,
        form: &Form,
        stored: &Fields,
    ) -> Result<T, Problem> {
        let fields = self.fields(|field| {
            let is_untouched = form.text(field) == stored.get(field).replace(['\r', '\n'], "");
            if is_untouched {
                stored.get(field)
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
