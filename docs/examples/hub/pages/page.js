// Draws the page that the address names: all sites, one site, the crashes or the offers.

import { element, facts, field, healthOf, siteLink, styled, table, time, withCommas } from "./views.js";

/** @typedef {import("./views.js").Child} Child */

const REFRESH_MS = 10_000;
const WEEK_MS = 7 * 86_400_000;
const SITES_SHOWN_MAX = 20;

/** @type {Record<string, string>} */
const REQUEST_STATUSES = {
  waiting: "The site has not seen it yet",
  open: "The customer has not decided yet",
  sent: "Sent",
  sent_automatically: "Sent automatically",
  declined: "Declined",
  withdrawn: "Withdrawn",
  expired: "Expired",
};

const main = /** @type {HTMLElement} */ (document.querySelector("main"));
const problem = /** @type {HTMLElement} */ (document.getElementById("problem"));
let search = "";
/** @type {boolean | undefined} False for staff with the scope `app:read`. */
let mayAct;

/** @type {(method: string, path: string, body?: string) => Promise<any>} */
async function call(method, path, body) {
  const response = await fetch(`/app/${path}`, { method, body });
  if (response.status === 401) location.reload();
  if (response.status === 204) return null;

  const json = await response.json().catch(() => null);
  if (!response.ok || !json) throw new Error(json?.detail ?? `The hub answers ${response.status}.`);
  return json;
}

/** @type {(path: string) => Promise<[string, any][]>} */
async function allRows(path) {
  const all = [];
  let query = "";
  for (;;) {
    const { rows, next } = await call("GET", path + query);
    all.push(...rows);
    if (!next) return all;
    query = `?after=${encodeURIComponent(next)}`;
  }
}

/** @type {(work: () => Promise<unknown>) => Promise<void>} */
async function showingErrors(work) {
  try {
    await work();
    problem.hidden = true;
  } catch (error) {
    Object.assign(problem, { hidden: false, textContent: /** @type {Error} */ (error).message });
  }
}

/** @type {(button: string, submit: (values: Record<string, any>) => Promise<unknown>, ...fields: Child[]) => HTMLElement} */
function form(button, submit, ...fields) {
  const made = /** @type {HTMLFormElement} */ (element("form", {}, ...fields, element("button", {}, button)));
  if (!mayAct) {
    made.title = "You may look, but not act.";
    for (const control of made.elements) control.setAttribute("disabled", "");
  }

  made.addEventListener("input", () => made.setAttribute("data-edited", ""));
  made.addEventListener("submit", (event) => {
    event.preventDefault();
    showingErrors(() => submit(Object.fromEntries(new FormData(made))).then(draw));
  });
  return made;
}

/** @type {(site: Hub.Site) => Child} */
const contactOf = (site) => element("span", {}, time(site.contact), !site.isVerified && styled("warn", " unverified"));

/** @type {(summary: Hub.Summary | null) => string} */
const appOf = (summary) => (summary?.app ? `${summary.app.name} ${summary.app.version}` : "–");

/** @type {(summary: Hub.Summary | null) => string} */
const machinesOf = (summary) => (summary?.machines ? `${summary.machinesUp} of ${summary.machines}` : "–");

async function sitesPage() {
  /** @type {[string, Hub.Site][]} */
  const sites = await allRows("sites");
  sites.sort(([, one], [, other]) => healthOf(one).rank - healthOf(other).rank);

  const heads = ["Site", "Health", "Alarms", "Machines up", "Ringfort", "App", "Channel", "Last contact"];
  const rows = sites.map(([name, site]) => [
    element(
      "span",
      {},
      siteLink(name),
      Date.now() - site.clusterChangedAt < WEEK_MS && styled("warn", " several clusters"),
    ),
    healthOf(site).label,
    site.summary?.alarms.join(", ") ?? "",
    machinesOf(site.summary),
    site.summary?.releases.join(", ") ?? "",
    appOf(site.summary),
    site.channel,
    contactOf(site),
  ]);
  const list = table("sites", heads, rows, "No site has checked in yet.");

  const filter = field("Find", { type: "search", value: search });
  const applyFilter = () => {
    search = /** @type {HTMLInputElement} */ (filter.lastElementChild).value;
    for (const row of list.querySelectorAll("tbody tr")) {
      row.toggleAttribute("hidden", !row.textContent?.toLowerCase().includes(search.toLowerCase()));
    }
  };
  filter.addEventListener("input", applyFilter);
  if (search) applyFilter();

  const importFile = async (/** @type {Record<string, any>} */ { file, site }) => {
    const result = await call("POST", `import?site=${encodeURIComponent(site.trim())}`, await file.text());
    if (!result.isNewest) throw new Error(`Only its crashes were imported: the hub has later news of ${result.site}.`);
  };
  return [
    element("h1", {}, sites.length === 1 ? "1 site" : `${sites.length} sites`),
    element("p", {}, filter),
    list,
    element("h2", {}, "Import a summary"),
    element("p", { class: "muted" }, "For a site that cannot reach the hub. Name the site at its first import."),
    form(
      "Import",
      importFile,
      field("summary.json", { type: "file", name: "file", required: "" }),
      field("Site", { name: "site" }),
    ),
  ];
}

