//! Shows a refusal on the page of its form. The form is expanded and filled with the submitted
//! values, and the reason appears beside the field that caused it.

use std::collections::BTreeMap;

use axum::http::StatusCode;

use crate::form::controls::{Control, ControlKind, PageForm, option_value, toggle_value};
use crate::form::{Form, stale};
use crate::html::{Document, Element, ElementId};
use crate::{advice, parts, show};
use ringfort_http::problem::Problem;

/// The id of the element that holds the reason.
const REFUSAL_ID: &str = "refusal";

/// Edits `document` to show `problem` at `form`. Without a form, as after a stale link or button,
/// the reason appears at the top of the page.
pub fn show_refusal(
    document: &mut Document<'_>,
    form: Option<&PageForm>,
    submitted: &Form,
    problem: &Problem,
) {
    for id in [document.all("input"), document.all("textarea")].concat() {
        document[id].remove("autofocus");
    }

    let Some(form) = form else {
        if let Some(main) = document.all("main").first() {
            document.prepend(*main, reason_html(problem, " autofocus"));
        }
        return;
    };

    refill(document, form, submitted, problem);

    // Expand every collapsed section around and inside the form.
    let related = [
        document.ancestors(form.element),
        document.descendants(form.element),
    ]
    .concat();
    for id in related {
        if document[id].name == "details" {
            document[id].toggle("open", true);
        }
    }

    let has_input = form
        .controls
        .iter()
        .any(|control| control.kind.is_visible());
    match blamed_control(form, problem) {
        Some(control) => mark_invalid(document, form, control.element, problem),
        None if has_input => {
            document.prepend(form.element, reason_html(problem, " autofocus"));
        }
        // A form with only a button may be inside a table cell or a heading, so the reason goes to
        // the top of the page.
        None => show_refusal(document, None, submitted, problem),
    }
}

fn refill(document: &mut Document<'_>, form: &PageForm, submitted: &Form, problem: &Problem) {
    let is_conflict = problem.code == stale::CONFLICT;
    let mut positions = BTreeMap::<&str, usize>::new();

    for Control {
        element: id,
        name,
        kind,
    } in &form.controls
    {
        let position = positions.entry(name).or_default();
        let typed = submitted.all(name).nth(*position);
        *position += 1;

        // An untouched field keeps the stored value, which somebody else may have changed
        // meanwhile.
        if stale::is_untouched(submitted, name) {
            continue;
        }

        match (kind, typed) {
            (ControlKind::Toggle, _) => {
                let value = toggle_value(document, *id);
                document[*id].toggle("checked", submitted.all(name).any(|sent| sent == value));
            }
            (_, None) | (ControlKind::File | ControlKind::Hidden | ControlKind::Button, _) => {}
            // The user has now seen the conflict, so the next submission builds on the page's
            // version.
            (ControlKind::Version, _) if is_conflict => {}
            (ControlKind::Secret, Some("")) => {}
            (ControlKind::Secret, Some(_)) => clear_secret(&mut document[*id], name, problem),
            (ControlKind::Line, Some(typed)) if has_password(typed) => {
                clear_secret(&mut document[*id], name, problem);
            }
            // A private key that was pasted by mistake is a secret too.
            (_, Some(typed))
                if typed.contains("PRIVATE KEY-----") || typed.contains("AGE-SECRET-KEY-") => {}
            (ControlKind::Line | ControlKind::Version, Some(typed)) => {
                document[*id].set("value", typed);
                // A date input would drop a time of day.
                if document[*id].get("type").as_deref() == Some("date") && !typed.is_empty() {
                    document[*id].remove("type");
                }
            }
            (ControlKind::Area, Some(typed)) => document.set_text(*id, &format!("\n{typed}")),
            (ControlKind::Select, Some(typed)) => {
                for option in document.descendants(*id) {
                    let is_chosen = option_value(document, option) == typed;
                    document[option].toggle("selected", is_chosen);
                }
            }
        }
    }
}

/// Whether a text may be a URL with a password. It is not parsed, because it may be invalid.
fn has_password(typed: &str) -> bool {
    let login = typed
        .split_once("://")
        .and_then(|(_, rest)| rest.rsplit_once('@'));
    login.is_some_and(|(login, _)| login.contains(':'))
}

/// Empties a control that held a secret.
fn clear_secret(control: &mut Element, name: &str, problem: &Problem) {
    // Require the secret again, or the corrected form would be saved without it. But if the secret
    // may have caused the refusal, the user must be able to leave it out.
    let blames_other_field = problem.field.as_deref().is_some_and(|field| field != name);
    if blames_other_field {
        control.toggle("required", true);
    }

    control.remove("value");
    control.set("placeholder", "Enter it again");
}

/// Finds the control that caused the problem. If the problem is invalid input and names no field,
/// this is the form's only visible control, or else its last file input.
fn blamed_control<'f>(form: &'f PageForm, problem: &Problem) -> Option<&'f Control> {
    let visible: Vec<_> = form
        .controls
        .iter()
        .filter(|control| control.kind.is_visible())
        .collect();

    let named = problem
        .field
        .as_deref()
        .or_else(|| advice::field(&problem.detail))
        .and_then(|field| {
            // A list such as `scopes` has one check box named `scope` for each item.
            visible.iter().find(|control| {
                field == control.name || field.strip_suffix('s') == Some(&control.name)
            })
        });

    let is_invalid = matches!(
        problem.status,
        StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY
    );
    match (named, visible.as_slice()) {
        (Some(named), _) => Some(named),
        (None, [only]) if is_invalid => Some(only),
        (None, all) if is_invalid => all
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
    let hints = document[control]
        .get("aria-describedby")
        .unwrap_or_default()
        .into_owned();
    document[control].set(
        "aria-describedby",
        format!("{REFUSAL_ID} {hints}").trim_end(),
    );
    document[control].set("aria-invalid", "true");
    document[control].toggle("autofocus", true);

    let mut within_form = document
        .ancestors(control)
        .into_iter()
        .take_while(|id| *id != form.element);
    let group =
        within_form.find(|id| document[*id].name == "fieldset" || document[*id].has_class("field"));
    match group {
        // Put the reason before a fieldset's controls, because the first one has the focus and the
        // last one may be off the screen.
        Some(group) if document[group].name == "fieldset" => {
            document.prepend(group, reason_html(problem, ""))
        }
        _ => document.append(group.unwrap_or(form.element), reason_html(problem, "")),
    }
}

fn reason_html(problem: &Problem, attributes: &str) -> String {
    let notice = parts::notice("bad", show::with_code(advice::of_problem(problem)));
    format!("<div id=\"{REFUSAL_ID}\" tabindex=\"-1\"{attributes}>{notice}</div>")
}
