//! `/settings/audit`: who changed what, newest first.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page;
use crate::page::{Answer, Page, Section, Visit};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::audit::{AuditEntryView, Chain, Via};

/// Entries on one page: a screen or two.
const ENTRIES: usize = 50;

#[derive(Template)]
#[template(path = "settings/audit.html")]
struct Audit {
    page: Page,
    chain: Chain,
    entries: Vec<AuditEntryView>,
    holds: bool,
    /// The page of older entries ends before this one; none where this is the last page.
    older: Option<u64>,
    first_page: bool,
    kept_from: u64,
    head_hash: String,
}

impl Audit {
    fn here(&self) -> &'static str {
        path(self.chain)
    }
}

/// How somebody came in, for people.
pub fn via(via: &Via) -> &'static str {
    match via {
        Via::Local => "on the machine",
        Via::Anonymous => "anonymous",
        Via::Token => "token",
        Via::Session => "browser",
    }
}

/// Where a chain is shown.
pub fn path(chain: Chain) -> &'static str {
    match chain {
        Chain::All => "/settings/audit?chain=all",
        Chain::Access => "/settings/audit?chain=access",
        Chain::Sessions => "/settings/audit?chain=sessions",
    }
}

pub async fn list(State(node): State<Node>, visit: Visit, uri: Uri) -> Answer {
    let query = Query::parse(&uri, &["chain", "before"])?;
    let chain = query.text("chain")?.map_or(Some(Chain::All), Chain::parse);
    let chain = chain
        .ok_or_else(|| Problem::bad_request("bad_parameter", "chain is all, access or sessions"))?;
    let before = query.number::<u64>("before")?;
    let end = before
        .unwrap_or(u64::MAX)
        .min(node.access.audit(chain, 0, 0).head.seq.saturating_add(1));
    let after = end.saturating_sub(1).saturating_sub(ENTRIES as u64);
    let found = node.access.audit(chain, after, ENTRIES);
    let kept_from = found.anchor.seq.saturating_add(1);
    let entries: Vec<AuditEntryView> = found
        .entries
        .into_iter()
        .filter(|entry| entry.seq < end)
        .rev()
        .collect();
    let older = entries
        .last()
        .map(|oldest| oldest.seq)
        .filter(|oldest| *oldest > kept_from);
    let holds = node.access.audit_holds(chain);
    let page = Page::new(&node, &visit, Section::Settings, "Audit");
    let first_page = before.is_none();
    let head_hash = found.head.hash;
    let audit = Audit {
        page,
        chain,
        entries,
        holds,
        older,
        first_page,
        kept_from,
        head_hash,
    };
    std::future::ready(page::render(&audit)).await
}
