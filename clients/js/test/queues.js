// Queues on the cluster, and the worker against a server that fails.

import { Client, Refused, Unavailable, UnknownOutcome } from "../dist/index.js";
import { all, fails, same, until, withFetch } from "./support.js";

const taken = (fields) =>
  Response.json({
    jobs: [{ id: "1", group: null, try: 1, tries: 5, receipt: "r", start_within_ms: 60_000, value: 1, ...fields }],
  });
const page = () => new Response("<p>Sign in</p>");
const noted = () => new Response(null, { status: 204 });
const refusing = (status, code) => () =>
  Response.json({ code }, { status, headers: { "Content-Type": "application/problem+json" } });

/** Runs `work(queue)` while `answer(verb)` stands in for the nodes. Without a `timeout`, each failed try is an outage. */
function withAnswers({ urls, token, timeout = 0 }, answer, work) {
  const queue = new Client({ url: urls[0], token, discover: false, timeout }).queue("jobs");
  return withFetch(
    (url, init, real) =>
      url.includes("/v1/queue/") ? answer(new URL(url).pathname.split("/").at(-1), init) : real(url, init),
    () => work(queue),
  );
}

/** Runs a worker for one job, and returns its reports and errors. `answers` replaces the answers to some verbs. */
async function workOnce(setup, handle, { answers = {}, lease, stop = new AbortController() } = {}) {
  const [reports, errors] = [[], []];
  let takes = 0;

  const answer = (verb, init) => {
    if (verb === "take" && ++takes > 1) {
      stop.abort();
      return Response.json({ jobs: [] });
    }

    if (["done", "fail", "release"].includes(verb)) reports.push(verb);
    return (answers[verb] ?? (verb === "take" ? taken : noted))(init);
  };

  await withAnswers(setup, answer, (queue) =>
    queue.work(handle, { lease, signal: stop.signal, onError: (error) => errors.push(error) }),
  );
  return { reports, errors };
}

/** Runs a worker that gets these answers in turn, and is stopped before the last. */
async function workThrough(setup, answers, { handle = () => {}, stop = new AbortController(), ...options } = {}) {
  const [asked, bodies, errors] = [[], [], []];

  const answer = (verb, init) => {
    const body = JSON.parse(init.body ?? "{}");
    bodies.push(body);
    asked.push(body.next ? `${verb}+next` : verb);

    if (asked.length >= answers.length) stop.abort();
    return (answers[asked.length - 1] ?? noted)();
  };

  await withAnswers(setup, answer, (queue) =>
    queue.work(handle, { ...options, signal: stop.signal, onError: (error) => errors.push(error) }),
  );
  return { asked, bodies, errors };
}

