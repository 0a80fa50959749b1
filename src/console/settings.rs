//! `/settings/…`: who may do what, and what can be set, each on a page of its own.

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
pub mod running;
pub mod shared;
pub mod summary;
pub mod tokens;
pub mod updates;
pub mod users;

/// What a scope opens, for people.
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

/// The scopes whose boxes are ticked.
pub fn scopes(form: &Form) -> Result<Vec<Scope>, Problem> {
    let chosen = form
        .all("scope")
        .map(Scope::parse)
        .collect::<Option<Vec<_>>>()
        .unwrap_or_default();
    if chosen.is_empty() {
        return Err(form::invalid(
            "scope",
            "scopes: choose what it may do, at least one",
        ));
    }
    Ok(chosen)
}
