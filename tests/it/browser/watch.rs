//! Changes reach a browser: in the manual's chat room, and in the console's list of keys.

use axum::Router;
use axum::response::Html;

use crate::support::browser::driver::Browser;
use crate::support::browser::house::House;
use crate::support::servers::Proxy;
use crate::support::watch::example;
use crate::support::wire::prepare;
use crate::support::{Node, call};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_chat_room_of_the_manual_works_directly_and_through_nginx() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("node")).await;
    let url = node.url().await;
    let token = prepare(&node, "chat").await;
    let owner = node.owner();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(
        axum::serve(
            listener,
            Router::new().fallback(async || Html(example("html"))),
        )
        .into_future(),
    );
    std::fs::write(
        node.data.join("ringfort.toml"),
        format!("cors_origins = ['{origin}']"),
    )
    .unwrap();
    assert_eq!(
        call(&owner, "POST", "/v1/config/reload", &[], "")
            .await
            .status,
        200
    );
    let say = async |text: String| {
        call(
            &owner,
            "POST",
            "/v1/kv/chat?prefix=room-7/",
            &[("content-type", "text/plain")],
            text,
        )
        .await
    };
    say("said <b>before</b>".to_owned()).await;
    let proxy = Proxy::start(dir.path(), &url).await;
    let browser = Browser::start().await;
    for url in [&url, &proxy.url] {
        browser
            .go(&format!("{origin}/chat.html?url={url}#{token}"))
            .await;
        browser.shows("said <b>before</b>").await;
        say(format!("to {url}")).await;
        browser.shows(&format!("to {url}")).await;
        browser.fill("input", &format!("from {url}")).await;
        browser.click("button").await;
        browser.shows(&format!("from {url}")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_of_keys_follows_changes() {
    let house = House::empty().await;

    house.sign_in().await;
    house.bucket("b", "lww").await;
    house.go("/data/b?prefix=meter").await;
    house.browser.click("#follow").await;
    for key in ["meter-1", "meter-2"] {
        house.put(&format!("b/{key}"), "text/plain", "on").await;
        house.browser.shows(key).await;
    }
    house.browser.click("#keys [type=checkbox]").await;
    house.put("b/meter-0", "text/plain", "on").await;
    house.browser.shows("meter-0").await;
    house.browser.shot("keys-followed").await;
    house.browser.click("#delete").await;
    house.browser.shows("Delete 1 key from b?").await;
    house.browser.shows("meter-1").await;
    assert_eq!(house.browser.complaints().await, Vec::<String>::new());
}