export const cases = {
  async "queues: values come back as they were put, and in order"({ db }) {
    const [queue, group, ids] = [db.queue("jobs"), "a/b +é", []];
    const values = [null, "12", "", new Uint8Array([49]), new Uint8Array([255]), { é: [1] }];
    for (const value of values) ids.push(await queue.put(value, { group, ttl: 3_600_000 }));
    for (const [at, value] of values.entries()) {
      const [job] = await queue.take({ group });
      same([job.id, job.group, job.try, job.value], [ids[at], group, 1, value]);
      await job.extend(90_000);
      await job.done();
      same((await fails(job.extend(), Refused)).code, "stale_receipt");
    }
    same(await queue.take({ group }), []);
  },

  async "queues: a put counts once, and a full group refuses it"({ db, urls, token, lossy }) {
    const [queue, group] = [db.queue("jobs"), "puts"];
    await new Client({ url: [lossy, urls[1]], token, discover: false })
      .queue("jobs")
      .put(1, { group, delay: 3_600_000 });
    same(await queue.put(2, { group, once: "a b" }), await queue.put(2, { group, once: "a b" }));
    await fails(queue.put(2, { once: "a\nb" }), TypeError);
    await until(async () => (await queue.counts()).delayed === 2);
    for (let number = 0; number < 4; number++) await queue.put("x".repeat(60_000), { group });
    same((await fails(queue.put("x".repeat(60_000), { group }), Refused)).code, "group_full");
    same(await queue.cancel({ group }), 6);
  },

  async "queues: a worker reports each end"({ db }) {
    const [queue, group, stop, seen] = [db.queue("jobs"), "ends", new AbortController(), []];
    for (const value of ["throw", "refuse", "stop"]) await queue.put(value, { group, tries: 2, backoff: 1 });
    const handle = async ({ value, fail }) => {
      seen.push(value);
      if (value === "throw") throw new Error(`\ud800\0😀😀\\u0000${"😀".repeat(100_000)}`);
      return value === "refuse" ? fail({ why: "no" }, { retry: false }) : stop.abort();
    };
    await queue.work(handle, { group, signal: stop.signal, onError() {} });
    same(seen, ["throw", "throw", "refuse", "stop"]);
    const dead = await all(queue.dead());
    same(
      dead.map(({ error }) => error.slice(0, 13)),
      ['{"why":"no"}', "Error: \ufffd\0😀😀"],
    );
    same(
      [await queue.retry({ id: dead[0].id }), await queue.drop({ all: true }), await queue.cancel({ group })],
      [{ jobs: 1, left: 0 }, 1, 1],
    );

    await queue.put("later", { group, delay: 3_600_000 });
    const [waiting] = await all(queue.waiting());
    same([waiting.group, waiting.value, waiting.state], [group, "later", "delayed"]);
    same([await queue.retryNow({ id: waiting.id }), await queue.retryNow({ group })], [1, 0]);
  },

  async "queues: an unreadable answer is no success and no empty queue"(setup) {
    for (const answer of [page, () => Response.json({ id: "7", jobs: {} }), () => Response.json({ jobs: [{}] })]) {
      await withAnswers(setup, answer, async (queue) => {
        await fails(queue.take(), Unavailable);
        await fails(queue.put(1), UnknownOutcome);
        await fails(queue.cancel({ id: "1" }), UnknownOutcome);
      });
    }
  },

  async "queues: a job whose answer is late is not started, and a mistyped option is refused"(setup) {
    let runs = 0;
    const { reports } = await workOnce(setup, () => runs++, { answers: { take: () => taken({ start_within_ms: 0 }) } });
    same([runs, reports], [0, ["release"]]);

    await withAnswers(setup, noted, async (queue) => {
      await fails(queue.put(1, { grup: "a" }), TypeError);
      await fails(queue.put(1, { ttl: "1m" }), TypeError);
    });
  },

  async "queues: a worker pauses as asked, and reports after an outage"(setup) {
    const answers = [
      page(),
      Response.json({ jobs: [] }, { headers: { "Retry-After": "1" } }),
      taken(),
      page(),
      noted(),
    ];
    const [stop, asked] = [new AbortController(), []];
    const answer = (verb) => {
      asked.push({ verb, at: performance.now() });
      if (answers.length === 1) stop.abort();
      return answers.shift();
    };
    await withAnswers(setup, answer, (queue) => queue.work(() => {}, { signal: stop.signal, onError() {} }));
    same(
      [asked.map(({ verb }) => verb), asked[2].at - asked[1].at >= 990],
      [["take", "take", "take", "done", "done"], true],
    );
  },

  async "queues: a function that gives up a lost job has not done it"(setup) {
    for (const extend of [refusing(409, "stale_receipt"), () => new Promise(() => {})]) {
      const [stop, asked, errors] = [new AbortController(), [], []];
      const answer = (verb) => {
        asked.push(verb);
        if (verb === "extend") stop.abort();
        return verb === "extend" ? extend() : taken();
      };
      const options = { lease: 200, signal: stop.signal, onError: ({ message }) => errors.push(message) };
      await withAnswers(setup, answer, (queue) => queue.work((_, lost) => until(() => lost.aborted), options));
      same([asked, errors], [["take", "extend"], ["the worker has lost the job 1"]]);
    }
  },

  async "queues: a job that outlasts its lease is reported, unless its function could hear of that"(setup) {
    const outlast = () => new Promise((resolve) => setTimeout(resolve, 100));
    const wrapped =
      (handle) =>
      (...given) =>
        handle(...given);
    const rows = [
      [(job) => outlast().then(() => job.id), ["done"]],
      [wrapped(outlast), ["done"]],
      [() => outlast().then(() => Promise.reject(new Error("jammed"))), ["fail"]],
      [(_, lost) => new Promise((resolve) => (AbortSignal.any([lost]).onabort = resolve)), []],
      [wrapped((_, lost) => until(() => lost.aborted)), []],
      [wrapped((_, lost) => new Promise((resolve) => lost.addEventListener("abort", resolve))), []],
      [wrapped((_, lost) => new Promise((resolve) => (lost.onabort = resolve))), []],
    ];

    for (const [handle, wanted] of rows) {
      const { reports } = await workOnce(setup, handle, { lease: 20, answers: { extend: page } });
      same(reports, wanted);
    }
  },

  async "queues: a duplicate says so, but the repeat of a put without a key is none"({ db, urls, token, lossy }) {
    const [queue, group] = [db.queue("jobs"), "duplicates"];
    const first = await queue.putJob(1, { group, once: "a" });
    same(first.duplicate, false);
    same(await queue.putJob(1, { group, once: "a" }), { id: first.id, duplicate: true });

    const repeating = new Client({ url: [lossy, urls[1]], token, discover: false }).queue("jobs");
    same((await repeating.putJob(2, { group })).duplicate, false);
    same(await queue.cancel({ group }), 2);
  },

  async "queues: a stop cuts no take off, and its job is done"(setup) {
    const stop = new AbortController();
    const take = ({ signal }) => {
      stop.abort();
      signal.throwIfAborted();
      return taken();
    };

    let runs = 0;
    same(await workOnce(setup, () => runs++, { stop, answers: { take } }), { reports: ["done"], errors: [] });
    same(runs, 1);
  },

  async "queues: a job that a stop interrupts is released, but not one that fails meanwhile"(setup) {
    const rows = [
      [(reason) => reason, "release"],
      [(cause) => new Error("aborted", { cause }), "release"],
      [() => new Error("jammed"), "fail"],
    ];

    for (const [errorFor, wanted] of rows) {
      const stop = new AbortController();
      const handle = () => {
        stop.abort();
        throw errorFor(stop.signal.reason);
      };
      same((await workOnce(setup, handle, { stop })).reports, [wanted]);
    }
  },

  async "queues: a transient refusal costs no try, unless the job would wait for itself"(setup) {
    const db = new Client({ url: setup.urls[0], token: setup.token, discover: false, timeout: 0 });
    const full = refusing(429, "group_full");
    const rows = [
      [refusing(503, "no_quorum"), "release"],
      [refusing(504, "outcome_unknown"), "release"],
      [refusing(507, "disk_full"), "release"],
      [refusing(429, "too_many_requests"), "release"],
      [refusing(502), "release"],
      [() => Promise.reject(new TypeError("fetch failed")), "release"],
      [refusing(500, "internal"), "fail"],
      [refusing(404, "no_such_bucket"), "fail"],
      [full, "fail"],
      [full, "release", "jobs", "other"],
      [full, "release", "other", "own"],
    ];

    for (const [refuse, wanted, queue = "jobs", group = "own"] of rows) {
      const answers = { take: () => taken({ group: "own" }), [queue]: refuse };
      const direct = () => db.queue(queue).put(1, { group });
      const wrapping = () => direct().catch((cause) => Promise.reject(new Error("not booked", { cause })));

      for (const handle of [direct, wrapping]) {
        const { reports, errors } = await workOnce(setup, handle, { answers });
        same([reports, errors.length], [[wanted], 1]);
      }
    }
  },

  async "queues: a release with a stale receipt is not sent again"(setup) {
    const handle = () => Promise.reject(new Unavailable("no node"));
    const { reports } = await workOnce(setup, handle, { answers: { release: refusing(409, "stale_receipt") } });
    same(reports, ["release"]);
  },

  async "queues: a release gives the try back"({ db }) {
    const [queue, group, stop] = [db.queue("jobs"), "releases", new AbortController()];
    const id = await queue.put(1, { group, tries: 1 });

    const [first] = await queue.take({ group });
    await first.release();
    await first.release();
    same((await fails(first.done(), Refused)).code, "stale_receipt");

    const handle = () => {
      stop.abort();
      throw new Unavailable("no node");
    };
    await queue.work(handle, { group, signal: stop.signal, onError() {} });

    const [last] = await queue.take({ group, wait: 30_000 });
    same([last.id, last.try], [id, 1]);
    await last.done();
  },

  async "queues: a busy worker needs fewer takes than jobs, and keeps their order"({ db }) {
    const [queue, group, stop, seen] = [db.queue("jobs"), "busy/a +é", new AbortController(), []];
    const numbers = [...Array(10).keys()];
    for (const number of numbers) await queue.put(number, { group });

    let takes = 0;
    const counting = (url, init, real) => {
      if (url.includes("/take?")) takes++;
      return real(url, init);
    };
    const handle = ({ value }) => {
      seen.push(value);
      if (value === numbers.at(-1)) stop.abort();
    };

    await withFetch(counting, () => queue.work(handle, { group, signal: stop.signal }));
    same([seen, takes > 0 && takes < numbers.length, await queue.cancel({ group })], [numbers, true, 0]);
  },

  async "queues: a report brings the next job, and a take follows if it does not"(setup) {
    const answers = [taken, () => taken({ receipt: "s", value: 0 }), noted, taken, noted];
    const handle = ({ value }) => value || Promise.reject(new Error("jammed"));
    const { asked, bodies } = await workThrough(setup, answers, { handle, group: 7, lease: 90_000 });

    same(asked, ["take", "done+next", "fail+next", "take", "done+next"]);
    same(bodies[2], { receipt: "s", error: "Error: jammed", next: { group: "7", lease: "90000ms" } });
  },

  async "queues: only the first attempt of a report asks for a job"(setup) {
    const lost = () => Promise.reject(new TypeError("fetch failed"));
    const unreadable = [{}, { jobs: [] }, { jobs: [{}] }].map((body) => () => Response.json(body));
    const refusals = [refusing(403, "forbidden"), refusing(503, "no_quorum"), refusing(504, "outcome_unknown")];

    for (const answer of [lost, page, ...unreadable, ...refusals]) {
      // With time left the transport repeats the report, and without it the worker does.
      for (const timeout of [30_000, 0]) {
        const { asked } = await workThrough({ ...setup, timeout }, [taken, answer, noted, taken, noted]);
        same(asked, ["take", "done+next", "done", "take", "done+next"]);
      }
    }
  },

  async "queues: a stale receipt is not sent again"(setup) {
    const { asked, errors } = await workThrough(setup, [taken, refusing(409, "stale_receipt")]);
    same([asked, errors.length], [["take", "done+next"], 1]);
  },

  async "queues: a stopping worker asks for no job, and releases one that a report brings"(setup) {
    same((await workThrough(setup, [taken])).asked, ["take", "done"]);

    let runs = 0;
    const { asked, bodies } = await workThrough(setup, [taken, () => taken({ receipt: "s" })], {
      handle: () => runs++,
    });
    same([asked, bodies[2], runs], [["take", "done+next", "release"], { receipt: "s" }, 1]);
  },

  async "queues: a next job whose answer is late is released"(setup) {
    const late = () => new Promise((resolve) => setTimeout(resolve, 100, taken({ start_within_ms: 50 })));
    same((await workThrough(setup, [taken, late, noted])).asked, ["take", "done+next", "release"]);
  },

  async "queues: a next job is extended by the lease of the worker"(setup) {
    const stop = new AbortController();
    const answers = [taken, noted, () => taken({ id: "2", receipt: "s" }), noted];
    const handle = (job) => (job.id === "1" ? job.extend(600_000) : until(() => stop.signal.aborted));

    const { asked, bodies } = await workThrough(setup, answers, { handle, stop, lease: 3000 });
    same([asked[3], bodies[3]], ["extend", { receipt: "s", lease: "3000ms" }]);
  },

  async "queues: a lease with little time left is extended early"(setup) {
    const stop = new AbortController();
    const answers = [() => taken({ start_within_ms: 3000 }), noted];
    const handle = () => until(() => stop.signal.aborted);
    same((await workThrough(setup, answers, { handle, stop, lease: 3_600_000 })).asked, ["take", "extend", "done"]);
  },
};
