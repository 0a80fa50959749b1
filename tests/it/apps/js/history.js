// Objects that answer like the keys of a strong bucket, so that one recorder and one judge serve both.

export const Cell = {
  migrate: (state) => state,
  read: (me) => me.state.value,
  write(me, { value, ifMatch, ifAbsent }) {
    if ((ifAbsent && me.state.value) || (ifMatch && ifMatch !== me.state.value)) return false;
    me.state = value ? { value } : null;
    // Timers and deliveries then compete with the calls.
    if (value % 7 === 1) me.wakeAt = me.now;
    if (value % 7 === 2) me.put("out", value, 1);
    return true;
  },
  wake: (me) => (me.state.woken = true),
};

const refusal = ({ status, code }) => Response.json({ code }, { status: status === 409 ? 503 : status });
const answer = (value) => new Response(value, { headers: { etag: value } });

export default {
  async fetch(request, ctx) {
    const id = request.url.split("/").pop();
    const absent = { status: 404, code: "no_such_key" };
    if (request.method === "GET")
      return ctx.call("Cell", id, "read").then((value) => (value ? answer(value) : refusal(absent)), refusal);
    const [ifMatch, ifAbsent, once] = ["if-match", "if-none-match", "idempotency-key"].map((name) =>
      request.headers.get(name),
    );
    const value = await request.text();
    const written = ctx.call("Cell", id, "write", { value, ifMatch, ifAbsent }, once ? { once } : {});
    return written.then(
      (isDone) => (isDone ? answer(value) : refusal({ status: 412, code: "condition_failed" })),
      refusal,
    );
  },
};
