//! The example `docs/examples/chat` in two browsers. `js/chat.js` gives each page the object
//! `chat`.

use std::process::Command;

use axum::Router;
use axum::response::Html;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::apps::{Vendor, apply, set};
use crate::support::browser::driver::Browser;
use crate::support::browser::inspect::Inspector;
use crate::support::cluster::{Cluster, kill};
use crate::support::examples::EXAMPLES;
use crate::support::{BINARY, call, ringfort_in};

const MARKUP: &str = "<img src=x><b>bold</b>";
const MESSAGES: &str = "#messages p";

/// A cluster, and the owner of the room `depot` on the page of its first node.
struct Chat {
    owner: Browser,
    /// First a user, and then a guest with the widget.
    other: Browser,
    cluster: Cluster,
    machines: Vec<String>,
}

#[test]
fn the_chat_passes_its_own_tests() {
    let dir = tempfile::tempdir().unwrap();
    let tested = ringfort_in(dir.path(), &["app", "test", &format!("{EXAMPLES}/chat")]);
    assert_eq!(tested.code, 0, "{tested:?}");
}

/// The parts share one cluster and two browsers, because starting them takes longer than most parts
/// do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_and_nobody_else_see_each_message_once_and_in_one_order() {
    let chat = Chat::start("3").await;

    a_user_gets_in_only_as_a_member(&chat).await;
    a_removed_member_gets_nothing_more(&chat).await;

    chat.open_widget().await;
    the_widget_leaves_a_frozen_machine(&chat).await;
    let shown = both_send_through_an_upgrade_a_rollback_and_a_kill(&chat).await;
    a_new_page_has_the_same_history(&chat, &shown).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_what_is_true_and_keeps_what_is_typed() {
    let chat = Chat::start("1").await;

    a_new_member_sees_the_room_without_a_reload(&chat).await;
    an_update_keeps_the_focus_and_the_selection(&chat).await;
    a_phone_shows_the_message_field_and_each_error(&chat).await;
    limits_are_shown_and_cut_nothing(&chat).await;
    an_attachment_blocks_nothing(&chat).await;
    a_hidden_tab_closes_its_stream(&chat).await;
    the_page_says_since_when_its_machine_is_frozen(&chat).await;
    unsent_text_outlasts_the_session(&chat).await;
    a_tab_never_posts_as_another_user(&chat).await;
}

async fn a_user_gets_in_only_as_a_member(chat: &Chat) {
    let Chat { owner, other, .. } = chat;
    send(owner, MARKUP).await;
    until_text(owner, MESSAGES, MARKUP).await;

    chat.sign_in(other, "driver").await;
    other.go(&chat.room_url()).await;
    other.shows("You are not a member").await;
    assert!(texts(other, MESSAGES).await.is_empty());

    owner.fill("#user-name", "driver\n").await;
    until_text(owner, "#members", "driver").await;
    other.go(&chat.room_url()).await;
    until_text(other, MESSAGES, MARKUP).await;
    until_text(owner, "#online", "dispatcher, driver").await;

    let file = chat.cluster.dir.path().join("plan.txt");
    std::fs::write(&file, "gate 4").unwrap();
    owner.upload("#file", &file).await;
    until_text(other, MESSAGES, "plan.txt").await;
    assert_eq!(download(other).await, "gate 4");

    let mut inspector = Inspector::new();
    inspector.state(owner, "chat").await;
    inspector.done("chat");
}

async fn a_removed_member_gets_nothing_more(chat: &Chat) {
    // The page closes its own stream, so this one stands for a member who keeps listening.
    const LISTEN: &str = "window.heard = [];
        const kept = new EventSource(chat.stream.url);
        for (const type of ['reset', 'change', 'beat']) kept.addEventListener(type, (it) => heard.push(type + it.data));";
    let Chat { owner, other, .. } = chat;
    other.run(LISTEN, &[]).await;
    other
        .until("the second stream", "return heard.length")
        .await;
    send(owner, "for both").await;
    other
        .until(
            "a message in that stream",
            "return heard.join().includes('for both')",
        )
        .await;

    owner.click("[aria-label='Remove driver']").await;
    other.shows("You were removed").await;
    send(owner, "confidential").await;
    until_text(owner, MESSAGES, "confidential").await;

    let count = other.run("return heard.length", &[]).await;
    other
        .until(
            "a later beat",
            &format!("return heard.slice({count}).some((it) => it.startsWith('beat'))"),
        )
        .await;
    assert!(
        !other
            .run("return heard + document.body.innerText", &[])
            .await
            .to_string()
            .contains("confidential")
    );
    assert_eq!(download(other).await, 403);
}

