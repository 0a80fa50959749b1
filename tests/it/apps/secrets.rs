//! The values of `ctx.secret`.

use std::io::Read;

use ringfort::cli::client::Client;
use serde_json::json;

use crate::support::apps::{reports, set, start_app};
use crate::support::console::Browser;
use crate::support::http::get;
use crate::support::queues::until_alarm;
use crate::support::web::{WebSite, fetch, pages_url};
use crate::support::{api, bundle, call, client};

const SECRET: &str = "plantedsecretvalue";

async fn set_secret(owner: &Client, value: &str) -> u16 {
    api::ask(
        owner,
        "PUT",
        "app/secrets/webhook",
        json!({ "value": value }),
    )
    .await
    .status
}

#[tokio::test]
async fn a_missing_secret_raises_an_alarm_and_causes_no_rollback() {
    let site = WebSite::start().await;
    site.deploy("2").await;
    for _ in 0..50 {
        assert_eq!(get(&site.owner, "/app/secret").await.status, 504);
    }
    until_alarm(&site.owner, "ringfort app secrets set webhook", true).await;

    for value in ["first", " zweiter Schlüssel\n"] {
        assert_eq!(set_secret(&site.owner, value).await, 204);
        let reply = get(&site.owner, "/app/secret").await;
        assert_eq!(
            (reply.text(), reply.header("ringfort-app")),
            (value, Some("2"))
        );
    }
    until_alarm(&site.owner, "ringfort app secrets set webhook", false).await;

    assert_eq!(set_secret(&site.owner, &"x".repeat(8193)).await, 422);
    assert_eq!(
        call(&site.owner, "DELETE", "/v1/app/secrets/webhook", &[], "")
            .await
            .status,
        204
    );
    assert_eq!(get(&site.owner, "/app/secret").await.status, 504);
}

#[tokio::test]
async fn a_secret_is_in_no_backup_bundle_log_or_response() {
    let site = WebSite::start().await;
    set_secret(&site.owner, SECRET).await;
    assert_eq!(get(&site.owner, "/app/leak").await.status, 500);
    reports(&site.owner, 1).await;
    assert!(
        get(&site.owner, "/v1/app/logs")
            .await
            .text()
            .contains("key [secret]")
    );

    let (_, mut places) = bundle::unpacked(&site.node, json!({})).await;
    let admin = Browser::signed_in(&site.node, "root", &["admin"]).await;
    for path in [
        "/v1/app",
        "/v1/app/logs",
        "/v1/audit",
        "/v1/crashes",
        "/v1/alarms",
        "/v1/settings",
        "/application",
    ] {
        places.push((path.to_owned(), admin.page(path).await.into()));
    }
    let mut backup = Vec::new();
    flate2::read::MultiGzDecoder::new(&*get(&site.owner, "/v1/backup").await.body)
        .read_to_end(&mut backup)
        .unwrap();
    places.push(("the backup".to_owned(), backup));

    for (place, content) in places {
        assert!(
            !String::from_utf8_lossy(&content).contains(SECRET),
            "{place}"
        );
    }
}

#[tokio::test]
async fn a_restore_keeps_pages_ids_and_groups_and_asks_for_the_secrets() {
    let site = WebSite::start().await;
    let user = site.user("clerk", "app").await;
    site.set_groups("clerk", &["depot"]).await;
    let admin = site.user("root", "admin").await;
    set_secret(&site.owner, SECRET).await;

    let node = site.vendor.site("restored").await;
    let claimed = Browser::signed_in(&node, "root", &["admin"]).await;
    let restored = call(
        &node.owner(),
        "POST",
        "/v1/restore",
        &[],
        get(&site.owner, "/v1/backup").await.body,
    )
    .await;
    assert_eq!(restored.status, 200, "{restored:?}");
    set(&node.owner(), "web_port", "any").await;

    let pages = client(&pages_url(&node.owner()).await, None);
    let again = Browser {
        client: pages,
        ..Browser::signed_in(&node, "clerk", &["app"]).await
    };
    assert_eq!(again.page("/").await, "private index 1");
    assert_eq!(
        fetch(&again, "GET", "/app/who").await.json(),
        fetch(&user, "GET", "/app/who").await.json()
    );
    let claimed = Browser {
        client: again.client,
        ..claimed
    };
    assert_eq!(claimed.page("/app/who").await, admin.page("/app/who").await);
    assert!(
        api::get(&node.owner(), "app").await["to_do"]
            .to_string()
            .contains("set secret `webhook`")
    );
}

#[tokio::test]
async fn an_optional_secret_may_be_missing_and_outlasts_the_app() {
    let site = WebSite::start().await;
    assert_eq!(get(&site.owner, "/app/optional").await.text(), "null");

    set_secret(&site.owner, SECRET).await;
    assert_eq!(
        call(&site.owner, "DELETE", "/v1/app", &[], "").await.status,
        204
    );
    assert_eq!(
        api::get(&site.owner, "app").await["secrets"][0]["name"],
        "webhook"
    );
    site.deploy("2").await;
    assert_eq!(get(&site.owner, "/app/optional").await.json(), SECRET);
}

#[tokio::test]
async fn a_long_secret_in_a_thrown_object_is_masked_although_it_is_cut() {
    let code =
        "export default { fetch(request, ctx) { throw { token: ctx.secret('webhook') }; } };";
    let (_vendor, _node, owner) = start_app("secrets.webhook = {}", code).await;
    assert_eq!(set_secret(&owner, &SECRET.repeat(20)).await, 204);

    assert_eq!(get(&owner, "/app/").await.status, 500);
    reports(&owner, 1).await;
    let log = get(&owner, "/v1/app/logs").await;
    assert!(log.text().contains("[secret]"), "{log:?}");
    assert!(!log.text().contains(SECRET), "{log:?}");
}
