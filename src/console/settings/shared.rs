//! The forms for the settings of the cluster: one for each group, with a button that tests it on
//! every machine.

use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use super::backups;
use super::labels::{self, GroupLabel};
use crate::form::stale;
use crate::form::{Form, is_same_text};
use crate::page::{Answer, Page, Section, Visit};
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

const GROUP_PARAM: Param = Param::from_pattern(CHANGE);

pub const CHANGE: &str = "/settings/shared/{group}";
/// The size limit of these forms. It fits the longest value with every byte escaped, and the short
/// values beside it.
pub const FORM_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;

/// The forms of one page.
#[derive(Template)]
#[template(path = "settings/forms.html")]
pub struct SettingsForms {
    groups: Vec<&'static GroupLabel>,
    settings: Vec<SettingView>,
    unanswered: Vec<Unanswered>,
    machines: usize,
    may_change: bool,
    outcome: SaveResult,
    state: Arc<control::State>,
}

/// The success message or the test results of a submitted form.
#[derive(Default)]
pub struct SaveResult {
    done: &'static str,
    trials: Vec<Trial>,
}

#[derive(Template)]
#[template(path = "settings/shared.html")]
struct SettingsPage {
    page: Page,
    forms: SettingsForms,
}

impl SaveResult {
    pub fn of(uri: &Uri) -> Result<Self, page::Refused> {
        Ok(Self {
            done: page::done(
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
    pub async fn of(node: &Node, visit: &Visit, path: &str, outcome: SaveResult) -> Self {
        let view = node.configuration.view().await;
        Self {
            groups: labels::GROUPS
                .iter()
                .filter(|group| group.path == path)
                .collect(),
            settings: view.settings,
            unanswered: view.unanswered,
            machines: node.membership.list().len(),
            may_change: visit.caller.may(Need::Admin),
            outcome,
            state: node.control.state(),
        }
    }

    /// Whether the form hides the value, or the password or signature of its URL.
    fn has_secret(&self, setting: &SettingView) -> bool {
        let stored = self.state.sections.settings.get(&*setting.key);
        setting.is_secret || stored.map(Secret::reveal) != setting.value.as_deref()
    }

    fn secrets_tag(&self, setting: &SettingView) -> String {
        self.state.secrets_tag(Editable::Setting, &setting.key)
    }

    fn fields(&self, group: &GroupLabel) -> Vec<&SettingView> {
        self.settings
            .iter()
            .filter(|setting| setting.group == group.name)
            .collect()
    }

    /// A page's only form is open until its feature is set up and passes its test.
    fn is_form_open(&self, group: &GroupLabel) -> bool {
        let is_unset = self.fields(group).iter().all(|setting| !setting.is_set);
        let has_failed = self.outcome.trials.iter().any(|trial| !trial.ok);
        self.groups.len() == 1 && (is_unset || has_failed)
    }

    /// Whether every machine overrides the setting, so that changing it would have no effect.
    fn is_locked(&self, setting: &SettingView) -> bool {
        setting.locked.len() >= self.machines
    }
}

/// Returns the path of the page that contains the form with this action.
pub fn page_of_action(action: &str) -> Option<&'static str> {
    let name = action.strip_prefix(CHANGE.trim_end_matches("{group}"))?;
    labels::GROUPS
        .iter()
        .find(|group| group.name == name)
        .map(|group| group.path)
}

/// Shows a page that consists only of settings forms.
pub async fn show(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    render_page(&node, &visit, uri.path(), SaveResult::of(&uri)?).await
}

async fn render_page(node: &Node, visit: &Visit, path: &str, outcome: SaveResult) -> Answer {
    let forms = SettingsForms::of(node, visit, path, outcome).await;
    if path == backups::PATH {
        return page::render(&backups::BackupsPage::of(node, visit, forms).await);
    }

    let title = forms.groups.first().map_or("", |group| group.page);
    page::render(&SettingsPage {
        page: Page::new(node, visit, Section::Settings, title),
        forms,
    })
}

/// `POST /settings/shared/{group}`: saves a group of settings, and tests it if the user pressed the
/// test button.
pub async fn change(State(node): State<Node>, visit: Visit, uri: Uri, form: Form) -> Answer {
    let name = GROUP_PARAM.extract(&uri)?;
    let group = labels::GROUPS
        .iter()
        .find(|group| group.name == name)
        .ok_or_else(|| NodeError::not_found("group of settings", &name))?;

    let saved = save(&node, &visit, group.name, &form).await;
    saved.map_err(|problem| Problem {
        detail: labels::replace_key_with_label(&problem.detail),
        ..problem
    })?;

    if form.text("do") != "test" {
        return Ok(page::see_done(group.path, "saved"));
    }

    let trials = Box::pin(node.trials.test_on_all_machines(&visit.caller, group.name)).await?;
    render_page(
        &node,
        &visit,
        group.path,
        SaveResult {
            trials,
            ..SaveResult::default()
        },
    )
    .await
}

async fn save(node: &Node, visit: &Visit, group: &str, form: &Form) -> Result<(), Problem> {
    node.control.catch_up_if_possible().await;
    let stored = node.control.state().sections.settings.clone();

    let mut changes = Vec::new();
    for (key, _) in
        shared::keys().filter(|(_, key_group)| key_group.name == group && *key_group != GUARDS)
    {
        let Some(typed) = form.all(key).next() else {
            continue;
        };
        let is_changed = match key {
            _ if shared::is_password(key) => {
                !typed.is_empty() || !form.text("no_password").is_empty()
            }
            // Do not write an untouched field, because somebody may have changed it since the check
            // for a stale form.
            _ if stale::is_untouched(form, key) => false,
            // The form showed the value without its secrets. If it comes back unchanged, keep the
            // stored value with its secrets.
            _ => {
                let shown = stored
                    .get(key)
                    .and_then(|value| shared::public(key, value.reveal()))
                    .unwrap_or_default();
                !is_same_text(typed.trim(), shown.trim())
            }
        };
        if is_changed {
            changes.push((key, typed));
        }
    }

    // A stored password belongs to one server, so a change of the server needs a new password.
    let non_empty = changes
        .iter()
        .filter(|(key, value)| shared::is_password(key) || !value.trim().is_empty());
    let new_values = non_empty
        .map(|(key, value)| ((*key).to_owned(), Some(Secret::new((*value).to_owned()))))
        .collect();
    if let Some(key) =
        secrets::dropped_passwords(&stored, &new_values, visit.caller.may(Need::Owner)).pop()
    {
        let server_kind = match key {
            MAIL_PASSWORD => "relay and its authority",
            S3_SECRET => "address",
            _ => "issuer",
        };
        let secret = if key == S3_SECRET {
            "secret key"
        } else {
            "password"
        };
        let detail = format!(
            "the stored {secret} is for the old {server_kind}; type the {secret} for the new one, or remove it; nothing \
             was changed"
        );
        return Err(Problem::unprocessable("password_needed", detail).in_field(key));
    }

    if !changes.is_empty() {
        node.configuration.set(&visit.caller, &changes).await?;
    }
    Ok(())
}
