//! Crawls the console: forms open from buttons, and an edit form that is saved unchanged changes
//! nothing.

use std::collections::BTreeSet;

use ringfort::console;

use crate::support::api::get;
use crate::support::crawl::{button, crawl, route_of};
use crate::support::data_pages::between;
use crate::support::form_fixture::Fixture;
use crate::support::form_kinds::{FORM_PAGES, FORMS, Kind, classify};

/// Covers the forms that show only in states which the crawl does not reach.
#[test]
fn every_post_route_is_classified() {
    let routes = console::route_set()
        .routes
        .iter()
        .filter(|row| row.method == "POST");
    let routes: BTreeSet<_> = routes.map(|row| row.path).collect();
    let classified: BTreeSet<_> = FORMS.iter().map(|(_, route, _)| *route).collect();

    let differing: Vec<_> = routes.symmetric_difference(&classified).collect();
    assert!(differing.is_empty(), "{differing:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saving_any_edit_form_unchanged_changes_nothing() {
    let fixture = Fixture::start().await;
    let mut before = fixture.snapshot().await;
    let mut unsaved: BTreeSet<_> = (0..FORMS.len())
        .filter(|row| FORMS[*row].0 == Kind::Edit)
        .collect();
    let mut failures = BTreeSet::new();

    for prefix in ["", "/store"] {
        let pages = crawl(&fixture.admin, prefix).await;
        for (url, form) in pages
            .iter()
            .flat_map(|(url, forms)| forms.iter().map(move |form| (url, form)))
        {
            let name = format!("{:?} on {prefix}{url}", form.label);
            let Some(row) =
                route_of("POST", &form.action).and_then(|route| classify(route, &form.label))
            else {
                failures.insert(format!(
                    "{name} posts to {} and has no row in FORMS",
                    form.action
                ));
                continue;
            };

            let kind = FORMS[row].0;
            if kind != Kind::Action
                && !form.is_folded
                && !FORM_PAGES.iter().any(|page| url.contains(page))
            {
                failures.insert(format!("{name} does not open from a button"));
            }
            if kind != Kind::Edit {
                continue;
            }

            let reply = fixture.admin.post(&form.action, &form.pairs()).await;
            if reply.status != 303 {
                failures.insert(format!(
                    "{name} got {}: {:?}",
                    reply.status,
                    between(reply.text(), "notice bad", "</p>")
                ));
            }
            unsaved.remove(&row);

            let after = fixture.snapshot().await;
            for (path, now) in after.iter().filter(|(path, now)| before[*path] != **now) {
                failures.insert(format!(
                    "{name} changed {path} from {} to {now}",
                    before[path]
                ));
            }
            before = after;
        }
    }

    failures.extend(
        unsaved
            .into_iter()
            .map(|row| format!("the crawl did not meet {:?}", FORMS[row])),
    );
    assert!(
        failures.is_empty(),
        "{}",
        Vec::from_iter(failures).join("\n")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn editing_one_field_keeps_the_others() {
    let fixture = Fixture::start().await;
    let Fixture { admin, owner, .. } = &fixture;
    let edit = async |url, field, value| {
        let form = button(url, &admin.page(url).await, "Save").with(field, value);
        assert_eq!(
            admin.post(&form.action, &form.pairs()).await.status,
            303,
            "{url}"
        );
    };
    let before = fixture.snapshot().await;

    let mut fleet = get(owner, "fleets/odd").await;
    edit("/fleets/odd", "rate", "8").await;
    fleet["rate"] = 8.into();
    assert_eq!(get(owner, "fleets/odd").await, fleet);

    let mut source = before["sources/feed"].clone();
    edit("/sources/feed", "max_removed", "9").await;
    source[0]["max_removed"] = 9.into();

    edit("/data/plain/key?k=binary&edit=0", "ttl", "100d").await;
    let after = fixture.snapshot().await;
    assert_eq!(after["sources/feed"], source);
    assert_eq!(after["plain/binary"][2], before["plain/binary"][2]);
    assert_ne!(after["plain/binary"], before["plain/binary"]);
    assert_ne!(after["audit"], before["audit"]);

    // The form shows the 14.3 days that are left as 15d.
    let expiry_ms = async || {
        let html = admin.page("/data/plain/key?k=crlf").await;
        let time = between(
            between(&html, "<dt>Deleted", "</dd>").unwrap(),
            "datetime=\"",
            "\"",
        )
        .unwrap();
        ringfort::proto::typed_time::Period::parse(time)
            .unwrap()
            .first_ms
    };
    let old_expiry_ms = expiry_ms().await;
    edit("/data/plain/key?k=crlf&edit=0", "value", "new").await;
    assert!(expiry_ms().await.abs_diff(old_expiry_ms) < 60_000);
}
