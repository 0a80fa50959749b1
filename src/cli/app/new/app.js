// Stores the readings of each sensor, and shows the latest to staff. Every request below /app/ arrives here.

/** @type {Ringfort.App} */
export default {
  async fetch(request, ctx) {
    const url = new URL(request.url);
    const route = `${request.method} ${url.pathname}`;

    if (ctx.user && route === "GET /app/live") return ctx.live("latest", "");
    if (ctx.user && route === "GET /app/latest") {
      // Unlike `ctx.list`, the HTTP API says when each value expires.
      const after = encodeURIComponent(url.searchParams.get("after") ?? "");
      return ctx.request("GET", `/v1/kv/latest?values=true&after=${after}`);
    }

    if (!ctx.device) return new Response("only devices may call this path\n", { status: 403 });
    const { id } = ctx.device;

    switch (route) {
      case "GET /app/": {
        const { entries } = await ctx.list("readings", { prefix: `${id}/`, reverse: true, limit: 1 });
        return Response.json({ device: id, last: entries[0]?.value ?? null });
      }
      case "POST /app/readings": {
        const reading = await request.json().catch(() => null);
        if (typeof reading?.celsius !== "number") return new Response('send {"celsius": 21.5}\n', { status: 422 });
        const at = new Date().toISOString();
        await ctx.put("readings", `${id}/${at}`, { celsius: reading.celsius, at });
        await ctx.put("latest", id, { celsius: reading.celsius, at });
        console.log("stored a reading of", id);
        return new Response(null, { status: 204 });
      }
      default:
        return new Response("not found\n", { status: 404 });
    }
  },
};
