//! `/settings/audit`: the audit log, newest entry first.

use askama::Template;
use axum::extract::State;
use axum::http::Uri;

use crate::page;
use crate::page::{HandlerResult, Page, RequestContext, Section};
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_node::Node;
use ringfort_proto::access::audit::{AuditChain, AuditEntryView, Via};

/// A page of this many entries fills one or two screens.
const ENTRIES_PER_PAGE: usize = 50;

#[derive(Template)]
#[template(path = "settings/audit.html")]
struct AuditPage {
    page: Page,
    /// Which of the audit log's hash chains to show: all changes, access control changes, or
    /// sign-in sessions.
    chain: AuditChain,
    entries: Vec<AuditEntryView>,
    /// Whether the hash chain of the entries is intact.
    is_intact: bool,
    /// The `before` query parameter that selects the next older page, or `None` on the oldest page.
    older_cursor: Option<u64>,
    is_first_page: bool,
    oldest_retained_seq: u64,
    /// The hash of the chain's newest entry.
    head_hash: String,
}

impl AuditPage {
    fn first_page_url(&self) -> &'static str {
        chain_url(self.chain)
    }
}

/// Returns the label for how a caller was authenticated.
pub fn via_label(via: &Via) -> &'static str {
    match via {
        Via::Local => "on the machine",
        Via::Anonymous => "anonymous",
        Via::Token => "token",
        Via::Session => "browser",
    }
}

/// Returns the URL of the page with the newest entries of a hash chain.
pub fn chain_url(chain: AuditChain) -> &'static str {
    match chain {
        AuditChain::All => "/settings/audit?chain=all",
        AuditChain::Access => "/settings/audit?chain=access",
        AuditChain::Sessions => "/settings/audit?chain=sessions",
    }
}

pub async fn list(State(node): State<Node>, context: RequestContext, uri: Uri) -> HandlerResult {
    let query = Query::parse(&uri, &["chain", "before"])?;
    let chain = query
        .text("chain")?
        .map_or(Some(AuditChain::All), AuditChain::parse);
    let chain = chain.ok_or_else(|| Problem::bad_parameter("chain is all, access or sessions"))?;
    let before_seq = query.number::<u64>("before")?;

    let end_seq = before_seq.unwrap_or(u64::MAX).min(
        node.access
            .audit_page(chain, 0, 0)
            .head
            .seq
            .saturating_add(1),
    );
    let after_seq = end_seq
        .saturating_sub(1)
        .saturating_sub(ENTRIES_PER_PAGE as u64);
    let audit_page = node.access.audit_page(chain, after_seq, ENTRIES_PER_PAGE);

    let oldest_retained_seq = audit_page.anchor.seq.saturating_add(1);
    let entries: Vec<AuditEntryView> = audit_page
        .entries
        .into_iter()
        .filter(|entry| entry.seq < end_seq)
        .rev()
        .collect();
    let older_cursor = entries
        .last()
        .map(|oldest_entry| oldest_entry.seq)
        .filter(|oldest_seq| *oldest_seq > oldest_retained_seq);

    let is_intact = node.access.is_audit_intact(chain);
    let page = Page::new(&node, &context, Section::Settings, "Audit");
    let is_first_page = before_seq.is_none();
    let head_hash = audit_page.head.hash;
    page::render(&AuditPage {
        page,
        chain,
        entries,
        is_intact,
        older_cursor,
        is_first_page,
        oldest_retained_seq,
        head_hash,
    })
}
