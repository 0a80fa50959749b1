// Gives each parcel a door, has the lockers open their doors, and tells the head office what happened.

/** @typedef {{ parcel: string, seconds: number }} Order `seconds` is how long somebody waits at the locker. */
/** @typedef {{ number: number, purpose: "deposit" | "collect", door: number, parcel: string }} Command */
/** @typedef {{ parcel: string, inside: boolean, command: Command | null }} Door */
/** @typedef {{ online: boolean, firmware: string, events: number, doors: (Door | null)[] }} State */
/** @typedef {Ringfort.Me<State>} Me */

// Both are short, so that you can watch them.
const SILENT_AFTER_MS = 10_000;
const REMIND_AFTER = "5s";

export const Locker = {
  /** @type {State} */
  initial: { online: false, firmware: "", events: 0, doors: Array(12).fill(null) },

  /** @type {(me: Me, order: Order) => Promise<Command | { refused: string }>} */
  async deposit(me, { parcel, seconds }) {
    /** @type {{ value: { opens: string, closes: string } } | null} */
    const hours = await me.document("hours");
    const time = new Date(me.now).toISOString().slice(11, 16);
    if (!hours || time < hours.value.opens || time >= hours.value.closes) return { refused: "closed" };
    if (Locker.holds(me, parcel)) return { refused: "inside" };
    // A parcel whose command went unanswered keeps its door, because that door may have opened.
    const door = doorOf(me, parcel) >= 0 ? doorOf(me, parcel) : me.state.doors.indexOf(null);
    return door < 0 ? { refused: "full" } : open(me, { purpose: "deposit", door, parcel }, seconds);
  },

  /** @type {(me: Me, order: Order) => Command | { refused: string }} */
  collect(me, { parcel, seconds }) {
    if (!Locker.holds(me, parcel)) return { refused: "absent" };
    return open(me, { purpose: "collect", door: doorOf(me, parcel), parcel }, seconds);
  },

  /** @type {(me: Me, parcel: string) => boolean} */
  holds: (me, parcel) => me.state.doors[doorOf(me, parcel)]?.inside ?? false,

  /** @type {(me: Me, number: number) => void} */
  opened(me, number) {
    const command = unanswered(me, number);
    if (!command) return; // a repeat
    const { purpose, door, parcel } = command;
    me.state.doors[door] = purpose === "deposit" ? { parcel, inside: true, command: null } : null;
    tell(me, purpose === "deposit" ? "deposited" : "collected", { door, parcel });
    if (purpose === "deposit") me.enqueue("reminders", { locker: me.id, parcel }, { delay: REMIND_AFTER, tries: 20 });
  },

  /** @type {(me: Me, number: number) => void} */
  overdue(me, number) {
    const command = unanswered(me, number);
    if (command) tell(me, "unanswered", { door: command.door, parcel: command.parcel });
  },

  /** @type {(me: Me, firmware: string) => void} */
  beat(me, firmware) {
    if (!me.state.online) tell(me, "online");
    Object.assign(me.state, { online: true, firmware });
    me.alarm("silent", false);
    me.wakeAt = me.now + SILENT_AFTER_MS;
  },

  /** @type {(me: Me) => void} */
  wake(me) {
    me.state.online = false;
    me.alarm("silent", true);
    tell(me, "silent");
  },
};

/** @type {(me: Me, parcel: string) => number} */
const doorOf = (me, parcel) => me.state.doors.findIndex((door) => door?.parcel === parcel);

/** @type {(me: Me, number: number) => Command | null | undefined} */
const unanswered = (me, number) => me.state.doors.find((door) => door?.command?.number === number)?.command;

/**
 * The door, its parcel, the command and the event commit together.
 * @type {(me: Me, what: Omit<Command, "number">, seconds: number) => Command}
 */
function open(me, what, seconds) {
  // A second order repeats the first one's number, so the locker opens only once for both.
  const command = me.state.doors[what.door]?.command ?? { ...what, number: tell(me, "ordered", what) };
  me.state.doors[what.door] = { parcel: what.parcel, inside: what.purpose === "collect", command };
  me.enqueue("commands", command, { group: me.id, ttl: `${seconds}s`, tries: 100 });
  return command;
}

/**
 * Numbered keys give the order. A queue's group would fill up while the head office is away.
 * @type {(me: Me, what: string, details?: object) => number}
 */
function tell(me, what, details) {
  const number = ++me.state.events;
  me.put("events", `${me.id}/${String(number).padStart(9, "0")}`, { number, at: me.now, what, ...details });
  return number;
}

/**
 * Gets each command that has expired.
 * @type {(job: Ringfort.Job<Command | null>, ctx: Ringfort.Context) => Promise<void>}
 */
export async function giveUp({ id, group, value }, ctx) {
  // A locker can put anything into its own group.
  if (group && value?.number) await ctx.call("Locker", group, "overdue", value.number, { once: id });
}

/**
 * The queue tries again unless the response is ok.
 * @type {(job: Ringfort.Job<{ locker: string, parcel: string }>, ctx: Ringfort.Context) => Promise<Response | undefined>}
 */
export async function remind({ value }, ctx) {
  if (!(await ctx.call("Locker", value.locker, "holds", value.parcel))) return;
  return ctx.fetch("office", "/reminders", { method: "POST", body: value });
}

/** @type {Ringfort.App} */
export default {
  async fetch(request, ctx) {
    if (!ctx.device) return new Response(null, { status: 403 });
    const route = `${request.method} ${new URL(request.url).pathname}`;
    const { firmware, number } = (await request.json().catch(() => null)) ?? {};
    if (route === "POST /app/beat" && typeof firmware === "string" && firmware.length <= 64) {
      await ctx.call("Locker", ctx.device.id, "beat", firmware);
    } else if (route === "POST /app/opened" && Number.isSafeInteger(number)) {
      await ctx.call("Locker", ctx.device.id, "opened", number);
    } else {
      return new Response(null, { status: 400 });
    }
    return new Response(null, { status: 204 });
  },
};
