// A chat. Users reach a room at /app/rooms/ROOM/ACTION, and guests at /app/guest/ACTION?pass=PASS.

/** @typedef {Ringfort.Me<Chat.Room>} Me */
/** @typedef {{ refused: keyof typeof REFUSALS }} Refusal */

/**
 * @typedef {object} Visit A request of a member.
 * @property {Request} request
 * @property {URLSearchParams} query
 * @property {string} roomId
 * @property {Chat.Room} room
 * @property {string} by The member's id.
 */
/** @typedef {(ctx: Ringfort.Context, visit: Visit) => Response | Promise<Response>} Action */

// Each message rewrites the room's state, which lists them.
const MEMBERS_MAX = 200;
const NAME_LENGTH_MAX = 128;
// A page of the longest messages fits into one response.
const TEXT_LENGTH_MAX = 2000;
const PAGE_SIZE = 100;
// The longest page of a list. A cluster has no more users than this.
const PEOPLE_PAGE_SIZE = 1000;
// Pages renew it every 10 s.
const PRESENCE_TTL = "30s";
const PASS_TTL_MS = 24 * 3_600_000;

const REFUSALS = /** @type {const} */ ({
  invalid: [422, "This input is empty, too long or malformed."],
  not_user: [403, "Only signed-in users may do this."],
  not_member: [403, "You are not a member of this room."],
  not_owner: [403, "Only the owner removes members, and the owner stays."],
  bad_pass: [403, "This guest pass is invalid or has expired."],
  not_found: [404, "There is nothing at this address."],
  unknown_user: [404, "No user of this name has opened the chat yet."],
  ambiguous_user: [409, "Several users have this name. Type its capitals exactly."],
  other_user: [409, "Another user has signed in in this browser. Reload the page to continue as that user."],
  taken: [409, "This room exists. Ask a member to add you."],
  full: [409, "This room is full."],
  old_epoch: [409, "The members have changed. Connect again."],
});

// Each method checks its caller, who may have been removed since the handler did.
export const Room = {
  /** @type {Chat.Room} */
  initial: { owner: "", members: [], count: 0, epoch: 0 },

  /** @type {(me: Me, user: Chat.Member) => {} | Refusal} */
  create(me, user) {
    if (me.state.owner) return findMember(me, user.id) ? {} : { refused: "taken" };

    me.state.owner = user.id;
    join(me, user);
    return {};
  },

  /** @type {(me: Me, by: string) => Chat.Room | null} */
  read(me, by) {
    return findMember(me, by) ? me.state : null;
  },

  /** @type {(me: Me, call: { by: string, draft: Chat.Draft }) => { number: number } | Refusal} */
  post(me, { by, draft }) {
    const from = findMember(me, by);
    if (!from) return { refused: "not_member" };

    const number = ++me.state.count;
    const message = { ...draft, number, at: me.now, from };
    me.put("history", historyKey(me.id, number), message);
    me.put("live", livePrefix(me.id, me.state) + number, message);
    return { number };
  },

  /** @type {(me: Me, call: { by: string, member: Chat.Member }) => {} | Refusal} */
  add(me, { by, member }) {
    if (!findMember(me, by)) return { refused: "not_member" };
    if (findMember(me, member.id)) return {};
    if (me.state.members.length >= MEMBERS_MAX) return { refused: "full" };

    join(me, member);
    return {};
  },

  /** @type {(me: Me, call: { by: string, id: string }) => {} | Refusal} */
  remove(me, { by, id }) {
    if (by !== me.state.owner || id === by) return { refused: "not_owner" };
    const removed = findMember(me, id);
    if (!removed) return {};

    // Their guests go too, because a member knows those passes.
    me.state.members = me.state.members.filter((member) => member.id !== id && member.host !== id);

    // The value stays the same, but its new time changes the stamp of the user's rooms.
    if (!removed.host) me.put("joined", `${id}/${me.id}`, me.id);

    // This is the last write that open streams get. Only members can open one for the next epoch.
    announceMembers(me);
    me.state.epoch += 1;
    return {};
  },
};

