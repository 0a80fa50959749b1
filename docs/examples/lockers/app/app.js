// Assigns a door to each parcel, sends the lockers commands to open doors, and reports events to the head office.

/**
 * @typedef {object} Order
 * @property {string} parcel
 * @property {number} seconds How long the customer waits at the locker.
 */

/**
 * @typedef {object} Door An occupied or reserved door. A free door is `null`.
 * @property {string} parcel
 * @property {boolean} inside Whether the parcel is behind the door.
 * @property {Command} [command] The command that the locker has not confirmed yet.
 * @property {number} [until] When the last order for that command expires.
 */

/** @typedef {{ id: string, purpose: "deposit" | "collect", door: number, parcel: string }} Command */
/** @typedef {{ opens: string, closes: string }} Hours Both as `HH:MM` in UTC. */
/** @typedef {{ online: boolean, parcels: number, firmware: string, doors: (Door | null)[] }} State */
/** @typedef {Ringfort.Me<State>} Me */

const DOORS = 12;
const NAME_LENGTH_MAX = 64;
const WAIT_SECONDS_MAX = 3600;
// The staff's page reads them all after each event.
const LOCKERS_SHOWN_MAX = 100;
// The most that the clocks of two nodes differ by.
const CLOCK_SKEW_MS = 1000;
// Both are short, so that you can watch them.
const SILENT_AFTER_MS = 10_000;
const REMIND_AFTER = "5s";

export const Locker = {
  /** @type {State} */
  initial: { online: false, parcels: 0, firmware: "", doors: Array(DOORS).fill(null) },

  /** @type {(me: Me, order: Order) => Promise<Command | { refused: string }>} */
  async deposit(me, order) {
    if (!isOrder(order)) return { refused: "invalid" };
    const { parcel, seconds } = order;

    /** @type {{ value: Hours } | null} */
    const hours = await me.document("hours");
    if (!hours || !isOpenAt(hours.value, me.now)) return { refused: "closed" };
    if (Locker.holds(me, parcel)) return { refused: "inside" };

    // A parcel with an unconfirmed command keeps its door, because that door may have opened.
    const door = doorOf(me, parcel) ?? freeDoor(me);
    if (door === null) return { refused: "full" };

    return sendCommand(me, { purpose: "deposit", door, parcel }, seconds);
  },

  /** @type {(me: Me, order: Order) => Command | { refused: string }} */
  collect(me, order) {
    if (!isOrder(order)) return { refused: "invalid" };
    const { parcel, seconds } = order;

    const door = doorOf(me, parcel);
    if (door === null || !Locker.holds(me, parcel)) return { refused: "absent" };

    return sendCommand(me, { purpose: "collect", door, parcel }, seconds);
  },

  /** @type {(me: Me, parcel: string) => boolean} */
  holds(me, parcel) {
    return me.state.doors.some((door) => door !== null && door.parcel === parcel && door.inside);
  },

  /**
   * The locker confirms that it has carried out a command.
   * @type {(me: Me, commandId: string) => void}
   */
  opened(me, commandId) {
    const command = doorWithCommand(me, commandId)?.command;
    // The locker repeats a confirmation whose response was lost.
    if (!command) return;

    const { door, parcel } = command;
    if (command.purpose === "deposit") {
      me.state.doors[door] = { parcel, inside: true };
      me.state.parcels += 1;
      sendEvent(me, "deposited", { door, parcel });
      me.enqueue("reminders", { locker: me.id, parcel }, { delay: REMIND_AFTER, tries: 20 });
    } else {
      me.state.doors[door] = null;
      me.state.parcels -= 1;
      sendEvent(me, "collected", { door, parcel });
    }
  },

  /**
   * A command has expired in its queue. Reports it, unless a later order has renewed it.
   * @type {(me: Me, commandId: string) => void}
   */
  overdue(me, commandId) {
    const door = doorWithCommand(me, commandId);
    if (!door?.command) return;

    // No order lasts longer than the maximum, so a later expiry was set by a wrong clock.
    const remainingMs = (door.until ?? 0) - me.now - CLOCK_SKEW_MS;
    const isRenewed = remainingMs > 0 && remainingMs <= WAIT_SECONDS_MAX * 1000;
    if (isRenewed) return;

    sendEvent(me, "unanswered", { door: door.command.door, parcel: door.command.parcel });
  },

  /**
   * The locker's heartbeat. Each one postpones `wake`.
   * @type {(me: Me, firmware: string) => void}
   */
  beat(me, firmware) {
    if (!me.state.online) sendEvent(me, "online", { firmware });

    me.state.online = true;
    me.state.firmware = firmware;
    me.alarm("silent", false);
    me.wakeAt = me.now + SILENT_AFTER_MS;
  },

  /**
   * Runs when the heartbeats have stopped.
   * @type {(me: Me) => void}
   */
  wake(me) {
    me.state.online = false;
    me.alarm("silent", true);
    sendEvent(me, "silent");
  },
};

