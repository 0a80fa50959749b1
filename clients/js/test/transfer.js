// Transfers one file, and prints the peak RSS in MiB: `node test/transfer.js upload|download URL TOKEN PATH`.

import { openAsBlob, readFileSync } from "node:fs";
import { writeFile } from "node:fs/promises";

import { Client } from "../dist/index.js";

const [direction, url, token, path] = process.argv.slice(2);
const db = new Client({ url, token, discover: false });

if (direction === "upload") await db.putFile("files", "large", await openAsBlob(path));
else await writeFile(path, db.readFile("files", "large"));

// The figure of `getrusage` would include the parent's memory at the time of the fork.
const [, peakKib] = /VmHWM:\s*(\d+)/.exec(readFileSync("/proc/self/status", "utf8"));
console.log(Math.ceil(peakKib / 1024));
