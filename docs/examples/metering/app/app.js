// Takes the readings of meters, and bills each once at the tariff of its time.

/** @typedef {{ number: number, at: string, wh: number }} Reading */
/** @typedef {Reading & { gridCents: number }} Usage */
/** @typedef {{ confirmed: number, billed: number, millicents: number, open: Usage[] }} Account */
/** @typedef {{ value: { cents_per_kwh: number }, version: number, final: boolean }} Tariff */

const BILL_AFTER_MS = 10_000;
// More than a house uses between two readings.
const WH_MAX = 1000;
// A reading is billed only after its time, and holds up the later ones until then.
const AHEAD_MS_MAX = 60_000;
// Keeps the state small while billing stalls. The meter keeps what is refused.
const OPEN_MAX = 100;
const TIME_WITH_OFFSET = /^[\d-]{10}T[\d:.]{8,18}(Z|[+-]\d\d:\d\d)$/;

export const Meter = {
  /** @type {Account} */
  initial: { confirmed: 0, billed: 0, millicents: 0, open: [] },

  /**
   * Returns the HTTP status for the meter. A throw would count as a failure of the app.
   * @param {Ringfort.Me<Account>} me
   * @param {Usage} usage
   */
  async report(me, usage) {
    const { state } = me;

    // Taking the earlier time also corrects a timer that was set while the clocks were ahead.
    me.wakeAt = Math.min(me.wakeAt ?? Infinity, me.now + BILL_AFTER_MS);

    // The meter repeats a reading whose response was lost.
    if (usage.number <= state.confirmed) return 204;
    if (usage.number > state.confirmed + 1) return 409;
    if (state.open.length >= OPEN_MAX) return 503;

    const isPlausible = await isBillable(me, usage);
    me.alarm("implausible", !isPlausible);
    if (!isPlausible) return 422;

    state.confirmed = usage.number;
    state.open.push(usage);
    return 204;
  },

  /**
   * The bill and the account commit together, so no reading gets into two bills.
   * @param {Ringfort.Me<Account>} me
   */
  async wake(me) {
    const { state } = me;
    const id = `${me.id}/${String(state.billed + 1).padStart(9, "0")}`;

    const lines = [];
    for (const usage of state.open) {
      const tariff = await tariffOf(me, usage);
      // Until the tariff is final, another version may yet take effect before this reading.
      if (!tariff?.final) break;

      const millicents = usage.wh * (tariff.value.cents_per_kwh + usage.gridCents);
      lines.push({ ...usage, tariff: tariff.version, millicents });
      state.billed = usage.number;
      state.millicents += millicents;
    }

    state.open.splice(0, lines.length);
    if (lines.length > 0) me.put("bills", id, { id, meter: me.id, lines });
    if (state.open.length > 0) me.wakeAt = me.now + BILL_AFTER_MS;
  },
};

/** @type {Ringfort.App} */
export default {
  async fetch(request, ctx) {
    return new Response(null, { status: await receive(request, ctx) });
  },
};

/** @type {(request: Request, ctx: Ringfort.Context) => Promise<number>} */
async function receive(request, ctx) {
  if (request.method !== "POST" || new URL(request.url).pathname !== "/app/readings") return 404;

  const meter = ctx.device?.id;
  if (!meter) return 403;

  const body = await request.json().catch(() => null);
  const reading = parseReading(body ?? {});
  if (!reading) return 422;

  // A meter's ID is that of its station, a hyphen and a number.
  const stationId = meter.replace(/-\d+$/, "");
  /** @type {{ value: { grid_cents_per_kwh: string } } | null} */
  const station = await ctx.get("stations", stationId);
  if (!station) return 404;

  // An import keeps each cell as text. The meter repeats its reading until the file has a valid fee.
  const fee = station.value.grid_cents_per_kwh;
  if (!/^\d+$/.test(fee)) {
    console.error("the grid fee is not a whole number for station", stationId);
    return 503;
  }

  await ctx.request("PUT", `/v1/presence/online/${encodeURIComponent(meter)}?ttl=30s`);

  // The fee stays with the reading, so that it is billed even if the station is removed.
  return ctx.call("Meter", meter, "report", { ...reading, gridCents: Number(fee) });
}

/** @type {(body: Record<string, unknown>) => Reading | null} */
function parseReading({ number, at, wh }) {
  if (!isCount(number) || number === 0) return null;
  if (!isTime(at) || !isCount(wh)) return null;
  return { number, at, wh };
}

/** @type {(value: unknown) => value is string} */
function isTime(value) {
  return typeof value === "string" && TIME_WITH_OFFSET.test(value) && Date.parse(value) > 0;
}

/** @type {(value: unknown) => value is number} */
function isCount(value) {
  return Number.isSafeInteger(value) && Number(value) >= 0;
}

/** @type {(me: Ringfort.Me<Account>, reading: Reading) => Promise<boolean>} */
async function isBillable(me, reading) {
  if (reading.wh > WH_MAX) return false;
  if (Date.parse(reading.at) > me.now + AHEAD_MS_MAX) return false;

  // Checked last, because the tariff of a very recent time can take a second to read.
  return (await tariffOf(me, reading)) !== null;
}

/** @type {(me: Ringfort.Me<Account>, reading: Reading) => Promise<Tariff | null>} */
function tariffOf(me, reading) {
  return me.document("tariff", { at: new Date(reading.at) });
}
