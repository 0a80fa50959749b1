//! How bundles, alarms and crash reports leave a site: through a real mail relay, and by an upload.
//! `ways_out.py` is the other end.

use std::fs;
use std::process::Command;

use ringfort::base::{codec, rng};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::access::write_pair;
use crate::support::mail::{PASSWORD, Site};
use crate::support::members::{cluster, get};
use crate::support::settings::set;
use crate::support::{Ask, call, eventually, rescue};

const ANN: &str = "ann@vendor.example";
const BOB: &str = "bob@vendor.example";

fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Lines that do not pack: each adds about 9 kB to a bundle.
fn noise(lines: usize) -> impl Iterator<Item = String> {
    (0..lines).map(|_| codec::base64(&rng::array::<3000>().unwrap()))
}

#[tokio::test]
async fn parts_fit_the_limit_of_the_relay_and_one_that_is_missing_is_named() {
    let site = Site::start(&["relay", "tls", "400000"]).await;
    site.log(noise(80)).await;
    let _node = site
        .mailing_node("smtps", &format!("{ANN}, {BOB}"), &[])
        .await;
    site.ok(&["bundle", "send"]);
    site.all_sent(60).await;
    assert_eq!(site.mails("bundle").len(), 2 * 3);
    let second = |person| {
        let mut parts = fs::read_dir(site.path(person))
            .unwrap()
            .map(|file| file.unwrap().path());
        parts
            .find(|path| path.extension().unwrap() == "part002of003")
            .unwrap()
    };
    fs::rename(second(BOB), second(ANN).with_extension("part002of003 (1)")).unwrap();
    let twice = site.open(ANN, &[]);
    let never = site.open(BOB, &[]);
    assert_eq!(twice.code, 0, "{twice:?}");
    assert!(never.code == 65, "{never:?}");
    assert!(never.err.contains("missing: part 2 of 3"), "{never:?}");
}

#[tokio::test]
async fn the_text_of_a_mail_hides_the_names_that_its_bundle_hides() {
    let site = Site::start(&["relay", "starttls", "10000000"]).await;
    // An alarm that names the machine.
    let node = site.mailing_node("smtp", ANN, &[]).await;
    fs::rename(site.path("data/journal"), site.path("journal")).unwrap();
    eventually("the alarm", async || {
        node.status().await["alarms"].get(0).cloned()
    })
    .await;
    site.ok(&["bundle", "send", "--hide-names", "-o", "copy.zip"]);
    let mail = eventually("the mail", async || site.mails("bundle").pop())
        .await
        .to_string();
    assert!(mail.contains("removed or renamed"), "{mail}");
    assert!(!mail.contains("kiln-seven"), "{mail}");
    assert!(
        fs::read_to_string(site.path("copy.names.json"))
            .unwrap()
            .contains("kiln-seven")
    );
}