/** @type {Record<string, Action>} */
const GUEST_ACTIONS = {
  "GET state": (_ctx, { room }) => Response.json(room),

  "GET live"(ctx, { query, roomId, room }) {
    // The page must know the epoch of its stream, to notice when that is over.
    if (query.get("epoch") !== String(room.epoch)) return refuse("old_epoch");
    return ctx.live("live", livePrefix(roomId, room));
  },

  async "GET messages"(ctx, { query, roomId }) {
    const first = query.get("from");
    if (!isNumber(first)) return refuse("invalid");

    const range = { prefix: `${roomId}/`, from: historyKey(roomId, first), limit: PAGE_SIZE };
    const { entries } = await ctx.list("history", range);
    return Response.json(entries.map((entry) => entry.value));
  },

  async "POST messages"(ctx, visit) {
    const { id, text } = await readJson(visit.request);
    if (!isId(id) || !isText(text, TEXT_LENGTH_MAX)) return refuse("invalid");
    return post(ctx, visit, { id, text });
  },

  async "GET online"(ctx, { roomId, room }) {
    const prefix = livePrefix(roomId, room);
    const response = await ctx.request("GET", `/v1/presence/live?prefix=${prefix}&limit=${MEMBERS_MAX}`);
    if (!response.ok) return statusOf(response);

    /** @type {{ ids: { id: string }[] }} */
    const { ids } = await response.json();
    return Response.json(ids.map(({ id }) => id.slice(prefix.length)));
  },

  async "POST online"(ctx, { roomId, room, by }) {
    return statusOf(await ctx.request("PUT", `/v1/presence/live/${livePrefix(roomId, room)}${by}?ttl=${PRESENCE_TTL}`));
  },
};

/** @type {Record<string, Action>} */
const USER_ACTIONS = {
  ...GUEST_ACTIONS,

  async "POST attachments"(ctx, visit) {
    const { id, name } = Object.fromEntries(visit.query);
    if (!isId(id) || !isText(name, NAME_LENGTH_MAX)) return refuse("invalid");

    // Under its digest, a resend stores no second copy and nobody can replace it.
    const bytes = await visit.request.bytes();
    const file = toHex(await crypto.subtle.digest("SHA-256", bytes));
    const stored = await ctx.request("PUT", `/v1/files/attachments/${visit.roomId}/${file}`, bytes);
    return stored.ok ? post(ctx, visit, { id, text: name, file }) : statusOf(stored);
  },

  "GET attachments"(ctx, { query, roomId }) {
    const { file, name } = Object.fromEntries(query);
    if (!isId(file) || !isText(name, NAME_LENGTH_MAX)) return refuse("invalid");
    return ctx.file("attachments", `${roomId}/${file}`, { download: name });
  },

  async "POST members"(ctx, { request, roomId, by }) {
    const { name } = await readJson(request);
    if (!isText(name, NAME_LENGTH_MAX)) return refuse("invalid");

    const [member, namesake] = await findPeople(ctx, name.trim());
    if (!member) return refuse("unknown_user");
    if (namesake) return refuse("ambiguous_user");
    return respond(await ctx.call("Room", roomId, "add", { by, member }));
  },

  async "DELETE members"(ctx, { query, roomId, by }) {
    const id = query.get("id");
    if (!isId(id)) return refuse("invalid");
    return respond(await ctx.call("Room", roomId, "remove", { by, id }));
  },

  async "POST guests"(ctx, { request, roomId, by }) {
    const { name } = await readJson(request);
    if (!isText(name, NAME_LENGTH_MAX)) return refuse("invalid");

    const member = { id: crypto.randomUUID(), name: name.trim(), host: by };
    const pass = await signPass(ctx, roomId, member.id);
    return respond({ pass, ...(await ctx.call("Room", roomId, "add", { by, member })) });
  },
};

/** @type {Ringfort.App} */
export default {
  async fetch(request, ctx) {
    const response = await route(request, ctx);

    // A person has followed a link, such as that of an attachment.
    const isNavigation = request.headers.get("accept")?.includes("text/html");
    return isNavigation && !response.ok ? toPage(response) : response;
  },
};

