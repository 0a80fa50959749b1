//! Signatures, mistakes in a manifest, plans, and packages in backups.

use std::io::Write;

use flate2::write::GzEncoder;
use ringfort::cli::client::Client;
use ringfort_backup::format::{Line, Reader, Record, Writer};
use ringfort_base::codec;
use ringfort_features::fleets::keys;
use serde_json::{Value, json};

use crate::support::apps::{PROBE, Vendor, apply, ctx, probe, set};
use crate::support::http::get;
use crate::support::manual::code_blocks;
use crate::support::objects::until;
use crate::support::{Node, call, command, ended, eventually, fleets};

/// The backup with another package, and a right checksum.
fn with_package(backup: &[u8], package: &[u8]) -> Vec<u8> {
    let mut reader = Reader::open(backup).unwrap();
    let mut writer = Writer::default();
    while let Some(line) = reader.next_line().unwrap() {
        match line {
            Line::Record(part) if matches!(*part, Record::App(_)) => {
                writer.write_record(&Record::App(codec::base64(package)))
            }
            Line::Record(part) => writer.write_record(&part),
            Line::Value(text) => writer.write_lines(&[text, b"\n"].concat()),
        }
        .unwrap();
    }
    writer.finish().unwrap()
}

#[tokio::test]
async fn only_the_vendors_own_package_runs_also_from_a_backup() {
    let (vendor, old, device) = probe().await;
    ctx(&device, json!(["put", "readings", "a", 7])).await;
    // The backup carries this setting, which must not vouch for it.
    set(&old.owner(), "app_unsigned", "true").await;
    let backup = call(&old.owner(), "GET", "/v1/backup", &[], "").await.body;
    let signed = vendor.pack("1", PROBE);
    let unsigned = vendor.pack_with(&["--unsigned"]);
    let mut altered = signed.clone();
    // The time in the gzip header, which no checksum covers.
    altered[4] ^= 1;
    let node = vendor.site("new").await;
    let owner = node.owner();
    for (package, words) in [
        (unsigned.clone(), "not signed"),
        (altered, "was altered"),
        (Vendor::new().pack("1", PROBE), "does not trust"),
        (signed[..400].to_vec(), "incomplete"),
        (PROBE.into(), "no package"),
    ] {
        for (method, path, body) in [
            ("POST", "/v1/restore", with_package(&backup, &package)),
            ("PUT", "/v1/app", package),
        ] {
            let reply = call(&owner, method, path, &[], body).await;
            assert!(reply.status == 422, "{words}: {}", reply.text());
            assert!(reply.text().contains(words), "{words}: {}", reply.text());
        }
    }
    assert_eq!(
        get(&owner, "/v1/buckets").await.json()["buckets"],
        json!([])
    );
    let admin = node.client("admin", &["admin"]).await;
    assert_eq!(
        call(
            &admin,
            "PUT",
            "/v1/settings/app_unsigned",
            &[],
            r#"{"value":true}"#
        )
        .await
        .status,
        403
    );
    assert_eq!(
        call(&admin, "POST", "/v1/restore", &[], backup.clone())
            .await
            .status,
        200
    );
    assert_eq!(
        ctx(
            &vendor.device(&node.url().await, "m-1"),
            json!(["get", "readings", "a"])
        )
        .await["value"],
        7
    );

    let mut wrapped = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    wrapped.write_all(&signed).unwrap();
    assert_eq!(
        apply(&owner, wrapped.finish().unwrap()).await["changes"],
        json!([])
    );
    apply(&old.owner(), unsigned).await;
    let stranger = Node::start(&vendor.path("stranger")).await;
    assert_eq!(
        call(
            &stranger.owner(),
            "POST",
            "/v1/restore?without_app=true",
            &[],
            backup
        )
        .await
        .json()["stored"],
        1
    );
    assert_eq!(
        get(&stranger.owner(), "/v1/app").await.json()["name"],
        Value::Null
    );
}

#[tokio::test]
async fn a_backup_with_the_first_format_of_packages_still_runs() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-3-app");
    set(&node.owner(), "update_keys", &format!("{fixtures}.pub")).await;
    assert_eq!(
        call(
            &node.owner(),
            "POST",
            "/v1/restore",
            &[],
            std::fs::read(format!("{fixtures}.gz")).unwrap()
        )
        .await
        .status,
        200
    );
    assert_eq!(
        get(&node.owner(), "/app/").await.json(),
        json!({ "cents": 30 })
    );
}

