// The chat of the part `web`: one room numbers its messages, and each is one key.

export const Room = {
  initial: { count: 0 },
  say(me, message) {
    me.put("messages", `${me.id}/${String(++me.state.count).padStart(10, "0")}`, message);
  },
};

export default {
  async fetch(request, ctx) {
    if (!ctx.user?.groups.includes("staff")) return new Response(null, { status: 403 });
    if (request.method === "GET") return ctx.live("messages", "hall/");

    await ctx.call("Room", "hall", "say", { ...(await request.json()), by: ctx.user.name });
    return new Response(null, { status: 204 });
  },
};
