// A vendor's hub. Sites call /app/check-in with a token of the fleet `sites`; all other routes are for staff and `data` tokens.
// A site is not trusted: `readReport` bounds all that it sends, and it can change only its own rows.

/** @typedef {Ringfort.Me<Hub.Site>} SiteMe */
/** @typedef {{ request: Request, query: URLSearchParams, name: string, by: string }} Call */

const HOUR_MS = 3_600_000;
const DAY_MS = 24 * HOUR_MS;
// A version must run this long at its first site before the others install it by themselves.
const TRIAL_MS = HOUR_MS;
const REQUEST_LIFETIME_MS = 14 * DAY_MS;
const MISSED_CHECK_INS = 3;
const SLOW_CHECK_IN_MS = 60_000;
const LATE_MS = 120_000;
const BUNDLE_LIFETIME_MS = 90 * DAY_MS;

// Limits for each site.
const BUNDLES_MAX = 10;
const CRASHES_MAX = 200;
// The crashes of one summary must fit into a job of 64 KiB. A site sends at most 48.
const CRASH_BYTES_MAX = 56 * 1024;
const HISTORY_A_DAY_MAX = 200;
// A site cuts a longer reason.
const REASON_BYTES_MAX = 1000;
// A site has one open request, and at most one more whose bundle is still being uploaded.
const EARLIER_REQUESTS_MAX = 2;
// The state of a crash or an offer lists its sites, and has 128 KiB.
const SITES_LISTED_MAX = 1500;
const SKIPS_LISTED_MAX = 20;

const SITE_NAME = /^[A-Za-z0-9][\w.-]{0,63}$/;
const VERSION = /^[A-Za-z0-9][\w.+-]{0,63}$/;
const ORDERED_VERSION = /^v?(\d+(?:\.\d+)*)(?:-([^+]+))?(?:\+.*)?$/i;
const CLUSTER_ID = /^[0-9a-f]{32}$/;
const FINGERPRINT = /^[0-9a-f]{16}$/;

export const Site = {
  /** @type {Hub.Site} */
  initial: {
    channel: "stable",
    summary: null,
    isVerified: false,
    since: 0,
    contact: 0,
    dueAt: 0,
    isSilent: false,
    clusters: [],
    clusterChangedAt: 0,
    consent: "",
    request: null,
    crashDigest: "",
    logged: [0, 0],
  },

  /** @type {(me: SiteMe, report: Hub.Report) => Promise<{ channel: string, request: Hub.Request | null }>} */
  async checkIn(me, report) {
    me.state.isVerified = true;
    me.state.consent = report.checkIn?.consent ?? "";
    takeSummary(me, report.summary);
    await takeCrashes(me, report.crashes);
    takeAnswers(me, report.checkIn?.requests ?? []);

    const current = requestAt(me.state.request, me.now);
    return { channel: me.state.channel, request: current && isOpen(current) ? current : null };
  },

  /** @type {(me: SiteMe, report: Hub.Report) => Promise<boolean>} Returns whether it is now the site's summary. */
  async import(me, { summary, crashes }) {
    // Mail repeats and overtakes, and a site that checks in has better news than any file.
    const checksIn = me.state.isVerified && !me.state.isSilent;
    const isNewest = !checksIn && summary.at > Math.min(me.state.summary?.at ?? 0, me.state.contact);
    if (isNewest) {
      me.state.isVerified = false;
      takeSummary(me, summary);
    }
    await takeCrashes(me, crashes);
    return isNewest;
  },

  /** @type {(me: SiteMe) => void} */
  wake(me) {
    // A timer is late if the hub was down, and then the site could not check in.
    const { summary, dueAt } = me.state;
    if (me.now - dueAt > LATE_MS && dueAt > 0) {
      me.state.dueAt = 0;
      me.wakeAt = me.now + (summary?.everyMs ?? 0) + SLOW_CHECK_IN_MS;
      return;
    }

    me.state.isSilent = true;
    me.alarm("silent", true);
    log(me, "It has fallen silent.");
  },

  /** @type {(me: SiteMe) => Hub.Site | null} */
  read: (me) => (me.state.summary ? { ...me.state, request: requestAt(me.state.request, me.now) } : null),

  /**
   * Returns false if another request is open. A repeat of the open one changes nothing.
   * @type {(me: SiteMe, request: { reason: string, by: string }) => boolean}
   */
  requestBundle(me, { reason, by }) {
    const last = requestAt(me.state.request, me.now);
    if (last && isOpen(last)) return last.reason === reason && last.by === by;

    if (last && !isAnswer(last.status) && mayKnow(me.state, last)) {
      const earlier = [...(me.state.earlierRequests ?? []), { id: last.id, reason: last.reason }];
      me.state.earlierRequests = earlier.slice(-EARLIER_REQUESTS_MAX);
    }

    const id = new Date(me.now).toISOString().replace(/[-:Z]/g, "").replace(/[T.]/g, "-");
    me.state.request = { id, reason, by, at: me.now, status: "waiting" };
    log(me, `${by} requests a bundle: ${reason}`, true);
    return true;
  },

  /**
   * Returns false if the site has answered, or if `id` is not that of the latest request.
   * @type {(me: SiteMe, withdrawal: { id: string | null, by: string }) => boolean}
   */
  withdrawRequest(me, { id, by }) {
    const request = requestAt(me.state.request, me.now);
    if (id !== null && id !== request?.id) return false;
    if (!request || !isOpen(request)) return !isAnswer(request?.status);

    // A site uploads straight into the bucket, so it can answer until a check-in has told it.
    const status = mayKnow(me.state, request) ? "withdrawing" : "withdrawn";
    me.state.request = { ...request, status, withdrawnBy: by };
    log(me, `${by} withdraws the request.`, true);
    return true;
  },

  /** @type {(me: SiteMe, change: Edit & { by: string }) => string} Returns the channel that is in force afterwards. */
  setChannel(me, { value, shown, by }) {
    if (isStale(shown, me.state.channel)) return me.state.channel;

    if (value !== me.state.channel) log(me, `${by} moves it to the channel ${value}.`, true);
    me.state.channel = value;
    return value;
  },

  /** @type {(me: SiteMe) => void} */
  remove(me) {
    me.enqueue("crash-reports", { site: me.id, crashes: null }, { group: me.id, tries: 100 });
    me.state = null;
  },
};

