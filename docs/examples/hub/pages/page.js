// Draws the page that the address names, and keeps it up to date: all sites, one site, the crashes or the offers.

import { element, facts, field, healthOf, patchChildren, siteLink, styled, table, time, withCommas } from "./views.js";

/** @typedef {import("./views.js").Child} Child */
/** @typedef {(values: Record<string, any>) => Promise<unknown>} Submit */
/** @typedef {Hub.Crash & { isFixed: boolean }} Crash */

const REFRESH_MS = 5_000;
// A page that is older says so. Its request goes on, because a long list needs more time on a slow line.
const STALE_MS = 2 * REFRESH_MS;
const TIMEOUT_MS = 30_000;
const WEEK_MS = 7 * 86_400_000;
const SITES_SHOWN_MAX = 20;

/** @type {Record<string, string>} */
const REQUEST_STATUSES = {
  waiting: "The site has not confirmed it yet",
  open: "The customer has not decided yet",
  sent: "Sent",
  sent_automatically: "Sent automatically",
  declined: "Declined",
  withdrawing: "Being withdrawn; the site can still answer until its next check-in",
  withdrawn: "Withdrawn",
  expired: "Expired",
};

const main = /** @type {HTMLElement} */ (document.querySelector("main"));
const problem = /** @type {HTMLElement} */ (document.getElementById("problem"));
let search = "";
/** @type {boolean | undefined} False for staff with the scope `app:read`. */
let mayAct;

/** The state of the refreshes. `updatedAt` is 0 until one has succeeded, and `failure` is that of the last. */
const live = { started: 0, timer: 0, updatedAt: 0, failure: "" };

class Refusal extends Error {
  /**
   * @param {string} message
   * @param {string} [field] The name of the field that has caused it.
   * @param {string} [current] The field's value, if somebody else has changed it.
   */
  constructor(message, field, current) {
    super(message);
    this.field = field;
    this.current = current;
  }
}

/** @type {(method: string, path: string, body?: string) => Promise<any>} */
async function call(method, path, body) {
  let response, json;
  try {
    response = await fetch(`/app/${path}`, { method, body, signal: AbortSignal.timeout(TIMEOUT_MS) });
    json = response.headers.get("content-type")?.includes("json") ? await response.json() : null;
  } catch {
    throw new Error(`The hub does not answer.${method === "GET" ? "" : " It may still have made the change."}`);
  }

  if (response.status === 401) {
    // A reload leads to the sign-in, but would drop unsent input.
    if (!main.querySelector("form[data-edited]")) location.reload();
    throw new Error("Your session has ended. Sign in again in another tab, and this one keeps your input.");
  }
  if (response.status === 204) return null;
  if (!response.ok || !json) {
    throw new Refusal(json?.detail ?? `The hub answers ${response.status}.`, json?.field, json?.current);
  }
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

/**
 * A form outlives the refreshes with its first `submit`, so `key` must name all on which that depends.
 * @type {(key: string, button: string, submit: Submit, ...fields: Child[]) => HTMLElement}
 */
function form(key, button, submit, ...fields) {
  const made = /** @type {HTMLFormElement} */ (
    element("form", { "data-key": key }, ...fields, element("button", {}, button))
  );
  if (!mayAct) {
    made.title = "You may look, but not act.";
    for (const control of made.elements) control.setAttribute("disabled", "");
  }

  let edits = 0;
  made.addEventListener("input", () => {
    edits += 1;
    made.toggleAttribute("data-edited", true);
  });

  // The second half of a double click may hit a button that the first half has brought.
  made.addEventListener("click", (event) => {
    if (event.detail > 1 && event.target instanceof HTMLButtonElement) event.preventDefault();
  });

  let isSending = false;
  made.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (isSending) return;

    isSending = true;
    const editsSent = edits;
    if (await send(made, submit)) {
      // What was typed meanwhile has not been sent.
      if (edits === editsSent) made.removeAttribute("data-edited");
      await refresh();
      if (edits === editsSent) made.reset();
    }
    isSending = false;
  });
  return made;
}

/**
 * Returns whether the hub has accepted the form. Otherwise the form shows why not.
 * @type {(form: HTMLFormElement, submit: Submit) => Promise<boolean>}
 */
async function send(form, submit) {
  form.querySelector(".message")?.remove();
  form.querySelector("[aria-invalid]")?.removeAttribute("aria-invalid");
  const progress = form.appendChild(element("span", { class: "message muted", role: "status" }, "Sending…"));

  try {
    await submit(Object.fromEntries(new FormData(form)));
    return true;
  } catch (error) {
    showError(form, /** @type {Refusal} */ (error));
    return false;
  } finally {
    progress.remove();
  }
}

