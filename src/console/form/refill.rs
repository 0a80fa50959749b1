//! Shows why a form submission was refused, on the form's own page. Collapsed sections around the
//! form are expanded, and the form is refilled with the submitted values. The reason appears beside
//! the field that caused the refusal.

use std::collections::BTreeMap;

use axum::http::StatusCode;

use crate::form::controls::{Control, ControlKind, PageForm, option_value, toggle_value};
use crate::form::{Form, stale};
use crate::html::{Document, Element, ElementId};
use crate::{advice, parts, show};
use ringfort_http::problem::Problem;

/// The HTML id of the element that shows the reason for the refusal.
const REFUSAL_ID: &str = "refusal";

/// Edits `document` to show `problem` inside `form`. If `form` is `None`, the problem appears at
/// the top of the page. This happens after a click on an outdated link or button.
pub fn show_refusal(
    document: &mut Document<'_>,
    form: Option<&PageForm>,
    submitted: &Form,
    problem: &Problem,
) {
    for id in [
        document.elements_by_tag("input"),
        document.elements_by_tag("textarea"),
    ]
    .concat()
    {
        document[id].remove_attr("autofocus");
    }

    let Some(form) = form else {
        if let Some(main) = document.elements_by_tag("main").first() {
            document.prepend(*main, reason_html(problem, " autofocus"));
        }
        return;
    };

    refill(document, form, submitted, problem);

    // Expand every collapsed section around and inside the form.
    let related_elements = [
        document.ancestors(form.element),
        document.descendants(form.element),
    ]
    .concat();
    for id in related_elements {
        if document[id].tag_name == "details" {
            document[id].toggle_attr("open", true);
        }
    }

    let has_visible_control = form
        .controls
        .iter()
        .any(|control| control.kind.is_visible());
    match offending_control(form, problem) {
        Some(control) => mark_invalid(document, form, control.element, problem),
        None if has_visible_control => {
            document.prepend(form.element, reason_html(problem, " autofocus"));
        }
        // The form has only buttons. Such a form may be inside a table cell or a heading, where the
        // reason would not fit, so show the reason at the top of the page.
        None => show_refusal(document, None, submitted, problem),
    }
}

fn refill(document: &mut Document<'_>, form: &PageForm, submitted: &Form, problem: &Problem) {
    let is_conflict = problem.code == stale::CONFLICT_CODE;
    let mut occurrences_by_name = BTreeMap::<&str, usize>::new();

    for Control {
        element: id,
        name,
        kind,
    } in &form.controls
    {
        let occurrence_index = occurrences_by_name.entry(name).or_default();
        let submitted_value = submitted.values(name).nth(*occurrence_index);
        *occurrence_index += 1;

        // If the user did not change this field, show the currently stored value. Somebody else may
        // have changed that value since the form was opened.
        if stale::is_untouched(submitted, name) {
            continue;
        }

        match (kind, submitted_value) {
            (ControlKind::Toggle, _) => {
                let value = toggle_value(document, *id);
                document[*id].toggle_attr(
                    "checked",
                    submitted.values(name).any(|sent_value| sent_value == value),
                );
            }
            (_, None) | (ControlKind::File | ControlKind::Hidden | ControlKind::Button, _) => {}
            // After a conflict, leave the version field at the currently stored version. The user
            // has now seen the conflict, so the next submission may overwrite the other change.
            (ControlKind::Version, _) if is_conflict => {}
            (ControlKind::Secret, Some("")) => {}
            (ControlKind::Secret, Some(_)) => clear_secret(&mut document[*id], name, problem),
            (ControlKind::TextInput, Some(submitted_value))
                if is_url_with_password(submitted_value) =>
            {
                clear_secret(&mut document[*id], name, problem);
            }
            // Never echo a private key that was pasted into the wrong field.
            (_, Some(submitted_value))
                if submitted_value.contains("PRIVATE KEY-----")
                    || submitted_value.contains("AGE-SECRET-KEY-") => {}
            (ControlKind::TextInput | ControlKind::Version, Some(submitted_value)) => {
                document[*id].set_attr("value", submitted_value);
                // Turn a date input into a text input. The submitted value may include a time of
                // day, which a date input cannot show.
                if document[*id].attr("type").as_deref() == Some("date")
                    && !submitted_value.is_empty()
                {
                    document[*id].remove_attr("type");
                }
            }
            (ControlKind::TextArea, Some(submitted_value)) => {
                document.set_text(*id, &format!("\n{submitted_value}"))
            }
            (ControlKind::Select, Some(submitted_value)) => {
                for option in document.descendants(*id) {
                    let is_selected = option_value(document, option) == submitted_value;
                    document[option].toggle_attr("selected", is_selected);
                }
            }
        }
    }
}

