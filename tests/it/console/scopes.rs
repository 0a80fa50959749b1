//! Visits every page with each scope while alarms are raised.

use std::collections::{BTreeMap, BTreeSet};

use ringfort::console::settings::users::USER_SCOPES;

use crate::support::console::Browser;
use crate::support::crawl::route_of;
use crate::support::form_fixture::Fixture;
use crate::support::html_forms::{links, submissions};
use crate::support::queues;

/// Links that differ only in the values of their parameters, such as those of the ring, have no
/// end.
const ALIKE_LINKS_MAX: usize = 2;

/// The path of a URL, and the names of its parameters.
fn shape(url: &str) -> String {
    url.split(['?', '&'])
        .map(|part| part.split('=').next().unwrap())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns the dead ends, and how many pages were visited.
async fn visit_all(browser: &Browser) -> (BTreeSet<String>, usize) {
    let mut queue = ["/", "/settings/password"]
        .map(|url| (url.to_owned(), None))
        .to_vec();
    let mut visited = BTreeSet::new();
    let mut shapes = BTreeMap::<String, usize>::new();
    let mut dead_ends = BTreeSet::new();

    while let Some((url, from)) = queue.pop() {
        let alike = shapes.entry(shape(&url)).or_default();
        if !url.starts_with('/')
            || url.starts_with("/manual")
            || *alike == ALIKE_LINKS_MAX
            || !visited.insert(url.clone())
        {
            continue;
        }
        *alike += 1;

        let reply = browser.get(&url).await;
        if let (403 | 404, Some(from)) = (reply.status, &from) {
            dead_ends.insert(format!("the link to {url} on {from} got {}", reply.status));
        }
        let is_page = route_of("GET", &url).is_some()
            && reply
                .header("content-type")
                .is_some_and(|it| it.starts_with("text/html"));
        let html = if is_page { reply.text() } else { "" };
        queue.extend(
            links(html)
                .into_iter()
                .map(|link| (link, Some(url.clone()))),
        );

        // The theme needs no right.
        let forms = submissions(&url, html)
            .into_iter()
            .filter(|form| form.action != "/theme");
        for form in forms.filter(|form| visited.insert(format!("POST {}", form.action))) {
            // No page has such a form, so the request passes the check of rights and then changes
            // nothing.
            let status = browser
                .post(
                    &form.action,
                    &[("_page", &url), ("_shown", "0"), ("unknown", "")],
                )
                .await
                .status;
            if status != 412 {
                dead_ends.insert(format!("{:?} on {url} got {status}", form.label));
            }
        }
    }
    (dead_ends, visited.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_link_or_button_ends_in_403_or_404() {
    let fixture = Fixture::start().await;
    queues::until_alarm(&fixture.owner, "jobs_dead", true).await;

    let mut dead_ends = Vec::new();
    for scope in USER_SCOPES {
        let browser = Browser::signed_in(
            &fixture.node,
            &scope.name().replace(':', "-"),
            &[scope.name()],
        )
        .await;
        let (found, visited) = visit_all(&browser).await;
        assert!(
            visited > 30 || scope.is_for_pages(),
            "{}: {visited}",
            scope.name()
        );
        dead_ends.extend(
            found
                .into_iter()
                .map(|dead_end| format!("{}: {dead_end}", scope.name())),
        );
    }
    assert!(dead_ends.is_empty(), "{}", dead_ends.join("\n"));
}