/// The widget sends nothing meanwhile, so only the missing beats can tell it.
async fn the_widget_leaves_a_frozen_machine(chat: &Chat) {
    let frozen = chat.widget_machine().await;
    chat.cluster.signal(frozen, Signal::STOP);

    send(&chat.owner, "during the freeze").await;
    until_text(&chat.other, MESSAGES, "during the freeze").await;

    chat.cluster.signal(frozen, Signal::CONT);
    chat.cluster.ready(frozen).await;
}

/// Returns the messages that both show.
async fn both_send_through_an_upgrade_a_rollback_and_a_kill(chat: &Chat) -> Vec<String> {
    let senders = [(&chat.owner, "page"), (&chat.other, "widget")];
    let admin = chat.cluster.client(0);
    let both_send_to = async |version: &str| {
        for (browser, name) in senders {
            let count = browser.run("return chat.sent.length", &[]).await;
            let script = format!(
                "return chat.sent.length > {count} + 6 && chat.version?.includes('{version}')"
            );
            browser
                .until(
                    &format!("messages of the {name} to version {version}"),
                    &script,
                )
                .await;
        }
    };

    let earlier = texts(&chat.other, MESSAGES).await.len();
    for (browser, name) in senders {
        browser
            .run("chat.sent = []; chat.start(arguments[0])", &[name.into()])
            .await;
    }
    both_send_to("1.0.0").await;

    apply(&admin, pack_version("2.0.0")).await;
    both_send_to("2.0.0").await;

    assert_eq!(
        call(&admin, "POST", "/v1/app/rollback", &[], "")
            .await
            .status,
        200
    );
    both_send_to("1.0.0").await;

    kill(&chat.cluster, chat.widget_machine().await).await;
    both_send_to("1.0.0").await;

    // Both must have stopped losing events before the last messages.
    for (browser, _) in senders {
        browser.run("chat.stop()", &[]).await;
    }
    for (browser, name) in senders {
        let last = format!("{name} is done");
        send(browser, &last).await;
        until_text(&chat.owner, MESSAGES, &last).await;
        until_text(&chat.other, MESSAGES, &last).await;
    }

    let shown = texts(&chat.owner, MESSAGES).await;
    assert_eq!(texts(&chat.other, MESSAGES).await, shown);
    for (browser, name) in senders {
        let own = Vec::from_iter(
            shown[earlier..]
                .iter()
                .filter(|text| text.starts_with(name)),
        );
        assert_eq!(json!(own), browser.run("return chat.sent", &[]).await);
    }
    shown
}

async fn a_new_page_has_the_same_history(chat: &Chat, shown: &[String]) {
    const LOAD_ALL: &str =
        "const button = document.getElementById('earlier'); return button.hidden || button.click()";
    chat.owner.go(&chat.room_url()).await;
    until_text(&chat.owner, MESSAGES, shown.last().unwrap()).await;

    assert!(chat.owner.has("#earlier").await);
    chat.owner.until("the first message", LOAD_ALL).await;
    assert_eq!(texts(&chat.owner, MESSAGES).await, shown);
}

async fn a_new_member_sees_the_room_without_a_reload(chat: &Chat) {
    let Chat { owner, other, .. } = chat;
    chat.sign_in(other, "driver").await;
    other.go(&chat.room_url()).await;
    other.shows("You are not a member").await;

    owner.fill("#user-name", "driver\n").await;
    until_text(other, "#rooms", "depot").await;
    until_text(other, "#status", "Connected").await;
}

async fn an_update_keeps_the_focus_and_the_selection(chat: &Chat) {
    const MARK: &str = "document.querySelector('#members button').focus();
        const online = document.getElementById('online').firstChild;
        getSelection().setBaseAndExtent(online, 8, online, 18)";
    const INVITE: &str = "fetch('/app/rooms/depot/guests', { method: 'POST', body: JSON.stringify({ name: 'customer' }) })";
    let Chat { owner, other, .. } = chat;
    until_text(owner, "#members", "driver").await;
    until_text(owner, "#online", "dispatcher").await;
    owner.run(MARK, &[]).await;

    other.run(INVITE, &[]).await;
    until_text(owner, "#members", "customer").await;
    let marked = owner
        .run(
            "return [document.activeElement.ariaLabel, String(getSelection())]",
            &[],
        )
        .await;
    assert_eq!(marked, json!(["Remove driver", "dispatcher"]));
}

