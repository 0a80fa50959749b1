//! Offers of releases and packages: what an admin installs, what the update window installs, and
//! what neither does.

use std::io::Read;

use futures_util::future::join_all;
use ringfort::runtime::program::TARGET;
use ringfort_base::{checksum, codec};
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::apps::{Vendor, set};
use crate::support::console::Browser;
use crate::support::hub::{Hub, WORKING, audit, until_view};
use crate::support::update::{ends, release, trusted};
use crate::support::{Node, call, cli, eventually, mail};

const ALWAYS: &str = "00:00-24:00";
const FAILING: &str = "export default { fetch() { throw new Error('broken'); } };";

async fn app_version(site: &Node) -> Value {
    get(&site.owner(), "app").await["versions"][0]["version"].clone()
}

/// Waits until the site's only offer has this problem, and checks that the console names it.
async fn until_problem(site: &Node, console: &Browser, problem: &str) {
    until_view(site, problem, |view| {
        view["offers"][0]["problem"].to_string().contains(problem)
    })
    .await;
    assert!(console.page("/support/check-ins").await.contains(problem));
}

/// The line of the overview that links to the offer of this kind.
async fn offer_on_overview(console: &Browser, kind: &str) -> Option<String> {
    let link = format!("href=\"/support/check-ins#offer-{kind}\"");
    let page = console.page("/").await;
    page.lines()
        .find(|line| line.contains(&link))
        .map(str::to_owned)
}

async fn offer_release(hub: &Hub, version: &str, file: Vec<u8>) {
    hub.offer(
        json!({ "release": version }),
        &format!("ringfort-{version}-{TARGET}.tar.gz"),
        file,
    )
    .await;
}

async fn updatable_site(hub: &Hub, name: &str) -> Node {
    let keys = trusted(hub.vendor.dir.path().join("hub").as_path());
    let environment = [
        ("RINGFORT_UPDATE_KEYS", keys.to_str().unwrap()),
        ("RINGFORT_TEST_PROBATION", "3"),
    ];
    Node::start_with(&hub.vendor.path(name), &[], &environment).await
}

#[tokio::test]
async fn an_offer_brings_a_banner_and_one_mail_and_installs_only_for_an_admin() {
    let (hub, relay) = (
        Hub::start().await,
        mail::Site::start(&["relay", "starttls", "10000000"]).await,
    );
    let site = relay.mailing_node("smtp", "admin@site.example", &[]).await;
    hub.vendor.be_trusted_by(&site.owner()).await;
    hub.enrol(&site.owner(), "north").await;

    hub.offer_app(
        "1.1.0",
        hub.package("1.1.0", "buckets.readings = {}", WORKING),
    )
    .await;
    hub.until_round_trip("north").await;
    let console = Browser::signed_in(&site, "admin", &["admin"]).await;
    let offer = offer_on_overview(&console, "app").await.unwrap();
    assert!(offer.contains("1.1.0"), "{offer}");
    assert_eq!(app_version(&site).await, Value::Null);

    let operator = site.client("operator", &["operate"]).await;
    assert_eq!(
        ask(&operator, "POST", "hub/offers/app/install", json!({}))
            .await
            .status,
        403
    );
    assert_eq!(
        ask(
            &site.owner(),
            "POST",
            "hub/offers/app/install",
            json!({ "version": "1.0.9" })
        )
        .await
        .status,
        409
    );

    let installed = cli::run(&site, &["hub", "install", "app"]);
    assert!(
        installed.out.contains("read and write bucket `readings`"),
        "{installed:?}"
    );
    assert_eq!(app_version(&site).await, "1.1.0");
    assert_eq!(offer_on_overview(&console, "app").await, None);

    relay.all_sent(60).await;
    assert_eq!(relay.mails("is available").len(), 1);
}

