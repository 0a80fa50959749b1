// `ringfort app test` runs each of these against a new node.

/** @typedef {Pick<Ringfort.Test, "fetch">} Caller */

const CRASH = { fingerprint: "00112233aabbccdd", kind: "app", count: 2, frames: ["price (app.js:1:9)"] };
// Ringfort's own tests check a site's order against these two lists.
const ASCENDING = ["1.0.0-rc.9", "1.0.0-rc9", "1.0.0-rc10", "v1.0.0", "1.3.0-rc.1", "1.3", "V1.10", "2027.01.05-2"];
const UNORDERED = ["spring", "1..2", "1.0-", "1_0", "vv1"];
const READY = { check_in: { installs_now: true } };

/** @type {(version: string, fields?: object) => object} */
const summary = (version, fields) => ({
  format: 1,
  cluster: "0".repeat(32),
  at: new Date().toISOString(),
  every_s: 900,
  health: "ok",
  target: "x86",
  releases: ["0.5.0"],
  app: { name: "shop", version },
  ...fields,
});

/** @type {(caller: Caller, method: string, path: string, body?: unknown) => Promise<any>} */
async function call(caller, method, path, body) {
  const response = await caller.fetch(path, { method, body });
  return response.status === 200 ? response.json() : response.status;
}

/** @type {(t: Ringfort.Test, site: string, version: string, fields?: object) => Promise<any>} */
const checkIn = (t, site, version, fields) =>
  call(t.device("sites", site), "POST", `/app/check-in?site=${site}`, summary(version, fields));

/** @type {(t: Ringfort.Test, site: string, version: string, fields?: object) => Promise<string | undefined>} */
const offered = async (t, site, version, fields) => (await checkIn(t, site, version, fields)).app?.version;

/** @type {(t: Ringfort.Test, reason: string) => Promise<number>} */
const requestBundle = (t, reason) => call(t, "POST", "/app/sites/north/request", { reason });

/** @type {(t: Ringfort.Test, id: string, status: string) => Promise<any>} */
const reportRequest = (t, id, status) => checkIn(t, "north", "1.0.0", { check_in: { requests: [{ id, status }] } });

/** @type {(t: Ringfort.Test) => Promise<Hub.Request>} */
const shownRequest = async (t) => (await call(t, "GET", "/app/sites/north")).site.request;

/**
 * Requests a bundle, lets the site learn of that, and returns the request's id.
 * @type {(t: Ringfort.Test, reason: string) => Promise<string>}
 */
async function deliverRequest(t, reason) {
  await checkIn(t, "north", "1.0.0");
  t.equal(await requestBundle(t, reason), 204);
  return (await checkIn(t, "north", "1.0.0")).request.id;
}

/** @type {(t: Ringfort.Test, channels: object, files: string[]) => Promise<void>} */
async function publish(t, channels, files) {
  for (const file of files) await call(t, "PUT", `/v1/files/offers/${file}`, "signed");
  t.ok((await t.fetch("/v1/documents/channels", { method: "PUT", body: channels })).ok);
}

/** @param {Ringfort.Test} t */
const offerApp = (t) => publish(t, { stable: [{ app: "shop", version: "1.1.0" }] }, ["app-shop-1.1.0.tar.gz"]);