async fn a_phone_shows_the_message_field_and_each_error(chat: &Chat) {
    let owner = &chat.owner;
    owner.size(360, 560).await;
    owner
        .until(
            "the message field",
            "scrollTo(0, 0); return chat.isInView('#text')",
        )
        .await;

    owner.fill("#user-name", "nobody\n").await;
    owner.shows("No user of this name").await;
    owner
        .until("the error", "return chat.isInView('#add [role=alert]')")
        .await;
    assert_eq!(value(owner, "#user-name").await, "nobody");
    owner.size(1440, 900).await;
}

async fn limits_are_shown_and_cut_nothing(chat: &Chat) {
    let owner = &chat.owner;
    owner
        .shows("Up to 2,000 characters, or a file of 1 MiB")
        .await;
    owner.shows("Up to 64 of").await;

    let long = "x".repeat(2001);
    send(owner, &long).await;
    owner.shows("Shorten it by 1.").await;
    assert_eq!(value(owner, "#text").await, long);

    let file = chat.cluster.dir.path().join("large.bin");
    std::fs::write(&file, vec![0; 1024 * 1024 + 1]).unwrap();
    owner.upload("#file", &file).await;
    owner.shows("It is larger than 1 MiB").await;
}

async fn an_attachment_blocks_nothing(chat: &Chat) {
    let owner = &chat.owner;
    owner.run("chat.blocked = '/attachments'", &[]).await;
    let files = ["wrong.txt", "plan.txt"].map(|name| (name, chat.cluster.dir.path().join(name)));
    for (name, file) in &files {
        std::fs::write(file, "gate 4").unwrap();
        owner.upload("#file", file).await;
        until_text(owner, "#outbox", name).await;
    }
    send(owner, "past the files").await;
    until_text(owner, MESSAGES, "past the files").await;

    std::fs::write(&files[1].1, "changed on disk").unwrap();
    owner.click("#outbox button:text(Cancel)").await;
    owner.run("chat.blocked = null", &[]).await;
    until_text(owner, MESSAGES, "plan.txt").await;
    assert_eq!(download(owner).await, "gate 4");
    assert!(!owner.text().await.contains("wrong.txt"));
}

async fn a_hidden_tab_closes_its_stream(chat: &Chat) {
    let Chat { owner, other, .. } = chat;
    other.run("chat.setHidden(true)", &[]).await;
    other
        .until(
            "a closed stream",
            "return chat.stream.readyState === EventSource.CLOSED",
        )
        .await;

    send(other, "from a hidden tab").await;
    until_text(owner, MESSAGES, "from a hidden tab").await;

    other.run("chat.setHidden(false)", &[]).await;
    until_text(other, MESSAGES, "from a hidden tab").await;
}

async fn the_page_says_since_when_its_machine_is_frozen(chat: &Chat) {
    let owner = &chat.owner;
    chat.cluster.signal(0, Signal::STOP);
    until_text(owner, "#status", "Not updated since").await;
    until_text(owner, "#rooms-status", "Not updated since").await;

    chat.cluster.signal(0, Signal::CONT);
    owner
        .until(
            "a live page",
            "return !document.body.innerText.includes('Not updated')",
        )
        .await;
}

async fn unsent_text_outlasts_the_session(chat: &Chat) {
    let owner = &chat.owner;
    owner.run("chat.blocked = '/depot/'", &[]).await;
    send(owner, "while offline").await;
    owner
        .upload("#file", &chat.cluster.dir.path().join("wrong.txt"))
        .await;
    until_text(owner, "#outbox", "wrong.txt").await;
    owner.fill("#text", "half a thought").await;

    owner
        .run("fetch('/_ringfort/sign-out', { method: 'POST' })", &[])
        .await;
    owner
        .until("the sign-in", "return location.pathname === '/sign-in'")
        .await;
    chat.sign_in(owner, "dispatcher").await;
    owner.go(&chat.room_url()).await;

    until_text(owner, MESSAGES, "while offline").await;
    until_text(owner, "#outbox", "Not sent: wrong.txt").await;
    assert_eq!(value(owner, "#text").await, "half a thought");
}

async fn a_tab_never_posts_as_another_user(chat: &Chat) {
    let Chat { owner, other, .. } = chat;
    // As after the driver's sign-in in a second tab of the owner's browser.
    owner
        .cdp(
            "Network.setCookies",
            other.cdp("Network.getCookies", json!({})).await,
        )
        .await;
    send(owner, "under which name").await;
    until_text(owner, "#status", "Another user has signed in").await;

    owner.go(&chat.room_url()).await;
    until_text(owner, "#user", "driver").await;
    send(owner, "as the driver").await;
    until_text(owner, MESSAGES, "as the driver").await;
    assert!(!owner.text().await.contains("under which name"));
}

