//! What an admin has changed at a site stays when a package is applied.

use crate::support::api::get;
use crate::support::apps::{apply, start_app};
use crate::support::{Node, cli};

const CODE: &str = "export default { fetch() {} };";

fn change(node: &Node, commands: &[&str]) {
    for command in commands {
        let ended = cli::run(node, &Vec::from_iter(command.split(' ')));
        assert_eq!(ended.code, 0, "{command}: {ended:?}");
    }
}

#[tokio::test]
async fn an_update_keeps_the_options_the_ttl_and_the_patterns_that_the_site_has_changed() {
    let setup = "buckets.rows.ttl = '90d'\nfleets.meters.keys = ['factory.pem']\ntasks.t = { every = '400d', tries = 3 }\n\
                 sources.s = { from = 'http://127.0.0.1:1/a.csv', bucket = 'rows', every = '1h' }";
    let (vendor, node, owner) = start_app(setup, CODE).await;
    change(
        &node,
        &[
            "bucket set rows --ttl 30d",
            "fleet set meters --read rows/{id}",
            "task set t --tries 9",
            "source set s --from http://127.0.0.1:2/own.csv --key name --skip-footer 1",
        ],
    );

    apply(&owner, vendor.pack_setup("2", setup)).await;
    for (path, kept) in [
        ("buckets/rows", r#""ttl":"2592000000ms""#),
        ("fleets/meters", "rows/{id}"),
        ("tasks/t", r#""tries":9"#),
        ("sources/s", r#""key":"name""#),
        ("sources/s", r#""skip_footer":1"#),
    ] {
        let found = get(&owner, path).await.to_string();
        assert!(found.contains(kept), "{found}");
    }
}

#[tokio::test]
async fn a_sites_change_stays_when_the_vendor_changes_its_neighbour_or_the_app_is_removed() {
    let setup = |pattern: &str, hour: u8| {
        format!(
            "buckets.rows = {{}}\nbuckets.more = {{}}\nbuckets.own = {{}}\n\
             fleets.meters = {{ keys = ['factory.pem'], read = ['rows/{{id}}', 'more/{{id}}'], write = ['{pattern}/{{id}}'] }}\n\
             tasks.t = {{ cron = '0 {hour} 1 1 *' }}\n\
             sinks.pulled = {{ buckets = ['rows', 'more'], to = 'pull' }}\n\
             sinks.pushed = {{ buckets = ['rows'], to = 'http://127.0.0.1:1/vendor' }}\n\
             sources.s = {{ from = 'http://127.0.0.1:1/a.csv', bucket = 'rows', every = '400d', skip_footer = {hour} }}"
        )
    };
    let (vendor, node, owner) = start_app(&setup("rows", 1), CODE).await;
    change(
        &node,
        &[
            "fleet set meters --read rows/{id}",
            "task set t --zone Europe/Berlin --call http://127.0.0.1:2/own",
            "sink set pulled --bucket rows --to http://127.0.0.1:2/own --single",
            "sink set pushed --to pull",
            "source set s --bucket own --key name",
        ],
    );

    for (version, before) in [("2", [].as_slice()), ("3", &["app rm"])] {
        change(&node, before);
        apply(&owner, vendor.pack_setup(version, &setup("more", 2))).await;
        for (path, kept) in [
            ("fleets/meters", r#""read":["rows/{id}"]"#),
            ("fleets/meters", r#""write":["more/{id}"]"#),
            ("tasks/t", "Europe/Berlin"),
            ("tasks/t", "0 2 1 1 *"),
            ("tasks/t", ":2/own"),
            ("sinks/pulled", ":2/own"),
            ("sinks/pulled", r#""single":true"#),
            ("sinks/pulled", r#""buckets":["rows"]"#),
            ("sinks/pushed", r#""to":"pull""#),
            ("sources/s", r#""bucket":"own""#),
            ("sources/s", r#""key":"name""#),
            ("sources/s", r#""skip_footer":2"#),
        ] {
            let found = get(&owner, path).await.to_string();
            assert!(
                found.contains(kept),
                "version {version} lacks {kept}: {found}"
            );
        }
    }
}

#[tokio::test]
async fn an_update_brings_no_key_back_that_an_admin_has_replaced() {
    let setup = "fleets.meters.keys = ['factory.pem']";
    let (vendor, node, owner) = start_app(setup, CODE).await;
    assert_eq!(
        vendor
            .run(&[
                "fleet",
                "keygen",
                "--private",
                "own.key",
                "--public",
                "own.pem"
            ])
            .code,
        0
    );
    change(
        &node,
        &[&format!(
            "fleet set meters --key {}",
            vendor.path("own.pem").display()
        )],
    );
    let keys = get(&owner, "fleets/meters").await["keys"].take();
    assert_eq!(keys.as_array().unwrap().len(), 1);

    apply(&owner, vendor.pack_setup("2", setup)).await;
    assert_eq!(get(&owner, "fleets/meters").await["keys"], keys);
}
