// The building blocks of the pages. They put every string into the document as text, never as HTML.

/** @typedef {Node | string | null | false} Child */

/** @type {(tag: string, attributes?: Record<string, string>, ...children: Child[]) => HTMLElement} */
export function element(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children.filter((child) => child !== null && child !== false));
  return made;
}

/** @type {(name: string) => HTMLElement} */
export const siteLink = (name) => element("a", { href: `/sites/${encodeURIComponent(name)}` }, name);

/** @type {(children: Child[]) => HTMLElement} */
export const withCommas = (children) =>
  element("span", {}, ...children.flatMap((child, index) => (index > 0 ? [", ", child] : [child])));

/** @type {(style: "ok" | "warn" | "bad" | "muted", text: string) => HTMLElement} */
export const styled = (style, text) => element("span", { class: style }, text);

const TIME_FORMAT = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "short" });

/** @type {(ms: number | null) => Child} */
export const time = (ms) => (ms ? element("time", {}, TIME_FORMAT.format(ms)) : "–");

/** @type {(id: string, heads: string[], rows: Child[][], none: string) => HTMLElement} */
export function table(id, heads, rows, none) {
  if (rows.length === 0) return element("p", { id, class: "muted" }, none);

  const head = element("tr", {}, ...heads.map((text) => element("th", { scope: "col" }, text)));
  const body = rows.map((cells) =>
    element("tr", {}, ...cells.map((cell, at) => element("td", { "data-head": heads[at] }, cell))),
  );
  const made = element("table", { id }, element("thead", {}, head), element("tbody", {}, ...body));
  return element("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": `Table of ${id}` }, made);
}

/** @type {(facts: [string, Child][]) => HTMLElement} */
export function facts(facts) {
  const known = facts.filter(([, value]) => value);
  return element("dl", {}, ...known.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]));
}

/** @type {(label: string, attributes: Record<string, string>) => HTMLElement} */
export const field = (label, attributes) => element("label", {}, `${label} `, element("input", attributes));

/** @type {(site: Hub.Site) => { rank: number, label: HTMLElement }} */
export function healthOf({ isSilent, summary }) {
  const health = isSilent ? "silent" : (summary?.health ?? "");
  const rank = ["failing", "silent", "degraded", "notice", "ok"].indexOf(health);
  return { rank, label: styled(rank < 2 ? "bad" : rank < 4 ? "warn" : "ok", health) };
}
