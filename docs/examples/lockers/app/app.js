// Gives each parcel a door, has the lockers open their doors, and tells the head office what happened.

/** @typedef {{ parcel: string, seconds: number }} Order `seconds` is how long somebody waits at the locker. */
/** @typedef {{ id: string, purpose: "deposit" | "collect", door: number, parcel: string }} Command */
/** @typedef {{ parcel: string, inside: boolean, command?: Command, until?: number }} Door */
/** @typedef {{ online: boolean, parcels: number, firmware: string, doors: (Door | null)[] }} State */
/** @typedef {Ringfort.Me<State>} Me */

const SECONDS_MAX = 3600;
// Both are short, so that you can watch them.
const SILENT_AFTER_MS = 10_000;
const REMIND_AFTER = "5s";

export const Locker = {
  /** @type {State} */
  initial: { online: false, parcels: 0, firmware: "", doors: Array(12).fill(null) },

  /** @type {(me: Me, order: Order) => Promise<Command | { refused: string }>} */
  async deposit(me, order) {
    if (!isOrder(order)) return { refused: "invalid" };
    const { parcel, seconds } = order;
    /** @type {{ value: { opens: string, closes: string } } | null} */
    const hours = await me.document("hours");
    if (!hours || !isOpen(hours.value, new Date(me.now).toISOString().slice(11, 16))) return { refused: "closed" };
    if (Locker.holds(me, parcel)) return { refused: "inside" };
    // A parcel whose command went unanswered keeps its door, because that door may have opened.
    const door = doorOf(me, parcel) >= 0 ? doorOf(me, parcel) : me.state.doors.indexOf(null);
    return door < 0 ? { refused: "full" } : open(me, { purpose: "deposit", door, parcel }, seconds);
  },

  /** @type {(me: Me, order: Order) => Command | { refused: string }} */
  collect(me, order) {
    if (!isOrder(order)) return { refused: "invalid" };
    const { parcel, seconds } = order;
    if (!Locker.holds(me, parcel)) return { refused: "absent" };
    return open(me, { purpose: "collect", door: doorOf(me, parcel), parcel }, seconds);
  },

  /** @type {(me: Me, parcel: string) => boolean} */
  holds: (me, parcel) => me.state.doors[doorOf(me, parcel)]?.inside ?? false,

  /** @type {(me: Me, id: string) => void} */
  opened(me, id) {
    const command = unanswered(me, id)?.command;
    if (!command) return; // a repeat
    const { purpose, door, parcel } = command;
    me.state.doors[door] = purpose === "deposit" ? { parcel, inside: true } : null;
    me.state.parcels += purpose === "deposit" ? 1 : -1;
    tell(me, purpose === "deposit" ? "deposited" : "collected", { door, parcel });
    if (purpose === "deposit") me.enqueue("reminders", { locker: me.id, parcel }, { delay: REMIND_AFTER, tries: 20 });
  },

  /** @type {(me: Me, id: string) => void} */
  overdue(me, id) {
    const { command, until = 0 } = unanswered(me, id) ?? {};
    // Clocks can differ by a second, and one that was wrong can leave a time that no order gives.
    const isRenewed = until > me.now + 1000 && until <= me.now + 1000 + SECONDS_MAX * 1000;
    if (command && !isRenewed) tell(me, "unanswered", { door: command.door, parcel: command.parcel });
  },

  /** @type {(me: Me, firmware: string) => void} */
  beat(me, firmware) {
    if (!me.state.online) tell(me, "online", { firmware });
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

/** @type {(me: Me, id: string) => Door | null | undefined} */
const unanswered = (me, id) => me.state.doors.find((door) => door?.command?.id === id);

/** @type {(it: unknown) => boolean} */
const isName = (it) => typeof it === "string" && it.length <= 64;

/** @type {(order: Order) => boolean} */
const isOrder = (order) => isName(order?.parcel) && Number.isInteger(order.seconds) && order.seconds > 0 && order.seconds <= SECONDS_MAX;

/** @type {(hours: { opens: string, closes: string }, time: string) => boolean} */
const isOpen = ({ opens, closes }, time) => (opens <= closes ? opens <= time && time < closes : opens <= time || time < closes);

/** @type {(me: Me, what: string, details?: object) => void} */
const tell = (me, what, details) => me.enqueue("events", { at: me.now, what, ...details }, { group: me.id, tries: 1000 });

/**
 * The door, its parcel, the command and the event commit together.
 * @type {(me: Me, what: Omit<Command, "id">, seconds: number) => Command}
 */
function open(me, what, seconds) {
  // A second order repeats the first one's id, so the locker opens only once for both.
  const { command = { ...what, id: crypto.randomUUID() }, until = 0 } = me.state.doors[what.door] ?? {};
  me.state.doors[what.door] = { parcel: what.parcel, inside: what.purpose === "collect", command, until: Math.max(until, me.now + seconds * 1000) };
  me.enqueue("commands", command, { group: me.id, ttl: `${seconds}s`, tries: 1000 });
  tell(me, "ordered", what);
  return command;
}

/**
 * Gets each command that has expired.
 * @type {(job: Ringfort.Job<Command | null>, ctx: Ringfort.Context) => Promise<void>}
 */
export async function giveUp({ id, group, value }, ctx) {
  // A locker can put anything into its own group.
  if (group && isName(value?.id)) await ctx.call("Locker", group, "overdue", value?.id, { once: id });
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
    const { firmware, id } = (await request.json().catch(() => null)) ?? {};
    if (route === "POST /app/beat" && isName(firmware)) {
      await ctx.call("Locker", ctx.device.id, "beat", firmware);
    } else if (route === "POST /app/opened" && isName(id)) {
      await ctx.call("Locker", ctx.device.id, "opened", id);
    } else {
      return new Response(null, { status: 400 });
    }
    return new Response(null, { status: 204 });
  },
};