/** @type {(me: SiteMe, summary: Hub.Summary) => void} */
function takeSummary(me, summary) {
  const { state } = me;
  const text = describe(summary);
  if (!state.summary || state.isSilent || text !== describe(state.summary)) log(me, text);

  // A bundle with pseudonyms has no real cluster id.
  if (CLUSTER_ID.test(summary.cluster) && !state.clusters.includes(summary.cluster)) {
    if (state.clusters.length > 0) log(me, `Another cluster reports under this name: ${summary.cluster}.`);
    state.clusters = [...state.clusters, summary.cluster].slice(-4);
  }

  const clusters = [summary.cluster, state.summary?.cluster ?? ""];
  if (clusters.every((id) => CLUSTER_ID.test(id)) && clusters[0] !== clusters[1]) state.clusterChangedAt = me.now;

  state.since ||= me.now;
  Object.assign(state, { summary, contact: me.now, isSilent: false });
  me.alarm("silent", false);
  // Silence is judged by the hub's clock.
  state.dueAt = summary.everyMs === null ? 0 : me.now + MISSED_CHECK_INS * summary.everyMs + SLOW_CHECK_IN_MS;
  me.wakeAt = state.dueAt || null;
}

/** @type {(me: SiteMe, crashes: Hub.SiteCrash[]) => Promise<void>} */
async function takeCrashes(me, crashes) {
  const hash = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(JSON.stringify(crashes)));
  const digest = btoa(String.fromCharCode(...new Uint8Array(hash, 0, 12)));
  if (crashes.length === 0 || digest === me.state.crashDigest) return;

  me.state.crashDigest = digest;
  me.enqueue("crash-reports", { site: me.id, crashes }, { group: me.id, tries: 100 });
}

/**
 * Takes what the site reports of its requests. An answer counts also after a withdrawal, because the two can cross.
 * @type {(me: SiteMe, reported: Hub.CheckIn["requests"]) => void}
 */
function takeAnswers(me, reported) {
  const { state } = me;
  const statusOf = (/** @type {string} */ id) => reported.find((it) => it.id === id)?.status ?? "";

  for (const { id, reason } of state.earlierRequests ?? []) {
    if (isAnswer(statusOf(id))) log(me, `An earlier request is ${statusOf(id).replace("_", " ")}: ${reason}`, true);
  }
  state.earlierRequests &&= state.earlierRequests.filter(({ id }) => !isAnswer(statusOf(id)));

  const { request } = state;
  if (!request || isAnswer(request.status)) return;

  const status = statusOf(request.id);
  if (isAnswer(status)) setRequestStatus(me, status);
  else if (request.status === "waiting" && status) setRequestStatus(me, "open");
  else if (request.status === "withdrawing" && status !== "open") setRequestStatus(me, "withdrawn");
}

/** @type {(request: Hub.Request) => boolean} */
const isOpen = (request) => ["waiting", "open"].includes(request.status);

/** @type {(status?: string) => boolean} */
const isAnswer = (status = "") => ["sent", "sent_automatically", "declined"].includes(status);

/** @type {(site: Hub.Site, request: Hub.Request) => boolean} Whether a check-in may have told the site of it. */
const mayKnow = (site, request) => site.contact >= request.at;

/**
 * The expiry is not stored, so a clock that is wrong for a moment ends no request.
 * @type {(request: Hub.Request | null, now: number) => Hub.Request | null}
 */
function requestAt(request, now) {
  if (!request || now - request.at < REQUEST_LIFETIME_MS) return request;
  if (request.status === "withdrawing") return { ...request, status: "withdrawn" };
  return isOpen(request) ? { ...request, status: "expired" } : request;
}

/** @type {(me: SiteMe, status: string) => void} */
function setRequestStatus(me, status) {
  const { request } = me.state;
  if (!request || request.status === status) return;

  request.status = status;
  log(me, `The request for a bundle is ${status.replace("_", " ")}.`, true);
}

/** @type {(summary: Hub.Summary) => string} */
function describe({ health, releases, app, machines, machinesUp, alarms, rolledBack }) {
  return [
    `Health: ${health}.`,
    `Ringfort ${releases.join(" and ")}${app ? `, ${app.name} ${app.version}` : ""}.`,
    machines === null ? "" : `${machinesUp} of ${machines} machines up.`,
    alarms.length > 0 ? `Alarms: ${alarms.join(", ")}.` : "",
    rolledBack.length > 0 ? `Rolled back: ${rolledBack.map((id) => `${id.kind} ${id.version}`).join(", ")}.` : "",
  ]
    .filter(Boolean)
    .join(" ");
}

/**
 * Adds to the site's history. What staff cause is always kept, and what the site causes only up to a limit.
 * @type {(me: SiteMe, text: string, isOfStaff?: boolean) => void}
 */
