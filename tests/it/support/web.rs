//! A lone node whose app has pages, and the browsers that visit them.

use std::fs;

use ringfort::cli::client::Client;
use serde_json::json;

use crate::support::apps::{Vendor, apply, set};
use crate::support::console::{Browser, SAME_ORIGIN};
use crate::support::{Node, Reply, api, call, client, eventually};

const SETUP: &str = r#"
buckets.notes = {}
buckets.uploads = { kind = "file" }
objects.Counter = { bucket = "counters" }
queues.jobs = { to = "app:work" }
fleets.meters = { keys = ["factory.pem"] }
secrets.webhook = { about = "Signs the events" }
web.dir = "dist"
web.devices = ["/app/who"]
"#;
const PUBLIC: &str = r#"["/assets/", "/app/open/"]"#;

/// The last segment of the path selects the action, so each is both public and private.
const CODE: &str = r#"
const fail = () => { throw new Error("bad input"); };
export const Counter = { fail, wake: fail, arm(me) { me.wakeAt = me.now; } };
export const work = (job, ctx) => ctx.call("Counter", "a", "fail");

export default {
  async fetch(request, ctx) {
    const { pathname, searchParams } = new URL(request.url);
    const query = Object.fromEntries(searchParams);
    switch (pathname.split("/").pop()) {
      case "live": return ctx.live(query.bucket ?? "notes", query.prefix);
      case "file": return ctx.file("uploads", query.key, query.name && { download: query.name });
      case "echo": return new Response("echo", { headers: request.headers });
      case "secret": return new Response(ctx.secret("webhook"));
      case "optional": return Response.json(ctx.secret("webhook", { optional: true }));
      case "leak": console.log("key", ctx.secret("webhook")); throw new Error(ctx.secret("webhook"));
      case "note": return ctx.put("notes", query.key, 1).then(() => new Response(), () => new Response(null, { status: 400 }));
      case "event": return Response.json(await ctx.enqueue("jobs", 1, { once: query.id, delay: "1h" }));
      case "copy": { const file = ctx.file("uploads", "a"); return new Response(file.body, query.whole && file); }
      case "read": return Response.json(await ctx.file("uploads", "a").text());
      case "throw": throw new Error("bad input");
      case "object": return Response.json(await ctx.call("Counter", "a", "fail"));
      case "later":
        await ctx.enqueue("jobs", 1);
        await ctx.call("Counter", crypto.randomUUID(), "arm");
        return fail();
      case "spin": for (;;);
      default: return Response.json({ pathname, user: ctx.user, visitor: ctx.visitor, claims: ctx.device?.claims });
    }
  },
};
"#;

pub struct WebSite {
    pub node: Node,
    pub vendor: Vendor,
    pub owner: Client,
    pub url: String,
}

impl WebSite {
    /// Runs version 1.
    pub async fn start() -> Self {
        let vendor = Vendor::new();
        vendor.write("app.js", CODE);
        let node = vendor.site("data").await;
        let mut site = Self {
            owner: node.owner(),
            node,
            vendor,
            url: String::new(),
        };

        site.deploy("1").await;
        set(&site.owner, "web_port", "any").await;
        site.url = pages_url(&site.owner).await;
        site
    }

    pub async fn deploy(&self, version: &str) {
        self.deploy_with_public(version, PUBLIC).await;
    }

    /// Each version has a script of its own name, as after a bundler's build.
    pub async fn deploy_with_public(&self, version: &str, public: &str) {
        let dist = self.vendor.path("dist");
        if dist.exists() {
            fs::remove_dir_all(&dist).unwrap();
        }
        ["assets", "help"]
            .iter()
            .for_each(|name| fs::create_dir_all(dist.join(name)).unwrap());

        self.vendor
            .write("dist/index.html", format!("private index {version}"));
        self.vendor.write("dist/help/index.html", "private help");
        self.vendor.write("dist/über uns.html", "private about");
        self.vendor.write("dist/.env", "private key");
        self.vendor
            .write(&format!("dist/assets/{version}.js"), script(version));
        self.vendor
            .write(&format!("dist/assets/{version}.pdf"), "prices");
        apply(
            &self.owner,
            self.vendor
                .pack_setup(version, &format!("{SETUP}web.public = {public}")),
        )
        .await;
    }

    pub fn visitor(&self) -> Browser {
        Browser {
            client: client(&self.url, None),
            cookie: String::new(),
        }
    }

    /// Signs a new user in at the console, and takes the cookie to the pages.
    pub async fn user(&self, name: &str, scope: &str) -> Browser {
        Browser {
            client: client(&self.url, None),
            ..Browser::signed_in(&self.node, name, &[scope]).await
        }
    }

    pub async fn set_groups(&self, user: &str, groups: &[&str]) {
        let reply = api::ask(
            &self.owner,
            "PUT",
            &format!("users/{user}"),
            json!({ "groups": groups }),
        )
        .await;
        assert!(reply.status < 300, "{reply:?}");
    }
}

pub fn script(version: &str) -> String {
    format!("console.log({version});\n").repeat(10_000)
}

/// Waits until the web port is open.
pub async fn pages_url(owner: &Client) -> String {
    let url = async || {
        api::get(owner, "app").await["pages"]["url"]
            .as_str()
            .map(str::to_owned)
    };
    eventually("the web port", url).await
}

/// A request by a script of the page.
pub async fn fetch(browser: &Browser, method: &str, path: &str) -> Reply {
    call(
        &browser.client,
        method,
        path,
        &[SAME_ORIGIN, ("cookie", &browser.cookie)],
        "",
    )
    .await
}