/** @type {(value: string) => HTMLElement} Lets the hub refuse a form over somebody else's newer change. */
const shownValue = (value) => element("input", { type: "hidden", name: "shown", value });

/** @type {(form: HTMLFormElement, error: Refusal) => void} */
function showError(form, error) {
  // The user now sees the other change, so the next submission replaces it.
  if (error.current !== undefined) form.querySelector("[name=shown]")?.setAttribute("value", error.current);

  const message = element("p", { class: "message bad", role: "alert" }, error.message);
  const control = form.elements.namedItem(error.field ?? "");
  if (control instanceof HTMLElement) {
    control.setAttribute("aria-invalid", "true");
    (control.closest("label") ?? control).after(message);
    if (form.contains(document.activeElement)) control.focus();
  } else {
    form.append(message);
  }
  message.scrollIntoView({ block: "nearest" });
}

/** @type {(site: Hub.Site) => Child} */
const contactOf = (site) => element("span", {}, time(site.contact), !site.isVerified && styled("warn", " unverified"));

/** @type {(summary: Hub.Summary | null) => string} */
const appOf = (summary) => (summary?.app ? `${summary.app.name} ${summary.app.version}` : "–");

/** @type {(summary: Hub.Summary | null) => string} */
const machinesOf = (summary) => (summary?.machines ? `${summary.machinesUp} of ${summary.machines}` : "–");

/** @type {(standby: { lagMs: number | null }) => string} */
const lagOf = ({ lagMs }) => (lagMs === null ? "It cannot take over" : `${Math.round(lagMs / 1000)} s`);

/** @type {(crashes: [string, Crash][]) => Map<string, unknown[]>} */
function openCrashesBySite(crashes) {
  const reports = crashes.flatMap(([, crash]) => (crash.isFixed ? [] : crash.sites));
  return Map.groupBy(reports, ([site]) => site);
}

/** @type {(parent: Element) => void} */
function filterSites(parent) {
  for (const row of parent.querySelectorAll("#sites tbody tr")) {
    row.toggleAttribute("hidden", !row.textContent?.toLowerCase().includes(search));
  }
}

async function sitesPage() {
  /** @type {[[string, Hub.Site][], [string, Crash][]]} */
  const [sites, crashes] = await Promise.all([allRows("sites"), allRows("crashes")]);
  sites.sort(([, one], [, other]) => healthOf(one).rank - healthOf(other).rank);
  const openCrashes = openCrashesBySite(crashes);

  const heads = [
    "Site",
    "Health",
    "Alarms",
    "Open crashes",
    "Request",
    "Machines up",
    "Ringfort",
    "App",
    "Channel",
    "Last contact",
  ];
  const rows = sites.map(([name, site]) => ({
    key: name,
    cells: [
      element(
        "span",
        {},
        siteLink(name),
        Date.now() - site.clusterChangedAt < WEEK_MS && styled("warn", " several clusters"),
      ),
      healthOf(site).label,
      site.summary?.alarms.join(", ") ?? "",
      String(openCrashes.get(name)?.length ?? 0),
      site.request?.status.replace("_", " ") ?? "–",
      machinesOf(site.summary),
      site.summary?.releases.join(", ") ?? "",
      appOf(site.summary),
      site.channel,
      contactOf(site),
    ],
  }));
  const list = table("sites", heads, rows, "No site has checked in yet.");
  if (search) filterSites(list);

  const filter = field("Find", { type: "search" });
  filter.addEventListener("input", (event) => {
    search = /** @type {HTMLInputElement} */ (event.target).value.trim().toLowerCase();
    filterSites(main);
  });

  const importFile = async (/** @type {Record<string, any>} */ { file, site }) => {
    const result = await call("POST", `import?site=${encodeURIComponent(site.trim())}`, await file.text());
    if (!result.isNewest) throw new Error(`Only its crashes were imported: the hub has later news of ${result.site}.`);
  };
  return [
    element("h1", {}, sites.length === 1 ? "1 site" : `${sites.length} sites`),
    element("p", { id: "find" }, filter),
    list,
    element("h2", {}, "Import a summary"),
    element("p", { class: "muted" }, "For a site that cannot reach the hub. Name the site at its first import."),
    form(
      "import",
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
  const crashRows = crashes.map((crash) => ({
    key: `${crash.fingerprint} ${crash.version}`,
    cells: [
      element(
        "a",
        { href: `/crashes#${crash.fingerprint}` },
        crash.frames.slice(0, 2).join(", in ") || crash.kind || crash.fingerprint,
      ),
      crash.version,
      String(crash.count),
      time(Math.min(crash.last, site.contact)),
    ],
  }));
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
      ["Channel", site.channel],
      ["Rolled back", summary.rolledBack.map(({ kind, version }) => `${kind} ${version}`).join(", ")],
      ["Fullest disk", percent(summary.diskUsedPercent)],
      ["Availability", percent(summary.availabilityPercent)],
      ["Last backup", summary.lastBackup ? time(summary.lastBackup) : "None"],
      ["Role", summary.standby?.role ?? ""],
      ["Lag of the standby", summary.standby ? lagOf(summary.standby) : ""],
      [site.clusters.length > 1 ? "Clusters with this name" : "Cluster", site.clusters.join(", ")],
    ]),
    form(
      "channel",
      "Move",
      (values) => call("PUT", `${path}/channel`, JSON.stringify(values)),
      element("label", {}, "Move to the channel ", element("select", { name: "channel" }, ...options)),
      shownValue(site.channel),
    ),
    element("h2", {}, "Bundles"),
    ...bundlesOf(path, site, bundles),
    element("h2", {}, "Crashes"),
    table("crashes", ["Where", "Version", "Count", "Last"], crashRows, "None."),
    element("h2", {}, "History"),
    table(
      "history",
      ["When", "What"],
      history.map(({ at, text }) => ({ key: `${at} ${text}`, cells: [time(at), text] })),
      "None in the last 90 days.",
    ),
    form("forget", "Forget this site", remove),
  ];
}

