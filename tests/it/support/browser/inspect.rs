//! Checks that a page logs no error, keeps to its content security policy, fits the window, is
//! small, and has no serious axe-core finding. Findings are collected, so that one run shows them
//! all.
//!
//! A view is a page in one theme at one width. The check inspects two views of each page, which
//! cover both themes and both widths. Audits and screenshots are expensive, so it runs axe-core on
//! one of the two, and takes a screenshot only after a finding. `tests/run --long console` audits all four
//! views and keeps a screenshot of each.

use std::fmt::Write as _;
use std::path::PathBuf;

use crate::support::browser::driver::{Browser, artefacts};

/// Phone and desk.
pub const SIZES: [(u32, u32); 2] = [(390, 844), (1440, 900)];
pub const THEMES: [&str; 2] = ["light", "dark"];

/// Bytes of a page with everything it loads.
const PAGE_BYTES_MAX: u64 = 150 * 1024;

/// The page is loaded, and script has done its part.
const SETTLED: &str =
    "return document.readyState === 'complete' && document.fonts.status === 'loaded'";

/// Elements that reach over the window's edge and are not inside something that scrolls by itself.
const TOO_WIDE: &str = "\
    const width = document.documentElement.clientWidth;\
    if (document.documentElement.scrollWidth <= width) return [];\
    const scrolls = (element) => element && element !== document.body && element !== document.documentElement &&\
        (getComputedStyle(element).overflowX !== 'visible' || scrolls(element.parentElement));\
    const wide = [...document.body.querySelectorAll('*')].filter((element) =>\
        element.getBoundingClientRect().right > width + 0.5 && !scrolls(element.parentElement));\
    const name = (element) => element.tagName.toLowerCase() + (element.id ? '#' + element.id : '') +\
        (typeof element.className === 'string' && element.className ? '.' + element.className.split(' ').join('.') : '') +\
        ' to ' + Math.round(element.getBoundingClientRect().right);\
    return ['scrolls to ' + document.documentElement.scrollWidth, ...wide.slice(0, 5).map(name)];";

/// Text that runs out of its box: over its neighbours, or cut off.
const SPILLS: &str = "\
    const words = (element) => [...element.childNodes].some((node) => node.nodeType === 3 && node.textContent.trim());\
    const spills = (element) => {\
        const style = getComputedStyle(element);\
        if (style.display.startsWith('inline') || style.display === 'none' || style.overflow !== 'visible') return false;\
        if (!element.checkVisibility() || element.clientWidth <= 1) return false;\
        return element.scrollWidth > element.clientWidth + 2 || element.scrollHeight > element.clientHeight + 4;\
    };\
    const boxes = [...document.querySelectorAll('main *, header *')].filter((element) =>\
        (words(element) || element.matches('h1, h2, h3')) && spills(element));\
    return boxes.slice(0, 5).map((element) => element.tagName.toLowerCase() + '.' + element.className + ' ' +\
        element.textContent.trim().slice(0, 30));";

/// Bytes of the document and all that it loaded, as they are on the wire without heads.
const BYTES: &str = "\
    const parts = [...performance.getEntriesByType('navigation'), ...performance.getEntriesByType('resource')];\
    return parts.filter((part) => part.initiatorType !== 'fetch' && part.initiatorType !== 'xmlhttprequest')\
        .reduce((sum, part) => sum + part.encodedBodySize, 0);";

const AXE: &str = "\
    const done = arguments[0];\
    axe.run(document, { resultTypes: ['violations'] }).then((found) => done(found.violations.map((violation) => ({\
        id: violation.id, impact: violation.impact, help: violation.help,\
        at: violation.nodes.slice(0, 5).map((node) => node.target.join(' ') + ': ' + (node.any[0] || node.all[0] ||\
            node.none[0] || { message: '' }).message)\
    }))), (error) => done([{ id: 'axe', impact: 'critical', help: String(error), at: [] }]));";

/// axe-core's source, fetched by `tests/browser-tools`.
fn axe() -> String {
    let fallback =
        || PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("target/browser/axe-core-4.14.2.min.js");
    let path = std::env::var_os("RINGFORT_AXE").map_or_else(fallback, PathBuf::from);
    std::fs::read_to_string(&path).unwrap_or_else(|error| {
        panic!(
            "{}: {error}; run tests/browser-tools, which fetches axe-core",
            path.display()
        )
    })
}

/// Whether this run inspects every view in full.
pub fn all_views() -> bool {
    std::env::var_os("RINGFORT_VIEWS").is_some()
}

/// Looks at pages and remembers what is wrong.
pub struct Inspector {
    /// The number of pages inspected so far.
    pages: usize,
    axe: String,
    wrong: Vec<String>,
    minor: Vec<String>,
    seen: Vec<String>,
}

impl Inspector {
    pub fn new() -> Self {
        Self {
            pages: 0,
            axe: axe(),
            wrong: Vec::new(),
            minor: Vec::new(),
            seen: Vec::new(),
        }
    }

    /// A page that is refused with this status, which the browser's console always mentions.
    pub async fn refusal(&mut self, browser: &Browser, name: &str, url: &str, status: u16) {
        let before = self.wrong.len();
        self.page(browser, name, url).await;
        let mention = format!("the server responded with a status of {status} ");
        let mut mentions = 0;
        let kept = self.wrong.split_off(before).into_iter().filter(|line| {
            let is_mention = line.contains(&mention);
            mentions += u32::from(is_mention);
            !is_mention
        });
        self.wrong.extend(kept.collect::<Vec<_>>());
        if mentions != 1 {
            self.wrong.push(format!(
                "{name}: the load was refused {mentions} times with {status}"
            ));
        }
    }