#[tokio::test]
async fn a_mail_that_is_refused_for_good_is_given_up_and_shown_although_a_later_one_passed() {
    let site = Site::start(&["relay", "starttls", "10000000"]).await;
    let node = site
        .mailing_node("smtp", &format!("nobody@vendor.example, {ANN}"), &[])
        .await;
    site.ok(&["bundle", "send"]);
    site.all_sent(60).await;
    assert_eq!(site.mails("bundle").len(), 1);
    assert_eq!(
        site.mails("bundle")[0]["helo"].as_str(),
        Some(host_name().as_str())
    );
    eventually("the alarm", async || {
        node.status().await["alarms"]
            .to_string()
            .contains("mail_failing")
            .then_some(())
    })
    .await;

    let admin = node.client("t", &["admin"]).await;
    let page = eventually("the history", async || {
        let page = call(&admin, "GET", "/support?done=sent", &[], "")
            .await
            .text()
            .to_owned();
        page.contains("fails to mail diagnostics bundle")
            .then_some(page)
    })
    .await;
    assert!(page.contains("No such mailbox"), "{page}");
    assert!(!page.contains(r#"class="notice ok""#), "{page}");
}

#[tokio::test]
async fn each_cause_of_crashes_is_mailed_once() {
    let site = Site::start(&["relay", "starttls", "10000000"]).await;
    let node = site.mailing_node("smtp", ANN, &[]).await;
    let mut last = None;
    for (signal, mails) in [(Signal::ABORT, 1), (Signal::ABORT, 1), (Signal::KILL, 2)] {
        let worker = eventually("a new worker", async || {
            let status = node
                .owner()
                .ask(hyper::Method::GET, "/v1/status")
                .await
                .ok()?;
            Pid::from_raw(status["worker_pid"].as_i64()? as i32).filter(|pid| Some(*pid) != last)
        })
        .await;
        last = Some(worker);
        kill_process(worker, signal).unwrap();
        eventually("its mail", async || {
            rescue::wake(&node.data).await;
            (site.mails("crash").len() >= mails && site.waiting() == 0).then_some(())
        })
        .await;
    }
    let mails: Vec<String> = site.mails("crash").iter().map(Value::to_string).collect();
    assert!(mails.len() == 2, "{mails:?}");
    assert!(mails[0].contains("SIGABRT"), "{mails:?}");
    assert!(mails[1].contains("SIGKILL"), "{mails:?}");
}

#[tokio::test]
async fn the_password_of_the_relay_in_a_log_stops_the_bundle() {
    let site = Site::start(&["relay", "starttls", "10000000"]).await;
    site.log([codec::base64(format!("\0ringfort\0{PASSWORD}").as_bytes())].into_iter())
        .await;
    let _node = site.mailing_node("smtp", ANN, &[]).await;
    let refused = site.run(&["bundle", "create"]);
    assert!(refused.code != 0, "{refused:?}");
    assert!(
        refused.err.contains("the password for the mail relay"),
        "{refused:?}"
    );
}

#[tokio::test]
async fn an_upload_goes_through_the_proxy_keeps_its_signature_and_follows_no_redirect() {
    let site = Site::start(&["vendor"]).await;
    let url = format!("https://localhost:{}/in/?sig=S3cret", site.ports[0]);
    let proxy = format!("http://127.0.0.1:{}", site.ports[1]);
    let authority = site.path("cert.pem");
    let environment = [
        ("RINGFORT_SUPPORT_URL", url.as_str()),
        ("RINGFORT_UPDATE_PROXY", &proxy),
        ("RINGFORT_UPDATE_CA", authority.to_str().unwrap()),
    ];
    let _node = site.node(&environment).await;
    site.ok(&["bundle", "send"]);
    let target = site.events("upload")[0]["target"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(target.starts_with("/in/ringfort-"), "{target}");
    assert!(target.ends_with(".zip?sig=S3cret"), "{target}");
    assert_eq!(site.events("proxy").len(), 1);

    // What was looked at is what goes.
    let id = site
        .ok(&["bundle", "preview", "--hide-names", "--json"])
        .json()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let seen = site
        .ok(&["bundle", "preview", "--id", &id, "manifest.json"])
        .out;
    site.ok(&["bundle", "send", "--id", &id]);
    site.ok(&["bundle", "open", "upload.zip"]);
    assert_eq!(
        fs::read_to_string(site.path("upload/manifest.json")).unwrap(),
        seen
    );
    let history = site.ok(&["bundle", "history"]).out;
    assert!(
        history.contains(&format!("{id} to “https://localhost")),
        "{history}"
    );
    assert!(!history.contains("S3cret"), "{history}");

    fs::write(site.path("redirect"), "").unwrap();
    let refused = site.run(&["bundle", "send"]);
    assert!(refused.err.contains("302"), "{refused:?}");
    assert!(!refused.err.contains("S3cret"), "{refused:?}");
    write_pair(site.dir.path(), -1, 20);
    let refused = site.run(&["bundle", "send"]);
    assert!(refused.err.contains("certificate"), "{refused:?}");
    assert_eq!(site.events("upload").len(), 3);
}

#[tokio::test]
async fn a_download_is_listed_without_a_majority_too() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), 3).await;
    eventually("all vote", async || {
        get(&nodes[0], "/v1/members").await["members"]
            .as_array()?
            .iter()
            .all(|one| one["voter"] == true)
            .then_some(())
    })
    .await;
    nodes.truncate(1);
    let made = call(&nodes[0].owner(), "POST", "/v1/debug/bundle", &[], "{}")
        .await
        .json();
    let id = made["id"].as_str().unwrap();
    call(
        &nodes[0].owner(),
        "GET",
        &format!("/v1/debug/bundles/{id}"),
        &[],
        "",
    )
    .await;
    let listed = get(&nodes[0], "/v1/debug/bundles").await;
    assert_eq!(
        listed["history"][0]["what"],
        format!("downloads diagnostics bundle {id}")
    );
}