function log(me, text, isOfStaff = false) {
  const day = Math.floor(me.now / DAY_MS);
  const count = me.state.logged[0] === day ? me.state.logged[1] : 0;
  if (count >= HISTORY_A_DAY_MAX && !isOfStaff) return;

  me.state.logged = [day, count + 1];
  me.put("history", `${me.id}/${new Date(me.now).toISOString()}-${String(count).padStart(4, "0")}`, {
    at: me.now,
    text,
  });
}

export const Crash = {
  /** @type {Hub.Crash} */
  initial: { kind: "", frames: [], sites: [], versions: [], first: 0, last: 0, fixedIn: "" },

  /**
   * Replaces all that one site has reported of this crash, so a repeat counts nothing twice.
   * @type {(me: Ringfort.Me<Hub.Crash>, report: { site: string, crashes: Hub.SiteCrash[] }) => void}
   */
  record(me, { site, crashes }) {
    const { state } = me;
    state.sites = state.sites.filter(([name]) => name !== site);
    if (crashes.length === 0) {
      if (state.sites.length === 0) me.state = null;
      return;
    }

    const count = crashes.reduce((sum, crash) => sum + crash.count, 0);
    if (state.sites.length < SITES_LISTED_MAX) state.sites.push([site, count]);
    state.versions = [...new Set([...state.versions, ...crashes.map((crash) => crash.version)])].slice(-50);

    // A site's clock may be wrong, and no site replaces the frames that another has reported.
    const times = crashes.map((crash) => Math.min(crash.last, me.now));
    state.first = Math.min(state.first || Infinity, ...times);
    state.last = Math.max(state.last, ...times);
    if (state.frames.length === 0) Object.assign(state, { kind: crashes[0].kind, frames: crashes[0].frames });
  },

  /** @type {(me: Ringfort.Me<Hub.Crash>, change: Edit) => string} Returns the other value after a conflict. */
  setFixedIn(me, { value, shown }) {
    if (isStale(shown, me.state.fixedIn)) return me.state.fixedIn;

    if (me.state.sites.length > 0) me.state.fixedIn = value;
    return value;
  },
};

/**
 * Merges a site's crashes into its earlier ones. The jobs of one site run in order, and `null` forgets the site.
 * @type {(job: Ringfort.Job<{ site: string, crashes: Hub.SiteCrash[] | null }>, ctx: Ringfort.Context) => Promise<void>}
 */
export async function recordCrashes({ value: { site, crashes } }, ctx) {
  const known = await crashesOf(ctx, site);
  const merged = new Map(known.map((crash) => [`${crash.fingerprint} ${crash.version}`, crash]));
  for (const crash of crashes ?? []) {
    const key = `${crash.fingerprint} ${crash.version}`;
    merged.set(key, mergeCrash(merged.get(key), crash));
  }
  const kept = crashes ? [...merged.values()].sort((one, other) => other.last - one.last).slice(0, CRASHES_MAX) : [];

  for (const fingerprint of new Set([...known, ...kept].map((crash) => crash.fingerprint))) {
    const [before, after] = [known, kept].map((all) => all.filter((crash) => crash.fingerprint === fingerprint));
    if (JSON.stringify(before) !== JSON.stringify(after)) {
      await ctx.call("Crash", fingerprint, "record", { site, crashes: after });
    }
  }
  // Last, so that a job that runs again repeats the calls.
  await (crashes ? ctx.put("site-crashes", site, kept) : ctx.delete("site-crashes", site));
}

/**
 * A site counts only the reports that it still has, and an old summary may arrive late. So a count never falls, and a
 * series that began after all known failures is added to them.
 * @type {(known: Hub.SiteCrash | undefined, crash: Hub.SiteCrash) => Hub.SiteCrash}
 */
function mergeCrash(known, crash) {
  if (!known) return crash;

  const isNewSeries = crash.first > known.last;
  const earlier = isNewSeries ? known.count : (known.earlier ?? 0);
  const isCurrent = crash.last >= known.first && earlier + crash.count > known.count;
  if (isCurrent) return { ...crash, earlier, count: earlier + crash.count };
  return crash.last > known.last ? { ...known, last: crash.last } : known;
}

/** @type {(ctx: Ringfort.Context, site: string) => Promise<Hub.SiteCrash[]>} */
async function crashesOf(ctx, site) {
  return /** @type {Hub.SiteCrash[] | undefined} */ ((await ctx.get("site-crashes", site))?.value) ?? [];
}

