//! `ls`, `show`, `create`, `set` and `rm` of each noun, and `ringfort alarms`.

use std::net::TcpListener;

use serde_json::{Value, json};

use crate::support::sinks::Shop;
use crate::support::{ended, eventually};

#[track_caller]
fn json_of(shop: &Shop, line: &str) -> Value {
    shop.run(&format!("{line} --json"), 0).json()
}

/// Checks that `NOUN set x OPTIONS` changes these fields of the definition, and no others.
#[track_caller]
fn assert_set(shop: &Shop, noun: &str, options: &str, changes: Value) {
    let definition = || {
        let shown = json_of(shop, &format!("{noun} show x"));
        shown
            .get("definition")
            .unwrap_or(&shown)
            .as_object()
            .unwrap()
            .clone()
    };
    let mut expected = definition();
    expected.extend(changes.as_object().unwrap().clone());

    let changed = shop.run(&format!("{noun} set x {options}"), 0);
    assert!(!changed.err.contains("warning"), "{changed:?}");
    assert_eq!(definition(), expected);
}

/// A server that never responds, and a URL on it. The runs of a source then change nothing.
fn silent_server() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/rows?key=1", listener.local_addr().unwrap());
    (listener, url)
}

fn write_secret(shop: &Shop) {
    ringfort::base::user_file::write_new_secret(
        &shop.dir.path().join("secret"),
        b"tall ships at dawn",
    )
    .unwrap();
}

#[tokio::test]
async fn fleet_set_changes_only_the_given_options() {
    let shop = Shop::start().await;
    shop.run("fleet keygen", 0);
    shop.run("fleet create x --key public.pem --read orders/{id}/ --write orders/{id} --rate 7 --volume 2MiB", 0);
    shop.run("fleet block x stolen", 0);
    assert!(shop.run("fleet show x", 0).out.contains("7/s"));

    assert_set(&shop, "fleet", "--rate 9", json!({ "rate": 9 }));
    assert_set(
        &shop,
        "fleet",
        "--volume none --no-read",
        json!({ "volume": 0, "read": [] }),
    );
    assert_set(
        &shop,
        "fleet",
        "--read orders/{id} --no-write",
        json!({ "read": ["orders/{id}"], "write": [] }),
    );

    shop.run("fleet keygen --private new.key --public new.pem", 0);
    let key = std::fs::read_to_string(shop.dir.path().join("new.pem")).unwrap();
    assert_eq!(
        json_of(&shop, "fleet set x --key new.pem")["keys"],
        json!([key])
    );
}

#[tokio::test]
async fn task_set_changes_only_the_given_options() {
    let shop = Shop::start().await;
    let call = format!("{}?key=1", shop.receiver.url);
    shop.run(
        &format!("task create x --every 1d --call {call} --late 2h --overlap wait --limit 5m"),
        0,
    );
    shop.run("task pause x", 0);
    assert_set(
        &shop,
        "task",
        "--tries 5",
        json!({ "tries": 5, "call": call }),
    );

    let set_cron = |cron: &str| {
        let mut command = shop.command("task set x --json --cron");
        command.arg(cron);
        ended(command).json()
    };
    assert_eq!(set_cron("0 2 * * *")["definition"]["cron"], "0 2 * * *");
    assert_set(
        &shop,
        "task",
        "--zone Europe/Oslo",
        json!({ "zone": "Europe/Oslo" }),
    );
    assert_eq!(set_cron("0 3 * * *")["definition"]["zone"], "Europe/Oslo");
    assert_set(
        &shop,
        "task",
        "--every 2h",
        json!({ "every": "2h", "cron": null, "zone": null }),
    );

    assert_set(&shop, "task", "--no-call", json!({ "call": null }));
    assert_eq!(json_of(&shop, "task show x")["paused"], true);
}

