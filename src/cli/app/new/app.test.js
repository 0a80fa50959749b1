// `ringfort app test` runs each of these against a new node with this app.

/** @type {Ringfort.Tests} */
export default {
  async "a sensor and the staff get its last reading"(t) {
    const sensor = t.device("sensors", "s-1");

    const stored = await sensor.fetch("/app/readings", { method: "POST", body: { celsius: 21.5 } });
    t.equal(stored.status, 204);

    const { last } = await (await sensor.fetch("/app/")).json();
    t.equal(last.celsius, 21.5);

    const { entries } = await (await t.user("staff").fetch("/app/latest")).json();
    t.equal(entries[0].value, last);
  },
};