export const Offer = {
  /** @type {Hub.Rollout} */
  initial: { status: "trial", trial: null, rollbacks: [], skippedBy: [], needsReview: false },

  /**
   * Takes what a check-in says about this version, and returns whether the site may get it now.
   * @type {(me: Ringfort.Me<Hub.Rollout>, standing: Hub.Standing) => boolean}
   */
  consider(me, { site, hasRolledBack, hasPassed, runs, isInstalled, isSettled, skips, installsNow }) {
    const { state } = me;
    // Staff may have released it in spite of the known rollbacks, so only a new one holds it.
    if (hasRolledBack && !state.rollbacks.includes(site)) {
      Object.assign(state, {
        status: "held",
        trial: null,
        needsReview: true,
        rollbacks: [...state.rollbacks, site].slice(-SITES_LISTED_MAX),
      });
      me.alarm("held", true);
    }

    // A site retries a refused file now and then, so it stays listed until it runs the version.
    if (runs || hasRolledBack || hasPassed) state.skippedBy = state.skippedBy.filter((name) => name !== site);
    else if (skips && !state.skippedBy.includes(site))
      state.skippedBy = [...state.skippedBy, site].slice(-SKIPS_LISTED_MAX);

    // A site that has gone on to a higher version can no longer finish the trial.
    if (hasPassed) {
      if (state.trial?.site === site) state.trial = null;
      return false;
    }
    if (state.status !== "trial") return state.status === "released";

    const mayTry = (runs || (installsNow && !skips)) && !state.passedOver?.includes(site);
    if (mayTry) state.trial ??= { site, since: me.now, runsSince: null };
    if (state.trial?.site !== site) return !installsNow || skips;

    // A site that falls silent keeps the trial, because this version may be the cause.
    if (runs) {
      if (!isInstalled) return true;
      state.trial.runsSince ??= me.now;
      if (isSettled && me.now - state.trial.runsSince >= TRIAL_MS) state.status = "released";
    } else if (skips || (!installsNow && me.now - state.trial.since >= TRIAL_MS)) {
      state.trial = null;
    }
    return true;
  },

  /** @type {(me: Ringfort.Me<Hub.Rollout>) => Hub.Rollout} */
  read: (me) => me.state,

  /** @type {(me: Ringfort.Me<Hub.Rollout>, site: string) => void} */
  endTrial(me, site) {
    if (me.state.status === "trial" && me.state.trial?.site === site) me.state.trial = null;
  },

  /** @type {(me: Ringfort.Me<Hub.Rollout>, status: Hub.Rollout["status"]) => void} */
  setStatus(me, status) {
    const { state } = me;
    // Otherwise the site would take the trial back with its next check-in.
    if (status !== "trial" || state.status !== "trial") state.passedOver = [];
    else if (state.trial) state.passedOver = [...(state.passedOver ?? []), state.trial.site].slice(-SKIPS_LISTED_MAX);

    Object.assign(state, { status, trial: null, needsReview: false });
    me.alarm("held", false);
  },
};

/** @type {(ctx: Ringfort.Context, site: string, request: Request) => Promise<Response>} */
async function checkIn(ctx, site, request) {
  if (!SITE_NAME.test(site) || new URL(request.url).searchParams.get("site") !== site) {
    return refuse(409, "The name in hub_url is not that of its token.");
  }
  if (request.method === "GET") return Response.json({ hub: 1 });

  const report = readReport(await readJson(request));
  if (request.method !== "POST" || !report) return refuse(422, "This is no summary of a site.");

  /** @type {{ channel: string, request: Hub.Request | null }} */
  const { channel, request: open } = await ctx.call("Site", site, "checkIn", report);
  const offers = await chooseOffers(ctx, site, channel, report);
  return Response.json({ hub: 1, request: open && { id: open.id, reason: open.reason }, ...offers });
}

/**
 * A site gets only the files of its own channel.
 * @type {(ctx: Ringfort.Context, site: string, key: string) => Promise<Response>}
 */
async function offeredFile(ctx, site, key) {
  const channel = (await readSite(ctx, site))?.channel;
  const entries = (await readChannels(ctx)).entries.filter((entry) => key.startsWith(filePrefix(entry)));
  // The files of 1.0.0-rc.1 begin like those of 1.0.0.
  const longest = Math.max(...entries.map((entry) => filePrefix(entry).length));
  const isOffered = entries.some((entry) => entry.channel === channel && filePrefix(entry).length === longest);
  return isOffered ? ctx.file("offers", key) : refuse(403, "This site's channel has no such file.");
}

/** @type {(ctx: Ringfort.Context, site: string, channel: string, report: Hub.Report) => Promise<object>} */
async function chooseOffers(ctx, site, channel, report) {
  const { summary } = report;
  const entries = (await readChannels(ctx)).entries.filter(
    ({ app }) => !app || !summary.app || app === summary.app.name,
  );
  entries.sort((one, other) => compare(other.version, one.version) || 0);

  /** @type {Partial<Record<Hub.Kind, object>>} */
  const offers = {};
  for (const entry of entries) {
    const running = entry.kind === "app" ? summary.app?.version : summary.releases[0];
    const isUpgrade = running === undefined || compare(entry.version, running) > 0;
    const mayStep = !entry.from || (running !== undefined && compare(running, entry.from) >= 0);
    const isCandidate = isUpgrade && mayStep && !offers[entry.kind];

    // A site of another channel has no say about a version.
    if (entry.channel !== channel) continue;
    const standing = standingOf(site, entry, report);
    const file = isCandidate ? await findFile(ctx, entry, summary.target) : null;
    if (!file && !standing.runs && !standing.hasRolledBack && !standing.hasPassed) continue;

    const isAllowed = await ctx.call("Offer", entry.id, "consider", standing);
    if (file && isAllowed) offers[entry.kind] = { version: entry.version, notes: entry.notes, ...file };
  }
  return offers;
}

/** @type {(site: string, entry: Hub.Entry, report: Hub.Report) => Hub.Standing} */
function standingOf(site, { kind, version }, { summary, checkIn }) {
  const isMeant = (/** @type {Hub.VersionId} */ id) => id.kind === kind && id.version === version;
  const { app, releases, update, health } = summary;
  const hasRolledBack = summary.rolledBack.some(isMeant);

  const isUpdating = update?.release === version && !["complete", "finished"].includes(update.state);
  const runs = kind === "app" ? app?.version === version : releases.includes(version) || isUpdating;
  const isOnTrial = kind === "app" ? app?.isOnTrial : isUpdating || releases.length > 1;

  return {
    site,
    hasRolledBack,
    hasPassed: compare((kind === "app" ? app?.version : releases[0]) ?? "", version) > 0,
    runs: runs && !hasRolledBack,
    isInstalled: kind === "app" || !isOnTrial,
    isSettled: !isOnTrial && health !== "failing",
    skips: hasRolledBack || (checkIn?.skipped.some(isMeant) ?? false),
    installsNow: checkIn?.installsNow ?? false,
  };
}