/** @type {(name: string) => Promise<Child[]>} */
async function sitePage(name) {
  const path = `sites/${name}`;
  /** @type {Hub.SitePage} */
  const { site, channels, history, bundles, crashes } = await call("GET", path);
  const summary = /** @type {Hub.Summary} */ (site.summary);
  const percent = (/** @type {number | null} */ value) => value !== null && `${value} %`;

  const options = [...new Set(["stable", site.channel, ...channels])].map((channel) =>
    element("option", channel === site.channel ? { selected: "" } : {}, channel),
  );
  const crashRows = crashes.map((crash) => [
    element("a", { href: `/crashes#${crash.fingerprint}` }, crash.frames.slice(0, 2).join(", in ") || crash.kind),
    crash.version,
    String(crash.count),
    time(Math.min(crash.last, site.contact)),
  ]);
  const remove = async () => {
    if (
      !confirm(`Forget ${name}, and delete its bundles? It returns with its next check-in, unless you block its token.`)
    )
      return;
    await call("DELETE", path);
    window.history.replaceState(null, "", "/");
  };

  return [
    element("h1", {}, name),
    facts([
      ["Health", healthOf(site).label],
      ["Alarms", summary.alarms.join(", ")],
      ["Last contact", contactOf(site)],
      ["Summary of", !site.isVerified && time(summary.at)],
      ["Machines up", machinesOf(summary)],
      ["Ringfort", `${summary.releases.join(", ")} for ${summary.target}`],
      ["Last update", summary.update && `${summary.update.release}: ${summary.update.state}`],
      ["App", appOf(summary)],
      ["Rolled back", summary.rolledBack.map(({ kind, version }) => `${kind} ${version}`).join(", ")],
      ["Fullest disk", percent(summary.diskUsedPercent)],
      ["Availability", percent(summary.availabilityPercent)],
      ["Last backup", summary.lastBackup ? time(summary.lastBackup) : "None"],
      [site.clusters.length > 1 ? "Clusters with this name" : "Cluster", site.clusters.join(", ")],
    ]),
    form(
      "Move",
      (values) => call("PUT", `${path}/channel`, JSON.stringify(values)),
      element("label", {}, "Channel ", element("select", { name: "channel" }, ...options)),
    ),
    element("h2", {}, "Bundles"),
    ...bundlesOf(path, site, bundles),
    element("h2", {}, "Crashes"),
    table("crashes", ["Where", "Version", "Count", "Last"], crashRows, "None."),
    element("h2", {}, "History"),
    table(
      "history",
      ["When", "What"],
      history.map(({ at, text }) => [time(at), text]),
      "None in the last 90 days.",
    ),
    form("Forget this site", remove),
  ];
}

/** @type {(path: string, site: Hub.Site, bundles: Hub.SitePage["bundles"]) => Child[]} */
function bundlesOf(path, { request, isVerified, consent }, bundles) {
  const rows = bundles
    .toSorted((one, other) => other.at.localeCompare(one.at))
    .map(({ name, size, at }) => [
      element("a", { href: `/app/${path}/bundle?name=${encodeURIComponent(name)}` }, name),
      `${Math.ceil(size / 1024)} KiB`,
      time(Date.parse(at)),
    ]);

  const ask = (/** @type {object} */ values) => call("POST", `${path}/request`, JSON.stringify(values));
  const action =
    request && ["waiting", "open"].includes(request.status)
      ? form("Withdraw the request", () => call("DELETE", `${path}/request`))
      : form(
          "Request a bundle",
          ask,
          field("Reason for the customer", { name: "reason", required: "", maxlength: "500" }),
        );

  return [
    request &&
      element(
        "p",
        { id: "request" },
        `${REQUEST_STATUSES[request.status]}: “${request.reason}” (${request.by}, `,
        time(request.at),
        ")",
      ),
    consent === "never" && element("p", { class: "warn" }, "This site declines every request."),
    isVerified
      ? action
      : element("p", { class: "muted" }, "This site does not check in, so ask its admin for a bundle."),
    table("bundles", ["File", "Size", "Received"], rows, "No bundle has arrived."),
  ];
}

