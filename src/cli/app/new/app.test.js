// `ringfort app test` runs each of these against a new node with this app.

/** @type {Ringfort.Tests} */
export default {
  async "a sensor and the staff get its last reading"(t) {
    const sensor = t.device("sensors", "s-1");

    const stored = await sensor.fetch("/app/readings", { method: "POST", body: { celsius: 21.5 } });
    t.equal(stored.status, 204);

    const { last } = await (await sensor.fetch("/app/")).json();
    t.equal(last.celsius, 21.5);

    const { keys } = await (await t.user("staff").fetch("/app/latest")).json();
    t.equal(keys[0].value, last);
  },

  async "the page learns when a reading expires"(t) {
    await t.ctx.put("latest", "s-1", { celsius: 21.5 }, { ttl: "1h" });

    const { keys } = await (await t.user("staff").fetch("/app/latest")).json();
    t.ok(keys[0].expires_in_ms > 0);
  },
};