/** @type {(entry: Hub.Entry) => string} */
const filePrefix = ({ kind, app, version }) =>
  kind === "app" ? `app-${app}-${version}.tar.gz` : `ringfort-${version}-`;

/** @type {(ctx: Ringfort.Context, entry: Hub.Entry, target: string) => Promise<{ key: string, sha256: string } | null>} */
async function findFile(ctx, entry, target) {
  const key = entry.kind === "app" ? filePrefix(entry) : `${filePrefix(entry)}${target}.tar.gz`;
  const file = (await listFiles(ctx, "offers", key)).files.find((it) => it.key === key);
  return file ? { key, sha256: file.sha256 } : null;
}

/**
 * @typedef {{ key: string, key_b64?: string, size: number, sha256: string, at: string }} StoredFile
 * @type {(ctx: Ringfort.Context, bucket: string, prefix: string, after?: string) => Promise<{ files: StoredFile[], next: string | null }>}
 */
async function listFiles(ctx, bucket, prefix, after) {
  const query = new URLSearchParams({ prefix, ...(after ? { after } : {}) }).toString().replaceAll("+", "%20");
  const response = await ctx.request("GET", `/v1/files/${bucket}?${query}`);
  if (!response.ok) throw new Error("the files cannot be listed");
  return response.json();
}

/**
 * The entries of the document `channels`. An invalid one is left out and named, so that a typo fails no check-in.
 * @type {(ctx: Ringfort.Context) => Promise<{ names: string[], entries: (Hub.Entry & { channel: string })[], problems: string[] }>}
 */
async function readChannels(ctx) {
  const channels = (await ctx.document("channels"))?.value ?? {};
  if (!isRecord(channels)) return { names: [], entries: [], problems: ["The document channels is no JSON object."] };

  const [entries, problems] = [/** @type {(Hub.Entry & { channel: string })[]} */ ([]), /** @type {string[]} */ ([])];
  for (const [channel, listed] of Object.entries(channels)) {
    for (const [index, value] of (Array.isArray(listed) ? listed : [null]).entries()) {
      const entry = readEntry(value);
      if (!entry)
        problems.push(
          `Entry ${index + 1} of ${channel} is not { "release" } or { "app", "version" }, with "from" and "notes".`,
        );

      const unordered = [entry?.version, entry?.from].filter((it) => it && Number.isNaN(compare(it, it)));
      for (const version of unordered)
        problems.push(`The version ${version} in ${channel} has no order, so it is no update. Use one such as 1.2.0.`);
      if (entry && unordered.length === 0) entries.push({ ...entry, channel });
    }
  }
  return { names: Object.keys(channels), entries, problems };
}

/** @type {(value: unknown) => Hub.Entry | null} */
function readEntry(value) {
  if (!isRecord(value)) return null;
  const { release, app = "", version = release, from = "", notes = "", ...unknown } = value;
  if (![app, version, from, notes].every((field) => typeof field === "string")) return null;

  const isValid = Object.keys(unknown).length === 0 && VERSION.test(version) && (!from || VERSION.test(from));
  if (!isValid || (release === undefined ? !app : app || version !== release)) return null;
  return {
    id: app ? `app ${app} ${version}` : `release ${version}`,
    kind: app ? "app" : "release",
    app,
    version,
    from,
    notes,
  };
}

/**
 * Orders versions as a site does: `[v]NUMBER[.NUMBER]…[-LABEL][+BUILD]`. NaN for any other text.
 * @type {(one: string, other: string) => number}
 */
function compare(one, other) {
  const padded = (/** @type {string} */ version) => version.replace(/\d+/g, (digits) => digits.padStart(64, "0"));
  const order = (/** @type {string} */ a, /** @type {string} */ b) => Number(a > b) - Number(a < b);

  const [left, right] = [one, other].map((version) => ORDERED_VERSION.exec(padded(version)));
  if (!left || !right) return NaN;

  const [numbers, otherNumbers] = [left, right].map((match) => match[1].replace(/(\.0+)+$/, ""));
  if (numbers !== otherNumbers) return order(numbers, otherNumbers);

  // A pre-release comes before its release.
  if (!left[2] || !right[2]) return Number(!left[2]) - Number(!right[2]);
  return order(left[2], right[2]);
}

/**
 * Keeps the known fields of a summary, within bounds. Unknown ones are ignored, because a site may be newer than its hub.
 * @type {(json: any) => Hub.Report | null}
 */
