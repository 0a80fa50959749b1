//! The hub requests a bundle, and the site decides.

use std::process::Command;

use rustix::process::Signal;
use serde_json::json;

use crate::support::api::{ask, get};
use crate::support::apps::set;
use crate::support::cluster::Cluster;
use crate::support::hub::{Hub, audit, until_view};
use crate::support::{call, cli, eventually, mail};

#[tokio::test]
async fn no_bundle_leaves_for_a_declined_request_and_the_reviewed_one_for_the_next() {
    let (hub, relay) = (
        Hub::start().await,
        mail::Site::start(&["relay", "starttls", "10000000"]).await,
    );
    let site = relay
        .mailing_node(
            "smtp",
            "admin@site.example",
            &[("RINGFORT_SUPPORT_KEY", &hub.support_key())],
        )
        .await;
    let owner = site.owner();
    hub.enrol(&owner, "north").await;

    hub.request_bundle("north", "Ticket 7").await;
    let id = hub.until_request_is("north", "open").await["site"]["request"]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let bundle = ask(
        &owner,
        "POST",
        "debug/bundle",
        json!({ "hide_names": true }),
    )
    .await
    .json()["id"]
        .take();
    let send = async |client| {
        ask(
            client,
            "POST",
            &format!("hub/requests/{id}/send"),
            json!({ "bundle": bundle }),
        )
        .await
        .status
    };
    let vendor_token = site.client("vendor", &["support"]).await;
    assert_eq!(send(&vendor_token).await, 403);

    assert!(cli::run(&site, &["hub"]).out.contains("Ticket 7"));
    assert_eq!(cli::run(&site, &["hub", "decline"]).code, 0);
    assert_eq!(send(&owner).await, 409);
    hub.until_request_is("north", "declined").await;
    hub.until_round_trip("north").await;
    assert_eq!(hub.get("/v1/files/inbox").await["files"], json!([]));

    hub.request_bundle("north", "Ticket 8").await;
    hub.until_request_is("north", "open").await;
    assert_eq!(
        cli::run(&site, &["hub", "send", "--id", bundle.as_str().unwrap()]).code,
        0
    );
    hub.until_request_is("north", "sent").await;
    assert_ne!(
        hub.open_newest_bundle("north").await["site"],
        "north",
        "that bundle has pseudonyms"
    );

    let audit = audit(&site).await;
    for step in [
        "Ticket 7",
        "declines to send",
        "Ticket 8",
        "takes diagnostics bundle",
        "sends diagnostics bundle",
    ] {
        assert_eq!(audit.matches(step).count(), 1, "{step} in {audit}");
    }
    relay.all_sent(60).await;
    assert_eq!(relay.mails("requests a bundle").len(), 2);
}

#[tokio::test]
async fn consent_in_advance_needs_a_key_and_covers_four_bundles_a_day() {
    let hub = Hub::start().await;
    let mut site = hub.site("north").await;
    set(&site.owner(), "hub_bundles", "never").await;
    hub.request_bundle("north", "first").await;
    hub.until_request_is("north", "declined").await;

    set(&site.owner(), "hub_bundles", "always").await;
    hub.request_bundle("north", "second").await;
    until_view(&site, "the missing key", |view| {
        view["requests"][0]["problem"]
            .to_string()
            .contains("support_key")
    })
    .await;
    assert_eq!(hub.get("/v1/files/inbox").await["files"], json!([]));

    set(&site.owner(), "support_key", &hub.support_key()).await;
    for _ in 0..4 {
        hub.until_request_is("north", "sent_automatically").await;
        hub.request_bundle("north", "again").await;
        // A restart must not reset the count.
        if hub.get("/v1/files/inbox").await["files"]
            .as_array()
            .unwrap()
            .len()
            == 2
        {
            site.stop();
            site = crate::support::Node::start(&site.data.clone()).await;
        }
    }
    until_view(&site, "the limit", |view| {
        view["requests"][0]["problem"]
            .to_string()
            .contains("of a day")
    })
    .await;
    assert_eq!(
        hub.get("/v1/files/inbox").await["files"]
            .as_array()
            .unwrap()
            .len(),
        4
    );
    assert_eq!(hub.open_newest_bundle("north").await["site"], "north");
}

#[tokio::test]
async fn a_decision_without_a_majority_reaches_the_other_machines_later() {
    let (hub, mut site) = (Hub::start().await, Cluster::start(3).await);
    crate::support::api::three_vote(&site.owner(0)).await;
    hub.enrol(&site.owner(0), "north").await;
    set(&site.owner(0), "support_key", &hub.support_key()).await;
    set(&site.owner(0), "hub_bundles", "always").await;
    let has_settings =
        async || get(&site.owner(2), "hub/summary").await["check_in"]["consent"] == "always";
    eventually("the settings", async || has_settings().await.then_some(())).await;
    (0..2).for_each(|node| site.signal(node, Signal::KILL));

    hub.request_bundle("north", "Ticket 7").await;
    let id = hub.until_request_is("north", "open").await["site"]["request"]["id"].take();
    // This machine cannot know whether the consent still holds.
    let waits = async || {
        get(&site.owner(2), "hub").await["requests"][0]["problem"]
            .to_string()
            .contains("a majority")
    };
    eventually("the lack of a majority", async || {
        waits().await.then_some(())
    })
    .await;
    assert_eq!(hub.get("/v1/files/inbox").await["files"], json!([]));

    let declined = call(
        &site.owner(2),
        "POST",
        &format!("/v1/hub/requests/{}/decline", id.as_str().unwrap()),
        &[],
        "",
    )
    .await;
    assert_eq!(declined.status, 204);
    hub.until_request_is("north", "declined").await;

    site.start_again(0);
    site.ready(0).await;
    eventually("the decision", async || {
        (get(&site.owner(0), "hub").await["requests"][0]["status"] == "declined").then_some(())
    })
    .await;
    let is_audited = async || {
        get(&site.owner(0), "audit")
            .await
            .to_string()
            .contains("declines to send")
    };
    eventually("the audit", async || is_audited().await.then_some(())).await;
}