/** @type {Ringfort.Tests} */
export default {
  async "a version is offered exactly to the sites below it"(t) {
    for (const [at, version] of ASCENDING.entries()) {
      await publish(t, { stable: [{ app: "shop", version }] }, [`app-shop-${version}.tar.gz`]);
      if (at > 0) t.equal(await offered(t, "north", ASCENDING[at - 1], READY), version);
      t.equal(await offered(t, "north", ASCENDING[at + 1] ?? version, READY), undefined);
    }
  },

  async "a version without an order is named"(t) {
    await publish(t, { stable: UNORDERED.map((version) => ({ app: "shop", version })) }, []);
    t.equal((await call(t.user("support"), "GET", "/app/offers")).problems.length, UNORDERED.length);
  },

  async "a site reaches nothing of another"(t) {
    await checkIn(t, "north", "1.0.0");
    t.ok(await call(t.device("sites", "north"), "PUT", "/v1/files/inbox/north/1.zip", "bundle"));

    const south = t.device("sites", "south");
    t.equal(await call(south, "POST", "/app/check-in?site=north", summary("6.6.6")), 409);
    for (const [method, path] of [
      ["GET", "/app/sites"],
      ["GET", "/app/sites/north/bundle?name=1.zip"],
      ["POST", "/app/import?site=north"],
      ["GET", "/v1/files/inbox/north/1.zip"],
      ["PUT", "/v1/files/inbox/north/1.zip"],
      ["DELETE", "/v1/files/inbox/north/1.zip"],
      ["PUT", "/v1/files/offers/app-shop-9.0.0.tar.gz"],
      ["GET", "/v1/files/offers/app-shop-9.0.0.tar.gz"],
      ["GET", "/app/offered-file?key=app-shop-9.0.0.tar.gz"],
      ["GET", "/v1/kv/sites/north"],
      ["GET", "/v1/documents/channels"],
    ]) {
      t.equal([path, await call(south, method, path)], [path, 403]);
    }

    const staff = t.user("support");
    t.equal((await call(staff, "GET", "/app/sites/north")).site.summary.app.version, "1.0.0");
    t.equal(await (await staff.fetch("/app/sites/north/bundle?name=1.zip")).text(), "bundle");
    t.equal(await call(t.visitor(), "GET", "/app/sites"), 401);
  },

  async "a forgotten site leaves nothing to the next of its name"(t) {
    await checkIn(t, "north", "1.0.0");
    await call(t, "PUT", "/v1/files/inbox/north/1.zip", "bundle");
    t.equal(await call(t, "DELETE", "/app/sites/north"), 204);

    await t.advance("1m");
    await checkIn(t, "north", "2.0.0");
    const { history, bundles } = await call(t, "GET", "/app/sites/north");
    t.equal([history.length, bundles], [1, []]);
  },

  async "nonsense from a site fails no call"(t) {
    const site = t.device("sites", "north");
    for (const body of ["", "[]", "null", { format: 1 }]) {
      t.equal(await call(site, "POST", "/app/check-in?site=north", body), 422);
    }

    const crashes = Array.from({ length: 100 }, (_, n) => ({
      fingerprint: String(n).padStart(16, "0"),
      frames: Array(6).fill("ü".repeat(170)),
    }));
    const odd = { app: 7, details: "x", alarms: [null], rolled_back: [1], every_s: -1, check_in: { requests: 1 } };
    t.equal((await checkIn(t, "north", "", { ...odd, crashes })).hub, 1);
    await t.until(async () => (await call(t, "GET", "/app/crashes")).rows.length > 40);
  },

  async "a request stays open until the site has decided"(t) {
    const staff = t.user("support");
    t.equal(await call(staff, "POST", "/app/sites/north/request", { reason: "Ticket 7" }), 404);
    await checkIn(t, "north", "1.0.0");
    t.equal(await call(staff, "POST", "/app/sites/north/request", { reason: " " }), 422);
    t.equal(await call(staff, "POST", "/app/sites/north/request", { reason: "Ticket 7" }), 204);

    const { request } = await checkIn(t, "north", "1.0.0");
    const report = (/** @type {string} */ status) => ({ check_in: { requests: [{ id: request.id, status }] } });
    t.equal((await checkIn(t, "north", "1.0.0", report("open"))).request, { id: request.id, reason: "Ticket 7" });
    t.equal((await checkIn(t, "south", "1.0.0")).request, null);

    t.equal((await checkIn(t, "north", "1.0.0", report("declined"))).request, null);
    t.equal((await call(staff, "GET", "/app/sites/north")).site.request.status, "declined");

    await call(staff, "POST", "/app/sites/north/request", { reason: "Ticket 8" });
    await t.advance("15d");
    t.equal((await checkIn(t, "north", "1.0.0")).request, null);
    t.equal((await call(t, "GET", "/app/sites/north")).site.request.status, "expired");
    t.equal((await call(t, "GET", "/app/sites")).rows[0][1].request.status, "expired");
    t.equal(await requestBundle(t, "Ticket 9"), 204);
  },

  async "a second request does not replace an open one"(t) {
    const id = await deliverRequest(t, "Ticket 7");
    t.equal([await requestBundle(t, "Ticket 7"), await requestBundle(t, "Ticket 8")], [204, 409]);
    t.equal((await reportRequest(t, id, "open")).request, { id, reason: "Ticket 7" });
  },

  async "a request is withdrawn only when its site can no longer answer it"(t) {
    const id = await deliverRequest(t, "Ticket 7");
    t.equal(await call(t, "DELETE", "/app/sites/north/request"), 204);
    t.equal((await reportRequest(t, id, "open")).request, null);
    t.equal((await shownRequest(t)).status, "withdrawing");

    await reportRequest(t, id, "withdrawn");
    t.equal((await shownRequest(t)).status, "withdrawn");

    // The site never learns of this one.
    await t.advance("1m");
    await requestBundle(t, "Ticket 8");
    await call(t, "DELETE", "/app/sites/north/request");
    t.equal((await shownRequest(t)).status, "withdrawn");
  },

  async "a bundle that crosses the withdrawal shows as sent"(t) {
    const id = await deliverRequest(t, "Ticket 7");
    await call(t.user("support"), "DELETE", "/app/sites/north/request");
    // An upload that has begun goes on.
    await reportRequest(t, id, "withdrawn");
    await reportRequest(t, id, "sent");

    const { status, withdrawnBy } = await shownRequest(t);
    t.equal([status, withdrawnBy], ["sent", "support"]);
  },

  async "the answer to an earlier request enters the history once"(t) {
    const id = await deliverRequest(t, "Ticket 7");
    await call(t, "DELETE", "/app/sites/north/request");
    await requestBundle(t, "Ticket 8");
    await reportRequest(t, id, "declined");
    t.equal((await reportRequest(t, id, "declined")).request.reason, "Ticket 8");

    const answers = async () => {
      /** @type {Hub.SitePage} */
      const { history } = await call(t, "GET", "/app/sites/north");
      return history.map(({ text }) => text).filter((text) => text.includes("declined"));
    };
    await t.until(async () => (await answers()).length > 0);
    t.equal(await answers(), ["An earlier request is declined: Ticket 7"]);
  },

  async "a withdrawal that comes too late is refused"(t) {
    const id = await deliverRequest(t, "Ticket 7");
    const withdraw = () => call(t, "DELETE", `/app/sites/north/request?id=${id}`);
    await reportRequest(t, id, "declined");
    t.equal(await withdraw(), 409);

    await requestBundle(t, "Ticket 8");
    t.equal([await withdraw(), (await shownRequest(t)).status], [409, "waiting"]);
  },

  async "a refusal names its field and its cause"(t) {
    await checkIn(t, "north", "1.0.0");
    for (const [method, path, body, field, cause] of /** @type {[string, string, object, string, string][]} */ ([
      ["POST", "sites/north/request", { reason: " " }, "reason", "Give the customer a reason."],
      ["POST", "sites/north/request", { reason: "ü".repeat(501) }, "reason", "1002 bytes"],
      ["PUT", "sites/north/channel", { channel: "pilot" }, "channel", "no such channel"],
      ["PUT", `crashes/${CRASH.fingerprint}/fixed-in`, { version: "1.2.0", shown: "1.1.0" }, "version", "to nothing"],
      ["PUT", `crashes/${CRASH.fingerprint}/fixed-in`, { version: "spring" }, "version", "such as 1.2.0"],
      ["POST", "import", {}, "file", "no summary"],
      ["POST", "import?site=a/b", summary("1.0.0"), "site", "letters, digits"],
    ])) {
      const refusal = await (await t.fetch(`/app/${path}`, { method, body })).json();
      t.ok(refusal.field === field && refusal.detail.includes(cause), JSON.stringify(refusal));
    }
  },

  async "a silent site raises an alarm until it returns"(t) {
    await checkIn(t, "north", "1.0.0");
    await t.advance("45m");
    t.equal((await t.object("Site", "north")).alarms, []);

    await t.advance("2m");
    t.equal((await t.object("Site", "north")).alarms, ["silent"]);
    await checkIn(t, "north", "1.0.0");
    t.equal((await t.object("Site", "north")).alarms, []);
  },

  async "after an outage of the hub, a site has one more interval"(t) {
    await checkIn(t, "north", "1.0.0");
    await t.advance("3h");
    t.equal((await t.object("Site", "north")).alarms, []);

    await t.advance("17m");
    t.equal((await t.object("Site", "north")).alarms, ["silent"]);
  },

  async "one fault is one crash across sites, versions and repeats"(t) {
    const [old, later] = ["1.0.0", "1.1.0"].map((version) => ({ crashes: [{ ...CRASH, version }] }));
    await checkIn(t, "north", "1.0.0", old);
    await checkIn(t, "north", "1.0.0", old);
    t.equal(await call(t, "POST", "/app/import", summary("1.0.0", old)), 409);
    t.equal(await call(t, "POST", "/app/import?site=east", summary("1.0.0", old)), { site: "east", isNewest: true });

    /** @type {(count: number) => Promise<any>} */
    const untilSites = (count) =>
      t.until(async () => {
        const { rows } = await call(t, "GET", "/app/crashes");
        return rows.length === 1 && rows[0][1].sites.length === count && rows[0][1];
      });
    await untilSites(2);
    await call(t, "PUT", `/app/crashes/${CRASH.fingerprint}/fixed-in`, { version: "1.1.0" });
    t.equal((await untilSites(2)).isFixed, true);

    await checkIn(t, "south", "1.1.0", later);
    const { sites, versions, isFixed } = await untilSites(3);
    t.equal(
      [sites.map((/** @type {unknown[]} */ site) => site[1]), versions, isFixed],
      [[2, 2, 2], ["1.0.0", "1.1.0"], false],
    );

    t.equal((await call(t, "POST", "/app/import", summary("1.0.0", old))).site, "east");
    t.equal(await call(t, "DELETE", "/app/sites/east"), 204);
    await untilSites(2);
  },

  async "a site that has lost its reports counts on"(t) {
    /** @type {(count: number, first: number, last: number) => Promise<any>} */
    const report = (count, first, last) => {
      const [from, to] = [first, last].map((day) => `2027-01-0${day}T00:00:00Z`);
      return checkIn(t, "north", "1.0.0", { crashes: [{ ...CRASH, count, first: from, last: to }] });
    };

    await report(40, 1, 2);
    await report(3, 3, 3);
    // A late summary, and then the new series again.
    await report(40, 1, 2);
    await report(5, 3, 4);
    await t.until(async () => (await call(t, "GET", "/app/sites/north")).crashes[0]?.count === 45);
  },

  async "an import under the name of another cluster is refused"(t) {
    const island = summary("1.0.0", { cluster: "1".repeat(32) });
    await checkIn(t, "north", "1.0.0");
    t.equal(await call(t, "POST", "/app/import?site=north", island), 409);

    t.equal((await call(t, "POST", "/app/import?site=island", island)).isNewest, true);
    t.equal(await call(t, "POST", "/app/import?site=iland", island), 409);
    t.equal(await call(t, "POST", "/app/import", summary("1.0.0", { site: "north" })), {
      site: "north",
      isNewest: false,
    });
  },

  async "the page of offers names what holds them up"(t) {
    await offerApp(t);
    const version = { kind: "app", version: "1.1.0" };
    const page = () => call(t, "GET", "/app/offers");
    await checkIn(t, "refuses", "1.0.0", { check_in: { skipped: [version] } });
    await checkIn(t, "north", "1.0.0", READY);
    await t.advance("47m");
    await t.until(async () => (await page()).problems[0]?.startsWith("north has the trial"));
    t.equal((await page()).offers[0].rollout.skippedBy, ["refuses"]);

    await checkIn(t, "north", "1.0.0", { rolled_back: [version] });
    await publish(t, { Stable: [] }, []);
    t.equal((await page()).problems, ["Sites are in the channel stable, which the document channels lacks."]);
    t.equal((await page()).offers[0].id, "app shop 1.1.0");

    t.equal(await call(t, "PUT", "/app/offers/app%20shop%201.1.0/status", { status: "held" }), 204);
    t.equal([(await page()).offers, (await t.object("Offer", "app shop 1.1.0")).alarms], [[], []]);
  },

  async "an offer spreads only after an hour at its first site"(t) {
    await offerApp(t);
    t.equal(await offered(t, "north", "1.0.0", READY), "1.1.0");
    t.equal(await offered(t, "south", "1.0.0", READY), undefined);
    t.equal(await offered(t, "manual", "1.0.0"), "1.1.0");

    // A first site that has fallen silent does not pass the trial on.
    await t.advance("3h");
    t.equal(await offered(t, "south", "1.0.0", READY), undefined);

    await checkIn(t, "north", "1.1.0");
    await t.advance("61m");
    await checkIn(t, "north", "1.1.0", { health: "failing" });
    t.equal(await offered(t, "south", "1.0.0", READY), undefined);
    t.equal(await offered(t, "north", "1.1.0"), undefined);
    t.equal(await offered(t, "south", "1.0.0", READY), "1.1.0");
  },

  async "a trial passes on when its site is forgotten or leaves the channel"(t) {
    await publish(t, { stable: [{ app: "shop", version: "1.1.0" }], frozen: [] }, ["app-shop-1.1.0.tar.gz"]);
    t.equal(await offered(t, "north", "1.0.0", READY), "1.1.0");
    t.equal(await offered(t, "south", "1.0.0", READY), undefined);

    t.equal(await call(t, "DELETE", "/app/sites/north"), 204);
    t.equal(await offered(t, "south", "1.0.0", READY), "1.1.0");
    t.equal(await offered(t, "west", "1.0.0", READY), undefined);

    t.equal(await call(t, "PUT", "/app/sites/south/channel", { channel: "frozen" }), 204);
    t.equal(await offered(t, "west", "1.0.0", READY), "1.1.0");
  },

  async "a site that staff have passed over does not get the trial back"(t) {
    await offerApp(t);
    const setStatus = (/** @type {string} */ status) =>
      call(t, "PUT", "/app/offers/app%20shop%201.1.0/status", { status });
    await checkIn(t, "north", "1.1.0");
    await setStatus("trial");

    await checkIn(t, "north", "1.1.0");
    t.equal(await offered(t, "south", "1.0.0", READY), "1.1.0");
    await setStatus("trial");
    t.equal(await offered(t, "south", "1.0.0", READY), undefined);

    // A new trial is open to all sites again.
    await setStatus("held");
    await setStatus("trial");
    t.equal(await offered(t, "south", "1.0.0", READY), "1.1.0");
  },

  async "a trial counts from the end of the update, and passes on if its site goes further"(t) {
    await publish(t, { stable: [{ release: "0.5.1" }] }, ["ringfort-0.5.1-x86.tar.gz"]);
    const southGets = async () => (await checkIn(t, "south", "1.0.0", READY)).release?.version;

    await checkIn(t, "north", "1.0.0", { details: { update: { release: "0.5.1", state: "paused" } } });
    await t.advance("2h");
    await checkIn(t, "north", "1.0.0", { releases: ["0.5.1"] });
    t.equal(await southGets(), undefined);

    await checkIn(t, "north", "1.0.0", { releases: ["0.6.0"] });
    t.equal(await southGets(), "0.5.1");
  },

  async "a rollback holds an offer until staff release it"(t) {
    await offerApp(t);
    const version = { kind: "app", version: "1.1.0" };
    await checkIn(t, "refuses", "1.0.0", READY);
    await checkIn(t, "refuses", "1.0.0", { check_in: { installs_now: true, skipped: [version] } });
    t.equal(await offered(t, "north", "1.0.0", READY), "1.1.0");

    await checkIn(t, "north", "1.0.0", { rolled_back: [version] });
    t.equal([await offered(t, "south", "1.0.0", READY), await offered(t, "manual", "1.0.0")], [undefined, undefined]);
    t.equal((await t.object("Offer", "app shop 1.1.0")).alarms, ["held"]);

    t.equal(await call(t, "PUT", "/app/offers/app%20shop%201.1.0/status", { status: "released" }), 204);
    await checkIn(t, "north", "1.0.0", { rolled_back: [version] });
    t.equal(await offered(t, "south", "1.0.0", READY), "1.1.0");
  },

  async "a site gets the highest release of its channel that it may step to"(t) {
    const stable = [
      { release: "0.5.1" },
      { release: "0.6.0", from: "0.5.1" },
      { release: "0.5.2" },
      { relaese: "1.0.0" },
    ];
    const files = ["0.5.1", "0.6.0", "0.10.0-rc.1"].map((release) => `ringfort-${release}-x86.tar.gz`);
    await publish(t, { stable, pilot: [{ release: "0.10.0-rc.1" }] }, files);
    /** @type {(fields: object) => Promise<string | undefined>} */
    const release = async (fields) => (await checkIn(t, "north", "1.0.0", fields)).release?.key;

    t.equal(await release({}), files[0]);
    t.equal(await release({ releases: ["0.5.1"] }), files[1]);
    t.equal(await release({ target: "arm" }), undefined);
    t.equal((await call(t, "GET", "/app/offers")).problems.length, 2);

    t.equal(await call(t, "PUT", "/app/sites/north/channel", { channel: "pilot", shown: "stable" }), 204);
    const stale = { method: "PUT", body: { channel: "stable", shown: "stable" } };
    t.equal((await (await t.fetch("/app/sites/north/channel", stale)).json()).current, "pilot");
    t.equal(await release({}), files[2]);
  },

  async "the inbox keeps the ten newest bundles of each site for 90 days"(t) {
    for (const key of [...Array.from({ length: 12 }, (_, n) => `north/${99 - n}.zip`), "south/1.zip", "south/%FF%FE"]) {
      await call(t, "PUT", `/v1/files/inbox/${key}`, "bundle");
    }
    const keys = async () => (await call(t, "GET", "/v1/files/inbox")).files.map((/** @type {any} */ file) => file.key);

    await t.advance("1h");
    await t.until(async () => (await keys()).length === 11);
    t.ok(!(await keys()).includes("north/99.zip") && (await keys()).includes("south/1.zip"));

    await t.advance("91d");
    // Pruning by age needs two runs, and `t.advance` does not wait for a task.
    await t.until(async () => Date.now() - (await call(t, "GET", "/v1/kv/last-runs/prune")) < 86_400_000);
    await t.advance("1h");
    await t.until(async () => (await keys()).length === 0);
  },
};
