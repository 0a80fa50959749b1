//! Follows the console's links, and collects the forms of its pages.

use std::collections::BTreeMap;

use ringfort::console;

use crate::support::call;
use crate::support::console::{Browser, HTML};
use crate::support::html_forms::{Submission, links, submissions};

/// The parameters that choose what a page edits. Links with others only filter or page, often
/// without end.
const FOLLOWED_PARAMETERS: [&str; 8] = ["k", "edit", "as", "v", "rule", "id", "class", "show"];

/// The console's route for a request. A fixed segment wins over a parameter.
pub fn route_of(method: &str, url: &str) -> Option<&'static str> {
    let segments: Vec<_> = url.split(['?', '#']).next().unwrap().split('/').collect();
    let fits = |route: &&str| {
        route.split('/').count() == segments.len()
            && route
                .split('/')
                .zip(&segments)
                .all(|(part, segment)| part.starts_with('{') || part == *segment)
    };
    let routes = console::route_set()
        .routes
        .iter()
        .filter(|row| row.method == method)
        .map(|row| row.path);
    routes
        .filter(fits)
        .min_by_key(|route| route.matches('{').count())
}

fn is_followed(url: &str) -> bool {
    let mut parameters = url
        .split(['?', '&'])
        .skip(1)
        .map(|pair| pair.split('=').next().unwrap());
    route_of("GET", url).is_some()
        && !url.starts_with("/manual")
        // The audit records it.
        && !url.starts_with("/settings/backups/download")
        && parameters.all(|name| FOLLOWED_PARAMETERS.contains(&name))
}

/// The forms of each page that links lead to. With a prefix, the pages are read as through a proxy.
pub async fn crawl(browser: &Browser, prefix: &str) -> BTreeMap<String, Vec<Submission>> {
    let headers = [
        HTML,
        ("cookie", &browser.cookie),
        ("x-forwarded-prefix", prefix),
    ];
    let mut pages = BTreeMap::new();
    let mut queue = vec!["/".to_owned()];

    while let Some(url) = queue.pop() {
        if pages.contains_key(&url) || !is_followed(&url) {
            continue;
        }

        let reply = call(&browser.client, "GET", &url, &headers, "").await;
        assert!(reply.status < 500, "{url}: {reply:?}");
        let is_page = reply
            .header("content-type")
            .is_some_and(|it| it.starts_with("text/html"));
        let html = if is_page { reply.text() } else { "" };
        let targets = links(html)
            .into_iter()
            .chain(reply.header("location").map(str::to_owned));
        queue.extend(targets.filter_map(|target| target.strip_prefix(prefix).map(str::to_owned)));

        let mut forms = submissions(&format!("{prefix}{url}"), html);
        for form in &mut forms {
            form.action = form.action.strip_prefix(prefix).unwrap().to_owned();
        }
        pages.insert(url, forms);
    }
    pages
}

pub fn button(url: &str, html: &str, label: &str) -> Submission {
    submissions(url, html)
        .into_iter()
        .find(|form| form.label == label)
        .unwrap_or_else(|| panic!("{url}: no {label}"))
}