#[tokio::test]
async fn sink_set_changes_only_the_given_options() {
    let shop = Shop::start().await;
    write_secret(&shop);
    shop.run("bucket create returns", 0);
    let to = format!("{}?key=1", shop.receiver.url);
    shop.run(
        &format!(
            "sink create x --bucket orders --to {to} --single --keep 0 --authorization-file secret"
        ),
        0,
    );

    assert_set(
        &shop,
        "sink",
        "--behind 1h",
        json!({ "behind": "1h", "to": to }),
    );
    assert_set(&shop, "sink", "--no-single", json!({ "single": false }));
    assert_set(
        &shop,
        "sink",
        "--bucket orders --bucket returns",
        json!({ "buckets": ["orders", "returns"] }),
    );
    assert_eq!(json_of(&shop, "sink show x")["has_authorization"], true);

    assert!(
        shop.run("sink set x --to pull", 0)
            .err
            .contains("the Authorization value was removed")
    );
}

#[tokio::test]
async fn source_set_changes_only_the_given_options() {
    let shop = Shop::start().await;
    write_secret(&shop);
    let (_server, from) = silent_server();
    let create = format!("source create x --from {from} --bucket rows --every 1h --max-removed 30");
    shop.run(&create, 64);
    let layout = "--key id --format csv --separator tab --skip-lines 2 --encoding windows-1252";
    shop.run(
        &format!("{create} --mirror {layout} --secret-file secret"),
        0,
    );

    assert_set(
        &shop,
        "source",
        "--every 2h",
        json!({ "every": "2h", "from": from }),
    );
    assert_set(
        &shop,
        "source",
        "--max-removed 50",
        json!({ "max_removed": 50 }),
    );
    assert_set(&shop, "source", "--no-mirror", json!({ "mode": "add" }));
    assert_eq!(json_of(&shop, "source show x")["has_secret"], true);

    let refused = ended(shop.command("task set x --tries 5"));
    assert!(refused.code != 0, "{refused:?}");
    assert!(refused.err.contains("use `ringfort source`"), "{refused:?}");

    let (_other_server, other) = silent_server();
    assert!(
        shop.run(&format!("source set x --from {other}"), 0)
            .err
            .contains("the secret was removed")
    );
}

#[tokio::test]
async fn user_set_changes_only_the_given_options() {
    let shop = Shop::start().await;
    write_secret(&shop);
    shop.run("user create x --scope support --no-password", 0);
    shop.run("user create x --no-password", 64);
    shop.run("user set x", 64);

    assert_set(
        &shop,
        "user",
        "--password-file secret",
        json!({ "password": true, "scopes": ["support"] }),
    );
    assert_set(&shop, "user", "--scope data", json!({ "scopes": ["data"] }));
}

#[tokio::test]
async fn set_creates_nothing() {
    let shop = Shop::start().await;
    for (noun, options) in [
        ("fleet", "--rate 1"),
        ("queue", "--n 1"),
        ("sink", "--bucket orders --to pull"),
        ("source", "--every 1h"),
        ("task", "--every 1h"),
        ("user", "--scope admin"),
    ] {
        shop.run(&format!("{noun} set x {options}"), 66);
        shop.run(&format!("{noun} show x"), 66);
    }
}

#[tokio::test]
async fn create_warns_if_the_name_existed() {
    let shop = Shop::start().await;
    shop.run("fleet keygen", 0);
    let (_server, from) = silent_server();

    for line in [
        "bucket create b",
        "index create orders item",
        "fleet create f --key public.pem --read orders/{id}",
        "sink create s --bucket orders --to pull",
        "task create t --every 1h",
        &format!("source create rows --from {from} --bucket rows --every 1h"),
    ] {
        assert!(!shop.run(line, 0).err.contains("already existed"), "{line}");
        assert!(shop.run(line, 0).err.contains("already existed"), "{line}");
    }
}

