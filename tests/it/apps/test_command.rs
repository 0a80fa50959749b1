//! `ringfort app test`, and through it the runtime's ways to `ctx`.

use crate::support::apps::Vendor;
use crate::support::manual::code_blocks;

const MANUAL: &str = include_str!("../../../docs/guides/app-tests.md");

#[test]
fn the_tests_of_a_new_app_and_of_the_manual_pass_and_each_kind_of_failure_is_reported() {
    let vendor = Vendor::new();
    let run = |words: &[&str], code| {
        let ended = vendor.run(&[&["app", "test"], words].concat());
        assert_eq!(ended.code, code, "{ended:?}");
        ended.out
    };
    assert_eq!(vendor.run(&["app", "new", "."]).code, 0);
    run(&[], 0);
    run(&["--filter", "no such name"], 66);

    vendor.write("app.toml", code_blocks(MANUAL, "toml")[0]);
    vendor.write("app.js", code_blocks(MANUAL, "js")[0]);
    vendor.write("app.test.js", code_blocks(MANUAL, "js")[1]);
    assert!(run(&[], 0).starts_with("ok      app.test.js: a silent meter"));

    vendor.write(
        "bad.test.js",
        r#"export default {
          async differs(t) { t.equal((await t.fetch("/app/")).status, 200); },
          unawaited() { Promise.reject(new Error("forgotten")); },
          hasty(t) { t.until(() => false); },
          async mock(t) { t.server("helpdesk", () => t.ok(false, "in the mock")); await t.ctx.enqueue("tickets", 1); await t.until(() => false); },
        };"#,
    );
    let out = run(&["--filter", "bad"], 65);
    for text in [
        "actual:   500",
        "bad.test.js:2:",
        "property 'id' of null",
        "forgotten",
        "during t.until",
        "in the mock",
    ] {
        assert!(out.contains(text), "{text}: {out}");
        assert!(!out.contains("ok      "), "{text}: {out}");
    }
}

#[test]
fn the_runtime_passes_bodies_on_and_names_what_it_lacks() {
    let vendor = Vendor::new();
    vendor.write(
        "app.toml",
        "name = 'a'\nversion = '1'\nbuckets.values = {}\nservers.erp = {}\nobjects.Clock.bucket = 'clocks'\n\
         tasks.nightly = { cron = '0 2 * * *', call = 'app:nightly' }",
    );
    vendor.write("app.js", include_str!("js/runtime.js"));
    vendor.write("app.test.js", include_str!("js/runtime.test.js"));

    let ended = vendor.run(&["app", "test"]);
    assert_eq!(ended.code, 0, "{}{}", ended.out, ended.err);
}
