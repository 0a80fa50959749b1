//! Every page the console has, with something of everything in it, is what a page must be.

use ringfort::console;
use serde_json::json;

use crate::support::api::ask;
use crate::support::browser::house::House;
use crate::support::browser::inspect::Inspector;
use crate::support::{fleets, maps};

/// Rows that are not asked for by the list of pages, and why.
const NO_PAGES: [(&str, &str); 17] = [
    ("/sign-in/app", "leads on to the app at once"),
    (
        "/data/{bucket}/import/{id}",
        "an import; looked at where one is made",
    ),
    ("/data/{bucket}/import/{id}/errors.csv", "rows as a file"),
    ("/static/{version}/{*file}", "style, script and icons"),
    ("/live", "a stream of events"),
    ("/data/{bucket}/changes", "a stream of events"),
    ("/claim", "looked at below, while a node belongs to nobody"),
    (
        "/sign-in/link/{code}",
        "leads to the overview; looked at below where it does not",
    ),
    ("/sign-in/oidc", "leads to the provider"),
    (
        "/sign-in/oidc/callback",
        "leads to the wanted page; looked at in `sign_on` where it does not",
    ),
    ("/settings/about/sbom", "the bill of materials as a file"),
    ("/settings/about/notices", "the licence notices as a file"),
    ("/data/{bucket}/raw", "the bytes of a value"),
    ("/logs/{file}", "lines as a file"),
    ("/data/{bucket}/about/export", "a bucket as a file"),
    ("/settings/backups/download", "a backup as a file"),
    ("/manual", "leads elsewhere"),
];

/// Pages that are there: a name for the pictures, and where.
const PAGES: &[(&str, &str)] = &[
    ("overview", "/"),
    ("overview-day", "/?range=24h"),
    ("overview-month", "/?range=30d"),
    ("app", "/application"),
    ("app-objects-none", "/application/objects"),
    ("app-log-empty", "/application/log"),
    ("members", "/members"),
    ("members-none", "/members?find=nobody-is-called-so"),
    ("member", "/members/1"),
    ("ring", "/ring"),
    ("ring-partition", "/ring?p=17"),
    ("ring-where", "/ring?bucket=airports&key=EDDF"),
    ("data", "/data"),
    ("bucket-new", "/data/new"),
    (
        "bucket-new-judged",
        "/data/new?name=meters&loss=yes&stale=yes&writers=nobody&ttl=30d",
    ),
    (
        "bucket-new-strong",
        "/data/new?name=accounts&writers=strong",
    ),
    ("keys", "/data/airports"),
    ("keys-prefix", "/data/airports?prefix=EDD"),
    ("keys-none-found", "/data/airports?prefix=nothing-begins-so"),
    ("keys-empty", "/data/void"),
    (
        "keys-filtered",
        "/data/airports?column=/city&prefix=frankfurt",
    ),
    ("indexes", "/data/void/indexes"),
    ("record", "/data/visitors/fields?k=ann"),
    ("keys-hard", "/data/types"),
    ("bucket-about", "/data/airports/about"),
    ("bucket-about-siblings", "/data/shared/about"),
    ("key-new", "/data/shared/new"),
    ("key-json", "/data/types/key?k=json"),
    ("key-text", "/data/types/key?k=text"),
    ("key-wide", "/data/types/key?k=wide"),
    ("key-bytes", "/data/types/key?k=bytes"),
    ("key-html", "/data/types/key?k=html"),
    ("key-nothing", "/data/types/key?k=nothing"),
    ("key-picture", "/data/types/key?k=picture"),
    ("key-binary-name", "/data/types/key?k=%FF%FE"),
    ("key-siblings", "/data/shared/key?k=argued"),
    ("key-single", "/data/shared/key?k=single"),
    ("key-edit", "/data/shared/key?k=single&edit=0"),
    ("key-edit-fields", "/data/airports/key?k=EDDF&edit=0"),
    ("key-merge", "/data/shared/key?k=argued&edit=1"),
    ("key-absent", "/data/shared/key?k=never-written"),
    ("presence", "/presence"),
    (
        "presence-none-found",
        "/presence?bucket=airports&prefix=nobody",
    ),
    ("queues", "/queues"),
    ("documents", "/documents"),
    ("document", "/documents/tariff?v=3"),
    ("routes", "/routes?path=/stations/EDDF"),
    ("site", "/site"),
    ("standby", "/standby"),
    ("sinks", "/sinks"),
    ("sink", "/sinks/erp"),
    ("sources", "/sources"),
    ("source", "/sources/feed"),
    ("tasks", "/tasks"),
    ("task", "/tasks/nightly"),
    ("convergence", "/convergence"),
    ("activity", "/activity"),
    ("activity-search", "/activity?text=bucket"),
    ("timeline", "/timeline"),
    ("crash", "/crashes/0000000000001-1-00000001"),
    ("runtime", "/runtime"),
    ("inside", "/members/1/inside"),
    ("logs", "/logs"),
    ("logs-filtered", "/logs?level=info&text=bucket"),
    ("logs-none-found", "/logs?text=nothing-says-so"),
    ("ring-what-if", "/ring?if=added&zone=b&share=50"),
    ("crashes", "/crashes"),
    ("users", "/settings/users"),
    ("user", "/settings/users/keeper"),
    ("sign-on", "/settings/sign-on"),
    ("tokens", "/settings/tokens"),
    ("token", "/settings/tokens/1"),
    ("invites", "/settings/invites"),
    ("certificates", "/settings/certificates"),
    ("settings", "/settings"),
    ("configuration", "/settings/configuration"),
    ("backups", "/settings/backups"),
    ("restore-to-time", "/settings/backups/to-time"),
    ("backup-progress", "/settings/backups/progress"),
    ("devices", "/devices?only=blocked"),
    ("fleets", "/fleets"),
    ("fleet", "/fleets/airports"),
    ("fleet-device", "/fleets/airports/device?id=EDDF"),
    ("mail", "/settings/mail"),
    ("vendor", "/settings/vendor"),
    ("connections", "/settings/connections"),
    ("contacts", "/settings/contacts"),
    ("about", "/settings/about"),
    ("refused", "/refused"),
    ("outcomes", "/outcomes"),
    ("requests", "/requests"),
    ("availability", "/availability"),
    ("import", "/data/new/import"),
    ("updates", "/settings/updates"),
    ("support", "/support"),
    ("check-ins", "/support/check-ins"),
    ("audit", "/settings/audit"),
    ("audit-access", "/settings/audit?chain=access"),
    ("password", "/settings/password"),
];