impl Chat {
    async fn start(nodes: &str) -> Self {
        let arguments = ["--nodes", nodes, "--app", &format!("{EXAMPLES}/chat")];
        let cluster = Cluster::start_in(
            tempfile::tempdir().unwrap(),
            Command::new(BINARY),
            &arguments,
        )
        .await;
        let machines = serde_json::from_value(cluster.document["web_endpoints"].clone()).unwrap();
        let chat = Self {
            owner: Browser::start().await,
            other: Browser::start().await,
            cluster,
            machines,
        };
        for browser in [&chat.owner, &chat.other] {
            browser
                .cdp(
                    "Page.addScriptToEvaluateOnNewDocument",
                    json!({ "source": include_str!("js/chat.js") }),
                )
                .await;
        }

        chat.sign_in(&chat.owner, "dispatcher").await;
        chat.owner.fill("#room-name", "depot\n").await;
        chat.owner.shows("Connected").await;
        chat
    }

    fn room_url(&self) -> String {
        format!("{}/rooms/depot", self.machines[0])
    }

    async fn sign_in(&self, browser: &Browser, name: &str) {
        let admin = self.cluster.owner(0);
        let created = call(
            &admin,
            "PUT",
            &format!("/v1/users/{name}"),
            &[],
            r#"{"scopes":["app"]}"#,
        )
        .await;
        assert!(created.status < 300, "{created:?}");

        let link = call(
            &admin,
            "POST",
            "/v1/sign-in-links",
            &[],
            json!({ "user": name }).to_string(),
        )
        .await
        .json();
        browser
            .go(&format!(
                "{}{}?next=/sign-in/app",
                self.cluster.urls()[0],
                link["path"].as_str().unwrap()
            ))
            .await;
        until_text(browser, "#user", name).await;
    }

    /// Serves the owner's invitation on another site, with the two machines that the owner does not
    /// use.
    async fn open_widget(&self) {
        self.owner.fill("#guest-name", "customer\n").await;
        until_text(&self.owner, "#snippet", "data-pass").await;
        let attribute = |machines: &[String]| format!("data-machines=\"{}\"", machines.join(" "));
        let snippet = texts(&self.owner, "#snippet").await.concat();
        let snippet = snippet.replace(
            &attribute(&self.machines[..1]),
            &attribute(&self.machines[1..]),
        );
        let page = Html(format!("<!doctype html><title>Shop</title>{snippet}"));

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = format!("http://localhost:{}", listener.local_addr().unwrap().port());
        tokio::spawn(axum::serve(listener, Router::new().fallback(page)).into_future());
        set(&self.cluster.owner(0), "cors_origins", &origin).await;

        self.other.go(&origin).await;
        until_text(&self.other, "#status", "Connected").await;
        until_text(&self.other, "#online", "dispatcher, Guest: customer").await;
    }

    async fn widget_machine(&self) -> usize {
        const ORIGIN: &str =
            "return chat.stream.readyState === EventSource.OPEN && new URL(chat.stream.url).origin";
        let origin = self.other.until("the widget's stream", ORIGIN).await;
        self.machines
            .iter()
            .position(|machine| origin == *machine)
            .unwrap()
    }
}

fn pack_version(version: &str) -> Vec<u8> {
    let vendor = Vendor::new();
    let copied = Command::new("cp")
        .args(["-R", &format!("{EXAMPLES}/chat/.")])
        .arg(vendor.dir.path())
        .status();
    assert!(copied.unwrap().success());

    vendor.write(
        "app.toml",
        std::fs::read_to_string(vendor.path("app.toml"))
            .unwrap()
            .replace("1.0.0", version),
    );
    vendor.pack_with(&["--unsigned"])
}

async fn send(browser: &Browser, text: &str) {
    browser.run("chat.send(arguments[0])", &[text.into()]).await;
}

async fn texts(browser: &Browser, css: &str) -> Vec<String> {
    serde_json::from_value(
        browser
            .run("return chat.texts(arguments[0])", &[css.into()])
            .await,
    )
    .unwrap()
}

async fn value(browser: &Browser, css: &str) -> Value {
    browser
        .run(
            "return document.querySelector(arguments[0]).value",
            &[css.into()],
        )
        .await
}

async fn until_text(browser: &Browser, css: &str, text: &str) {
    let script = format!(
        "return chat.texts('{css}').some((it) => it.includes({}))",
        json!(text)
    );
    browser.until(&format!("{text:?} in {css}"), &script).await;
}

/// The text of the first attachment, or the status of its refusal.
async fn download(browser: &Browser) -> Value {
    let script = "return fetch(document.querySelector('#messages a').href).then((it) => it.ok ? it.text() : it.status)";
    browser.run(script, &[]).await
}