/** @type {(path: string, site: Hub.Site, bundles: Hub.SitePage["bundles"]) => Child[]} */
function bundlesOf(path, { request, isVerified, consent }, bundles) {
  const rows = bundles
    .toSorted((one, other) => other.at.localeCompare(one.at))
    .map(({ name, size, at }) => ({
      key: name,
      cells: [
        element("a", { href: `/app/${path}/bundle?name=${encodeURIComponent(name)}` }, name),
        `${Math.ceil(size / 1024)} KiB`,
        time(Date.parse(at)),
      ],
    }));

  const ask = (/** @type {object} */ values) => call("POST", `${path}/request`, JSON.stringify(values));
  const action =
    request && ["waiting", "open"].includes(request.status)
      ? form(request.id, "Withdraw the request", () => call("DELETE", `${path}/request?id=${request.id}`))
      : form("request", "Request a bundle", ask, field("Reason for the customer", { name: "reason", required: "" }));

  return [
    request && describeRequest(request),
    consent === "never" && element("p", { class: "warn" }, "This site declines every request."),
    isVerified
      ? action
      : element("p", { class: "muted" }, "This site does not check in, so ask its admin for a bundle."),
    table("bundles", ["File", "Size", "Received"], rows, "No bundle has arrived."),
  ];
}

/** @type {(request: Hub.Request) => Child} */
function describeRequest({ status, withdrawnBy, reason, by, at }) {
  const hasCrossed = withdrawnBy && !status.startsWith("withdraw");
  const state = REQUEST_STATUSES[status] + (hasCrossed ? ", before the withdrawal reached the site" : "");
  return element("p", { id: "request" }, `${state}: `, `“${reason}” (${by}, `, time(at), ")");
}

async function crashesPage() {
  /** @type {[string, Crash][]} */
  const crashes = await allRows("crashes");
  crashes.sort(
    ([, one], [, other]) =>
      +one.isFixed - +other.isFixed || other.sites.length - one.sites.length || other.last - one.last,
  );

  const rows = crashes.map(([fingerprint, crash]) => {
    const links = crash.sites.slice(0, SITES_SHOWN_MAX).map(([name]) => siteLink(name));
    const setFixedIn = (/** @type {Record<string, any>} */ { version, shown }) =>
      call("PUT", `crashes/${fingerprint}/fixed-in`, JSON.stringify({ version: version.trim(), shown }));
    const cells = [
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
      crash.isFixed ? styled("ok", `fixed in ${crash.fixedIn}`) : styled("bad", crash.fixedIn ? "open again" : "open"),
      form(
        fingerprint,
        "Save",
        setFixedIn,
        element("input", { name: "version", value: crash.fixedIn, "aria-label": "Fixed in version" }),
        shownValue(crash.fixedIn),
      ),
    ];
    return { key: fingerprint, cells };
  });

  const heads = ["Stack", "Kind", "Sites", "Versions", "Count", "First", "Last", "State", "Fixed in"];
  return [element("h1", {}, "Crashes"), table("crashes", heads, rows, "No site has reported a crash.")];
}

