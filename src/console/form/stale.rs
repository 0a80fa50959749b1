//! Refuses stale forms. A form is stale if somebody else changed the stored data after the form was
//! shown. Submitting such a form would undo that change.
//!
//! A form with the HTML attribute `data-edit` gets a hidden field that lists a digest of each
//! displayed value. On submission, the form's page is rendered again. If a value's digest is then
//! not in the submitted list, the stored value has changed.
//!
//! Another change can still arrive between this check and the write. Edits of the cluster's
//! metadata detect that with a conditional write; see `Caller::based_on`.

use std::borrow::Cow;
use std::collections::BTreeSet;

use askama::filters::Safe;
use axum::http::StatusCode;

use crate::form::Form;
use crate::form::controls::{ControlKind, PageForm};
use crate::html::Document;
use ringfort_base::{checksum, message};
use ringfort_http::problem::Problem;

/// The name of the hidden field that lists the digests of the displayed values.
pub const SHOWN_DIGESTS_FIELD: &str = "_shown";
/// The name of the hidden field whose value changes if the edited resource is removed and created
/// again.
pub const RESOURCE_GENERATION_FIELD: &str = "identity";
/// The name of the hidden field whose value changes if one of the edited resource's secrets
/// changes.
pub const SECRETS_VERSION_FIELD: &str = "stored";
/// The problem code for a form that conflicts with somebody else's newer change.
pub const CONFLICT_CODE: &str = "condition_failed";

/// Computes the value of [`SHOWN_DIGESTS_FIELD`] for a rendered form.
pub fn shown_digests(document: &Document<'_>, form: &PageForm) -> String {
    let field_digests: Vec<_> = checked_field_names(form)
        .into_iter()
        .map(|name| digest(name, form.values(document, name)))
        .collect();
    field_digests.join(".")
}

/// Renders a hidden field that holds a version `tag`, so that [`check`] reports a conflict if the
/// tag changes. `tag` must be hexadecimal, because it is not escaped.
pub fn version_field(name: &str, tag: &str) -> Safe<String> {
    Safe(format!(
        r#"<input type="hidden" name="{name}" value="{tag}" data-version>"#
    ))
}

/// Fails if somebody has changed a field's stored value since the form was shown, unless the new
/// value equals the submitted one. `document` is the freshly rendered page.
pub fn check(document: &Document<'_>, form: &PageForm, submitted: &Form) -> Result<(), Problem> {
    // Report the most informative conflict first. The generation field comes first, because a
    // recreated resource explains all other differences. The secrets field comes last, because it
    // does not show what changed.
    let mut field_names = Vec::from_iter(checked_field_names(form));
    field_names.sort_by_key(|name| {
        (
            *name != RESOURCE_GENERATION_FIELD,
            *name == SECRETS_VERSION_FIELD,
        )
    });

    let mut conflicting_fields = field_names.into_iter().filter(|name| {
        let current_digest = digest(name, form.values(document, name));
        !was_shown(submitted, &current_digest)
            && current_digest != digest(name, submitted.values(name))
    });
    let Some(name) = conflicting_fields.next() else {
        return Ok(());
    };

    let is_visible = form
        .controls
        .iter()
        .any(|control| control.name == name && control.kind.is_visible());
    let mut detail = if name == RESOURCE_GENERATION_FIELD {
        "somebody replaced this after you opened the form; nothing was changed; check what this page shows now before you try again".into()
    } else if name == SECRETS_VERSION_FIELD {
        "somebody changed a secret or an address that this form does not show; nothing was saved; if you enter one and save again, it replaces theirs".into()
    } else if !is_visible {
        "somebody changed this after you opened the form; nothing was saved; check what this page shows now before you save again".into()
    } else if is_untouched(submitted, name) {
        "somebody changed this field after you opened the form; nothing was saved; the form now has their change and \
         yours, so check it and save again"
            .to_owned()
    } else {
        let stored_value = form.values(document, name).join(", ");
        let stored_value = if stored_value.is_empty() {
            "nothing".to_owned()
        } else {
            format!("`{stored_value}`")
        };
        format!(
            "somebody changed this field to {stored_value} after you opened the form; nothing was saved; save again to \
             replace their change"
        )
    };

    for other_name in conflicting_fields.filter(|other_name| !is_untouched(submitted, other_name)) {
        detail += &format!(
            "; they also set `{other_name}` to `{}`",
            form.values(document, other_name).join(", ")
        );
    }

    Err(conflict_error(detail).with_field(name))
}

/// Builds the error for a form that conflicts with somebody else's newer change.
pub fn conflict_error(detail: impl Into<Cow<'static, str>>) -> Problem {
    Problem::new(StatusCode::PRECONDITION_FAILED, CONFLICT_CODE, detail)
}

/// Builds the error for a submitted form that is no longer on its page.
pub fn form_gone_error() -> Problem {
    let detail = "somebody changed this after you opened the form, and it cannot be edited any more; nothing was saved";
    conflict_error(detail)
}

/// Builds the error for an edit that ran out of retries, because every attempt conflicted with a
/// concurrent change.
pub fn repeated_conflict_error() -> Problem {
    let detail = "somebody else keeps changing this; nothing was saved; save again";
    conflict_error(detail)
}

/// Builds the error for a partly saved form: an earlier step of the save took effect, and a later
/// step hit a conflict.
pub fn partial_save_conflict(conflict: Problem) -> Problem {
    let detail = "somebody changed this at the same time, so only a part of your changes was saved; check the form, \
                  and save again to replace their change";
    Problem {
        detail: detail.to_owned(),
        ..conflict
    }
}

/// Builds the error for a partly saved form: an earlier step of the save took effect, and a later
/// step was refused for a reason other than a conflict.
pub fn partial_save_refusal(refusal: &Problem) -> Problem {
    let detail = format!(
        "{}; the rest of your changes was saved",
        message::without_outcome(&refusal.detail)
    );
    Problem {
        detail,
        ..refusal.clone()
    }
}

/// Whether the user submitted a field with the value that the form showed.
pub fn is_untouched(submitted: &Form, name: &str) -> bool {
    was_shown(submitted, &digest(name, submitted.values(name)))
}

fn was_shown(submitted: &Form, digest: &str) -> bool {
    submitted
        .text(SHOWN_DIGESTS_FIELD)
        .split('.')
        .any(|shown_digest| shown_digest == digest)
}

/// Returns the names of the fields to check for changes: those that hold a stored value or its
/// version.
fn checked_field_names(form: &PageForm) -> BTreeSet<&str> {
    let ignored_kinds = [
        ControlKind::Secret,
        ControlKind::File,
        ControlKind::Hidden,
        ControlKind::Button,
    ];
    form.controls
        .iter()
        .filter(|control| !ignored_kinds.contains(&control.kind))
        .map(|control| control.name.as_str())
        .collect()
}

fn digest(name: &str, values: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut hash_input = name.to_owned();
    for value in values {
        hash_input.push('\0');
        hash_input += &super::normalize_newlines(value.as_ref());
    }
    format!("{:x}", checksum::sha256_u64(&[hash_input.as_bytes()]))
}
