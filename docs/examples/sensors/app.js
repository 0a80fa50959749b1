/** @typedef {(me: Ringfort.Me<{ reports: number }>) => unknown} Method */

/** @type {{ initial: object, report: Method, wake: Method }} */
export const Sensor = {
  initial: { reports: 0 },
  report(me) {
    me.wakeAt = me.now + 60_000; // this timer survives the loss of a machine
    me.alarm("silent", false);
    return ++me.state.reports; // on two machines' disks before the response
  },
  wake(me) {
    me.alarm("silent", true);
  },
};

/** @type {Ringfort.App} */
export default {
  async fetch(_request, ctx) {
    const reports = await ctx.call("Sensor", ctx.device?.id ?? "guest", "report");
    return Response.json(reports);
  },
};