#[test]
fn a_mistake_in_the_manifest_names_its_line() {
    let vendor = Vendor::new();
    for (mistake, words) in [
        ("ttl = 30d", ""),
        ("ttl =\u{a0}'30d'", "no-break space"),
        ("tll = '30d'", "unknown field `tll`"),
        ("ttl = 'soon'", "ttl"),
        ("kind = 'table'", "`strong`"),
        ("n = 'three'", "invalid type"),
        ("[bucket.b]", "unknown field `bucket`"),
        ("[buckets.Big]", "name"),
        ("[fleets.f]\nkeys = ['absent.pem']", "absent.pem"),
        ("[fleets.f]\nkeys = ['vendor.key']", "private key"),
        ("[fleets.f]\nread = ['a/{x}']", "no pattern"),
        (
            "[documents.d]\nfirst = '../tariff.json'",
            "below the app's directory",
        ),
        ("[tasks.t]\ntries = 2\nevery = 'often'", "every"),
        ("[sinks.s]\nto = 'pull'\nbuckets = ['b']", "[buckets.b]"),
        ("[sources.s]\nbucket = 'a'\nsecret = 'x'", "holds no secret"),
        ("[alarms.a]", "missing field `text`"),
    ] {
        vendor.write(
            "app.toml",
            format!("name = 'a'\nversion = '1'\n[buckets.a]\n{mistake}\n"),
        );
        let packed = vendor.run(&["app", "pack", "--unsigned"]);
        let place = format!("app.toml:{}: ", 3 + mistake.lines().count());
        assert!(packed.code == 65, "{mistake}: {packed:?}");
        assert!(packed.err.contains(&place), "{mistake}: {packed:?}");
        assert!(packed.err.contains(words), "{mistake}: {packed:?}");
    }
}

#[test]
fn files_as_editors_on_windows_save_them_give_the_same_package() {
    let vendor = Vendor::new();
    let clean = vendor.pack("1", PROBE);
    let texts = ["app.toml", "app.js", "vendor.key"]
        .map(|file| (file, std::fs::read_to_string(vendor.path(file)).unwrap()));
    for encode in [String::into_bytes, |text: String| {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }] {
        for (file, text) in &texts {
            vendor.write(
                file,
                encode(format!(
                    "\u{feff}{}",
                    text.replace("\r\n", "\n").replace('\n', "\r\n")
                )),
            );
        }
        assert!(vendor.pack_with(&["--key", "vendor.key"]) == clean);
    }
}

#[tokio::test]
async fn the_manuals_manifest_is_planned_applied_and_repeated_and_nothing_is_ever_deleted() {
    let example = code_blocks(
        include_str!("../../../docs/reference/app-manifest.md"),
        "toml",
    )[0];
    let vendor = Vendor::new();
    vendor.write("app.toml", example);
    vendor.write("stations.csv", "id,town\ns1,Cork\n");
    let package = vendor.pack_with(&["--key", "vendor.key"]);
    let node = vendor.site("data").await;
    let owner = node.owner();
    assert!(
        call(&owner, "PUT", "/v1/app", &[], package.clone())
            .await
            .text()
            .contains("import_dir")
    );
    set(&owner, "import_dir", vendor.path("").to_str().unwrap()).await;
    let plan = call(&owner, "POST", "/v1/app/plan", &[], package.clone())
        .await
        .json();
    assert_eq!(
        get(&owner, "/v1/buckets").await.json()["buckets"],
        json!([])
    );
    assert_eq!(
        apply(&owner, package.clone()).await["changes"],
        plan["changes"]
    );
    eventually("the source", async || {
        (get(&owner, "/v1/kv/stations/s1").await.status == 200).then_some(())
    })
    .await;
    assert_eq!(
        get(&owner, "/v1/app").await.json()["machines"][0]["pids"],
        json!([])
    );

    assert_reapplying_repairs_only_drift(&owner, package).await;
    for (old, new, words) in [
        ("\"90d\"", "\"9d\"", "longer"),
        ("\"strong\"", "\"lww\"", "keeps its kind"),
        ("\"metering\"", "\"other\"", "one app"),
    ] {
        vendor.write("app.toml", example.replace(old, new) + "[buckets.a]");
        let reply = call(
            &owner,
            "PUT",
            "/v1/app",
            &[],
            vendor.pack_with(&["--key", "vendor.key"]),
        )
        .await;
        assert!(reply.text().contains(words), "{}", reply.text());
        assert!(
            get(&owner, "/v1/buckets/a").await.status == 404,
            "{}",
            reply.text()
        );
    }
    assert!(
        apply(&owner, vendor.pack_setup("2", "")).await["changes"]
            .to_string()
            .contains("pauses `nightly`")
    );
    for kept in [
        "kv/stations/s1",
        "fleets/meters",
        "sinks/office",
        "buckets/stations/indexes/town",
    ] {
        assert_eq!(
            get(&owner, &format!("/v1/{kept}")).await.status,
            200,
            "{kept}"
        );
    }
    assert_eq!(get(&owner, "/v1/documents/tariff").await.json(), 31);
    assert_eq!(
        call(&owner, "POST", "/v1/app/rollback?revision=1", &[], "")
            .await
            .status,
        409
    );
    assert_eq!(
        call(&owner, "POST", "/v1/app/rollback", &[], "")
            .await
            .json()["differences"],
        json!([])
    );
}