/// Pages for who is not signed in.
const OUTSIDE: &[(&str, &str)] = &[
    ("sign-in", "/sign-in"),
    ("sign-in-next", "/sign-in?next=/data"),
    ("manual", "/manual/"),
    ("manual-search", "/manual/?q=disk+full"),
    ("manual-page", "/manual/operation/cluster"),
];

/// Opens all forms, because axe-core skips what is hidden. Returns their number.
const OPEN_FORMS: &str =
    "return [...document.querySelectorAll('details.action')].map((it) => it.open = true).length";

/// Pages that are refusals.
const REFUSALS: &[(&str, &str, u16)] = &[
    ("no-such-page", "/no-such-page", 404),
    ("no-such-bucket", "/data/no-such-bucket", 404),
    (
        "ring-where-wrong",
        "/ring?bucket=no-such-bucket&key=EDDF",
        422,
    ),
    (
        "bucket-new-wrong",
        "/data/new?name=Not+A+Name&loss=no&stale=no&writers=others&ttl=soon",
        422,
    ),
    ("logs-wrong", "/logs?regex=(", 400),
];

/// Whether a path is one that a row serves, `{name}` being one segment and `{*name}` the rest.
fn serves(row: &str, path: &str) -> bool {
    let path = path.split('?').next().unwrap();
    let row: Vec<&str> = row.split('/').collect();
    let path: Vec<&str> = path.split('/').collect();
    let takes_rest =
        row.last().is_some_and(|last| last.starts_with("{*")) && row.len() < path.len();
    (takes_rest || row.len() == path.len())
        && row
            .iter()
            .zip(&path)
            .all(|(row, path)| row.starts_with('{') || row == path)
}

#[test]
fn no_page_is_forgotten() {
    let face = console::route_set();
    let rows: Vec<&str> = face
        .routes
        .iter()
        .filter(|row| row.method == "GET")
        .map(|row| row.path)
        .collect();
    // What is served under a fixed path is not the page of a bucket of that name.
    let row_of = |path: &str| {
        let exact = rows.iter().find(|row| path.split('?').next() == Some(row));
        exact
            .or_else(|| rows.iter().find(|row| serves(row, path)))
            .copied()
    };
    let looked_at: Vec<&str> = PAGES
        .iter()
        .chain(OUTSIDE)
        .filter_map(|(_, path)| row_of(path))
        .collect();
    for row in rows
        .iter()
        .filter(|row| NO_PAGES.iter().all(|(path, _)| path != *row))
    {
        assert!(
            looked_at.contains(row),
            "{row} is a page that no browser test looks at"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_page_is_quiet_closed_narrow_light_and_accessible() {
    let house = House::empty().await;
    let mut inspector = Inspector::new();
    inspector
        .page(&house.browser, "claim", &house.at("/claim"))
        .await;
    house.make_keeper().await;
    for (name, path) in OUTSIDE {
        inspector.page(&house.browser, name, &house.at(path)).await;
    }
    inspector
        .refusal(
            &house.browser,
            "link-used-up",
            &house.at("/sign-in/link/AAAA-AAAA"),
            404,
        )
        .await;
    house.furnish().await;
    let sink = json!({ "buckets": ["void"], "to": "pull" });
    assert_eq!(
        ask(&house.node.owner(), "PUT", "sinks/erp", sink)
            .await
            .status,
        201
    );
    fleets::furnish(&house.node.owner()).await;
    maps::furnish(&house.node.owner()).await;
    house.sign_in().await;
    for (name, path) in PAGES {
        inspector.page(&house.browser, name, &house.at(path)).await;
        if house.browser.run(OPEN_FORMS, &[]).await != 0 {
            inspector
                .state(&house.browser, &format!("{name}-forms"))
                .await;
        }
    }
    for (name, path, status) in REFUSALS {
        inspector
            .refusal(&house.browser, name, &house.at(path), *status)
            .await;
    }
    inspector.done("pages");
}
