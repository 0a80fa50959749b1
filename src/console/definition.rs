//! Converts a definition, such as that of a task or a source, to the fields of a form and back.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::form;
use crate::form::Form;
use ringfort_http::problem::Problem;
use ringfort_proto::access::scope::Need;
use ringfort_runtime::caller::Caller;

/// What a visitor may do with sinks or with sources.
#[derive(Clone, Copy)]
pub struct Rights {
    pub operate: bool,
    pub define: bool,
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

/// The fields of a definition that its form has. A secret is none of them, so it never goes back to
/// the browser.
pub struct Names {
    pub texts: &'static [&'static str],
    pub numbers: &'static [&'static str],
}

/// The text in the fields of a form.
#[derive(Default)]
pub struct Fields(BTreeMap<&'static str, String>);

impl Fields {
    pub fn get(&self, field: &str) -> &str {
        self.0.get(field).map_or("", String::as_str)
    }
}

impl Names {
    fn fields(&self, text: impl Fn(&str) -> String) -> Fields {
        Fields(
            self.texts
                .iter()
                .chain(self.numbers)
                .map(|field| (*field, text(field)))
                .collect(),
        )
    }

    pub fn stored(&self, document: &impl Serialize) -> Fields {
        let json = serde_json::to_value(document).unwrap_or_default();
        self.fields(|field| match json.get(field) {
            None | Some(Value::Null) => String::new(),
            Some(Value::String(text)) => text.clone(),
            Some(number) => number.to_string(),
        })
    }

    /// Parses a form as a definition. Empty fields are left out.
    pub fn document<T: DeserializeOwned>(&self, form: &Form) -> Result<T, Problem> {
        self.edited(form, &Fields::default())
    }

    /// Like [`Self::document`], but an untouched field keeps its stored text. The name of a sheet
    /// or a column may end in a space, or contain a line end, which an input drops.
    pub fn edited<T: DeserializeOwned>(&self, form: &Form, stored: &Fields) -> Result<T, Problem> {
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
        let is_given = |field: &&&str| !fields.get(field).is_empty();
        json.extend(
            self.texts
                .iter()
                .filter(is_given)
                .map(|field| ((*field).to_owned(), fields.get(field).into())),
        );
        for field in self.numbers {
            json.extend(
                form.number::<u32>(field)?
                    .map(|number| ((*field).to_owned(), number.into())),
            );
        }
        serde_json::from_value(Value::Object(json)).map_err(|error| form::invalid("form", error))
    }
}
