// The data of the hub, shared by its code and its pages. Times are milliseconds since 1970.

declare namespace Hub {
  type Kind = "release" | "app";

  interface VersionId {
    kind: string;
    version: string;
  }

  /** What the hub keeps of a site's summary. Every text comes from the site. */
  interface Summary {
    at: number;
    cluster: string;
    everyMs: number | null;
    health: string;
    target: string;
    releases: string[];
    app: { name: string; version: string; isOnTrial: boolean } | null;
    machines: number | null;
    machinesUp: number | null;
    diskUsedPercent: number | null;
    availabilityPercent: number | null;
    lastBackup: number | null;
    update: { release: string; state: string } | null;
    /** Missing in a summary that an older hub has stored. */
    standby?: { role: string; lagMs: number | null } | null;
    alarms: string[];
    rolledBack: VersionId[];
  }

  /** The part of a summary that only a check-in has. */
  interface CheckIn {
    consent: string;
    requests: { id: string; status: string }[];
    installsNow: boolean;
    skipped: VersionId[];
  }

  /** The reports of one fault in one version, at one site. */
  interface SiteCrash {
    fingerprint: string;
    kind: string;
    version: string;
    count: number;
    /** How many of `count` came before `first`, in reports that the site no longer has. */
    earlier?: number;
    first: number;
    last: number;
    frames: string[];
  }

  interface Report {
    summary: Summary;
    crashes: SiteCrash[];
    checkIn: CheckIn | null;
  }

  interface Request {
    id: string;
    reason: string;
    by: string;
    at: number;
    /**
     * `waiting` until the site has confirmed it, and then the site's status. A withdrawn request is `withdrawing` until
     * the site has confirmed that too.
     */
    status: string;
    withdrawnBy?: string;
  }

  interface Site {
    channel: string;
    summary: Summary | null;
    /** False if the summary was imported, so that no token vouches for it. */
    isVerified: boolean;
    /** When its first summary arrived. Earlier history is that of a forgotten site of the same name. */
    since: number;
    /** When the summary arrived, by the hub's clock. */
    contact: number;
    /** When it counts as silent. 0 if never, or if that was put off once. */
    dueAt: number;
    isSilent: boolean;
    /** The latest cluster ids under this name. A second one is a restored or copied cluster. */
    clusters: string[];
    /** When a summary last had another cluster id than the one before it. */
    clusterChangedAt: number;
    consent: string;
    request: Request | null;
    /** Withdrawn or expired requests before `request`, whose answer may still be on its way. */
    earlierRequests?: Pick<Request, "id" | "reason">[];
    crashDigest: string;
    /** The day of the latest entry in the history, and that day's number of entries. */
    logged: [number, number];
  }

  interface HistoryEntry {
    at: number;
    text: string;
  }

  interface Crash {
    kind: string;
    frames: string[];
    /** Each site with its number of reports. */
    sites: [string, number][];
    versions: string[];
    first: number;
    last: number;
    fixedIn: string;
  }

  /** An entry of a channel. It has either `release`, or `app` and `version`. */
  interface Entry {
    id: string;
    kind: Kind;
    app: string;
    version: string;
    from: string;
    notes: string;
  }

  interface Rollout {
    status: "trial" | "released" | "held";
    /** The one site that may install it by itself, or that runs it first. */
    trial: { site: string; since: number; runsSince: number | null } | null;
    /** The sites from which staff have taken the trial. They do not get it back. */
    passedOver?: string[];
    rollbacks: string[];
    /** The latest sites that have refused its file, or have left it to their admin. */
    skippedBy: string[];
    /** From a rollback until staff have set a status. */
    needsReview: boolean;
  }

  /** What one check-in says about one offer. */
  interface Standing {
    site: string;
    hasRolledBack: boolean;
    /** It runs a higher version. */
    hasPassed: boolean;
    /** True from the beginning of an update. */
    runs: boolean;
    /** All its machines run it. */
    isInstalled: boolean;
    isSettled: boolean;
    skips: boolean;
    installsNow: boolean;
  }

  interface SitePage {
    site: Site;
    channels: string[];
    history: HistoryEntry[];
    bundles: { name: string; size: number; at: string }[];
    crashes: SiteCrash[];
  }

  interface OffersPage {
    offers: { id: string; channel: string; notes: string; files: string[]; rollout: Rollout }[];
    problems: string[];
  }
}
