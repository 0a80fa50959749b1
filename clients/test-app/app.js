// The app that the tests of both clients call. It echoes a request, and counts the calls of each path in the key `app/PATH`.
// A GET with `?live=PREFIX` or `?file=KEY` gets that stream or file.

export default {
  async fetch(request, ctx) {
    const { pathname, searchParams } = new URL(request.url);
    const key = pathname.slice(1);
    await ctx.put("lww", key, ((await ctx.get("lww", key))?.value ?? 0) + 1);
    if (searchParams.has("throw")) throw new Error("as asked");
    if (request.method === "GET" && searchParams.has("live")) return ctx.live("lww", searchParams.get("live"));
    if (request.method === "GET" && searchParams.has("file")) return ctx.file("served", searchParams.get("file"));

    const body = await request.bytes();
    return new Response(body.length ? body : null, {
      status: Number(searchParams.get("status") ?? 200),
      headers: request.headers,
    });
  },
};

export const Counter = {
  initial: { sum: 0 },
  add: (me, amount) => (me.state.sum += amount),
  echo: (_me, argument = "nothing") => argument,
  fail() {
    throw new Error("as asked");
  },
};