    /// A page at an address, in both themes and at both widths.
    pub async fn page(&mut self, browser: &Browser, name: &str, url: &str) {
        browser.go(url).await;
        self.state(browser, name).await;
    }

    /// What the browser shows now, in both themes and at both widths, without loading it anew.
    pub async fn state(&mut self, browser: &Browser, name: &str) {
        // Indexes into `THEMES` and `SIZES`. Rotating them audits the shared layout in all four
        // views.
        let audited = [(0, 1), (0, 0), (1, 0), (1, 1)][self.pages % 4];
        let opposite = (1 - audited.0, 1 - audited.1);
        self.pages += 1;

        for view in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let is_audited = all_views() || view == audited;
            if !is_audited && view != opposite {
                continue;
            }

            let theme = THEMES[view.0];
            let (width, height) = SIZES[view.1];
            browser.prefers(theme).await;
            browser.size(width, height).await;

            let label = format!("{name}-{theme}-{width}");
            let findings_before = self.wrong.len();
            self.view(browser, &label).await;
            if is_audited {
                self.audit(browser, &label).await;
            }
            if all_views() || self.wrong.len() > findings_before {
                browser.shot(&label).await;
            }
        }
    }

    /// The same for a refusal, which the browser's console has mentioned once.
    pub async fn shown_refusal(&mut self, browser: &Browser, name: &str) {
        let complaints = browser.complaints().await;
        if complaints.len() != 1
            || !complaints
                .iter()
                .all(|line| line.contains("the server responded with a status of 4"))
        {
            self.wrong.push(format!("{name}: {complaints:?}"));
        }
        self.state(browser, name).await;
    }

    async fn view(&mut self, browser: &Browser, view: &str) {
        browser.until("a loaded page", SETTLED).await;
        // Resize handlers run with the next frame.
        browser
            .run_async("requestAnimationFrame(arguments[0])")
            .await;
        self.seen.push(view.to_owned());
        for complaint in browser.complaints().await {
            self.wrong.push(format!("{view}: {complaint}"));
        }
        let wide = browser.run(TOO_WIDE, &[]).await;
        if wide.as_array().is_some_and(|wide| !wide.is_empty()) {
            self.wrong
                .push(format!("{view}: wider than the window: {wide}"));
        }
        let spills = browser.run(SPILLS, &[]).await;
        if spills.as_array().is_some_and(|spills| !spills.is_empty()) {
            self.wrong
                .push(format!("{view}: text runs out of its box: {spills}"));
        }
        let bytes = browser.run(BYTES, &[]).await.as_u64().unwrap_or(u64::MAX);
        if !(1..=PAGE_BYTES_MAX).contains(&bytes) {
            self.wrong.push(format!("{view}: {bytes} bytes"));
        }
    }

    async fn audit(&mut self, browser: &Browser, view: &str) {
        if browser.run("return typeof axe", &[]).await == "undefined" {
            // Through WebDriver so large a script costs half as much again.
            browser
                .cdp(
                    "Runtime.evaluate",
                    serde_json::json!({ "expression": self.axe }),
                )
                .await;
        }
        let found = browser.run_async(AXE).await;
        for violation in found.as_array().expect("axe answers with a list") {
            let text = |name: &str| violation[name].as_str().unwrap_or("?");
            let line = format!(
                "{view}: axe {} {}: {} at {}",
                text("impact"),
                text("id"),
                text("help"),
                violation["at"]
            );
            match violation["impact"].as_str() {
                Some("minor" | "moderate") => self.minor.push(line),
                _ => self.wrong.push(line),
            }
        }
        // What axe itself does to a page is not the page's fault.
        let _of_axe = browser.complaints().await;
    }

    /// Fails where anything was wrong; keeps the whole list as an artefact.
    pub fn done(self, name: &str) {
        let mut report = String::new();
        let _written = writeln!(
            report,
            "{} views, {} wrong, {} minor",
            self.seen.len(),
            self.wrong.len(),
            self.minor.len()
        );
        for line in self.wrong.iter().chain(&self.minor) {
            let _written = writeln!(report, "{line}");
        }
        std::fs::write(artefacts().join(format!("{name}.txt")), &report).unwrap();
        assert!(!self.seen.is_empty(), "no page was looked at");
        assert!(self.wrong.is_empty(), "{report}");
    }
}

/// Whether axe and the other checks see anything at all is asked of a page that is wrong in every
/// way.
pub fn bad_page() -> (&'static str, [&'static str; 6]) {
    let page = "<!doctype html><html><head><title>Bad</title></head><body>\
        <img src='https://elsewhere.invalid/x.png'><input><p style='width:2000px'>wide</p>\
        <main><h1 style='width:18px;height:20px'>a heading squeezed</h1></main>\
        <script>inline()</script></body></html>";
    (
        page,
        [
            "policy img-src",
            "policy script-src",
            "wider than the window",
            "text runs out of its box",
            "axe critical image-alt",
            "axe critical label",
        ],
    )
}

impl Inspector {
    /// What was found wrong.
    pub fn wrong(&self) -> &[String] {
        &self.wrong
    }
}
