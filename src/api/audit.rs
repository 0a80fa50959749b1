//! `/v1/audit` lists the entries of the audit log, page by page.

use axum::Json;
use axum::extract::State;
use axum::http::Uri;

use crate::describe;
use crate::describe::OperationSpec;
use crate::endpoint::{Describe, Routes};
use crate::parameter::{self, Parameter, ParameterType};
use ringfort_admin::access::audit::AuditPage;
use ringfort_http::problem::Problem;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::audit::AuditChain;
use ringfort_proto::access::scope::Need;

/// The most audit entries on one page.
const AUDIT_PAGE_MAX: usize = 1000;

pub(crate) fn routes() -> Routes {
    Routes {
        endpoints: vec![
            Route::get(
                "/v1/audit",
                Need::Admin,
                "List audit entries, oldest first",
                list_entries,
            )
            .described(describe_audit),
        ],
        path_parameters: Vec::new(),
    }
}

pub async fn list_entries(State(node): State<Node>, uri: Uri) -> Result<Json<AuditPage>, Problem> {
    let query = parameter::parse(&uri, LIST_PARAMETERS)?;
    let chain = match query.text("chain")? {
        Some(name) => AuditChain::parse(name)
            .ok_or_else(|| Problem::bad_parameter("chain is all, access or sessions"))?,
        None => AuditChain::All,
    };
    let after_sequence_number = query.number("after")?.unwrap_or(0);
    let limit = parameter::page_limit(&query, AUDIT_PAGE_MAX)?;

    Ok(Json(node.access.audit_page(
        chain,
        after_sequence_number,
        limit,
    )))
}

const LIST_PARAMETERS: &[Parameter] = &[
    parameter::query(
        "chain",
        "`access` selects changes to users, tokens and scopes, and `sessions` sign-ins and what readers do. Each has its own numbering and size limit",
        ParameterType::OneOf(&["all", "access", "sessions"]),
        "all",
    ),
    parameter::query(
        "after",
        "Only entries after this number",
        ParameterType::IntegerAtLeast(0),
        "0",
    ),
    parameter::query(
        "limit",
        "Maximum entries per page",
        ParameterType::IntegerUpTo(AUDIT_PAGE_MAX),
        "100",
    ),
];

fn describe_audit() -> OperationSpec {
    describe::ok::<AuditPage>("A page, oldest first, with hashes for verification")
        .with_parameters(LIST_PARAMETERS)
}