function readReport(json) {
  if (!isRecord(json) || !(json.format >= 1) || !time(json.at) || !Array.isArray(json.releases)) return null;

  const { app, details, check_in: checkIn } = json;
  const versionIds = (/** @type {unknown} */ ids) =>
    list(ids, 16).map((id) => ({ kind: text(id?.kind), version: text(id?.version) }));
  const everyS = number(json.every_s);

  /** @type {Hub.Summary} */
  const summary = {
    at: time(json.at) ?? 0,
    cluster: text(json.cluster),
    everyMs: everyS === null ? null : Math.min(everyS * 1000, DAY_MS),
    health: text(json.health),
    target: text(json.target),
    releases: list(json.releases, 4).map((release) => text(release)),
    app: app ? { name: text(app.name), version: text(app.version), isOnTrial: app.is_on_trial === true } : null,
    machines: number(details?.machines),
    machinesUp: number(details?.machines_up),
    diskUsedPercent: number(details?.disk_used_percent),
    availabilityPercent: number(details?.availability_percent),
    lastBackup: time(details?.last_backup),
    update: details?.update ? { release: text(details.update.release), state: text(details.update.state) } : null,
    standby: details?.standby ? { role: text(details.standby.role, 16), lagMs: number(details.standby.lag_ms) } : null,
    alarms: list(json.alarms, 32).map((alarm) => text(alarm?.code, 32)),
    rolledBack: versionIds(json.rolled_back),
  };

  let bytes = 0;
  const crashes = list(json.crashes, 100)
    .filter((crash) => FINGERPRINT.test(text(crash?.fingerprint)))
    .map((crash) => ({
      fingerprint: crash.fingerprint,
      kind: text(crash.kind, 16),
      version: text(crash.version) || "unknown",
      count: number(crash.count) ?? 1,
      first: time(crash.first) ?? 0,
      last: time(crash.last) ?? summary.at,
      frames: list(crash.frames, 5).map((frame) => text(frame, 200)),
    }))
    .filter((crash) => (bytes += JSON.stringify(crash).length + 1) <= CRASH_BYTES_MAX);

  return {
    summary,
    crashes,
    checkIn: isRecord(checkIn)
      ? {
          consent: text(checkIn.consent),
          requests: list(checkIn.requests, 16).map((it) => ({ id: text(it?.id), status: text(it?.status) })),
          installsNow: checkIn.installs_now === true,
          skipped: versionIds(checkIn.skipped),
        }
      : null,
  };
}

/**
 * @param {unknown} value
 * @returns {value is Record<string, any>}
 */
const isRecord = (value) =>
  typeof value === "object" && value !== null && Object.getPrototypeOf(value) === Object.prototype;
/** @type {(value: unknown, lengthMax?: number) => string} */
const text = (value, lengthMax = 64) =>
  typeof value === "string" ? value.slice(0, lengthMax).replace(/[^ -~]/g, "?") : "";
/** @type {(value: unknown) => number | null} */
const number = (value) => (typeof value === "number" && value >= 0 && value <= 1e12 ? value : null);
/** @type {(value: unknown) => number | null} */
const time = (value) => Date.parse(text(value)) || null;
/** @type {(value: unknown, lengthMax: number) => any[]} */
const list = (value, lengthMax) => (Array.isArray(value) ? value.slice(0, lengthMax) : []);
/** @type {(request: Request) => Promise<any>} */
const readJson = (request) => request.json().catch(() => null);
/** @type {(status: number, detail: string, field?: string) => Response} The pages show `detail` beside `field`. */
const refuse = (status, detail, field) => Response.json({ detail, field }, { status });
const done = () => new Response(null, { status: 204 });

/** @typedef {{ value: string, shown: unknown }} Edit `shown` is the value that a form has shown. A program may omit it. */
/** @type {(shown: unknown, current: string) => boolean} */
const isStale = (shown, current) => typeof shown === "string" && shown !== current;

/** @type {(field: string, current: string) => Response} */
function refuseStale(field, current) {
  const detail = `Somebody has changed this to ${current || "nothing"} meanwhile. Send it again to replace that.`;
  return Response.json({ detail, field, current }, { status: 409 });
}

/** @type {(ctx: Ringfort.Context, escapedKey: string) => Promise<void>} */
async function deleteBundle(ctx, escapedKey) {
  const response = await ctx.request("DELETE", `/v1/files/inbox/${escapedKey}`);
  if (!response.ok) throw new Error("a bundle cannot be deleted");
}

/**
 * Keeps each site's newest bundles for a while. A file bucket has no TTL.
 * @type {(run: Ringfort.Run, ctx: Ringfort.Context) => Promise<number>}
 */
export async function pruneInbox(_run, ctx) {
  // Ages count to the earlier of two runs, so a clock that is ahead for one run deletes nothing.
  const now = Math.min(Date.now(), Number((await ctx.get("last-runs", "prune"))?.value ?? 0));
  await ctx.put("last-runs", "prune", Date.now());

  /** @type {StoredFile[]} */
  let kept = [];
  let deleted = 0;
  const remove = async (/** @type {string} */ escapedKey) => {
    await deleteBundle(ctx, escapedKey);
    deleted += 1;
  };

  let after;
  do {
    const { files, next } = await listFiles(ctx, "inbox", "", after);
    for (const file of files) {
      // No site of ours writes a key that is not UTF-8, and no page could show it.
      if (file.key_b64 !== undefined) {
        const escape = (/** @type {string} */ byte) => `%${byte.charCodeAt(0).toString(16).padStart(2, "0")}`;
        await remove(Array.from(atob(file.key_b64), escape).join(""));
        continue;
      }

      const site = file.key.split("/")[0];
      kept = [...kept.filter(({ key }) => key.startsWith(`${site}/`)), file];
      kept.sort((one, other) => Date.parse(other.at) - Date.parse(one.at));

      const isOld = now - Date.parse(file.at) > BUNDLE_LIFETIME_MS;
      for (const { key } of isOld ? kept.splice(kept.indexOf(file), 1) : kept.splice(BUNDLES_MAX)) {
        await remove(encodeURIComponent(key));
      }
    }
    after = next;
  } while (after);
  return deleted;
}

/** @type {(ctx: Ringfort.Context, bucket: string, after: string | null) => Promise<{ rows: [string, any][], next: string | null }>} */
async function listObjects(ctx, bucket, after) {
  /** @type {{ entries: { key: string, value: { state: unknown } }[], next: string | null }} */
  const { entries, next } = await ctx.list(bucket, { after, limit: 1000 });
  return { rows: entries.filter(({ value }) => value.state).map(({ key, value }) => [key, value.state]), next };
}

