//! `/live?page=URL`: server-sent events that keep an open page up to date.
//!
//! Each time the node samples its metrics, the stream renders the page and the console's header,
//! and sends the changes as a batch of events. The stream ends when the node stops or the user
//! loses an access right.
//!
//! | event | data |
//! |---|---|
//! | `frame` | the HTML of the header, if it has changed |
//! | `main` | the HTML inside the page's `<main>` element, if it has changed |
//! | `problem` | why the page cannot be rendered; empty once rendering succeeds again |
//! | `beat` | the current time; the last event of each batch |
//! | `end` | the user has lost a right, so the browser must reload the page |

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use askama::Template;
use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use futures_util::stream;
use tokio::sync::{OwnedSemaphorePermit, watch};

use crate::advice;
use crate::dispatch::{self, OriginalRequest};
use crate::page::{self, HandlerResult, Page, RequestContext, Section};
use crate::respond::{self, Responder};
use ringfort_base::time::WallTime;
use ringfort_http::problem::Problem;
use ringfort_http::query::Query;
use ringfort_http::sse;
use ringfort_node::Node;
use ringfort_proto::access::scope::Need;

/// How long a browser waits before it connects again, in milliseconds.
const RECONNECT_DELAY_MS: u32 = 2000;

/// The part of the console's header that the stream keeps up to date.
#[derive(Template)]
#[template(path = "frame.html")]
struct LiveHeader {
    page: Page,
}

struct LiveStream {
    node: Node,
    responder: Arc<Responder>,
    original_request: OriginalRequest,
    /// The URL of the page, or `None` if only its header is live.
    page_url: Option<String>,
    /// The data last sent for each kind of event. Unchanged data is not sent again.
    last_sent: BTreeMap<&'static str, String>,
    /// Counts the node's metric samples. Each increment triggers a batch of updates.
    sample_counter: watch::Receiver<u64>,
    has_ended: bool,
    /// Counts this stream towards the limit on open live streams.
    _permit: OwnedSemaphorePermit,
}

pub(crate) async fn stream(
    State(node): State<Node>,
    Extension(responder): Extension<Arc<Responder>>,
    request: Request,
) -> HandlerResult {
    let (parts, _) = request.into_parts();
    let original_request = OriginalRequest::of(&parts);
    let page_url = Query::parse(&parts.uri, &["page"])?
        .text("page")?
        .map(str::to_owned);

    if let Some(url) = &page_url {
        let not_a_page_error = || Problem::bad_parameter("`page` is no page of the console");
        let route = dispatch::renderable_route(url).ok_or_else(not_a_page_error)?;
        if page::safe_redirect_path(url) != url {
            return Err(not_a_page_error().into());
        }
        dispatch::check_access(&original_request.context.caller, route)?;
    }

    let permit = node
        .permits
        .acquire_live_stream(&original_request.context.caller)?;
    let sample_counter = node.sampler.sample_counter();
    let last_sent = BTreeMap::new();
    let live_stream = LiveStream {
        node,
        responder,
        original_request,
        page_url,
        last_sent,
        sample_counter,
        has_ended: false,
        _permit: permit,
    };

    let events = stream::unfold(live_stream, |mut live_stream| async {
        let events = Box::pin(live_stream.next_event_batch()).await?;
        Some((Ok::<Bytes, Infallible>(events.into()), live_stream))
    });
    Ok(sse::response(Body::from_stream(events)))
}

impl LiveStream {
    /// Waits for the next metric sample and returns a batch of events, or `None` when the stream
    /// has ended. The first call does not wait.
    async fn next_event_batch(&mut self) -> Option<String> {
        let mut events = String::new();
        if self.has_ended {
            return None;
        } else if self.last_sent.is_empty() {
            events += &format!("retry: {RECONNECT_DELAY_MS}\n\n");
        } else {
            tokio::select! {
                changed = self.sample_counter.changed() => changed.ok()?,
                () = self.node.stopping.wait_until_begun() => return None,
            }
        }

        let event_id = *self.sample_counter.borrow_and_update();
        if self.has_lost_access() {
            self.has_ended = true;
            write_event(&mut events, event_id, "end", "signed out");
            return Some(events);
        }

        for (name, data) in self.render_events().await {
            if self.last_sent.get(name) != Some(&data) {
                write_event(&mut events, event_id, name, &data);
                self.last_sent.insert(name, data);
            }
        }

        write_event(&mut events, event_id, "beat", &WallTime::now().rfc3339());
        Some(events)
    }

    /// Whether the user has lost a right since the stream began. The stream must then end, because
    /// it renders pages with the rights that the user had at its start.
    fn has_lost_access(&self) -> bool {
        let caller = &self.original_request.context.caller;
        let rights = [
            Need::Observe,
            Need::ReadData,
            Need::Data,
            Need::Operate,
            Need::Admin,
        ];
        rights
            .into_iter()
            .any(|right| caller.may(right) && !self.node.access.is_still_allowed(caller, right))
    }

    /// Renders the current data for each kind of event.
    async fn render_events(&self) -> Vec<(&'static str, String)> {
        let mut events = Vec::new();
        let mut problem = None;

        if let Some(url) = &self.page_url {
            match self.render_main(url).await {
                Ok(main_html) => events.push(("main", main_html)),
                Err(failure) => problem = Some(failure),
            }
        }
        match self.render_header() {
            Ok(header) => events.push(("frame", header)),
            Err(failure) => problem = Some(failure),
        }

        events.push((
            "problem",
            problem
                .as_ref()
                .map(advice::problem_sentence)
                .unwrap_or_default(),
        ));
        events
    }

    async fn render_main(&self, url: &str) -> Result<String, Problem> {
        let page_html = self
            .responder
            .dispatcher
            .render(&self.original_request, url)
            .await?;
        let page_html = respond::postprocess_page(
            &page_html,
            &RequestContext {
                current_url: url.to_owned(),
                ..self.original_request.context.clone()
            },
        )?;

        let main_html = page_html
            .split_once("<main")
            .and_then(|(_, rest)| rest.split_once('>')?.1.rsplit_once("</main>"));
        let (main_html, _) =
            main_html.ok_or_else(|| Problem::bad_parameter("this page has no live part"))?;
        Ok(main_html.to_owned())
    }

    fn render_header(&self) -> Result<String, Problem> {
        let context = &self.original_request.context;
        let header = page::to_html(&LiveHeader {
            page: Page::new(&self.node, context, Section::Standalone, ""),
        })?;
        respond::postprocess_page(&header, context)
    }
}

/// Appends one event. Each line of its data needs a `data:` prefix, and a browser also treats a
/// lone CR as a line end.
fn write_event(events: &mut String, id: u64, name: &str, data: &str) {
    events.push_str(&format!("id: {id}\nevent: {name}\n"));
    for line in data.replace("\r\n", "\n").split(['\r', '\n']) {
        events.push_str("data: ");
        events.push_str(line);
        events.push('\n');
    }
    events.push('\n');
}

#[cfg(test)]
mod tests {
    use super::write_event;

    #[test]
    fn line_breaks_in_data_cannot_end_the_event() {
        let mut events = String::new();
        write_event(
            &mut events,
            7,
            "frame",
            "<p>\n\nevent: beat\r\n\revent: end</p>",
        );
        assert_eq!(
            events,
            "id: 7\nevent: frame\ndata: <p>\ndata: \ndata: event: beat\ndata: \ndata: event: end</p>\n\n"
        );
    }
}