mod root {
    use std::fs;
    use std::net::TcpStream;
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    use super::{Command, Hub, cli, eventually, set, until_view};
    use crate::support::api::three_vote;
    use crate::support::machines::{self, Machines};
    use crate::support::servers::Daemon;
    use crate::support::{Node, spawn_logged};

    /// Tunnels only to the hub's port, as a customer's proxy would.
    fn start_squid(dir: &std::path::Path, address: &str, hub_port: u16) -> Daemon {
        let rules = format!(
            "acl hub port {hub_port}\nhttp_access allow CONNECT hub\nhttp_access deny all\nhttp_port {address}\n\
             dns_nameservers 127.0.0.1\nvisible_hostname proxy\npid_filename none\naccess_log none\ncache_log /dev/null\n\
             pinger_enable off\n"
        );
        fs::write(dir.join("squid.conf"), rules).unwrap();
        // Squid gives up root.
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
        fs::set_permissions(dir.join("squid.conf"), fs::Permissions::from_mode(0o644)).unwrap();

        // A killed Squid leaves its shared memory behind, so it gets a mount that ends with it.
        let mut command = Command::new("unshare");
        let squid = "mount -t tmpfs none /dev/shm && exec /usr/sbin/squid -N -d 1 -f squid.conf";
        command
            .args(["--mount", "sh", "-c", squid])
            .current_dir(dir);
        Daemon(spawn_logged(command, &dir.join("squid.log")))
    }

    async fn start_site(net: &Machines, dir: &std::path::Path) -> Vec<Node> {
        let mut nodes: Vec<Node> = Vec::new();
        for number in 1..=3 {
            net.close_inbound(number);
            let invite = if number == 1 {
                None
            } else {
                Some(machines::invite(&nodes[0]).await)
            };
            nodes.push(machines::start(net, dir, number, invite.as_deref()).await);
        }
        three_vote(&nodes[0].owner()).await;

        let peer_port = format!("{}:7400", net.address(1)).parse().unwrap();
        assert!(TcpStream::connect_timeout(&peer_port, Duration::from_secs(1)).is_err());
        nodes
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn support_pulls_bundles_from_a_closed_site_behind_squid_also_with_two_machines_down() {
        let (hub, net, dir) = (
            Hub::start().await,
            Machines::beside_host(3),
            tempfile::tempdir().unwrap(),
        );
        let proxy = format!("{}:3128", net.address(254));
        let _squid = start_squid(dir.path(), &proxy, hub.port);
        let mut nodes = start_site(&net, dir.path()).await;

        // From the site's namespaces, the hub's loopback address leads nowhere but through the
        // proxy.
        let hub_url = format!(
            "https://north:{}@127.0.0.2:{}",
            hub.token("north"),
            hub.port
        );
        for (key, value) in [
            ("update_proxy", format!("http://{proxy}")),
            ("update_ca", hub.authority()),
            ("support_key", hub.support_key()),
            ("check_in_every", "5s".to_owned()),
            ("hub_url", hub_url),
        ] {
            set(&nodes[0].owner(), key, &value).await;
        }
        hub.until_site("north", |page| page["site"]["summary"]["machinesUp"] == 3)
            .await;
        let (browser, pages) = hub.browser().await;

        for (reason, machines_up) in [("All is slow", 3), ("Two machines are down", 1)] {
            nodes.iter_mut().take(3 - machines_up).for_each(Node::kill);
            hub.until_site("north", |page| {
                page["site"]["summary"]["machinesUp"] == machines_up
            })
            .await;

            browser.go(&format!("{pages}/sites/north")).await;
            browser.shows("Request a bundle").await;
            browser.fill("input[name=reason]", reason).await;
            browser.click("form:has(input[name=reason]) button").await;

            until_view(&nodes[2], reason, |view| {
                view["requests"][0]["reason"] == reason
            })
            .await;
            let sent = cli::run(&nodes[2], &["hub", "send"]);
            assert_eq!(sent.code, 0, "{sent:?}");
            eventually("the page shows it", async || {
                browser
                    .text()
                    .await
                    .contains(&format!("Sent: “{reason}”"))
                    .then_some(())
            })
            .await;

            let summary = hub.open_newest_bundle("north").await;
            assert_eq!(
                (&summary["site"], &summary["details"]["machines_up"]),
                (&"north".into(), &machines_up.into())
            );
        }
    }
}