async fn assert_reapplying_repairs_only_drift(owner: &Client, package: Vec<u8>) {
    assert!(
        call(
            owner,
            "PUT",
            "/v1/documents/tariff",
            &[("if-match", "\"1\"")],
            "31"
        )
        .await
        .status
            < 300
    );
    assert_eq!(apply(owner, package.clone()).await["changes"], json!([]));
    assert_eq!(
        call(
            owner,
            "DELETE",
            "/v1/buckets/stations/indexes/town",
            &[],
            ""
        )
        .await
        .status,
        204
    );
    assert!(
        get(owner, "/v1/app").await.json()["differences"][0]
            .as_str()
            .unwrap()
            .contains("index `town`")
    );
    assert_eq!(
        apply(owner, package).await["changes"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
}

#[tokio::test]
async fn code_that_does_not_load_never_replaces_code_that_does() {
    let (vendor, node, device) = probe().await;
    set(&node.owner(), "app_unsigned", "true").await;
    for (code, words) in [
        ("\nlet = = 1", "app.js:2"),
        ("export default 1", "needs a method fetch"),
        ("import 'hono'", "esbuild"),
        ("throw new Error('at once')", "at once"),
        ("for (;;);", "processor time"),
    ] {
        vendor.write("app.js", code);
        let packed = vendor.run(&["app", "pack", "--unsigned"]);
        assert!(packed.code == 65, "{code}: {packed:?}");
        assert!(packed.err.contains(words), "{code}: {packed:?}");
        let entries = [
            ("app.toml", "name = 'metering'\nversion = '2'"),
            ("app.js", code),
        ];
        let package = ringfort_apps::package::pack(
            &entries
                .map(|(name, text)| (name.into(), text.into()))
                .into(),
            None,
        );
        let reply = call(&node.owner(), "PUT", "/v1/app", &[], package.unwrap()).await;
        assert!(reply.status == 422, "{code}: {}", reply.text());
        assert!(reply.text().contains(words), "{code}: {}", reply.text());
    }
    assert_eq!(get(&device, "/app/version").await.json(), "1");
}

#[tokio::test]
async fn the_site_remembers_what_came_from_a_manifest_across_a_rollback_and_a_restore() {
    let vendor = Vendor::new();
    vendor.write(
        "second.pem",
        keys::public_key_to_pem(&fleets::factory().public_key),
    );
    let setup = |key: &str, keep: &str| {
        format!(
            "buckets.b = {{}}\nfleets.f.keys = ['{key}.pem']\nsinks.s = {{ buckets = ['b'], to = 'pull', keep = '{keep}' }}\n"
        )
    };
    let first = vendor.pack_setup("1", &(setup("factory", "7d") + "tasks.t.every = '1h'"));
    let node = vendor.site("data").await;
    let owner = node.owner();
    apply(&owner, first.clone()).await;
    let keys = get(&owner, "/v1/fleets/f").await.json()["keys"].clone();
    let plan = apply(&owner, vendor.pack_setup("2", &setup("second", "1h"))).await;
    assert!(
        plan["notes"]
            .to_string()
            .contains("no rollback brings it back"),
        "{plan}"
    );
    assert!(!plan["changes"].to_string().contains("sink"), "{plan}");
    let backup = get(&owner, "/v1/backup").await.body;
    assert_eq!(
        call(&owner, "POST", "/v1/app/rollback", &[], "")
            .await
            .status,
        200
    );
    apply(&owner, first.clone()).await;
    assert_eq!(get(&owner, "/v1/fleets/f").await.json()["keys"], keys);

    let new = vendor.site("new").await;
    assert_eq!(
        call(&new.owner(), "POST", "/v1/restore", &[], backup)
            .await
            .status,
        200
    );
    assert!(
        apply(&new.owner(), first.clone()).await["changes"]
            .to_string()
            .contains("resumes `t`")
    );
    assert_eq!(get(&new.owner(), "/v1/fleets/f").await.json()["keys"], keys);
    assert_eq!(
        call(&new.owner(), "PUT", "/v1/app?no_rollback=true", &[], first)
            .await
            .status,
        200
    );
    assert_eq!(
        get(&new.owner(), "/v1/app").await.json()["on_trial_until"],
        Value::Null
    );
}

#[tokio::test]
async fn dropping_the_key_of_the_running_app_raises_an_alarm_and_add_keeps_other_keys() {
    let (vendor, node, device) = probe().await;
    let owner = node.owner();
    Vendor::new().be_trusted_by(&owner).await;
    until(&owner, "/v1/alarms", "app_failing", true).await;
    until(&owner, "/v1/alarms", "config add update_keys", true).await;
    assert_eq!(get(&device, "/app/version").await.status, 200);
    for _ in 0..2 {
        let mut add = command(
            &vendor.path(""),
            &["config", "add", "update_keys", "vendor.pub"],
        );
        add.env("RINGFORT_DATA", &node.data);
        assert_eq!(ended(add).code, 0);
    }
    assert_eq!(
        get(&owner, "/v1/settings/update_keys").await.json()["value"]
            .to_string()
            .matches("ed25519:")
            .count(),
        2
    );
    until(&owner, "/v1/alarms", "app_failing", false).await;
}