/** @type {(ctx: Ringfort.Context, bucket: string) => Promise<[string, any][]>} */
async function allObjects(ctx, bucket) {
  const all = [];
  /** @type {string | null} */
  let after = null;
  do {
    const { rows, next } = await listObjects(ctx, bucket, after);
    all.push(...rows);
    after = next;
  } while (after);
  return all;
}

/** @type {(ctx: Ringfort.Context, name: string) => Promise<Hub.Site | null>} */
const readSite = async (ctx, name) => (SITE_NAME.test(name) ? ctx.call("Site", name, "read") : null);

/**
 * The site that has this cluster, or "". Anybody can send a mail, so a summary's own name for its site is only a hint.
 * @type {(ctx: Ringfort.Context, cluster: string, hint: string) => Promise<string>}
 */
async function siteOfCluster(ctx, cluster, hint) {
  if (!CLUSTER_ID.test(cluster)) return "";

  for (const name of [String((await ctx.get("clusters", cluster))?.value ?? ""), hint]) {
    if ((await readSite(ctx, name))?.clusters.includes(cluster)) return name;
  }
  return "";
}

/**
 * Lets other sites try the offers that this one no longer gets.
 * @type {(ctx: Ringfort.Context, site: string, kept: string[]) => Promise<void>}
 */
async function endTrialsOf(ctx, site, kept) {
  for (const [id, rollout] of await allObjects(ctx, "rollouts")) {
    if (rollout.trial?.site === site && !kept.includes(id)) await ctx.call("Offer", id, "endTrial", site);
  }
}

/**
 * What keeps sites from getting their offers.
 * @type {(sites: [string, Hub.Site][], channels: string[], offers: Hub.OffersPage["offers"]) => string[]}
 */
function rolloutProblems(sites, channels, offers) {
  const missing = new Set(sites.map(([, site]) => site.channel).filter((channel) => !channels.includes(channel)));
  const reporting = new Set(sites.filter(([, site]) => !site.isSilent).map(([name]) => name));
  const stalled = offers.filter(
    ({ rollout }) => rollout.status === "trial" && rollout.trial && !reporting.has(rollout.trial.site),
  );

  return [
    ...(channels.length > 0 ? [...missing] : []).map(
      (name) => `Sites are in the channel ${name}, which the document channels lacks.`,
    ),
    ...stalled.map(
      ({ id, rollout }) => `${rollout.trial?.site} has the trial of ${id} and is silent, so all other windows wait.`,
    ),
  ];
}

/**
 * The routes for staff. `*` stands for the name of a site, a fingerprint or an offer.
 * @type {Record<string, (ctx: Ringfort.Context, call: Call) => Response | Promise<Response>>}
 */
