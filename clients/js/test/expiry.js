// Values that expire while they wait for their reader.

import { Client } from "../dist/index.js";
import { all, same, until, withFetch } from "./support.js";

const YEAR = 365 * 86_400_000;
const HOUR = 3_600_000;

async function withClockOffBy(ms, work) {
  const real = Date.now;
  Date.now = () => real() + ms;
  try {
    await work();
  } finally {
    Date.now = real;
  }
}

async function expiryOf(db, key) {
  await until(async () => !(await db.get("lww", key)));
}

async function next(items, holds = () => true) {
  for (;;) {
    const { value } = await items.next();
    if (holds(value)) return value;
  }
}

function endsWithinAnHour({ expires }) {
  const left = expires - Date.now();
  same(left > HOUR / 2 && left <= HOUR, true);
}

export const cases = {
  async "expiry: a slow reader with a wrong clock gets no expired value"({ db }) {
    await db.put("lww", "slow/1", 1);
    await db.put("lww", "slow/2", "stored", { ttl: 800 });
    await db.put("lww", "slow/3", 3, { ttl: HOUR });
    await withClockOffBy(-YEAR, async () => {
      const scan = db.scan("lww", { prefix: "slow/" });
      const topic = db.subscribe("lww", "slow/");
      const watch = db.watch("lww", { prefix: "slow/", values: true });
      await Promise.all([scan, topic, watch].map((items) => items.next()));
      await db.put("lww", "slow/4", "sent", { ttl: 800 });
      await expiryOf(db, "slow/4");
      await db.put("lww", "slow/5", 5, { ttl: HOUR });

      const row = await next(scan);
      same(row.value, 3);
      endsWithinAnHour(row);
      same((await next(watch, ({ key }) => key === "slow/4")).kind, "delete");
      endsWithinAnHour(await next(watch, ({ key }) => key === "slow/5"));
      const messages = [await next(topic), await next(topic)];
      same(
        messages.map(({ value }) => value),
        [3, 5],
      );
      messages.forEach(endsWithinAnHour);
      await Promise.all([scan, topic, watch].map((items) => items.return()));
    });
  },

  async "expiry: a clock that jumps ahead hides no value"({ db }) {
    const watch = db.watch("lww", { prefix: "ahead/", values: true });
    await watch.next();
    await db.put("lww", "ahead/1", 1, { ttl: HOUR });
    await withClockOffBy(YEAR, async () => {
      const event = await next(watch, ({ key }) => key);
      same(event.value, 1);
      endsWithinAnHour(event);
      endsWithinAnHour(await db.get("lww", "ahead/1"));
    });
    await watch.return();
  },

  async "expiry: an answer that waited for a frozen process is read again"({ db, urls, token }) {
    await db.put("lww", "frozen/1", 1, { ttl: 1500 });
    const direct = new Client({ url: urls[1], token, discover: false });
    const frozen = new Client({ url: urls[0], token, discover: false });
    const hold = async (url, init, real) => {
      const response = await real(url, init);
      if (url.startsWith(`${urls[0]}/v1/kv/`)) await expiryOf(direct, "frozen/1");
      return response;
    };
    const read = () => Promise.all([frozen.get("lww", "frozen/1"), all(frozen.scan("lww", { prefix: "frozen/" }))]);
    same(await withFetch(hold, read), [undefined, []]);
  },
};
