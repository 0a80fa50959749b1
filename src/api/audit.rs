//! `/v1/audit`.

use axum::extract::State;
use axum::http::Uri;
use axum::{Json, routing};
use serde_json::json;

use crate::describe;
use crate::describe::{Content, Described};
use crate::endpoint::{Endpoint, Routes};
use ringfort_admin::access::audit::AuditPage;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::route::Route;
use ringfort_node::Node;
use ringfort_proto::access::audit::Chain;
use ringfort_proto::access::scope::Need;

/// Entries of one page of the audit.
const AUDIT_PAGE_MAX: usize = 1000;

pub(crate) static ROUTES: Routes = Routes {
    endpoints: &[Endpoint::new(
        Route::new("GET", "/v1/audit", Need::Admin, "Who changed what, oldest first, page by page", || {
            routing::get(list)
        }),
        describe_audit,
    )],
    schemas: SCHEMAS,
};

/// `GET /v1/audit`.
pub async fn list(State(node): State<Node>, uri: Uri) -> Result<Json<AuditPage>, Problem> {
    let query = Query::parse(&uri, &["chain", "after", "limit"])?;
    let chain = query.text("chain")?.map_or(Some(Chain::All), Chain::parse);
    let chain = chain.ok_or_else(|| Problem::bad_request("bad_parameter", "chain is all or access"))?;
    let after = query.number("after")?.unwrap_or(0);
    let limit = query.number("limit")?.unwrap_or(AUDIT_PAGE_MAX);
    if !(1..=AUDIT_PAGE_MAX).contains(&limit) {
        return Err(Problem::bad_request("bad_parameter", format!("limit is 1 to {AUDIT_PAGE_MAX}")));
    }
    std::future::ready(Ok(Json(node.access.audit(chain, after, limit)))).await
}

fn describe_audit() -> Described {
    let limit = json!({ "type": "integer", "minimum": 1, "maximum": AUDIT_PAGE_MAX });
    let parameters = vec![
        describe::query(
            "chain",
            "All changes, or those of users, tokens and scopes, which have numbers and a budget of their own",
            json!({ "enum": ["all", "access"] }),
            "all",
        ),
        describe::query("after", "Only entries behind this number", json!({ "type": "integer", "minimum": 0 }), 0),
        describe::query("limit", "Entries of a page", limit, 100),
    ];
    let responses = vec![
        (200, "A page, oldest first, with the hashes to check it by", Content::Json("AuditPage")),
        (400, "A parameter is not one", Content::Problem),
    ];
    Described { parameters, body: None, responses }
}

const SCHEMAS: &str = r"
AuditPage = { anchor: { seq: count, hash: text }, entries: [{ seq: count, at: time, at_ms: count, by: text, via: text,
    from: text | null, what: text, outcome: text, prev: text, hash: text }], head: { seq: count, hash: text },
    next: positive | null }
";
