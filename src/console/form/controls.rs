//! Finds the forms of a rendered page, and the values that a browser would submit for them.

use std::collections::BTreeSet;

use percent_encoding::percent_decode_str;

use crate::form::Form;
use crate::html::{Document, ElementId};

/// A `<form>` element of a rendered page.
pub struct PageForm {
    pub element: ElementId,
    pub controls: Vec<Control>,
}

/// An enabled form element that has a `name` attribute.
pub struct Control {
    pub element: ElementId,
    pub name: String,
    pub kind: ControlKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControlKind {
    /// A single-line `<input>`.
    TextInput,
    /// A `<textarea>`.
    TextArea,
    Select,
    /// A check box or a radio button.
    Toggle,
    /// A password, or a field with `data-secret`. Its value is never sent back to the browser.
    Secret,
    File,
    /// A hidden field with a fixed value, which distinguishes this form from other forms with the
    /// same action URL.
    Hidden,
    /// A hidden field with the attribute `data-version`. It holds the version of the edited data.
    /// Unlike the value of a [`Self::Hidden`] field, its value may change between renderings.
    Version,
    Button,
}

impl ControlKind {
    pub fn is_visible(self) -> bool {
        !matches!(self, Self::Hidden | Self::Version | Self::Button)
    }
}

impl PageForm {
    pub fn all_in(document: &Document<'_>) -> Vec<Self> {
        let parse_form = |element| {
            let controls = document
                .descendants(element)
                .into_iter()
                .filter_map(|id| Control::parse(document, id));
            Self {
                element,
                controls: controls.collect(),
            }
        };
        document
            .elements_by_tag("form")
            .into_iter()
            .map(parse_form)
            .collect()
    }

    /// Finds the form that most likely sent a request with these fields. For a `GET` form, `url` is
    /// the path without the query.
    pub fn find(
        document: &Document<'_>,
        method: &str,
        url: &str,
        submitted: &Form,
    ) -> Option<Self> {
        let mut forms = Self::all_in(document);
        forms.retain(|form| {
            form.submits_to(document, method, url) && !form.contradicts(document, submitted)
        });
        forms.retain(|form| form.has_most_fields_of(submitted));

        // `max_by_key` returns the last of equal scores, so reverse to prefer the first form.
        forms
            .into_iter()
            .rev()
            .max_by_key(|form| form.match_score(submitted))
    }

    /// Returns the values of all controls with this name, in the order of the page.
    pub fn values(&self, document: &Document<'_>, name: &str) -> Vec<String> {
        let controls = self.controls.iter().filter(|control| control.name == name);
        controls
            .filter_map(|control| control.value(document))
            .collect()
    }

    fn submits_to(&self, document: &Document<'_>, method: &str, url: &str) -> bool {
        let form = &document[self.element];
        let descendants = document
            .descendants(self.element)
            .into_iter()
            .map(|id| &document[id]);

        descendants.chain([form]).any(|element| {
            let form_method = element
                .attr("formmethod")
                .or(form.attr("method"))
                .unwrap_or("get".into());
            let action = element.attr("formaction").or(form.attr("action"));
            form_method.eq_ignore_ascii_case(method)
                && action.is_none_or(|action| is_same_url(&action, url))
        })
    }

    /// Whether the submission cannot have come from this form. Hidden fields and buttons have fixed
    /// values, so any other value submitted under their names rules the form out.
    fn contradicts(&self, document: &Document<'_>, submitted: &Form) -> bool {
        let mut fixed_controls = self
            .controls
            .iter()
            .filter(|control| matches!(control.kind, ControlKind::Hidden | ControlKind::Button));

        fixed_controls.any(|control| {
            let form_values = self.values(document, &control.name);
            submitted.values(&control.name).any(|value| {
                !form_values
                    .iter()
                    .any(|form_value| super::is_same_text(value, form_value))
            })
        })
    }