/** @type {(request: Request, ctx: Ringfort.Context) => Promise<Response>} */
async function route(request, ctx) {
  const { pathname, searchParams: query } = new URL(request.url);

  if (pathname.startsWith("/app/guest/")) {
    const guest = await verifyPass(ctx, query.get("pass") ?? "");
    if (!guest) return refuse("bad_pass");

    const action = pathname.slice("/app/guest/".length);
    return enter(ctx, GUEST_ACTIONS[`${request.method} ${action}`], { request, query, ...guest });
  }

  if (!ctx.user) return refuse("not_user");
  const user = { id: ctx.user.id, name: ctx.user.name };
  // All tabs of a browser share one cookie, so a page names the user whom it shows.
  if (query.has("user") && query.get("user") !== user.id) return refuse("other_user");

  if (request.method === "POST" && pathname === "/app/me") return register(ctx, user);
  if (request.method === "GET" && pathname === "/app/rooms") {
    return Response.json(await listRooms(ctx, user.id, query.get("stamp")));
  }

  const [, roomId, action] = pathname.match(/^\/app\/rooms\/([^/]+)(?:\/(\w+))?$/) ?? [];
  if (!isId(roomId)) return refuse("not_found");
  if (request.method === "PUT" && !action) return respond(await ctx.call("Room", roomId, "create", user));
  return enter(ctx, USER_ACTIONS[`${request.method} ${action}`], { request, query, roomId, by: user.id });
}

/**
 * Runs an action if its caller is a member.
 * @type {(ctx: Ringfort.Context, action: Action | undefined, visit: Omit<Visit, "room">) => Promise<Response>}
 */
async function enter(ctx, action, visit) {
  if (!action) return refuse("not_found");

  /** @type {Chat.Room | null} */
  const room = await ctx.call("Room", visit.roomId, "read", visit.by);
  return room ? action(ctx, { ...visit, room }) : refuse("not_member");
}

/**
 * Lets members find this user by name, and returns the user's rooms.
 * @type {(ctx: Ringfort.Context, user: Chat.Member) => Promise<Response>}
 */
async function register(ctx, user) {
  const known = await ctx.get("people", user.name);
  if (known?.value !== user.id) await ctx.put("people", user.name, user.id);

  return Response.json({ ...user, ...(await listRooms(ctx, user.id, null)) });
}

/**
 * Pages poll this, so it calls the rooms only if the user has joined or left one since `knownStamp`.
 * @type {(ctx: Ringfort.Context, userId: string, knownStamp: string | null) => Promise<Chat.RoomList>}
 */
async function listRooms(ctx, userId, knownStamp) {
  const { entries } = await ctx.list("joined", { prefix: `${userId}/`, limit: PAGE_SIZE });
  const stamp = toHex(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(JSON.stringify(entries))));
  if (stamp === knownStamp) return { stamp };

  const joined = entries.map((entry) => String(entry.value));
  const states = await Promise.all(joined.map((roomId) => ctx.call("Room", roomId, "read", userId)));
  return { stamp, rooms: joined.filter((_roomId, index) => states[index]) };
}

/**
 * Returns the user of exactly this name, or else all whose names differ from it only in capitals.
 * @type {(ctx: Ringfort.Context, name: string) => Promise<Chat.Member[]>}
 */
async function findPeople(ctx, name) {
  const exact = await ctx.get("people", name);
  if (exact) return [{ id: String(exact.value), name }];

  const found = [];
  /** @type {Ringfort.ListOptions} */
  const range = { limit: PEOPLE_PAGE_SIZE };
  do {
    const { entries, next } = await ctx.list("people", range);
    found.push(...entries.filter(({ key }) => key.toLowerCase() === name.toLowerCase()));
    range.after = next;
  } while (range.after);

  return found.map(({ key, value }) => ({ id: String(value), name: key }));
}

/** @type {(ctx: Ringfort.Context, visit: Visit, draft: Chat.Draft) => Promise<Response>} */
async function post(ctx, { roomId, by }, draft) {
  return respond(await ctx.call("Room", roomId, "post", { by, draft }, { once: `${by}/${draft.id}` }));
}

/** @type {(me: Me, id: string) => Chat.Member | undefined} */
function findMember(me, id) {
  return me.state.members.find((member) => member.id === id);
}

/** @type {(me: Me, member: Chat.Member) => void} */
function join(me, member) {
  me.state.members.push(member);
  if (!member.host) me.put("joined", `${member.id}/${me.id}`, me.id);
  announceMembers(me);
}

