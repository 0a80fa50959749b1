/** @typedef {(me: Ringfort.Me<{ reports: number }>) => unknown} Method */

/** @type {{ initial: object, report: Method, wake: Method }} */
export const Sensor = {
  initial: { reports: 0 },

  report(me) {
    // The timer survives the loss of a machine.
    me.wakeAt = me.now + 60_000;
    me.alarm("silent", false);

    // The count is on two machines' disks before the response.
    me.state.reports += 1;
    return me.state.reports;
  },

  wake(me) {
    me.alarm("silent", true);
  },
};

/** @type {Ringfort.App} */
export default {
  async fetch(_request, ctx) {
    const sensor = ctx.device?.id ?? "guest";
    const reports = await ctx.call("Sensor", sensor, "report");
    return Response.json(reports);
  },
};
