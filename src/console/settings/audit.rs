//! `/settings/audit`: the audit log, newest entry first.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page;
use crate::page::{Answer, Page, Section, Visit};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::audit::{AuditEntryView, Chain, Via};

/// This many entries fill one or two screens.
const ENTRIES_PER_PAGE: usize = 50;

#[derive(Template)]
#[template(path = "settings/audit.html")]
struct AuditPage {
    page: Page,
    chain: Chain,
    entries: Vec<AuditEntryView>,
    /// Whether the hash chain of the entries is intact.
    is_intact: bool,
    /// The `before` parameter of the page with older entries, or `None` if this is the last page.
    older: Option<u64>,
    is_first_page: bool,
    kept_from: u64,
    head_hash: String,
}

impl AuditPage {
    fn newest_url(&self) -> &'static str {
        path(self.chain)
    }
}

/// Returns the label for how a caller was authenticated.
pub fn via(via: &Via) -> &'static str {
    match via {
        Via::Local => "on the machine",
        Via::Anonymous => "anonymous",
        Via::Token => "token",
        Via::Session => "browser",
    }
}

/// Returns the URL of a chain's newest entries.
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
    let chain = chain.ok_or_else(|| Problem::bad_parameter("chain is all, access or sessions"))?;
    let before = query.number::<u64>("before")?;

    let end = before
        .unwrap_or(u64::MAX)
        .min(node.access.audit(chain, 0, 0).head.seq.saturating_add(1));
    let after = end
        .saturating_sub(1)
        .saturating_sub(ENTRIES_PER_PAGE as u64);
    let found = node.access.audit(chain, after, ENTRIES_PER_PAGE);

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

    let is_intact = node.access.is_audit_intact(chain);
    let page = Page::new(&node, &visit, Section::Settings, "Audit");
    let is_first_page = before.is_none();
    let head_hash = found.head.hash;
    page::render(&AuditPage {
        page,
        chain,
        entries,
        is_intact,
        older,
        is_first_page,
        kept_from,
        head_hash,
    })
}
