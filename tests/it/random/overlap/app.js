// Every job has the default tries and back-off. Each object numbers the jobs that it has `issued`.

// deployments.py replaces this line in each version.
const VERSION = { format: 1, receipts: null };

// Each format has its own field, so that a missed or repeated migration loses the money.
const BALANCE = `balance${VERSION.format}`;
const TICK_MS = 3000;
const HOUR_MS = 3_600_000;

// A write that adds no job, so even an object with a full group must accept it.
function touch(me) {
  me.state.touched = me.now;
}

// Jobs run at least once, and in any order unless they have a group. `done` counts up to the first gap.
function report(me, number) {
  const ahead = new Set([...me.state.ahead, number]);
  while (ahead.has(me.state.done + 1)) me.state.done++;
  me.state.ahead = [...ahead].filter((other) => other > me.state.done);
}

export const Account = {
  initial: { [BALANCE]: 1000, issued: 0, done: 0, receipts: {} },
  touch,

  issue(me, payments) {
    for (const payment of payments) {
      me.state[BALANCE] -= payment.amount;
      me.state.issued++;
      me.enqueue("credits", payment);
    }

    const queue = VERSION.receipts;
    if (queue) {
      me.state.receipts[queue] = (me.state.receipts[queue] ?? 0) + 1;
      me.enqueue(queue, me.id);
    }
  },

  credit(me, amount) {
    me.state[BALANCE] += amount;
    me.state.done++;
  },

  migrate(state, from) {
    const { [`balance${from}`]: balance, ...rest } = state;
    return { ...rest, [BALANCE]: balance };
  },
};

export const Meter = {
  initial: { issued: 0, done: 0, ahead: [] },
  touch,
  report,

  start(me) {
    me.wakeAt = me.now + Math.floor(Math.random() * TICK_MS);
  },

  stop(me) {
    me.wakeAt = null;
  },

  wake(me) {
    me.enqueue("ticks", { kind: "Meter", id: me.id, number: ++me.state.issued });
    me.wakeAt = me.now + TICK_MS;
  },
};

export const Till = {
  initial: { issued: 0, done: 0, ahead: [] },
  touch,
  report,

  issue(me, items) {
    for (const item of items) {
      me.enqueue("sales", { kind: "Till", id: me.id, number: ++me.state.issued, item }, { group: me.id });
    }
  },
};

// Nobody takes a door's commands, and each one postpones its timer. Only a wrong clock can end either.
export const Door = {
  initial: { issued: 0, woken: false },
  touch,

  issue(me, commands) {
    for (const command of commands) {
      me.enqueue("commands", { number: ++me.state.issued, command }, { group: me.id, ttl: "1h" });
    }
    me.wakeAt = me.now + HOUR_MS;
  },

  wake(me) {
    me.state.woken = true;
  },
};

export async function credit(job, ctx) {
  await ctx.call("Account", job.value.to, "credit", job.value.amount, { once: job.id });
}

export async function book(job, ctx) {
  const { kind, id, number } = job.value;
  const response = await ctx.fetch("office", "/", { method: "POST", body: { id, number, job: job.id } });
  if (!response.ok) throw new Error("the office refused an event");

  await ctx.call(kind, id, "report", number);
}

export default {
  async fetch(request, ctx) {
    const { kind, id, method, argument, once } = await request.json();
    try {
      await ctx.call(kind, id, method, argument, { once });
      return Response.json({});
    } catch (error) {
      // Web frameworks do this. It must not get a good version rolled back.
      return Response.json({ status: error.status, code: error.code, detail: error.message }, { status: 500 });
    }
  },
};
