//! The streams of `ctx.live` and the files of `ctx.file`.

use ringfort::cli::client::NodeResponse;

use crate::support::apps::start_app;
use crate::support::console::{Browser, until_it_says};
use crate::support::http::get;
use crate::support::metrics::metric;
use crate::support::web::{WebSite, fetch};
use crate::support::{Reply, TIMEOUT, call, eventually, watch};

async fn listen(browser: &Browser) -> NodeResponse {
    let mut stream = browser.stream("/app/open/live?prefix=room/").await;
    until_it_says(&mut stream, &mut String::new(), "event: reset").await;
    stream
}

async fn put_note(site: &WebSite, key: &str) {
    assert_eq!(
        call(&site.owner, "PUT", &format!("/v1/kv/notes/{key}"), &[], "1")
            .await
            .status,
        200
    );
}

/// Checks that the stream ends, without a change that is made from now on. The key must be new,
/// because a stream can get a change that was made just before it opened.
async fn assert_ends(site: &WebSite, stream: NodeResponse, key: &str, reason: &str) {
    put_note(site, key).await;
    let rest = tokio::time::timeout(TIMEOUT, Reply::read(stream))
        .await
        .unwrap();
    assert!(
        rest.text().contains(&format!(r#""reason":"{reason}""#)),
        "{rest:?}"
    );
    assert!(!rest.text().contains(key), "{rest:?}");
}

#[tokio::test]
async fn streams_are_limited_and_survive_an_upgrade_and_a_rollback() {
    let site = WebSite::start().await;
    let user = site.user("clerk", "app").await;

    let mut streams = Vec::new();
    for _ in 0..64 {
        streams.push(
            listen(&Browser {
                cookie: user.cookie.clone(),
                ..site.visitor()
            })
            .await,
        );
    }
    assert_eq!(user.stream("/app/live?prefix=room/").await.head.status, 429);

    site.deploy("2").await;
    watch::done(&site.owner, "POST", "/v1/app/rollback", "").await;
    put_note(&site, "rooms/1").await;
    put_note(&site, "room/1").await;
    for mut stream in streams {
        let mut events = String::new();
        until_it_says(&mut stream, &mut events, r#""key":"room/1""#).await;
        assert!(!events.contains("rooms/"), "{events}");
    }
}

#[tokio::test]
async fn a_stream_ends_with_the_access_that_opened_it() {
    let site = WebSite::start().await;
    let user = site.user("clerk", "app").await;

    let stream = listen(&user).await;
    site.set_groups("clerk", &["depot"]).await;
    assert_ends(&site, stream, "room/regrouped", "renew").await;

    let stream = listen(&user).await;
    call(&site.owner, "DELETE", "/v1/users/clerk", &[], "").await;
    assert_ends(&site, stream, "room/removed", "access").await;

    let stream = listen(&site.visitor()).await;
    site.deploy_with_public("2", "[]").await;
    assert_ends(&site, stream, "room/private", "renew").await;
}

#[tokio::test]
async fn only_the_handler_chooses_what_is_served_and_only_within_the_manifest() {
    let site = WebSite::start().await;
    let visitor = site.visitor();
    call(&site.owner, "PUT", "/v1/buckets/other", &[], "{}").await;

    for query in [
        "",
        "prefix=room",
        "prefix=&bucket=counters",
        "prefix=&bucket=uploads",
        "prefix=&bucket=other",
    ] {
        assert_eq!(
            site.visitor()
                .stream(&format!("/app/open/live?{query}"))
                .await
                .head
                .status,
            500,
            "{query}"
        );
    }
    let echoed = call(
        &visitor.client,
        "GET",
        "/app/open/echo",
        &[("ringfort-serve", "file/uploads/a")],
        "",
    )
    .await;
    assert_eq!(echoed.text(), "echo");
}

#[tokio::test]
async fn a_handler_that_reads_a_served_file_or_drops_its_headers_fails() {
    let site = WebSite::start().await;
    assert!(
        call(&site.owner, "PUT", "/v1/files/uploads/a", &[], "content")
            .await
            .status
            < 300
    );
    let get =
        async |action: &str| call(&site.owner, "GET", &format!("/app/{action}"), &[], "").await;

    assert_eq!(get("copy?whole=yes").await.text(), "content");
    assert_eq!(
        (get("copy").await.status, get("read").await.status),
        (500, 500)
    );
}

#[tokio::test]
async fn a_file_larger_than_any_response_of_the_engine_is_served_with_ranges() {
    let site = WebSite::start().await;
    let content = Vec::from_iter((0..=250).cycle().take(20 << 20));
    call(
        &site.owner,
        "PUT",
        "/v1/files/uploads/big",
        &[],
        content.clone(),
    )
    .await;
    let path = "/app/open/file?key=big";

    for client in [
        site.visitor().client,
        site.vendor.device(&site.node.url().await, "m-1"),
    ] {
        let whole = get(&client, path).await;
        assert!(whole.body == content, "{} bytes", whole.body.len());

        let part = call(&client, "GET", path, &[("range", "bytes=-3")], "").await;
        assert_eq!(
            (part.status, &*part.body),
            (206, &content[content.len() - 3..])
        );
        let known = [("if-none-match", whole.header("etag").unwrap())];
        assert_eq!(call(&client, "GET", path, &known, "").await.status, 304);
        assert_eq!(
            call(&client, "HEAD", path, &[], "")
                .await
                .header("content-length"),
            Some("20971520")
        );
        assert_eq!(get(&client, "/app/open/file?key=none").await.status, 404);
    }
}

#[tokio::test]
async fn an_uploaded_file_never_runs_as_a_page() {
    let site = WebSite::start().await;
    let user = site.user("clerk", "app").await;

    for kind in [
        "text/html",
        "image/svg+xml",
        "text/javascript",
        "TEXT/CSS",
        "application/xhtml+xml",
    ] {
        call(
            &site.owner,
            "PUT",
            "/v1/files/uploads/a",
            &[("content-type", kind)],
            "<script>",
        )
        .await;
        let reply = user.get("/app/file?key=a").await;
        assert_eq!(
            reply.header("content-type"),
            Some("application/octet-stream"),
            "{kind}"
        );
        assert_eq!(reply.header("x-content-type-options"), Some("nosniff"));
        assert!(
            reply
                .header("content-security-policy")
                .unwrap()
                .contains("sandbox"),
            "{reply:?}"
        );
    }

    let named = fetch(&user, "GET", "/app/file?key=a&name=%C3%A4%22%0A.txt").await;
    assert_eq!(
        named.header("content-disposition"),
        Some("attachment; filename*=UTF-8''%C3%A4%22%0A.txt")
    );
}

#[tokio::test]
async fn all_images_of_a_large_gallery_load() {
    let site = WebSite::start().await;
    call(
        &site.owner,
        "PUT",
        "/v1/files/uploads/photo",
        &[],
        vec![7; 100_000],
    )
    .await;

    for cookie in [site.user("clerk", "app").await.cookie, String::new()] {
        let lanes = (0..100).map(async |_| {
            let browser = Browser {
                cookie: cookie.clone(),
                ..site.visitor()
            };
            for _ in 0..4 {
                let reply = fetch(&browser, "GET", "/app/open/file?key=photo").await;
                assert_eq!(reply.status, 200, "{reply:?}");
            }
        });
        futures_util::future::join_all(lanes).await;
    }
}

#[tokio::test]
async fn a_visitor_who_stops_reading_gets_resets_instead_of_holding_memory() {
    let site = WebSite::start().await;
    let mut streams = Vec::new();
    for _ in 0..16 {
        streams.push(listen(&site.visitor()).await);
    }

    // Each event has 360 KB. The sockets' buffers take the first few.
    let is_limited = async || {
        call(
            &site.owner,
            "PUT",
            "/v1/kv/notes/room/1",
            &[("content-type", "text/plain")],
            vec![1; 60_000],
        )
        .await;
        (metric(&site.owner, "ringfort_share_refusals_total").await > 0).then_some(())
    };
    eventually("the visitor's share", is_limited).await;

    let resets = streams.iter_mut().map(|stream| {
        Box::pin(async { until_it_says(stream, &mut String::new(), "event: reset").await })
    });
    futures_util::future::select_all(resets).await;
}

#[tokio::test]
async fn a_post_whose_file_cannot_be_sent_is_not_reported_as_failed() {
    let setup = r#"buckets.plans = { kind = "file" }"#;
    // The key is too long, which the node notices only after the handler has returned.
    let code = r#"export default { fetch: (request, ctx) => ctx.file("plans", "k".repeat(1100)) }"#;
    let (_vendor, _node, owner) = start_app(setup, code).await;

    let reply = call(&owner, "POST", "/app/plan", &[], "").await;

    assert_eq!(reply.json()["outcome"], "unknown", "{reply:?}");
}

#[tokio::test]
async fn a_get_that_wrote_is_not_reported_as_failed_if_its_file_cannot_be_sent() {
    let setup = r#"
        buckets.plans = { kind = "file" }
        buckets.downloads = { kind = "lww" }
    "#;
    let code = r#"export default {
      async fetch(request, ctx) {
        await ctx.put("downloads", "last", "plan");
        return ctx.file("plans", "k".repeat(1100));
      }
    }"#;
    let (_vendor, _node, owner) = start_app(setup, code).await;

    let reply = call(&owner, "GET", "/app/plan", &[], "").await;

    assert_eq!(reply.json()["outcome"], "unknown", "{reply:?}");
}
