// The objects of the benchmarks.

export const Counter = {
  initial: { count: 0, lags: [] },
  add: (me) => ++me.state.count,
  arm(me, { at, every }) {
    Object.assign(me.state, { at, every });
    me.wakeAt = at;
  },
  wake(me) {
    me.state.lags.push([me.state.at, me.now - me.state.at]);
    me.wakeAt = me.state.at += me.state.every;
  },
  lags: (me) => me.state.lags,
};

export default {
  async fetch(request, ctx) {
    if (request.method === "PUT") return Response.json(await ctx.call("Counter", request.url.split("/").pop(), "add"));
    const { method, from, count, at, every } = await request.json();
    const call = (_, step) =>
      ctx.call("Counter", `meter-${from + step}`, method, { at: at + 2 * (from + step), every });
    return Response.json((await Promise.all(Array.from({ length: count }, call))).flat());
  },
};