/// Whether a text resembles a URL with a password. The text is not parsed as a URL, because it may
/// be invalid.
fn is_url_with_password(submitted_value: &str) -> bool {
    let user_info = submitted_value
        .split_once("://")
        .and_then(|(_, rest)| rest.rsplit_once('@'));
    user_info.is_some_and(|(user_info, _)| user_info.contains(':'))
}

/// Empties a control that held a secret.
fn clear_secret(control: &mut Element, name: &str, problem: &Problem) {
    // Mark the control as `required`, so that the user remembers to enter the secret again. Do so
    // only if another field caused the refusal: if the secret may be the cause, the user must be
    // able to leave it empty.
    let is_other_field_at_fault = problem.field.as_deref().is_some_and(|field| field != name);
    if is_other_field_at_fault {
        control.toggle_attr("required", true);
    }

    control.remove_attr("value");
    control.set_attr("placeholder", "Enter it again");
}

/// Finds the visible control that caused the problem. In order of preference, this is:
///
/// - the control that the problem names
/// - for invalid input, the form's only visible control
/// - for invalid input, the form's last file input
fn offending_control<'f>(form: &'f PageForm, problem: &Problem) -> Option<&'f Control> {
    let visible_controls: Vec<_> = form
        .controls
        .iter()
        .filter(|control| control.kind.is_visible())
        .collect();

    let named_control = problem
        .field
        .as_deref()
        .or_else(|| advice::field_of_first_flag(&problem.detail))
        .and_then(|field| {
            // An error may name a list such as `scopes`, whose check boxes are each named `scope`.
            visible_controls.iter().find(|control| {
                field == control.name || field.strip_suffix('s') == Some(&control.name)
            })
        });

    let is_invalid_input = matches!(
        problem.status,
        StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY
    );
    match (named_control, visible_controls.as_slice()) {
        (Some(named_control), _) => Some(named_control),
        (None, [only_control]) if is_invalid_input => Some(only_control),
        (None, controls) if is_invalid_input => controls
            .iter()
            .rfind(|control| control.kind == ControlKind::File)
            .copied(),
        (None, _) => None,
    }
}

/// Marks a control as invalid, gives it the focus, and inserts the reason beside it.
fn mark_invalid(
    document: &mut Document<'_>,
    form: &PageForm,
    control: ElementId,
    problem: &Problem,
) {
    let hint_ids = document[control]
        .attr("aria-describedby")
        .unwrap_or_default()
        .into_owned();
    document[control].set_attr(
        "aria-describedby",
        format!("{REFUSAL_ID} {hint_ids}").trim_end(),
    );
    document[control].set_attr("aria-invalid", "true");
    document[control].toggle_attr("autofocus", true);

    let mut ancestors_in_form = document
        .ancestors(control)
        .into_iter()
        .take_while(|id| *id != form.element);
    let container = ancestors_in_form
        .find(|id| document[*id].tag_name == "fieldset" || document[*id].has_class("field"));
    match container {
        // In a fieldset, insert the reason at the start. The browser scrolls to the focused first
        // control, so a reason at the end could be off the screen.
        Some(container) if document[container].tag_name == "fieldset" => {
            document.prepend(container, reason_html(problem, ""))
        }
        _ => document.append(container.unwrap_or(form.element), reason_html(problem, "")),
    }
}

fn reason_html(problem: &Problem, extra_attributes: &str) -> String {
    let notice = parts::notice("bad", show::with_code(advice::problem_sentence(problem)));
    format!("<div id=\"{REFUSAL_ID}\" tabindex=\"-1\"{extra_attributes}>{notice}</div>")
}
