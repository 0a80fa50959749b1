//! What every form of the console promises. The crawl finds the forms.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use crate::support::crawl::{button, crawl, route_of};
use crate::support::data_pages::between;
use crate::support::form_fixture::{ADMIN, Fixture};
use crate::support::form_kinds::{FORMS, Kind, classify};
use crate::support::html_forms::{Submission, submissions};
use crate::support::{Reply, call};

const SECRET: &str = "a secret that never comes back";

/// A name and a value.
type Field = (&'static str, &'static str);

/// A form, and the page that has it.
struct Found {
    url: String,
    form: Submission,
    kind: Kind,
    route: &'static str,
}

/// One form for each button of each route, in the order of [`Kind`]. Those of the admin's own
/// account are left out.
async fn find_forms(fixture: &Fixture) -> Vec<Found> {
    let mut seen = BTreeSet::new();
    let mut all = Vec::new();
    for (url, forms) in crawl(&fixture.admin, "").await {
        for form in forms
            .into_iter()
            .filter(|form| !form.action.replace("%2D", "-").contains(ADMIN))
        {
            let route = route_of("POST", &form.action).unwrap();
            let kind = FORMS[classify(route, &form.label).unwrap()].0;
            let names: Vec<_> = form.fields.iter().map(|(name, _)| name.clone()).collect();
            if seen.insert((route, form.label.clone(), names)) {
                all.push(Found {
                    url: url.clone(),
                    form,
                    kind,
                    route,
                });
            }
        }
    }

    all.sort_by_key(|found| {
        [Kind::Edit, Kind::Create, Kind::Action]
            .iter()
            .position(|it| *it == found.kind)
            .unwrap_or(3)
    });
    all
}

/// Makes the form look as if it had shown other values, which refuses it whatever its handler would
/// do.
fn outdated(mut form: Submission) -> Submission {
    form.fields.retain(|(name, _)| name != "_shown");
    form.fields.insert(0, ("_shown".to_owned(), "0".to_owned()));
    form
}