#[tokio::test]
async fn the_window_installs_no_unsigned_older_or_wider_package() {
    let hub = Hub::start().await;
    let site = hub.site("north").await;
    set(&site.owner(), "update_window", ALWAYS).await;
    set(&site.owner(), "app_unsigned", "true").await;
    let console = Browser::signed_in(&site, "admin", &["admin"]).await;

    hub.package("1.1.0", "", WORKING);
    let unsigned = hub.vendor.pack_with(&["--unsigned"]);
    let stranger = Vendor::new();
    stranger.write("app.js", WORKING);
    for (version, package, problem, admin_gets) in [
        ("1.1.0", unsigned, "no trusted key has signed", 422),
        (
            "1.2.0",
            hub.package("0.9.0", "", WORKING),
            "has version 0.9.0, but it was offered as 1.2.0",
            422,
        ),
        (
            "1.3.0",
            stranger.pack_setup("1.3.0", ""),
            "no trusted key has signed",
            422,
        ),
        (
            "1.4.0",
            hub.package("1.4.0", "buckets.readings = {}", WORKING),
            "new rights",
            200,
        ),
        (
            "1.5.0",
            hub.package("1.5.0", "tasks.nightly = { every = \"1d\" }", WORKING),
            "set-up",
            200,
        ),
    ] {
        hub.offer_app(version, package).await;
        until_view(&site, version, |view| {
            view["offers"][0]["version"] == version
        })
        .await;
        until_problem(&site, &console, problem).await;
        assert_eq!(
            ask(&site.owner(), "POST", "hub/offers/app/check", json!({}))
                .await
                .status,
            admin_gets
        );
        assert_eq!(app_version(&site).await, "1.0.0");
    }

    hub.offer_app("1.6.0", hub.package("1.6.0", "", WORKING))
        .await;
    eventually("the upgrade", async || {
        (app_version(&site).await == "1.6.0").then_some(())
    })
    .await;
    let log = get(&site.owner(), "audit?limit=200").await;
    let entries = log["entries"].as_array().unwrap();
    assert!(
        entries.iter().any(|it| it["by"] == "update window"),
        "{log}"
    );

    let mut backup = String::new();
    let compressed = call(&site.owner(), "GET", "/v1/backup", &[], "").await.body;
    flate2::read::MultiGzDecoder::new(&*compressed)
        .read_to_string(&mut backup)
        .unwrap();
    assert!(backup.contains("\"check_in_every\""));
    assert!(!backup.contains("\"update_window\""));
}

#[tokio::test]
async fn one_of_five_sites_tries_a_failing_package_and_the_others_never_get_it() {
    let hub = Hub::start().await;
    let names = ["a", "b", "c", "d", "e"];
    let (mut sites, mut callers) = (Vec::new(), Vec::new());
    for name in names {
        let site = hub.site(name).await;
        set(&site.owner(), "update_window", ALWAYS).await;
        callers.push(site.client("devices", &["data"]).await);
        sites.push(site);
    }
    join_all(names.map(|name| hub.until_round_trip(name))).await;

    hub.offer_app("1.1.0", hub.package("1.1.0", "", FAILING))
        .await;
    let rollout = eventually("the hub holds the offer", async || {
        for _ in 0..5 {
            join_all(
                callers
                    .iter()
                    .map(|caller| call(caller, "GET", "/app/", &[], "")),
            )
            .await;
        }
        Some(hub.get("/app/offers").await["offers"][0]["rollout"].take())
            .filter(|it| it["status"] == "held")
    })
    .await;
    join_all(names.map(|name| hub.until_round_trip(name))).await;

    assert_eq!(rollout["rollbacks"].as_array().unwrap().len(), 1);
    for (name, site) in names.iter().zip(&sites) {
        let deployments = audit(site)
            .await
            .matches("deploys app `metering` 1.1.0")
            .count();
        assert_eq!(
            deployments,
            usize::from(rollout["rollbacks"][0] == *name),
            "{name}"
        );
        assert_eq!(
            (
                app_version(site).await,
                get(&site.owner(), "hub").await["offers"].take()
            ),
            (json!("1.0.0"), json!([]))
        );
    }
    let status = get(&hub.node.owner(), "status").await;
    assert!(
        status["alarms"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|it| it["code"] == "app_alarm")
            .any(|it| it["cause"].to_string().contains("`held`")),
        "{status}"
    );
}

