// `ringfort app test docs/examples/chat` runs each of these against a new node.

/** @typedef {Pick<Ringfort.Test, "fetch">} Caller */

const ROOM = "/app/rooms/depot";

/** @type {(caller: Caller, path: string, body?: unknown) => Promise<Response>} */
const post = (caller, path, body) => caller.fetch(path, { method: "POST", body });
/** @type {(response: Promise<Response>) => Promise<any>} */
const json = async (response) => (await response).json();
/** @type {(response: Promise<Response>) => Promise<number>} */
const status = async (response) => (await response).status;

/** @param {Ringfort.Test} t */
async function createRoom(t) {
  const [owner, driver] = [t.user("owner"), t.user("driver")];
  const { id: driverId } = await json(post(driver, "/app/me"));
  t.equal(await status(owner.fetch(ROOM, { method: "PUT" })), 200);
  t.equal(await status(post(owner, `${ROOM}/members`, { name: "driver" })), 200);
  return { owner, driver, driverId };
}

/** @type {Ringfort.Tests} */
export default {
  async "a resend keeps its number, also after other messages"(t) {
    const { owner, driver } = await createRoom(t);
    const first = { id: "m-0", text: "first" };
    await post(driver, `${ROOM}/messages`, first);
    for (let count = 0; count < 20; count++) await post(owner, `${ROOM}/messages`, { id: `m-${count}`, text: "more" });

    t.equal(await json(post(driver, `${ROOM}/messages`, first)), { number: 1 });

    /** @type {Chat.Message[]} */
    const history = await json(owner.fetch(`${ROOM}/messages?from=1`));
    t.equal(history.length, 21);
    t.ok(history.every(({ number }, index) => number === index + 1));
  },

  async "only members reach a room and its attachments"(t) {
    const { owner, driver, driverId } = await createRoom(t);
    await post(driver, `${ROOM}/online`);
    t.equal(await json(owner.fetch(`${ROOM}/online`)), [driverId]);

    await post(owner, `${ROOM}/attachments?id=1&name=plan.txt`, "gate 4");
    const [{ file }] = await json(driver.fetch(`${ROOM}/messages?from=1`));
    const download = `attachments?file=${file}&name=plan.txt`;
    t.equal(await (await driver.fetch(`${ROOM}/${download}`)).text(), "gate 4");

    const outsider = t.user("outsider");
    for (const action of ["state", "live?epoch=0", "messages?from=1", "online", download]) {
      const statuses = [driver, outsider, t.visitor()].map((caller) => status(caller.fetch(`${ROOM}/${action}`)));
      t.equal(await Promise.all(statuses), [200, 403, 401]);
    }
    t.equal(await status(outsider.fetch(ROOM, { method: "PUT" })), 409);
    await outsider.fetch("/app/rooms/own", { method: "PUT" });
    t.equal(await status(outsider.fetch(`/app/rooms/own/${download}`)), 404);
  },

  async "a removal shuts out the member, their guests and their stream"(t) {
    const { owner, driver, driverId } = await createRoom(t);
    const { pass } = await json(post(driver, `${ROOM}/guests`, { name: "customer" }));

    const removal = `${ROOM}/members?id=${driverId}`;
    t.equal(await status(driver.fetch(removal, { method: "DELETE" })), 403);
    t.equal(await status(owner.fetch(removal, { method: "DELETE" })), 200);
    await post(owner, `${ROOM}/messages`, { id: "1", text: "private" });

    const keys = (await t.ctx.list("live")).entries.map(({ key }) => key);
    t.equal(keys, ["depot/0/members", "depot/1/1"]);
    t.equal(await status(driver.fetch(`${ROOM}/live?epoch=1`)), 403);
    t.equal(await status(t.visitor().fetch(`/app/guest/live?epoch=1&pass=${pass}`)), 403);
    t.equal((await json(post(driver, "/app/me"))).rooms, []);
  },

  async "a pass works unaltered, for a day, and only for messages"(t) {
    const { owner, driverId } = await createRoom(t);
    const { pass } = await json(post(owner, `${ROOM}/guests`, { name: "customer" }));
    /** @param {string} shown */
    const send = (shown) => status(post(t.visitor(), `/app/guest/messages?pass=${shown}`, { id: "1", text: "hello" }));

    t.equal(await send(pass), 200);
    t.equal(await send(pass.split(".").with(1, driverId).join(".")), 403);
    t.equal(await send(""), 403);
    t.equal(await status(post(t.visitor(), `/app/guest/guests?pass=${pass}`, { name: "another" })), 404);

    await t.advance("25h");
    t.equal(await send(pass), 403);
  },

  async "a page cannot act for another user than it shows"(t) {
    const { owner, driver, driverId } = await createRoom(t);
    const message = { id: "1", text: "hello" };

    t.equal((await json(post(owner, `${ROOM}/messages?user=${driverId}`, message))).code, "other_user");
    t.equal(await status(owner.fetch(`/app/rooms/yard?user=${driverId}`, { method: "PUT" })), 409);
    t.equal(await json(post(driver, `${ROOM}/messages?user=${driverId}`, message)), { number: 1 });
  },

  async "the list of rooms comes again only after a change"(t) {
    const { owner, driver, driverId } = await createRoom(t);
    /** @type {(stamp: string) => Promise<Chat.RoomList>} */
    const list = (stamp) => json(driver.fetch(`/app/rooms?stamp=${stamp}`));

    const { stamp, rooms } = await list("");
    t.equal(rooms, ["depot"]);
    t.equal(await list(stamp), { stamp });

    await owner.fetch(`${ROOM}/members?id=${driverId}`, { method: "DELETE" });
    t.equal(await t.until(async () => (await list(stamp)).rooms), []);
  },

  async "blanks and capitals do not hide a user"(t) {
    const { owner } = await createRoom(t);
    for (const name of ["Clerk", "porter", "Porter"]) await post(t.user(name), "/app/me");

    for (const name of [" cLERK ", "Porter "]) t.equal(await status(post(owner, `${ROOM}/members`, { name })), 200);
    t.equal((await json(post(owner, `${ROOM}/members`, { name: "PORTER" }))).code, "ambiguous_user");
    await post(owner, `${ROOM}/guests`, { name: " customer " });

    /** @type {Chat.Room} */
    const { members } = await json(owner.fetch(`${ROOM}/state`));
    const names = members.map(({ name }) => name);
    t.equal(names, ["owner", "driver", "Clerk", "Porter", "customer"]);
  },

  async "a refused link leads to a page"(t) {
    await createRoom(t);
    const link = `${ROOM}/attachments?file=1&name=plan.txt`;

    const response = await t.user("outsider").fetch(link, { headers: { accept: "text/html" } });
    t.equal([response.status, response.headers.get("content-type")], [403, "text/html; charset=utf-8"]);
    t.ok((await response.text()).includes("<p>You are not a member of this room.</p>"));
  },

  async "bad input is refused"(t) {
    const { owner } = await createRoom(t);
    const texts = [" ", 7, "x".repeat(2001), "\ud800"].map((text) => JSON.stringify({ id: "1", text, name: text }));

    for (const action of ["messages", "members", "guests", "attachments"]) {
      for (const body of ["", "{", "null", ...texts])
        t.equal(await status(post(owner, `${ROOM}/${action}`, body)), 422);
    }
    for (const name of ["nobody", "..", "a/?\0"]) t.equal(await status(post(owner, `${ROOM}/members`, { name })), 404);
    t.equal(await status(owner.fetch(`${ROOM}/messages?from=-1`)), 422);
    t.equal(await status(owner.fetch("/app/rooms/a.b", { method: "PUT" })), 404);
  },
};
