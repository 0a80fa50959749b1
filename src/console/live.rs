//! `/live`: server-sent events that keep an open page up to date. Each time the node samples its
//! metrics (a *beat*), the page header is rendered again, and so is the content of the page that
//! `?page=` names. The stream ends when the node stops or the user loses a permission.
//!
//! | event | data |
//! |---|---|
//! | `frame`, `main` | the content of the page's header or `<main>` element, if it has changed |
//! | `problem` | why the page cannot be rendered; empty once rendering succeeds again |
//! | `beat` | the current time; sent last, as the timestamp of the preceding events |
//! | `end` | the browser must load the page again |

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
use crate::dispatch::{self, Visitor};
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

/// The live part of the header.
#[derive(Template)]
#[template(path = "frame.html")]
struct LiveHeader {
    page: Page,
}

struct LiveStream {
    node: Node,
    responder: Arc<Responder>,
    visitor: Visitor,
    /// The URL of the page, or `None` if only its header is live.
    page_url: Option<String>,
    /// The data last sent for each kind of event. Unchanged data is not sent again.
    last_sent: BTreeMap<&'static str, String>,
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
    let visitor = Visitor::of(&parts);
    let page_url = Query::parse(&parts.uri, &["page"])?
        .text("page")?
        .map(str::to_owned);

    if let Some(url) = &page_url {
        let not_a_page_error = || Problem::bad_parameter("`page` is no page of the console");
        let route = dispatch::renderable_route(url).ok_or_else(not_a_page_error)?;
        if page::safe_redirect_path(url) != url {
            return Err(not_a_page_error().into());
        }
        dispatch::check_access(&visitor.context.caller, route)?;
    }

    let permit = node.permits.acquire_live_stream(&visitor.context.caller)?;
    let sample_counter = node.sampler.sample_counter();
    let last_sent = BTreeMap::new();
    let live_stream = LiveStream {
        node,
        responder,
        visitor,
        page_url,
        last_sent,
        sample_counter,
        has_ended: false,
        _permit: permit,
    };

    let events = stream::unfold(live_stream, |mut live_stream| async {
        let events = Box::pin(live_stream.next()).await?;
        Some((Ok::<Bytes, Infallible>(events.into()), live_stream))
    });
    Ok(sse::response(Body::from_stream(events)))
}

impl LiveStream {
    /// Waits for the next beat and returns its events, or `None` when the stream has ended. The
    /// first call does not wait.
    async fn next(&mut self) -> Option<String> {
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

        for (name, data) in self.render().await {
            if self.last_sent.get(name) != Some(&data) {
                write_event(&mut events, event_id, name, &data);
                self.last_sent.insert(name, data);
            }
        }

        write_event(&mut events, event_id, "beat", &WallTime::now().rfc3339());
        Some(events)
    }

    /// Whether the visitor has lost a right since the stream began. The stream must then end,
    /// because it renders pages with the original rights.
    fn has_lost_access(&self) -> bool {
        let caller = &self.visitor.context.caller;
        let needs = [
            Need::Observe,
            Need::ReadData,
            Need::Data,
            Need::Operate,
            Need::Admin,
        ];
        needs
            .into_iter()
            .any(|need| caller.may(need) && !self.node.access.is_still_allowed(caller, need))
    }

    /// Renders the current data for each kind of event.
    async fn render(&self) -> Vec<(&'static str, String)> {
        let mut events = Vec::new();
        let mut problem = None;

        if let Some(url) = &self.page_url {
            match self.render_main(url).await {
                Ok(main) => events.push(("main", main)),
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
        let page = self.responder.dispatcher.render(&self.visitor, url).await?;
        let page = respond::postprocess_page(
            &page,
            &RequestContext {
                current_url: url.to_owned(),
                ..self.visitor.context.clone()
            },
        )?;

        let main = page
            .split_once("<main")
            .and_then(|(_, rest)| rest.split_once('>')?.1.rsplit_once("</main>"));
        let (main, _) = main.ok_or_else(|| Problem::bad_parameter("this page has no live part"))?;
        Ok(main.to_owned())
    }

    fn render_header(&self) -> Result<String, Problem> {
        let context = &self.visitor.context;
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