/**
 * Makes the open pages read the room's state again.
 * @type {(me: Me) => void}
 */
function announceMembers(me) {
  me.put("live", `${livePrefix(me.id, me.state)}members`, { at: me.now });
}

/** @type {(roomId: string, room: Chat.Room) => string} */
function livePrefix(roomId, room) {
  return `${roomId}/${room.epoch}/`;
}

/** @type {(roomId: string, number: number | string) => string} */
function historyKey(roomId, number) {
  return `${roomId}/${String(number).padStart(12, "0")}`;
}

/**
 * A pass is `ROOM.GUEST.EXPIRY.SIGNATURE`.
 * @type {(ctx: Ringfort.Context, roomId: string, guestId: string) => Promise<string>}
 */
async function signPass(ctx, roomId, guestId) {
  const claims = `${roomId}.${guestId}.${Date.now() + PASS_TTL_MS}`;
  const signature = await crypto.subtle.sign("HMAC", await passKey(ctx), new TextEncoder().encode(claims));
  return `${claims}.${toHex(signature)}`;
}

/** @type {(ctx: Ringfort.Context, pass: string) => Promise<{ roomId: string, by: string } | null>} */
async function verifyPass(ctx, pass) {
  const [, claims, hex] = pass.match(/^(.+)\.([0-9a-f]{64})$/) ?? [];
  if (!claims) return null;

  const signature = Uint8Array.from(hex.match(/../g) ?? [], (pair) => parseInt(pair, 16));
  const isSigned = await crypto.subtle.verify("HMAC", await passKey(ctx), signature, new TextEncoder().encode(claims));
  const [roomId, by, expiry] = claims.split(".");
  return isSigned && Date.now() < Number(expiry) ? { roomId, by } : null;
}

/** @type {(ctx: Ringfort.Context) => Promise<CryptoKey>} */
function passKey(ctx) {
  const secret = new TextEncoder().encode(ctx.secret("pass-key"));
  return crypto.subtle.importKey("raw", secret, { name: "HMAC", hash: "SHA-256" }, false, ["sign", "verify"]);
}

/** @type {(bytes: ArrayBuffer) => string} */
function toHex(bytes) {
  return Array.from(new Uint8Array(bytes), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** @type {(request: Request) => Promise<Record<string, unknown>>} */
async function readJson(request) {
  return (await request.json().catch(() => null)) ?? {};
}

/** @type {(value: unknown) => value is string} */
function isId(value) {
  return typeof value === "string" && /^[\w-]{1,64}$/.test(value);
}

/** @type {(value: unknown) => value is string} */
function isNumber(value) {
  return typeof value === "string" && /^\d{1,12}$/.test(value);
}

/** @type {(value: unknown, lengthMax: number) => value is string} */
function isText(value, lengthMax) {
  // Half of a surrogate pair has no form in UTF-8.
  return typeof value === "string" && value.trim() !== "" && value.length <= lengthMax && !/\p{Cs}/u.test(value);
}

/** @type {(result: Partial<Refusal> & { pass?: string }) => Response} */
function respond(result) {
  return result.refused ? refuse(result.refused) : Response.json(result);
}

/**
 * Has the fields of Ringfort's own refusals, so that a page treats both alike.
 * @type {(code: Refusal["refused"]) => Response}
 */
function refuse(code) {
  const [status, detail] = REFUSALS[code];
  return Response.json({ code, detail }, { status });
}

/**
 * `detail` is one of `REFUSALS`, so it needs no escaping.
 * @type {(refusal: Response) => Promise<Response>}
 */
async function toPage(refusal) {
  const { detail = "The chat is busy. Try again." } = await refusal.json();
  const html = `<!doctype html><html lang="en"><meta name="viewport" content="width=device-width" /><title>Chat</title>
    <link rel="stylesheet" href="/widget/chat.css" /><main><p>${detail}</p><a href="/">Back to the chat</a></main>`;
  return new Response(html, { status: refusal.status, headers: { "content-type": "text/html; charset=utf-8" } });
}

/**
 * Drops the body of the store's response, which can name machines.
 * @type {(response: Response) => Response}
 */
function statusOf({ status }) {
  return Response.json({}, { status });
}