const STAFF_ROUTES = {
  "GET me": ({ user }) => Response.json({ mayAct: !user || user.scopes.some((it) => ["app", "admin"].includes(it)) }),

  async "GET sites"(ctx, { query }) {
    const { rows, next } = await listObjects(ctx, "sites", query.get("after"));
    for (const [, site] of rows) site.request = requestAt(site.request, Date.now());
    return Response.json({ rows, next });
  },

  async "GET sites/*"(ctx, { name }) {
    const [site, history, { files }, crashes, { names }] = await Promise.all([
      /** @type {Promise<Hub.Site>} */ (readSite(ctx, name)),
      ctx.list("history", { prefix: `${name}/`, reverse: true, limit: 100 }),
      listFiles(ctx, "inbox", `${name}/`),
      crashesOf(ctx, name),
      readChannels(ctx),
    ]);
    const bundles = files
      .filter(({ key }) => key)
      .map(({ key, size, at }) => ({ name: key.slice(name.length + 1), size, at }));
    return Response.json({
      site,
      channels: names,
      history: history.entries
        .map(({ value }) => /** @type {Hub.HistoryEntry} */ (value))
        .filter(({ at }) => at >= site.since),
      bundles,
      crashes,
    });
  },

  "GET sites/*/bundle"(ctx, { name, query }) {
    const file = query.get("name") ?? "";
    return ctx.file("inbox", `${name}/${file}`, { download: `${name}-${file}`.replace(/[^\w.-]/g, "_") });
  },

  async "POST sites/*/request"(ctx, { name, request, by }) {
    const reason = (await readJson(request))?.reason;
    if (typeof reason !== "string" || !reason.trim()) return refuse(422, "Give the customer a reason.", "reason");

    const bytes = new TextEncoder().encode(reason).length;
    if (bytes > REASON_BYTES_MAX)
      return refuse(422, `This reason has ${bytes} bytes. Shorten it to ${REASON_BYTES_MAX}.`, "reason");
    if (!(await readSite(ctx, name))?.isVerified) return refuse(409, "This site does not check in, so ask its admin.");

    const isAccepted = await ctx.call("Site", name, "requestBundle", { reason, by });
    return isAccepted ? done() : refuse(409, "Another request is open. Wait for its answer, or withdraw it first.");
  },

  async "DELETE sites/*/request"(ctx, { name, query, by }) {
    const isWithdrawn = await ctx.call("Site", name, "withdrawRequest", { id: query.get("id"), by });
    return isWithdrawn ? done() : refuse(409, "This request has already been answered or replaced.");
  },

  async "PUT sites/*/channel"(ctx, { name, request, by }) {
    const { channel, shown } = (await readJson(request)) ?? {};
    const { names, entries } = await readChannels(ctx);
    if (channel !== "stable" && !names.includes(channel))
      return refuse(422, "The document channels has no such channel.", "channel");

    const current = /** @type {string} */ (await ctx.call("Site", name, "setChannel", { value: channel, shown, by }));
    if (current !== channel) return refuseStale("channel", current);

    const kept = entries.filter((entry) => entry.channel === channel).map(({ id }) => id);
    await endTrialsOf(ctx, name, kept);
    return done();
  },

  async "DELETE sites/*"(ctx, { name }) {
    // The name may go to another customer.
    for (const { key } of (await listFiles(ctx, "inbox", `${name}/`)).files) {
      if (key) await deleteBundle(ctx, encodeURIComponent(key));
    }
    await endTrialsOf(ctx, name, []);
    return ctx.call("Site", name, "remove").then(done);
  },

  async "POST import"(ctx, { request, query }) {
    const json = await readJson(request);
    const report = readReport(json);
    if (!report) return refuse(422, "This is no summary. `ringfort bundle summary FILE` extracts one.", "file");

    const { cluster } = report.summary;
    const owner = await siteOfCluster(ctx, cluster, text(json.site));
    const site = query.get("site") || owner;
    if (!site) return refuse(409, `Name the site of cluster ${cluster} once, with ?site=NAME or in the form.`, "site");
    if (!SITE_NAME.test(site)) return refuse(422, "A site's name has 1 to 64 letters, digits and - _ .", "site");
    if (owner && site !== owner)
      return refuse(409, `This is the cluster of ${owner}. To rename it, forget that site.`, "site");

    if (!owner && CLUSTER_ID.test(cluster)) {
      const known = await readSite(ctx, site);
      if (known?.isVerified && !known.isSilent && !known.clusters.includes(cluster))
        return refuse(409, `${site} checks in, and is another cluster.`, "site");
      await ctx.put("clusters", cluster, site);
    }
    return Response.json({ site, isNewest: await ctx.call("Site", site, "import", report) });
  },

  async "GET crashes"(ctx, { query }) {
    /** @type {{ rows: [string, Hub.Crash][], next: string | null }} */
    const { rows, next } = await listObjects(ctx, "crashes", query.get("after"));
    const isFixed = (/** @type {Hub.Crash} */ { fixedIn, versions }) =>
      fixedIn !== "" && !versions.some((version) => compare(version, fixedIn) >= 0);
    return Response.json({ rows: rows.map(([id, crash]) => [id, { ...crash, isFixed: isFixed(crash) }]), next });
  },

  async "PUT crashes/*/fixed-in"(ctx, { name, request }) {
    const { version, shown } = (await readJson(request)) ?? {};
    const isValid =
      version === "" || (typeof version === "string" && VERSION.test(version) && compare(version, version) === 0);
    if (!isValid) return refuse(422, "Give a version such as 1.2.0, or none.", "version");

    const current = /** @type {string} */ (await ctx.call("Crash", name, "setFixedIn", { value: version, shown }));
    return current === version ? done() : refuseStale("version", current);
  },

  async "GET offers"(ctx) {
    const { names, entries, problems } = await readChannels(ctx);
    /** @type {Hub.OffersPage["offers"]} */
    const offers = [];
    for (const entry of entries) {
      const files = (await listFiles(ctx, "offers", filePrefix(entry))).files.map(({ key }) => key);
      if (files.length === 0)
        problems.push(`The bucket offers has no file whose name begins with ${filePrefix(entry)}`);
      offers.push({ ...entry, files, rollout: await ctx.call("Offer", entry.id, "read") });
    }
    problems.push(...rolloutProblems(await allObjects(ctx, "sites"), names, offers));

    // A held offer keeps its alarm, also after it has left the channels.
    for (const [id, rollout] of await allObjects(ctx, "rollouts")) {
      if (rollout.needsReview && !offers.some((offer) => offer.id === id))
        offers.push({ id, channel: "", notes: "No channel has it any more.", files: [], rollout });
    }
    return Response.json({ offers, problems });
  },

  async "PUT offers/*/status"(ctx, { name, request }) {
    const status = (await readJson(request))?.status;
    if (!["trial", "released", "held"].includes(status)) return refuse(422, "A status is trial, released or held.");
    const isListed = (await readChannels(ctx)).entries.some(({ id }) => id === name);
    if (!isListed && !(await allObjects(ctx, "rollouts")).some(([id]) => id === name))
      return refuse(404, "No channel has this offer.");
    return ctx.call("Offer", name, "setStatus", status).then(done);
  },
};

/** @type {Ringfort.App} */
export default {
  async fetch(request, ctx) {
    const { pathname, searchParams: query } = new URL(request.url);
    if (ctx.device) {
      if (pathname === "/app/check-in") return checkIn(ctx, ctx.device.id, request);
      return offeredFile(ctx, ctx.device.id, query.get("key") ?? "");
    }

    const [noun, encodedName, ...rest] = pathname.split("/").slice(2);
    const method = request.method === "HEAD" ? "GET" : request.method;
    const route = `${method} ${[noun, ...(encodedName === undefined ? [] : ["*"]), ...rest].join("/")}`;
    if (!Object.hasOwn(STAFF_ROUTES, route)) return refuse(404, "There is nothing at this address.");

    // Names have only these two escapes.
    const name = (encodedName ?? "").replaceAll("%20", " ").replace(/%2B/gi, "+");
    if (noun === "sites" && encodedName !== undefined && !(await readSite(ctx, name))) {
      return refuse(404, "No site of this name has reported yet.");
    }
    if (noun === "crashes" && encodedName !== undefined && !FINGERPRINT.test(name))
      return refuse(404, "There is no such crash.");
    return STAFF_ROUTES[route](ctx, { request, query, name, by: ctx.user?.name ?? "A program" });
  },
};