    /// Whether the form has controls for more than half of the submitted fields.
    ///
    /// It need not have all of them, because the page may have changed since the user opened it.
    /// For example, the check box that removes a secret disappears once no secret is stored.
    fn has_most_fields_of(&self, submitted: &Form) -> bool {
        let submitted_names: BTreeSet<_> = submitted
            .names()
            .filter(|name| !name.starts_with('_'))
            .collect();
        let missing_count = submitted_names
            .iter()
            .filter(|name| self.controls.iter().all(|control| control.name != **name))
            .count();

        missing_count == 0 || 2 * missing_count < submitted_names.len()
    }

    /// Scores how well the form matches a submission. Each submitted control adds 1. Each missing
    /// text input, text area, select or fixed hidden field subtracts 1, because a browser would
    /// have submitted it.
    fn match_score(&self, submitted: &Form) -> i32 {
        let control_score = |control: &Control| match control.kind {
            _ if submitted.has(&control.name) => 1,
            ControlKind::Hidden
            | ControlKind::TextInput
            | ControlKind::TextArea
            | ControlKind::Select => -1,
            ControlKind::Toggle
            | ControlKind::Secret
            | ControlKind::File
            | ControlKind::Version
            | ControlKind::Button => 0,
        };
        self.controls.iter().map(control_score).sum()
    }
}

impl Control {
    fn parse(document: &Document<'_>, id: ElementId) -> Option<Self> {
        let element = &document[id];
        let kind = match (element.tag_name, element.attr("type").as_deref()) {
            _ if element.has_attr("disabled") => return None,
            _ if element.has_attr("data-secret") => ControlKind::Secret,
            ("button", _) => ControlKind::Button,
            ("textarea", _) => ControlKind::TextArea,
            ("select", _) => ControlKind::Select,
            ("input", Some("checkbox" | "radio")) => ControlKind::Toggle,
            ("input", Some("password")) => ControlKind::Secret,
            ("input", Some("file")) => ControlKind::File,
            ("input", Some("hidden")) if element.has_attr("data-version") => ControlKind::Version,
            ("input", Some("hidden")) => ControlKind::Hidden,
            ("input", _) => ControlKind::TextInput,
            _ => return None,
        };

        // Skip the hidden fields that the console's middleware adds. Their names begin with an
        // underscore.
        let name = element.attr("name").filter(|name| !name.starts_with('_'))?;
        Some(Self {
            element: id,
            name: name.into_owned(),
            kind,
        })
    }

    /// Returns the value that a browser submits if the user does not change the control.
    fn value(&self, document: &Document<'_>) -> Option<String> {
        let element = &document[self.element];
        let value = element.attr("value").unwrap_or_default();

        match self.kind {
            ControlKind::Hidden | ControlKind::Version | ControlKind::Button => {
                Some(value.into_owned())
            }
            ControlKind::TextInput => Some(value.replace(['\r', '\n'], "")),
            ControlKind::Toggle => element
                .has_attr("checked")
                .then(|| toggle_value(document, self.element)),
            ControlKind::Secret | ControlKind::File => None,
            ControlKind::TextArea => {
                // Like a browser, drop a line end that directly follows the `<textarea>` tag.
                let text = document.text(self.element);
                Some(text.strip_prefix('\n').unwrap_or(&text).to_owned())
            }
            ControlKind::Select => {
                let options = document.descendants(self.element);
                let selected_option = options
                    .iter()
                    .find(|id| document[**id].has_attr("selected"))
                    .or(options.first())?;
                Some(option_value(document, *selected_option))
            }
        }
    }
}

/// Returns the value that a check box or radio button submits when it is checked.
pub fn toggle_value(document: &Document<'_>, input: ElementId) -> String {
    document[input]
        .attr("value")
        .unwrap_or("on".into())
        .into_owned()
}

/// Whether a form's action is the requested URL. Both are percent-decoded first, because a proxy
/// may change the encoding.
fn is_same_url(action: &str, requested_url: &str) -> bool {
    let action = action.split('#').next().unwrap_or_default();
    percent_decode_str(action).eq(percent_decode_str(requested_url))
}

pub fn option_value(document: &Document<'_>, option: ElementId) -> String {
    document[option]
        .attr("value")
        .unwrap_or_else(|| document.text(option))
        .into_owned()
}
