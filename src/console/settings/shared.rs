//! The forms for the cluster-wide settings. Each group of settings has one form, with a button that
//! tests the group on every machine.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use super::backups;
use super::labels::{self, GroupLabel};
use crate::form::stale;
use crate::form::{Form, is_same_text};
use crate::page::{HandlerResult, Page, RequestContext, Section};
use crate::{page, show};
use ringfort_config::shared::{self, GUARDS};
use ringfort_diagnostics::trial::Trial;
use ringfort_http::path::Param;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;
use ringfort_proto::control;
use ringfort_proto::control::editable::Editable;
use ringfort_proto::control::settings::{MAIL_PASSWORD, S3_SECRET, VALUE_BYTES_MAX};
use ringfort_proto::secret::Secret;
use ringfort_runtime::cluster::queries::Unanswered;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::secrets;
use ringfort_runtime::settings::shared::SettingView;

const GROUP_PARAM: Param = Param::from_pattern(SAVE_PATH);

pub const SAVE_PATH: &str = "/settings/shared/{group}";
/// The size limit of a submitted settings form. Percent-encoding can triple one long value to 3 ×
/// `VALUE_BYTES_MAX`. The rest is for the form's short values.
pub const FORM_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;

/// The settings forms that appear on one page.
#[derive(Template)]
#[template(path = "settings/forms.html")]
pub struct SettingsForms {
    groups: Vec<&'static GroupLabel>,
    settings: Vec<SettingView>,
    /// The machines that did not report their settings.
    unresponsive_machines: Vec<Unanswered>,
    machine_count: usize,
    may_change: bool,
    save_result: SaveResult,
    control_state: Arc<control::State>,
}

/// The success message or the test results of a submitted form.
#[derive(Default)]
pub struct SaveResult {
    success_message: &'static str,
    test_results: Vec<Trial>,
}

#[derive(Template)]
#[template(path = "settings/shared.html")]
struct SettingsPage {
    page: Page,
    forms: SettingsForms,
}

impl SaveResult {
    pub fn from_uri(uri: &Uri) -> Result<Self, page::Refused> {
        Ok(Self {
            success_message: page::success_message(
                uri,
                &[(
                    "saved",
                    "The settings are saved. They hold on all machines now.",
                )],
            )?,
            ..Self::default()
        })
    }
}

impl SettingsForms {
    pub async fn load(
        node: &Node,
        context: &RequestContext,
        path: &str,
        save_result: SaveResult,
    ) -> Self {
        let view = node.configuration.view().await;
        Self {
            groups: labels::GROUPS
                .iter()
                .filter(|group| group.path == path)
                .collect(),
            settings: view.settings,
            unresponsive_machines: view.unanswered,
            machine_count: node.membership.list().len(),
            may_change: context.caller.may(Need::Admin),
            save_result,
            control_state: node.control.state(),
        }
    }

    /// Whether the form hides all or part of the setting's value. It hides passwords, and
    /// credentials within a URL.
    fn has_secret(&self, setting: &SettingView) -> bool {
        let stored_value = self.control_state.sections.settings.get(&*setting.key);
        setting.is_secret || stored_value.map(Secret::reveal) != setting.value.as_deref()
    }

    /// Returns an opaque tag that changes whenever the setting's secrets change.
    fn secrets_tag(&self, setting: &SettingView) -> String {
        self.control_state
            .secrets_tag(Editable::Setting, &setting.key)
    }

    fn settings_in_group(&self, group: &GroupLabel) -> Vec<&SettingView> {
        self.settings
            .iter()
            .filter(|setting| setting.group == group.name)
            .collect()
    }

    /// Whether a group's form starts expanded. It does if it is the page's only form, and either
    /// none of its settings is set or a test has just failed.
    fn is_form_open(&self, group: &GroupLabel) -> bool {
        let is_unset = self
            .settings_in_group(group)
            .iter()
            .all(|setting| !setting.is_set);
        let has_failed = self
            .save_result
            .test_results
            .iter()
            .any(|test_result| !test_result.ok);
        self.groups.len() == 1 && (is_unset || has_failed)
    }

    /// Whether every machine overrides the setting in its local configuration. Changing the
    /// cluster-wide value would then have no effect.
    fn is_locked(&self, setting: &SettingView) -> bool {
        setting.locked.len() >= self.machine_count
    }
}