#[tokio::test]
async fn queue_verbs_leave_other_buckets_alone() {
    let shop = Shop::start().await;
    assert_eq!(json_of(&shop, "queue create jobs")["n"], 3);
    shop.run("queue put jobs 1", 0);
    shop.run("queue create jobs --n 1", 65);
    assert_eq!(json_of(&shop, "queue show jobs")["ready"], 1);
    assert!(shop.run("queues", 0).out.contains("jobs"));
    assert_eq!(json_of(&shop, "queue set jobs --n 5")["n"], 5);
    shop.run("queue rm jobs", 0);
    shop.run("queue show jobs", 66);

    let before = json_of(&shop, "bucket show orders");
    for line in [
        "queue create orders",
        "queue set orders --n 1",
        "queue rm orders",
    ] {
        shop.run(line, 65);
    }
    assert_eq!(json_of(&shop, "bucket show orders"), before);
}

#[tokio::test]
async fn show_finds_exactly_the_named_entry() {
    let shop = Shop::start().await;

    let token = json_of(&shop, "token create sensors --scope data");
    assert_eq!(json_of(&shop, "token show sensors")["id"], token["id"]);
    assert!(
        shop.run(&format!("token show {}", token["id"]), 0)
            .out
            .contains("sensors")
    );

    shop.run("index create orders item", 0);
    assert_eq!(json_of(&shop, "index show orders item")["state"], "ready");

    std::fs::write(shop.dir.path().join("image"), "12345").unwrap();
    shop.run("bucket create firmware --kind file", 0);
    shop.run("file put firmware v10 image", 0);
    assert_eq!(json_of(&shop, "file show firmware v10")["size"], 5);

    let member = &json_of(&shop, "nodes")["members"][0];
    assert_eq!(
        json_of(&shop, &format!("node show {}", member["id"]))["name"],
        member["name"]
    );

    assert_eq!(shop.run("app show", 0).out, shop.run("app status", 0).out);
    shop.run("app show Door", 64);

    for line in [
        "token show sensor",
        "index show orders it",
        "file show firmware v1",
        "node show 99",
        "node rm 99",
    ] {
        shop.run(line, 66);
    }
}

#[tokio::test]
async fn invites_and_backups_have_regular_verbs() {
    let shop = Shop::start_with(&[("RINGFORT_PEER_LISTEN", "127.0.0.1:0")]).await;
    shop.run("invite --ttl 1h create", 64);
    assert_eq!(json_of(&shop, "invites")["invites"], json!([]));

    let invite = json_of(&shop, "invite create --ttl 1h");
    assert_eq!(
        json_of(&shop, &format!("invite show {}", invite["id"]))["expires"],
        invite["expires_at"]
    );
    shop.run("invite show 999", 66);

    shop.run("backups ls", 0);
    shop.run("backups create saved", 0);
    assert!(
        shop.run("backup ls", 0)
            .err
            .contains("`ringfort backups ls`")
    );
    assert!(shop.dir.path().join("saved").is_file());
    assert!(shop.dir.path().join("ls").is_file());
}

#[tokio::test]
async fn alarms_are_listed_and_shown() {
    let shop = Shop::start().await;
    shop.run("alarms show sink_behind", 66);

    shop.run(
        "sink create archive --bucket orders --to pull --behind 1s",
        0,
    );
    shop.run("kv put orders 1 waiting", 0);
    eventually("the sink's alarm", async || shop.alarm("sink_behind").await).await;

    let table = shop.run("alarms", 0).out;
    let row = table
        .lines()
        .find(|row| row.contains("sink_behind"))
        .unwrap();
    assert!(table.starts_with("SEVERITY"), "{table}");
    assert!(row.starts_with("warning"), "{table}");
    assert!(row.contains("archive"), "{table}");

    let all = json_of(&shop, "alarms");
    assert!(
        all["alarms"]
            .as_array()
            .unwrap()
            .iter()
            .any(|it| it["alarm"]["code"] == "sink_behind"),
        "{all}"
    );
    assert_eq!(
        json_of(&shop, "alarms show sink_behind")["alarms"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    for line in ["alarms show sink_behind", "alarms --verbose"] {
        assert!(shop.run(line, 0).out.contains("\nto do"), "{line}");
    }
}