/** @type {Ringfort.App} */
export default {
  async fetch(request, ctx) {
    if (ctx.user) return serveStaff(request, ctx);
    if (!ctx.device) return new Response(null, { status: 403 });

    const route = `${request.method} ${new URL(request.url).pathname}`;
    const body = await request.json().catch(() => null);

    if (route === "POST /app/beat" && isName(body?.firmware)) {
      await ctx.call("Locker", ctx.device.id, "beat", body.firmware);
    } else if (route === "POST /app/opened" && isName(body?.id)) {
      await ctx.call("Locker", ctx.device.id, "opened", body.id);
    } else {
      return new Response(null, { status: 400 });
    }
    return new Response(null, { status: 204 });
  },
};

/** @type {(request: Request, ctx: Ringfort.Context) => Promise<Response>} */
async function serveStaff(request, ctx) {
  const route = `${request.method} ${new URL(request.url).pathname}`;

  if (route === "GET /app/live") return ctx.live("changed", "");
  if (route !== "GET /app/lockers") return new Response(null, { status: 404 });

  const { entries } = await ctx.list("lockers", { limit: LOCKERS_SHOWN_MAX });
  const lockers = entries.map(({ key, value }) => {
    const { online, doors } = /** @type {{ state: State }} */ (value).state;
    return { name: key, online, doors: doors.map((door) => door && { parcel: door.parcel, inside: door.inside }) };
  });
  return Response.json(lockers);
}

/**
 * Handles each command that has expired.
 * @type {(job: Ringfort.Job<Command | null>, ctx: Ringfort.Context) => Promise<void>}
 */
export async function giveUp(job, ctx) {
  // A locker can put any value into its own group of the queue.
  const commandId = job.value?.id;
  if (!job.group || !isName(commandId)) return;

  await ctx.call("Locker", job.group, "overdue", commandId, { once: job.id });
}

/**
 * Reminds the head office of a parcel that is still inside. The queue retries unless the response is ok.
 * @type {(job: Ringfort.Job<{ locker: string, parcel: string }>, ctx: Ringfort.Context) => Promise<Response | undefined>}
 */
export async function remind(job, ctx) {
  const isInside = await ctx.call("Locker", job.value.locker, "holds", job.value.parcel);
  if (!isInside) return;

  return ctx.fetch("office", "/reminders", { method: "POST", body: job.value });
}

/**
 * Reserves a door and queues the command that opens it. The state, the command and the event commit together.
 * @type {(me: Me, action: Omit<Command, "id">, seconds: number) => Command}
 */
function sendCommand(me, action, seconds) {
  const previous = me.state.doors[action.door];
  // A second order reuses the unconfirmed command, so the locker opens only once for both.
  const command = previous?.command ?? { ...action, id: crypto.randomUUID() };

  me.state.doors[action.door] = {
    parcel: action.parcel,
    inside: action.purpose === "collect",
    command,
    until: Math.max(previous?.until ?? 0, me.now + seconds * 1000),
  };

  me.enqueue("commands", command, { group: me.id, ttl: `${seconds}s`, tries: 1000 });
  sendEvent(me, "ordered", action);
  return command;
}

/**
 * The group keeps the events of one locker in order.
 * @type {(me: Me, what: string, details?: object) => void}
 */
function sendEvent(me, what, details) {
  me.enqueue("events", { at: me.now, what, ...details }, { group: me.id, tries: 1000 });
  // This only makes the staff's page read again, so a late repeat cannot show an old state.
  me.put("changed", me.id, { at: me.now });
}

/** @type {(me: Me, parcel: string) => number | null} */
function doorOf(me, parcel) {
  const index = me.state.doors.findIndex((door) => door?.parcel === parcel);
  return index >= 0 ? index : null;
}

/** @type {(me: Me) => number | null} */
function freeDoor(me) {
  const index = me.state.doors.indexOf(null);
  return index >= 0 ? index : null;
}

/** @type {(me: Me, commandId: string) => Door | null} */
function doorWithCommand(me, commandId) {
  return me.state.doors.find((door) => door?.command?.id === commandId) ?? null;
}

/** @type {(hours: Hours, now: number) => boolean} */
function isOpenAt({ opens, closes }, now) {
  const time = new Date(now).toISOString().slice(11, 16);

  // The times are compared as text, so any other form keeps the locker closed.
  if (![opens, closes].every((text) => /^\d\d:\d\d$/.test(text))) return false;

  const spansMidnight = closes < opens;
  if (spansMidnight) return opens <= time || time < closes;
  return opens <= time && time < closes;
}

/** @type {(order: Order) => boolean} */
function isOrder(order) {
  if (!isName(order?.parcel) || order.parcel === "") return false;
  return Number.isInteger(order.seconds) && order.seconds > 0 && order.seconds <= WAIT_SECONDS_MAX;
}

/** @type {(value: unknown) => boolean} */
function isName(value) {
  return typeof value === "string" && value.length <= NAME_LENGTH_MAX;
}
