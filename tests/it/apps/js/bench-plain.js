// The handler of tests/bench/apps.rs. It uses no `ctx`, so that workerd runs it too.

export default {
  /** @param {Request} request */
  async fetch(request) {
    const { room, celsius } = await request.json();
    if (typeof room !== "string" || typeof celsius !== "number") return new Response(null, { status: 422 });
    return Response.json({ room, isWarm: celsius > 20 });
  },
};