/// What is wrong with the page that refuses a form.
fn faults_of_refusal(url: &str, sent: &Submission, reply: &Reply) -> Option<String> {
    let html = reply.text();
    let mut returned = submissions(url, html);
    returned.retain(|form| {
        (&form.action, &form.label) == (&sent.action, &sent.label) && !form.is_folded
    });

    let fault = if reply.status < 400 || !html.contains("id=\"refusal\"") {
        format!("got {} without a reason on its page", reply.status)
    } else if html.contains(SECRET) {
        "shows its secret".to_owned()
    } else if returned
        .iter()
        .all(|form| form.visible_values() != sent.visible_values())
    {
        let values: Vec<_> = returned.iter().map(Submission::visible_values).collect();
        format!("sent {:?} and got back {values:?}", sent.visible_values())
    } else {
        return None;
    };
    Some(format!(
        "{:?} on {url} {fault}: {:?}",
        sent.label,
        between(html, "notice bad", "</p>")
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_keeps_all_fields_but_secrets() {
    let fixture = Fixture::start().await;
    let mut forms = find_forms(&fixture).await;
    forms.retain(|found| {
        !found.form.visible_values().is_empty()
            || !found
                .form
                .clone()
                .with_all_changed("")
                .visible_values()
                .is_empty()
    });
    let mut faults = Vec::new();

    for Found { url, form, .. } in &forms {
        let sent = outdated(form.clone().with_all_changed(SECRET));
        faults.extend(faults_of_refusal(
            url,
            &sent,
            &fixture.admin.submit(&sent).await,
        ));
    }

    // The same for the handlers' own refusals. A few forms take any text, and those that destroy
    // something are spared.
    let mut refused = BTreeSet::new();
    for Found {
        url, form, route, ..
    } in forms
        .iter()
        .filter(|found| [Kind::Edit, Kind::Create].contains(&found.kind))
    {
        let sent = form.clone().with_all_changed(SECRET);
        let reply = fixture.admin.submit(&sent).await;
        if reply.status != 303 {
            faults.extend(faults_of_refusal(url, &sent, &reply));
            refused.insert(route);
        }
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(
        forms.len() >= 50,
        "{} forms, refused: {refused:?}",
        forms.len()
    );
    assert!(
        refused.len() >= 20,
        "{} forms, refused: {refused:?}",
        forms.len()
    );
}

/// Input that a form needs to succeed, by its route.
const VALID_INPUT: &[(&str, &[(&str, &str)])] = &[
    ("/application/objects", &[("method", "add")]),
    ("/data/new", &[("name", "fresh")]),
    ("/data/new/import", &[("bucket", "imported")]),
    ("/data/{bucket}/indexes", &[("field", "name")]),
    ("/data/{bucket}/new", &[("key", "fresh"), ("value", "{}")]),
    ("/data/{bucket}/put-job", &[("value", "job")]),
    ("/documents", &[("name", "fresh"), ("text", "1")]),
    ("/settings/tokens", &[("name", "fresh"), ("scope", "data")]),
    ("/settings/users", &[("name", "fresh"), ("scope", "data")]),
    (
        "/sinks",
        &[
            ("name", "fresh"),
            ("buckets", "sent"),
            ("to", "http://127.0.0.1:9/"),
        ],
    ),
    (
        "/site/invite",
        &[("buckets", "sent"), ("addresses", "https://127.0.0.1:9")],
    ),
    ("/tasks", &[("name", "fresh"), ("every", "400d")]),
];

fn with_valid_input(route: &str, mut form: Submission) -> Submission {
    let inputs = VALID_INPUT.iter().filter(|(its, _)| *its == route);
    for (name, value) in inputs.flat_map(|(_, fields)| *fields) {
        form.fields.retain(|(known, _)| known != name);
        form.fields.push(((*name).to_owned(), (*value).to_owned()));
    }
    form
}

/// These end the session or the node, or wait for the fixture's silent server.
fn is_skipped(found: &Found) -> bool {
    [
        "/sign-out",
        "/members/{id}/restart",
        "/support/check-ins",
        "/settings/updates/order",
    ]
    .contains(&found.route)
        || found.route == "/settings/shared/{group}"
            && found.kind == Kind::Action
            && !found.form.action.ends_with("/cors")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_after_a_success_changes_nothing() {
    let fixture = Fixture::start().await;
    let mut results = BTreeSet::new();
    let mut successes = 0;

    for Found {
        url, form, route, ..
    } in find_forms(&fixture)
        .await
        .into_iter()
        .filter(|found| !is_skipped(found))
    {
        let form = with_valid_input(route, form);

        // A browser repeats the request of the page that it shows, so that must never be the
        // `POST`.
        let reply = fixture.admin.submit(&form).await;
        assert!(
            reply.status == 303 || reply.status >= 400,
            "{:?} on {url} got {}",
            form.label,
            reply.status
        );
        let Some(location) = reply
            .header("location")
            .map(|it| it.split('#').next().unwrap())
        else {
            continue;
        };
        successes += 1;

        let before = fixture.audit().await;
        assert_eq!(
            fixture.admin.get(location).await.status,
            200,
            "{:?} on {url} leads to {location}",
            form.label
        );
        let reloaded = fixture.admin.get(location).await;
        assert_eq!(fixture.audit().await, before, "{:?} on {url}", form.label);

        if location.contains("result=") {
            assert_eq!(
                reloaded.status, 303,
                "the result of {:?} on {url} is shown twice",
                form.label
            );
            results.insert(route);
        }
    }

    assert!(successes >= 60, "{successes}");
    for route in [
        "/application/objects",
        "/members/invite",
        "/settings/tokens",
        "/sinks",
        "/settings/users/{name}/link",
    ] {
        assert!(results.contains(route), "{route} is not among {results:?}");
    }
}

/// For each kind of edit: its page and button, a field with somebody else's value, and one with the
/// user's.
const EDITS: &[(&str, &str, [Field; 2])] = &[
    (
        "/application",
        "Save",
        [("header", "X-Theirs"), ("header", "X-Mine")],
    ),
    ("/data/odd/about", "Save", [("ttl", "3d"), ("r", "2")]),
    (
        "/data/visitors/fields?k=ann",
        "Save",
        [("value", "theirs"), ("value", "mine")],
    ),
    (
        "/data/plain/key?k=crlf&edit=0",
        "Save",
        [("value", "theirs"), ("value", "mine")],
    ),
    (
        "/documents/flat",
        "Save version",
        [("text", "1"), ("text", "2")],
    ),
    ("/fleets/odd", "Save", [("rate", "8"), ("volume", "1GiB")]),
    (
        "/routes?rule=%2Fz%2F%2A",
        "Save rule",
        [("to", "bucket:plain/b"), ("path", "/y/*")],
    ),
    (
        "/routes",
        "Save version",
        [
            ("text", r#"{"rules":[{"path":"/a","to":"bucket:odd"}]}"#),
            ("from", "2099-02-01"),
        ],
    ),
    (
        "/settings/backups",
        "Save",
        [("backup_keep", "3"), ("backup_every", "2d")],
    ),
    (
        "/settings/users/bob",
        "Save",
        [("groups", "theirs"), ("groups", "mine")],
    ),
    ("/sinks/erp", "Save", [("keep", "2d"), ("behind", "9m")]),
    (
        "/sources/feed",
        "Save",
        [("max_removed", "9"), ("skip_lines", "2")],
    ),
    (
        "/tasks/cron",
        "Save",
        [("call", "http://127.0.0.1:9/theirs"), ("cron", "0 4 1 1 *")],
    ),
];

/// Submits both forms at once, and returns how many were accepted.
async fn race(fixture: &Fixture, forms: [Submission; 2]) -> usize {
    let replies = join_all(forms.iter().map(|form| fixture.admin.submit(form))).await;
    replies.iter().filter(|reply| reply.status == 303).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_simultaneous_edits_one_is_refused() {
    let fixture = Fixture::start().await;
    call(&fixture.owner, "DELETE", "/v1/routes/versions/2", &[], "").await;
    let mut faults = Vec::new();

    for (url, label, [theirs, mine]) in EDITS {
        let mut opened = button(url, &fixture.admin.page(url).await, label);
        if *url == "/application" {
            opened = opened.with("secret", "a b");
        }
        // These fields are saved one by one, so only two edits of the same one conflict.
        let mine = if ["/fleets/odd", "/settings/backups"].contains(url) {
            (theirs.0, "4")
        } else {
            *mine
        };

        let edits = [*theirs, mine].map(|(name, value)| opened.clone().with(name, value));
        let accepted = race(&fixture, edits).await;
        if accepted != 1 {
            faults.push(format!("{label} on {url} accepted {accepted}"));
        }
    }

    assert_eq!(faults, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_is_refused_if_a_version_was_staged_since_the_form_was_shown() {
    let fixture = Fixture::start().await;
    let url = "/documents/flat";
    let opened = button(url, &fixture.admin.page(url).await, "Save version");
    let staging = opened.clone().with("text", "1").with("from", "2099-02-01");
    assert_eq!(fixture.admin.submit(&staging).await.status, 303);

    let refused = fixture.admin.submit(&opened.with("text", "2")).await;
    assert_eq!(refused.status, 412);

    let again = button(url, refused.text(), "Save version");
    assert_eq!(fixture.admin.submit(&again).await.status, 303);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_that_is_submitted_twice_is_no_conflict() {
    let fixture = Fixture::start().await;
    let url = "/sinks/erp";
    let edit = button(url, &fixture.admin.page(url).await, "Save").with("keep", "48h");
    let edit = edit.with("authorization", "a b");

    assert_eq!(race(&fixture, [edit.clone(), edit]).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_is_refused_if_its_subject_was_removed_and_created_again() {
    let fixture = Fixture::start().await;

    for (path, definition, url) in [
        ("/v1/buckets/again", "{}", "/data/again/about"),
        (
            "/v1/users/again",
            r#"{"scopes":["data"]}"#,
            "/settings/users/again",
        ),
        ("/v1/tasks/again", r#"{"every":"9h"}"#, "/tasks/again"),
    ] {
        let send = async |method, body| call(&fixture.owner, method, path, &[], body).await.status;
        assert_eq!(send("PUT", definition).await, 201);
        let page = fixture.admin.page(url).await;
        let mut opened = submissions(url, &page);
        let is_guarded = |action: &str| {
            ["/remove", "/password"]
                .iter()
                .any(|end| action.ends_with(end))
        };
        opened.retain(|form| is_guarded(&form.action));
        assert!(!opened.is_empty(), "{url}");
        opened.push(button(url, &page, "Save"));

        assert_eq!(send("DELETE", "").await, 204);
        assert_eq!(send("PUT", definition).await, 201);

        for form in opened {
            let status = fixture.admin.submit(&form).await.status;
            assert_eq!(status, 412, "{}", form.action);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_is_saved_although_a_proxy_has_decoded_its_path() {
    let fixture = Fixture::start().await;
    let user = r#"{"scopes":["data"]}"#;
    call(&fixture.owner, "PUT", "/v1/users/a-b", &[], user).await;
    let url = "/settings/users/a-b";
    let mut edit = button(url, &fixture.admin.page(url).await, "Save").with("groups", "g");

    edit.action = format!("{url}/scopes");

    assert_eq!(fixture.admin.submit(&edit).await.status, 303);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_over_a_newer_url_that_is_not_shown_is_refused() {
    let fixture = Fixture::start().await;
    let open = async || {
        button(
            "/application",
            &fixture.admin.page("/application").await,
            "Save",
        )
    };
    let save = async |form: Submission, path: &str| {
        let url = format!("http://127.0.0.1:9/{path}");
        let form = form.with("url", &url).with("secret", "a b");
        fixture.admin.submit(&form).await.status
    };
    assert_eq!(save(open().await, "first").await, 303);

    let opened = open().await;
    assert_eq!(save(opened.clone(), "theirs").await, 303);

    assert_eq!(save(opened, "mine").await, 412);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_over_a_newer_secret_is_refused() {
    let fixture = Fixture::start().await;

    for (url, field) in [
        ("/application", "secret"),
        ("/settings/mail", "mail_password"),
        ("/sinks/erp", "authorization"),
        ("/sources/feed", "secret"),
    ] {
        let opened = button(url, &fixture.admin.page(url).await, "Save");
        let theirs = fixture
            .admin
            .submit(&opened.clone().with(field, "theirs"))
            .await;
        let mine = fixture.admin.submit(&opened.with(field, "mine")).await;

        assert_eq!((theirs.status, mine.status), (303, 412), "{url}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_requests_for_two_options_of_a_bucket_set_both() {
    let fixture = Fixture::start().await;
    let path = "/v1/buckets/odd";
    let put = async |body| call(&fixture.owner, "PUT", path, &[], body).await.status;
    let get = async || call(&fixture.owner, "GET", path, &[], "").await.json();
    let before = get().await;

    let statuses = tokio::join!(put(r#"{"ttl":"9d"}"#), put(r#"{"class":"critical"}"#));

    assert_eq!(statuses, (200, 200));
    let after = get().await;
    for option in ["ttl", "class"] {
        assert_ne!(after[option], before[option], "{after}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_simultaneous_creations_of_one_name_one_is_refused() {
    let fixture = Fixture::start().await;
    let forms = find_forms(&fixture).await;

    for route in ["/settings/users", "/sinks", "/tasks"] {
        let found = forms.iter().find(|found| found.route == route).unwrap();
        let form = with_valid_input(route, found.form.clone());

        assert_eq!(race(&fixture, [form.clone(), form]).await, 1, "{route}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_over_a_newer_change_is_refused_once() {
    let fixture = Fixture::start().await;
    // The form of a secret shows nothing that could be out of date.
    let mut untested: BTreeSet<_> = (0..FORMS.len())
        .filter(|row| FORMS[*row].0 == Kind::Edit && FORMS[*row].1 != "/application/secret")
        .collect();
    // A staged table would refuse every change of a single rule.
    call(&fixture.owner, "DELETE", "/v1/routes/versions/2", &[], "").await;

    for (url, label, [theirs, mine]) in EDITS {
        let mut opened = button(url, &fixture.admin.page(url).await, label);
        if *url == "/application" {
            opened = opened.with("secret", "a b");
        }
        untested.remove(&classify(route_of("POST", &opened.action).unwrap(), label).unwrap());
        let saved = fixture
            .admin
            .submit(&opened.clone().with(theirs.0, theirs.1))
            .await;
        assert_eq!(
            saved.status,
            303,
            "{url}: {:?}",
            between(saved.text(), "notice bad", "</p>")
        );

        let before = fixture.snapshot().await;
        let refused = fixture.admin.submit(&opened.with(mine.0, mine.1)).await;
        assert!(
            [409, 412].contains(&refused.status),
            "{url}: {}",
            refused.status
        );
        assert_eq!(fixture.snapshot().await, before, "{url}");

        let mut again = button(url, refused.text(), label);
        assert!(again.pairs().contains(mine), "{url}: {again:?}");
        if theirs.0 != mine.0 && *label != "Save version" {
            assert!(
                again.pairs().contains(theirs),
                "{url} lacks the other change: {again:?}"
            );
        }
        if *url == "/application" {
            again = again.with("secret", "a b");
        }
        let saved = fixture.admin.submit(&again).await;
        assert_eq!(
            saved.status,
            303,
            "{url}: {:?}",
            between(saved.text(), "notice bad", "</p>")
        );
    }
    assert!(
        untested.is_empty(),
        "{:?}",
        untested.iter().map(|row| FORMS[*row]).collect::<Vec<_>>()
    );
}
