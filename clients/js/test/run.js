// Starts three nodes, and runs cases.js against them: `node test/run.js node|chromium [PART OF A NAME]`.
// RINGFORT_BINARY names the program. RINGFORT_FILE_MIB and RINGFORT_REFUSED_UPLOADS scale the cases with "large" in their names.

import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer as serveHttp } from "node:http";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import { Client } from "../dist/index.js";
import { run } from "./cases.js";
import { cases as streaming } from "./streaming.js";

const isLongRun = "RINGFORT_FILE_MIB" in process.env || "RINGFORT_REFUSED_UPLOADS" in process.env;
const hangMinutes = isLongRun ? 60 : 4;
const refusedUploads = Number(process.env.RINGFORT_REFUSED_UPLOADS ?? 1);

async function listen(server) {
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

/** Passes connections on to a node, and lets `pass` handle each piece of an answer. */
function relay(url, pass) {
  return listen(
    createServer((client) => {
      const node = connect(new URL(url).port, "127.0.0.1");
      let isPreflight = false;
      client.on("data", (piece) => (isPreflight = piece.toString().startsWith("OPTIONS"))).pipe(node);
      node.on("data", (piece) => (isPreflight ? client.write(piece) : pass(client, piece)));
      for (const socket of [client, node]) socket.on("error", () => {});
    }),
  );
}

const directory = mkdtempSync(`${tmpdir()}/ringfort-js-`);
const children = [];
const server = serveHttp();
const base = await listen(server);

function start(program, words, environment = {}) {
  const child = spawn(program, words, { cwd: directory, env: { ...process.env, ...environment }, stdio: "ignore" });
  children.push({ child, ended: once(child, "exit") });
  return child;
}

/** Starts nginx with gzip in front of a node, and leaves its other settings as they are. */
async function startNginx(node) {
  const placeholder = createServer();
  const url = await listen(placeholder);
  await once(placeholder.close(), "close");
  const temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
    .map((kind) => `${kind}_temp_path ${kind};`)
    .join(" ");
  const site = `server { listen ${new URL(url).host}; location / { proxy_pass ${node}; } }`;
  const http = `http { access_log off; ${temporary} gzip on; gzip_types *; ${site} }`;
  writeFileSync(`${directory}/nginx.conf`, `daemon off; master_process off; pid nginx.pid; events {} ${http}`);
  const nginx = start("nginx", ["-p", directory, "-e", "nginx.log", "-c", "nginx.conf"], {
    PATH: `${process.env.PATH}:/usr/sbin`,
  });
  while (!(await fetch(url).catch(() => false))) {
    if (nginx.exitCode !== null) throw new Error(`nginx ended with ${nginx.exitCode}`);
    await sleep(50);
  }
  return url;
}

async function startCluster() {
  const words = [
    "dev",
    "--nodes",
    "3",
    "--port",
    process.env.PORT ?? "17520",
    "--app",
    fileURLToPath(new URL("../../test-app", import.meta.url)),
  ];
  const dev = start(process.env.RINGFORT_BINARY ?? "ringfort", words, { RINGFORT_CORS_ORIGINS: base });
  const file = `${directory}/ringfort-dev/dev.json`;
  while (!existsSync(file)) {
    if (dev.exitCode !== null) throw new Error(`ringfort dev ended with ${dev.exitCode}`);
    await sleep(50);
  }
  const { endpoints: urls, admin_token: token, nodes } = JSON.parse(readFileSync(file, "utf8"));
  const db = new Client({ url: urls[0], token, discover: false });
  for (const [name, kind] of [
    ["lww", "lww"],
    ["strong", "strong"],
    ["many", "lww"],
    ["files", "file"],
    ["jobs", "queue"],
  ])
    await db.request("PUT", `/v1/buckets/${name}`, { kind });
  const rows = [...Array(1100).keys()].map((n) => `{"id":"${String(n).padStart(4, "0")}","n":${n}}\n`);
  await db.request("POST", "/v1/buckets/many/import?format=ndjson&key=id", rows.join(""));
  await db.request("PUT", "/v1/buckets/many/indexes/n", { field: "/n", type: "number" });
  await db.request("PUT", "/v1/buckets/map", { kind: "map", fields: { balance: "strong" } });
  const slow = await relay(urls[0], (client, piece) => setTimeout(() => client.write(piece), 900));
  const lossy = await relay(urls[0], (client) => client.destroy());
  const cutting = await relay(urls[0], (client, piece) =>
    client.bytesWritten < 200_000 ? client.write(piece) : client.end(),
  );
  const stalling = await relay(urls[0], (client, piece) => client.bytesWritten < 200_000 && client.write(piece));
  const nginx = await startNginx(urls[1]);
  return {
    setup: {
      urls,
      token,
      slow,
      lossy,
      cutting,
      stalling,
      nginx,
      directory,
      refusedUploads,
      only: process.argv[3] ?? "",
    },
    victim: nodes[0].pid,
  };
}

/** Stands in for a web page's backend, because a page of another origin cannot create tokens. */
async function createBriefToken({ urls, token }) {
  const admin = new Client({ url: urls[0], token, discover: false });
  const response = await admin.request("POST", "/v1/tokens", {
    name: `t-${randomUUID().slice(0, 8)}`,
    scopes: ["data"],
    ttl: "3s",
  });
  return (await response.json()).token;
}

try {
  const { setup, victim } = await startCluster();
  server.on("request", async ({ url }, response) => {
    if (url === "/kill") process.kill(-victim, "SIGKILL");
    if (url === "/token") response.write(await createBriefToken(setup));
    if (url.startsWith("/v1/")) response.writeHead(301, { Location: "/setup" });
    if (url === "/") {
      response.setHeader("Content-Type", "text/html");
      response.write('<script type="module">import { run } from "/test/cases.js"; run(location.origin);</script>');
    } else if (/^\/(dist|test)\/\w+\.js$/.test(url)) {
      response
        .setHeader("Content-Type", "text/javascript; charset=utf-8")
        .write(readFileSync(new URL(`..${url}`, import.meta.url)));
    }
    if (url !== "/results") response.end(url === "/setup" ? JSON.stringify(setup) : undefined);
  });
  const reported = new Promise((resolve) =>
    server.on("request", (request) => request.url === "/results" && resolve(json(request))),
  );
  const flags = [
    "--headless",
    "--no-sandbox",
    "--disable-background-networking",
    "--disable-component-update",
    "--remote-debugging-port=0",
  ];
  const offline = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";
  if (process.argv[2] === "chromium")
    start("chromium", [...flags, offline, `--user-data-dir=${directory}/browser`, base]);
  else void run(base, streaming);
  const results = await Promise.race([
    reported,
    sleep(hangMinutes * 60_000, [{ name: "all cases end", error: `no result after ${hangMinutes} minutes` }]),
  ]);
  for (const { name, error } of results) console.log(error ? `not ok: ${name}\n${error}` : `ok: ${name}`);
  process.exitCode = results.length === 0 || results.some(({ error }) => error) ? 1 : 0;
} finally {
  for (const { child } of children) child.kill();
  await Promise.all(children.map(({ ended }) => ended));
  rmSync(directory, { recursive: true, maxRetries: 10 });
}
process.exit();
