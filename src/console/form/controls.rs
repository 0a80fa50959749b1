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
    /// A hidden field. Its value distinguishes this form from others with the same action.
    Hidden,
    /// A hidden field with the attribute `data-version`, which records the version of the edited
    /// data. Unlike [`Self::Hidden`], its value may differ each time that the form is rendered.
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
        let parse = |element| {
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
            .map(parse)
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
        let buttons = document
            .descendants(self.element)
            .into_iter()
            .map(|id| &document[id]);

        buttons.chain([form]).any(|element| {
            let form_method = element
                .attr("formmethod")
                .or(form.attr("method"))
                .unwrap_or("get".into());
            let action = element.attr("formaction").or(form.attr("action"));
            form_method.eq_ignore_ascii_case(method)
                && action.is_none_or(|action| is_same_url(&action, url))
        })
    }

    /// Whether the submission cannot come from this form, because it gives a hidden field or button
    /// a value that the form does not have.
    fn contradicts(&self, document: &Document<'_>, submitted: &Form) -> bool {
        let mut fixed_controls = self
            .controls
            .iter()
            .filter(|control| matches!(control.kind, ControlKind::Hidden | ControlKind::Button));

        fixed_controls.any(|control| {
            let offered_values = self.values(document, &control.name);
            submitted.values(&control.name).any(|value| {
                !offered_values
                    .iter()
                    .any(|offered| super::is_same_text(value, offered))
            })
        })
    }

    /// Whether the form has more than half of the submitted fields. Some may be missing, because an
    /// optional field, such as the box that removes a secret, may have disappeared since the user
    /// opened the form.
    fn has_most_fields_of(&self, submitted: &Form) -> bool {
        let names: BTreeSet<_> = submitted
            .names()
            .filter(|name| !name.starts_with('_'))
            .collect();
        let missing_count = names
            .iter()
            .filter(|name| self.controls.iter().all(|control| control.name != **name))
            .count();

        missing_count == 0 || 2 * missing_count < names.len()
    }

    /// Scores how well the form matches a submission. Each control that was submitted adds one.
    /// Each missing control that a browser would always submit subtracts one.
    fn match_score(&self, submitted: &Form) -> i32 {
        let score = |control: &Control| match control.kind {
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
        self.controls.iter().map(score).sum()
    }
}

impl Control {
    fn parse(document: &Document<'_>, id: ElementId) -> Option<Self> {
        let element = &document[id];
        let kind = match (element.name, element.attr("type").as_deref()) {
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
                // An HTML parser drops one line end after the start tag of a text area.
                let text = document.text(self.element);
                Some(text.strip_prefix('\n').unwrap_or(&text).to_owned())
            }
            ControlKind::Select => {
                let options = document.descendants(self.element);
                let selected = options
                    .iter()
                    .find(|id| document[**id].has_attr("selected"))
                    .or(options.first())?;
                Some(option_value(document, *selected))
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

/// Whether a form's action is the requested URL. Percent-encoding is ignored, because a proxy may
/// add or remove it.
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
