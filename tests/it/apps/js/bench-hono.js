// bench-plain.js with Hono and zod.

import { Hono } from "hono";
import * as z from "zod";

const Reading = z.object({ room: z.string(), celsius: z.number().min(-60).max(60) });

export default new Hono().post("/app/readings", async (c) => {
  const { data } = Reading.safeParse(await c.req.json());
  return data ? c.json({ room: data.room, isWarm: data.celsius > 20 }) : c.body(null, 422);
});
