// The app of the tests of objects and jobs.

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const MISTAKES = {
  throws: (me) => {
    throw new Error(me.id);
  },
  loops() {
    for (let turn = 0; ; turn++) Math.abs(turn);
  },
  map: (me) => (me.state.seen = new Map()),
  nan: (me) => (me.state.count += undefined),
  large: (me) => (me.state.text = "ä".repeat(70_000)),
  time: (me) => (me.wakeAt = "soon"),
  typo: (me) => (me.wakeat = 1),
  bucket: (me) => me.put("counters", "a", 1),
  key: (me) => me.put("out", "k".repeat(1025), 1),
  puts: (me) => Array.from({ length: 65 }, (_, at) => me.put("out", `${at}`, 1)),
};

export const Counter = {
  initial: { count: 0 },
  migrate: (state, from) => ({ count: state.count + 100 * from }),
  read: (me) => me.state.count,
  async add(me) {
    const { count } = me.state;
    await pause(1);
    return (me.state.count = count + 1);
  },
  spend(me) {
    if (me.state.count === 0) throw new Error("nothing to spend");
    return --me.state.count;
  },
  // Never ends for a new object.
  divide(me) {
    let quotient = 0;
    for (let rest = 10; rest > 0; rest -= me.state.count) quotient++;
    return quotient;
  },
  emit(me, bytes = 1) {
    me.put("out", `${me.id}/${++me.state.count}`, new Uint8Array(bytes).fill(255));
  },
  wrong(me, mistake) {
    this.emit(me);
    me.wakeAt = 0;
    MISTAKES[mistake](me);
  },
  fatten(me) {
    me.state.list = Array.from({ length: 14_000 }, () => ({ a: [] }));
  },
  linger: (me, until) => pause(until - Date.now()).then(() => "done"),
  async addSlowly(me) {
    console.log("adding slowly");
    await pause(2000);
    me.state.count += 100;
  },
  complain(me) {
    console.log("a complaint");
    throw new Error(me.id);
  },
  keep: (me, value) => (me.state.value = value),
  remove: (me) => (me.state = null),
  alarm: (me, on) => me.alarm("leak", on),
  arm: (me, ms) => (me.wakeAt = me.now + ms),
  async wake(me) {
    if (me.id === "reader") await me.get("out", "a");
    if (await me.get("readings", "broken")) throw new Error(me.id);
    this.emit(me);
  },
};

export async function task(run, ctx) {
  if (run.name === "endless") {
    for (;;) {
      await ctx.get("out", "a").catch(() => console.log("the endless task ended"));
      await pause(50);
    }
  }
  if (run.try === 1) throw new Error("the first try");
  // Longer than a handler may compute.
  for (const end = Date.now() + 2500; Date.now() < end;);
  await ctx.put("readings", "run", run);
  return "all done";
}

export async function consume(events, ctx) {
  if (events.some(({ data }) => data === "poison")) return new Response(null, { status: 500 });
  await Promise.all(
    events
      .filter(({ data }) => data !== "bad")
      .map(({ subject }) => ctx.call("Counter", "sum", "add", null, { once: subject })),
  );
  return { refused: events.filter(({ data }) => data === "bad").map(({ id }) => ({ id, why: "no good" })) };
}

export default {
  async fetch(request, ctx) {
    const [method, ...values] = await request.json();
    const pending = ctx[method](...values);
    const result = await (request.url.endsWith("uncaught") ? pending : pending.catch(({ code }) => ({ code })));
    return Response.json(result instanceof Response ? { status: result.status, text: await result.text() } : result);
  },
};