#[tokio::test]
async fn a_signed_address_is_used_as_given() {
    let site = Site::start(&["vendor"]).await;
    let target = "/in/case%2017.zip?X-Amz-Signature=a%2Fb&x=1";
    let url = format!("https://localhost:{}{target}", site.ports[0]);
    let authority = site.path("cert.pem");
    let _node = site
        .node(&[
            ("RINGFORT_SUPPORT_URL", &url),
            ("RINGFORT_UPDATE_CA", authority.to_str().unwrap()),
        ])
        .await;
    site.ok(&["bundle", "send"]);
    assert_eq!(site.events("upload")[0]["target"], target);
}

#[tokio::test]
async fn a_refused_login_pauses_the_queue_until_the_password_is_set() {
    let site = Site::start(&["relay", "starttls", "10000000"]).await;
    let node = site.node(&[]).await;
    // Neither the mail of an alarm nor the first check of the login may meet the changed password
    // before the bundle does.
    for (key, value) in site
        .mail_settings()
        .into_iter()
        .filter(|(key, _)| *key != "mail_to")
    {
        set(&node, key, value).await;
    }
    set(&node, "support_mail", format!("{ANN}, {BOB}")).await;
    eventually("the check", async || {
        site.events("login")
            .iter()
            .any(|login| login["ok"] == true)
            .then_some(())
    })
    .await;
    let logins = || {
        site.events("login")
            .iter()
            .filter(|login| login["ok"] == false)
            .count()
    };
    let before = logins();
    fs::write(site.path("password"), "changed-at-the-relay").unwrap();
    site.ok(&["bundle", "send"]);
    eventually("the alarm", async || {
        node.status().await["alarms"]
            .to_string()
            .contains("Mail is paused")
            .then_some(())
    })
    .await;
    assert!(site.run(&["bundle", "send"]).err.contains("mail is paused"));
    assert_eq!((logins() - before, site.waiting()), (1, 2));

    site.ok(&["config", "set", "mail_password", "--file", "password"]);
    site.all_sent(60).await;
    let got: Vec<Value> = site
        .mails("bundle")
        .iter()
        .map(|mail| mail["to"].clone())
        .collect();
    assert_eq!((got, logins() - before), (vec![ANN.into(), BOB.into()], 1));
}

mod long {
    use super::*;

    /// Takes two minutes: `tests/run --long mail`.
    #[tokio::test]
    async fn a_large_bundle_passes_a_bad_relay_and_nobody_gets_a_part_twice() {
        let faults = ["refuse", "stall", "hang-up", "slow", "lose"];
        let site = Site::start(&[&["relay", "starttls", "10000000"][..], &faults].concat()).await;
        site.log(noise(3500)).await;
        let key = Command::new("age-keygen").output().unwrap().stdout;
        fs::write(site.path("support.key"), &key).unwrap();
        let public = str::from_utf8(&key)
            .unwrap()
            .split_whitespace()
            .find(|word| word.starts_with("age1"))
            .unwrap();
        let node = site
            .mailing_node("smtp", ANN, &[("RINGFORT_SUPPORT_KEY", public)])
            .await;
        site.ok(&["bundle", "send"]);
        let made = get(&node, "/v1/debug/bundles").await["bundles"][0].take();
        site.all_sent(180).await;
        assert_eq!(
            faults.map(|fault| site.events(fault).len()),
            [1; 5],
            "each fault has hit"
        );

        // The relay said yes to one mail and lost it: only the receiver can know.
        let refused = site.open(ANN, &["--key", "support.key"]);
        assert!(refused.code == 65, "{refused:?}");
        assert!(refused.err.contains("missing: part"), "{refused:?}");
        site.ok(&refused
            .err
            .split('`')
            .nth(1)
            .unwrap()
            .split(' ')
            .skip(1)
            .collect::<Vec<_>>());
        site.all_sent(60).await;
        let opened = site.open(ANN, &["--key", "support.key"]);
        assert_eq!(opened.code, 0, "{opened:?}");
        let mails = site.mails("bundle");
        let bytes = made["bytes"].as_u64().unwrap();
        eprintln!(
            "{bytes} bytes in mails of {:?}",
            mails
                .iter()
                .map(|mail| mail["bytes"].as_u64().unwrap())
                .collect::<Vec<_>>()
        );
        assert!(bytes > 28_000_000, "{bytes} bytes in {mails:?}");
        assert!(mails.len() == 5, "{bytes} bytes in {mails:?}");

        let small = site.ok(&["bundle", "create", "--small", "--json"]).json()["bundle"].take();
        eprintln!("--small: {} bytes", small["bytes"]);
        assert!(small["bytes"].as_u64().unwrap() < 8_000_000, "{small}");
        assert!(small.to_string().contains("left out for size"), "{small}");
    }
}