/// Returns the path of the page whose settings form posts to `action_path`.
pub fn page_path_for_action(action_path: &str) -> Option<&'static str> {
    let group_name = action_path.strip_prefix(SAVE_PATH.trim_end_matches("{group}"))?;
    labels::GROUPS
        .iter()
        .find(|group| group.name == group_name)
        .map(|group| group.path)
}

/// Shows a page that consists only of settings forms.
pub async fn show(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    render_page(&node, &context, uri.path(), SaveResult::from_uri(&uri)?).await
}

async fn render_page(
    node: &Node,
    context: &RequestContext,
    path: &str,
    save_result: SaveResult,
) -> HandlerResult {
    let forms = SettingsForms::load(node, context, path, save_result).await;
    if path == backups::PATH {
        return page::render(&backups::BackupsPage::load(node, context, forms).await);
    }

    let title = forms.groups.first().map_or("", |group| group.page_title);
    page::render(&SettingsPage {
        page: Page::new(node, context, Section::Settings, title),
        forms,
    })
}

/// `POST /settings/shared/{group}`: saves a group of settings, and tests it if the user pressed the
/// test button.
pub async fn change(
    State(node): State<Node>,
    context: RequestContext,
    uri: Uri,
    form: Form,
) -> HandlerResult {
    let group_name = GROUP_PARAM.extract(&uri)?;
    let group = labels::GROUPS
        .iter()
        .find(|group| group.name == group_name)
        .ok_or_else(|| NodeError::not_found("group of settings", &group_name))?;

    let result = save_group(&node, &context, group.name, &form).await;
    result.map_err(|problem| Problem {
        detail: labels::replace_key_with_label(&problem.detail),
        ..problem
    })?;

    if form.text("do") != "test" {
        return Ok(page::redirect_with_success(group.path, "saved"));
    }

    let test_results = Box::pin(
        node.settings_tester
            .test_on_all_machines(&context.caller, group.name),
    )
    .await?;
    render_page(
        &node,
        &context,
        group.path,
        SaveResult {
            test_results,
            ..SaveResult::default()
        },
    )
    .await
}

async fn save_group(
    node: &Node,
    context: &RequestContext,
    group_name: &str,
    form: &Form,
) -> Result<(), Problem> {
    node.control.catch_up_if_possible().await;
    let stored_settings = node.control.state().sections.settings.clone();

    let mut changes = Vec::new();
    for (key, _) in
        shared::keys().filter(|(_, key_group)| key_group.name == group_name && *key_group != GUARDS)
    {
        let Some(submitted_value) = form.values(key).next() else {
            continue;
        };
        let is_changed = match key {
            _ if shared::is_password(key) => {
                !submitted_value.is_empty() || !form.text("no_password").is_empty()
            }
            // Skip a field that the user did not edit. Somebody else may have changed the setting
            // since the middleware checked the form for staleness, and saving the field would undo
            // that change.
            _ if stale::is_untouched(form, key) => false,
            // The form showed the value with its secrets redacted. If the user submits that same
            // text, keep the stored value, which includes the secrets.
            _ => {
                let shown_value = stored_settings
                    .get(key)
                    .and_then(|value| shared::redacted_value(key, value.reveal()))
                    .unwrap_or_default();
                !is_same_text(submitted_value.trim(), shown_value.trim())
            }
        };
        if is_changed {
            changes.push((key, submitted_value));
        }
    }

    // A stored password belongs to one server, such as the mail relay. Refuse to switch to another
    // server unless the user enters the password again or removes it.
    let non_empty_changes = changes
        .iter()
        .filter(|(key, value)| shared::is_password(key) || !value.trim().is_empty());
    let new_values = non_empty_changes
        .map(|(key, value)| ((*key).to_owned(), Some(Secret::new((*value).to_owned()))))
        .collect();
    if let Some(key) = secrets::passwords_to_drop(
        &stored_settings,
        &new_values,
        context.caller.may(Need::NodeOwner),
    )
    .pop()
    {
        let server_kind = match key {
            MAIL_PASSWORD => "relay and its authority",
            S3_SECRET => "address",
            _ => "issuer",
        };
        let secret_label = if key == S3_SECRET {
            "secret key"
        } else {
            "password"
        };
        let detail = format!(
            "the stored {secret_label} is for the old {server_kind}; type the {secret_label} for the new one, or remove it; nothing \
             was changed"
        );
        return Err(Problem::unprocessable("password_needed", detail).with_field(key));
    }

    if !changes.is_empty() {
        node.configuration.set(&context.caller, &changes).await?;
    }
    Ok(())
}
