//! `/settings/…`: the pages for users, tokens and the cluster's settings.

use crate::form;
use crate::form::Form;
use ringfort_http::problem::Problem;
use ringfort_proto::access::scope::Scope;

pub mod about;
pub mod audit;
pub mod backups;
pub mod certificates;
pub mod contacts;
pub mod invites;
pub mod labels;
pub mod password;
pub mod restore_to_time;
pub mod running;
pub mod shared;
pub mod summary;
pub mod tokens;
pub mod updates;
pub mod users;

/// Describes what a scope (a set of permissions of a user or token) allows.
pub fn about(scope: &Scope) -> &'static str {
    match scope {
        Scope::DeviceRead => "Read values. For devices.",
        Scope::DeviceWrite => "Write and delete values. For devices.",
        Scope::Data => {
            "Read and write values and buckets, list, import, export; see how the cluster is."
        }
        Scope::DataRead => {
            "Read values and buckets, list, export; see how the cluster is. Changes nothing."
        }
        Scope::Routes => {
            "Read and replace the routing table, and nothing else. For a dispatch system."
        }
        Scope::App => "Use the app's web pages, and nothing of the console.",
        Scope::AppRead => "Read the app's web pages. Changes nothing.",
        Scope::Operate => "See and change how the cluster runs.",
        Scope::Support => "See how the cluster runs and take diagnostics.",
        Scope::Admin => "Everything, users and tokens included.",
    }
}

/// Returns the scopes whose checkboxes are ticked. Fails if no box is ticked, or if a scope is
/// unknown.
pub fn parse_scopes(form: &Form) -> Result<Vec<Scope>, Problem> {
    let selected_scopes = form
        .values("scope")
        .map(Scope::parse)
        .collect::<Option<Vec<_>>>()
        .unwrap_or_default();
    if selected_scopes.is_empty() {
        return Err(form::field_error(
            "scope",
            "scopes: choose what it may do, at least one",
        ));
    }
    Ok(selected_scopes)
}