/** @type {(rollout: Hub.Rollout) => Child} */
function describeRollout({ status, trial, passedOver = [] }) {
  if (status === "held") return styled("bad", "Held: no site gets it");
  if (status === "released") return styled("ok", "Released to all sites");
  if (trial) return element("span", {}, "On trial at ", siteLink(trial.site), " since ", time(trial.since));
  if (passedOver.length === 0) return "Waits for a first site";
  return element("span", {}, "Waits for a site other than ", withCommas(passedOver.map(siteLink)));
}

async function offersPage() {
  /** @type {Hub.OffersPage} */
  const { offers, problems } = await call("GET", "offers");

  const rows = offers.map(({ id, channel, notes, rollout }) => {
    const action = (/** @type {string} */ button, /** @type {string} */ status) =>
      form(status, button, () => call("PUT", `offers/${encodeURIComponent(id)}/status`, JSON.stringify({ status })));
    const actions = [
      action(rollout.status === "held" ? "Keep held" : "Hold", "held"),
      rollout.status === "held" && action("Start a new trial", "trial"),
      rollout.status === "trial" && rollout.trial && action("Try at another site", "trial"),
      rollout.status !== "released" && action("Release to all", "released"),
    ];
    const rollbacks = withCommas(rollout.rollbacks.slice(-SITES_SHOWN_MAX).map(siteLink));
    const skips = withCommas(rollout.skippedBy.map(siteLink));
    const cells = [
      channel,
      id,
      notes,
      describeRollout(rollout),
      rollbacks,
      skips,
      element("div", { class: "row" }, ...actions),
    ];
    return { key: `${channel} ${id}`, cells };
  });

  const heads = ["Channel", "Offer", "Notes", "State", "Rolled back at", "Not installed at", "Actions"];
  return [
    element("h1", {}, "Offers"),
    ...problems.map((text) => element("p", { "data-key": text, class: "warn" }, text)),
    table("offers", heads, rows, "The document channels offers nothing."),
    element(
      "p",
      { class: "muted" },
      "A new version goes to one site first, and the update windows of the others wait until it has run there for an hour. ",
      "“Try at another site” gives that trial to the next site whose window opens or that runs the version. ",
      "It uninstalls nothing.",
    ),
  ];
}

async function currentPage() {
  mayAct ??= (await call("GET", "me")).mayAct;

  const [, noun, name] = location.pathname.split("/");
  if (noun === "crashes") return crashesPage();
  if (noun === "offers") return offersPage();
  return name ? sitePage(name) : sitesPage();
}

/** Updates the whole page or nothing of it, and schedules the next refresh. */
async function refresh() {
  const number = ++live.started;
  clearTimeout(live.timer);
  if (document.hidden && live.updatedAt > 0) return;

  const [result] = await Promise.allSettled([currentPage()]);
  // A later refresh may follow a change, which this one has not seen.
  if (number !== live.started) return;

  if (result.status === "fulfilled") {
    patchChildren(main, [element("div", { "data-key": location.pathname }, ...result.value)]);
    document.title = `${main.querySelector("h1")?.textContent} · Hub`;
    Object.assign(live, { updatedAt: Date.now(), failure: "" });
  } else {
    live.failure = result.reason.message;
  }

  showStaleness();
  live.timer = setTimeout(refresh, REFRESH_MS);
}

function showStaleness() {
  const { updatedAt, failure } = live;
  const isLate = !document.hidden && Date.now() - (updatedAt || performance.timeOrigin) > STALE_MS;
  const since = updatedAt > 0 && element("span", {}, "Not updated since ", time(updatedAt), ". ");

  problem.hidden = !failure && !isLate;
  patchChildren(problem, problem.hidden ? [] : [element("span", {}, since, failure || "Waiting for the hub.")]);
}

document.querySelector(`nav a[href="${CSS.escape(location.pathname)}"]`)?.setAttribute("aria-current", "page");
document.addEventListener("visibilitychange", refresh);
// This has its own timer, because a request to a frozen hub neither succeeds nor fails.
setInterval(showStaleness, 1000);

await refresh();
document.getElementById(location.hash.slice(1))?.scrollIntoView();