#[tokio::test]
async fn a_file_that_replaces_a_refused_one_is_tried_at_one_site() {
    let hub = Hub::start().await;
    let sites = [hub.site("a").await, hub.site("b").await];
    for site in &sites {
        set(&site.owner(), "update_window", ALWAYS).await;
    }
    let round_trips = || join_all(["a", "b"].map(|name| hub.until_round_trip(name)));

    hub.offer_app("1.1.0", hub.package("0.9.0", "", WORKING))
        .await;
    let skips = async || {
        hub.get("/app/offers").await["offers"][0]["rollout"]["skippedBy"]
            .as_array()
            .unwrap()
            .len()
    };
    eventually("both refusals", async || (skips().await == 2).then_some(())).await;

    hub.offer_app("1.1.0", hub.package("1.1.0", "", WORKING))
        .await;
    let upgraded = async || {
        join_all(sites.iter().map(app_version))
            .await
            .iter()
            .filter(|it| *it == "1.1.0")
            .count()
    };
    eventually("the trial", async || (upgraded().await > 0).then_some(())).await;
    round_trips().await;
    assert_eq!(upgraded().await, 1);
}

#[tokio::test]
async fn a_release_installs_in_the_window_and_a_failing_one_is_held() {
    let hub = Hub::start().await;
    let dir = hub.vendor.dir.path();
    let site = updatable_site(&hub, "north").await;
    hub.enrol(&site.owner(), "north").await;
    set(&site.owner(), "update_window", ALWAYS).await;
    let console = Browser::signed_in(&site, "admin", &["admin"]).await;

    offer_release(&hub, "8.0.0", release(dir, "0.4.0", "")).await;
    until_problem(
        &site,
        &console,
        "is release 0.4.0, but it was offered as 8.0.0",
    )
    .await;
    let _signed = release(dir, "8.1.0", "");
    offer_release(
        &hub,
        "8.1.0",
        std::fs::read(dir.join("packed.tar.gz")).unwrap(),
    )
    .await;
    until_problem(&site, &console, "it is not signed").await;
    assert_eq!(get(&site.owner(), "update").await["update"], Value::Null);

    offer_release(&hub, "9.0.0", release(dir, "9.0.0", "")).await;
    assert_eq!(
        ends(&site, &["complete", "stopped"]).await["release"],
        "9.0.0"
    );

    offer_release(&hub, "9.1.0", release(dir, "9.1.0", "exit 3")).await;
    assert_eq!(ends(&site, &["stopped"]).await["release"], "9.0.0");
    eventually("the hub holds it", async || {
        (hub.get("/app/offers").await["offers"][0]["rollout"]["status"] == "held").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_checked_offer_does_not_install_once_the_hub_holds_it() {
    let hub = Hub::start().await;
    let site = hub.vendor.site("north").await;
    hub.enrol(&site.owner(), "north").await;
    let console = Browser::signed_in(&site, "admin", &["admin"]).await;
    let set_status = async |offer: &str, status: &str| {
        let body = json!({ "status": status }).to_string();
        assert_eq!(
            call(
                &hub.staff,
                "PUT",
                &format!("/app/offers/{offer}/status"),
                &[],
                body
            )
            .await
            .status,
            204
        );
    };

    let package = hub.package("1.1.0", "", WORKING);
    let sha256 = codec::hex(&checksum::sha256(&[&package]));
    hub.offer_app("1.1.0", package).await;
    let plan = console
        .post(
            "/support/check-ins/offer",
            &[("kind", "app"), ("version", "1.1.0")],
        )
        .await;
    let offer = format!("1.1.0 {sha256}");
    assert!(
        plan.text()
            .contains(&format!(r#"name="offer" value="{offer}""#)),
        "{plan:?}"
    );

    let apply = [
        ("do", "apply"),
        ("sha256", &sha256),
        ("revision", "0"),
        ("offer", &offer),
    ];
    for (status, response, version) in [
        ("held", 409, Value::Null),
        ("released", 200, json!("1.1.0")),
    ] {
        set_status("app%20metering%201.1.0", status).await;
        assert_eq!(console.post("/application", &apply).await.status, response);
        assert_eq!(app_version(&site).await, version);
    }

    let site = updatable_site(&hub, "south").await;
    hub.enrol(&site.owner(), "south").await;
    let console = Browser::signed_in(&site, "admin", &["admin"]).await;
    offer_release(&hub, "9.0.0", release(hub.vendor.dir.path(), "9.0.0", "")).await;
    assert_eq!(
        ask(&site.owner(), "POST", "hub/offers/release/check", json!({}))
            .await
            .status,
        200
    );
    set_status("release%209.0.0", "held").await;
    assert_eq!(
        ask(&site.owner(), "POST", "update/resume", json!({}))
            .await
            .status,
        409
    );
    assert_eq!(
        console
            .post("/settings/updates/order", &[("order", "resume")])
            .await
            .status,
        409
    );

    set_status("release%209.0.0", "released").await;
    assert_eq!(
        ask(&site.owner(), "POST", "update/resume", json!({}))
            .await
            .status,
        200
    );
    assert_eq!(
        ends(&site, &["complete", "stopped"]).await["release"],
        "9.0.0"
    );
}

#[tokio::test]
async fn without_a_hub_the_list_of_releases_brings_the_offer() {
    let hub = Hub::start().await;
    let site = updatable_site(&hub, "north").await;

    // The hub's bucket serves as any web server.
    assert_eq!(
        cli::run(&hub.node, &["fleet", "set", "sites", "--read", "offers"]).code,
        0
    );
    let list = json!({ "schema": 1, "releases": [{ "version": "9.0.0", "assets": [{ "name": TARGET, "url": "file" }] }] });
    for (key, file) in [
        ("list.json", list.to_string().into_bytes()),
        ("file", release(hub.vendor.dir.path(), "9.0.0", "")),
    ] {
        assert_eq!(
            call(
                &hub.staff,
                "PUT",
                &format!("/v1/files/offers/{key}"),
                &[],
                file
            )
            .await
            .status,
            200
        );
    }
    set(&site.owner(), "check_in_every", "5s").await;
    set(
        &site.owner(),
        "update_url",
        &format!("{}/v1/files/offers/list.json", hub.url_for("north")),
    )
    .await;

    until_view(&site, "the offer", |view| {
        view["offers"][0]["version"] == "9.0.0"
    })
    .await;

    // The site has no relay. The list's success must not hide that, nor the mail's failure the
    // offer.
    set(&site.owner(), "hub_url", "mailto:sites@vendor.example").await;
    assert_eq!(
        ask(&site.owner(), "POST", "hub/check-in", json!({}))
            .await
            .status,
        422
    );
    let view = until_view(&site, "both results", |view| {
        view["offers"][0]["version"] == "9.0.0"
    })
    .await;
    assert!(
        view["last_check_in"]["failure"]
            .to_string()
            .contains("`mail_server`"),
        "{view}"
    );

    let console = Browser::signed_in(&site, "admin", &["admin"]).await;
    let offer = offer_on_overview(&console, "release").await.unwrap();
    assert!(offer.contains("9.0.0"), "{offer}");
    let checked = console
        .post(
            "/support/check-ins/offer",
            &[("kind", "release"), ("version", "9.0.0")],
        )
        .await;
    assert_eq!(
        checked.header("location"),
        Some("/settings/updates"),
        "{checked:?}"
    );
    assert!(get(&site.owner(), "hub").await["last_check_in"]["failure"].is_string());

    console
        .post("/settings/updates/order", &[("order", "resume")])
        .await;
    assert_eq!(
        ends(&site, &["complete", "stopped"]).await["release"],
        "9.0.0"
    );
    assert_eq!(hub.get("/app/sites").await["rows"], json!([]));
}