async function crashesPage() {
  /** @type {[string, Hub.Crash & { isFixed: boolean }][]} */
  const crashes = await allRows("crashes");
  crashes.sort(
    ([, one], [, other]) =>
      +one.isFixed - +other.isFixed || other.sites.length - one.sites.length || other.last - one.last,
  );

  const rows = crashes.map(([fingerprint, crash]) => {
    const links = crash.sites.slice(0, SITES_SHOWN_MAX).map(([name]) => siteLink(name));
    const setFixedIn = (/** @type {object} */ values) =>
      call("PUT", `crashes/${fingerprint}/fixed-in`, JSON.stringify(values));
    return [
      element(
        "pre",
        { id: fingerprint },
        crash.frames.join("\n") || "No stack, so different causes may share this row",
      ),
      crash.kind,
      element("span", {}, `${crash.sites.length}: `, withCommas(links), crash.sites.length > links.length && ", …"),
      crash.versions.join(", "),
      String(crash.sites.reduce((sum, [, count]) => sum + count, 0)),
      time(crash.first),
      time(crash.last),
      crash.isFixed ? styled("ok", "fixed") : styled("bad", crash.fixedIn ? "open again" : "open"),
      form(
        "Save",
        setFixedIn,
        element("input", { name: "version", value: crash.fixedIn, "aria-label": "Fixed in version" }),
      ),
    ];
  });

  const heads = ["Stack", "Kind", "Sites", "Versions", "Count", "First", "Last", "State", "Fixed in"];
  return [element("h1", {}, "Crashes"), table("crashes", heads, rows, "No site has reported a crash.")];
}

/** @type {(rollout: Hub.Rollout) => Child} */
function describeRollout({ status, trial }) {
  if (status === "held") return styled("bad", "Held: no site gets it");
  if (status === "released") return styled("ok", "Released to all sites");
  return trial
    ? element("span", {}, "On trial at ", siteLink(trial.site), " since ", time(trial.since))
    : "Waits for a first site";
}

async function offersPage() {
  /** @type {Hub.OffersPage} */
  const { offers, problems } = await call("GET", "offers");

  const rows = offers.map(({ id, channel, notes, rollout }) => {
    const action = (/** @type {string} */ button, /** @type {string} */ status) =>
      form(button, () => call("PUT", `offers/${encodeURIComponent(id)}/status`, JSON.stringify({ status })));
    const actions = [
      action(rollout.status === "held" ? "Keep held" : "Hold", "held"),
      (rollout.status === "held" || rollout.trial !== null) && action("Try at another site", "trial"),
      rollout.status !== "released" && action("Release to all", "released"),
    ];
    const rollbacks = withCommas(rollout.rollbacks.slice(-SITES_SHOWN_MAX).map(siteLink));
    const skips = withCommas(rollout.skippedBy.map(siteLink));
    return [
      channel,
      id,
      notes,
      describeRollout(rollout),
      rollbacks,
      skips,
      element("div", { class: "row" }, ...actions),
    ];
  });

  const heads = ["Channel", "Offer", "Notes", "State", "Rolled back at", "Not installed at", "Actions"];
  return [
    element("h1", {}, "Offers"),
    ...problems.map((text) => element("p", { class: "warn" }, text)),
    table("offers", heads, rows, "The document channels offers nothing."),
  ];
}

async function draw() {
  mayAct ??= (await call("GET", "me")).mayAct;

  const [, noun, name] = location.pathname.split("/");
  const page =
    noun === "crashes" ? crashesPage : noun === "offers" ? offersPage : name ? () => sitePage(name) : sitesPage;
  main.replaceChildren(element("div", {}, ...(await page())));
  document.title = `${main.querySelector("h1")?.textContent} · Hub`;
}

document.querySelector(`nav a[href="${CSS.escape(location.pathname)}"]`)?.setAttribute("aria-current", "page");
await showingErrors(draw);
document.getElementById(location.hash.slice(1))?.scrollIntoView();

// A refresh must not take away what somebody has typed or selected.
setInterval(() => {
  const isInUse = main.querySelector("[data-edited], :focus:is(input, select)") || !getSelection()?.isCollapsed;
  if (!document.hidden && !isInUse) showingErrors(draw);
}, REFRESH_MS);
