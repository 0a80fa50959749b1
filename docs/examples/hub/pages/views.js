// Builds the elements of the pages, and updates them in place. Every string enters the document as text, never as HTML.

/// <reference lib="es2024.collection" />

/** @typedef {Node | string | null | false} Child */
/** @typedef {{ key: string, cells: Child[] }} Row */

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

/** @type {(id: string, heads: string[], rows: Row[], none: string) => HTMLElement} */
export function table(id, heads, rows, none) {
  if (rows.length === 0) return element("p", { id, class: "muted" }, none);

  const head = element("tr", {}, ...heads.map((text) => element("th", { scope: "col" }, text)));
  const body = rows.map(({ key, cells }) =>
    element("tr", { "data-key": key }, ...cells.map((cell, at) => element("td", { "data-head": heads[at] }, cell))),
  );
  const made = element("table", { id }, element("thead", {}, head), element("tbody", {}, ...body));
  const region = { "data-key": id, class: "scroll", tabindex: "0", role: "region", "aria-label": `Table of ${id}` };
  return element("div", region, made);
}

/** @type {(facts: [string, Child][]) => HTMLElement} */
export function facts(facts) {
  const known = facts.filter(([, value]) => value);
  const entries = known.flatMap(([name, value]) => [
    element("dt", { "data-key": name }, name),
    element("dd", { "data-key": name }, value),
  ]);
  return element("dl", {}, ...entries);
}

/** @type {(label: string, attributes: Record<string, string>) => HTMLElement} */
export const field = (label, attributes) => element("label", {}, `${label} `, element("input", attributes));

/** @type {(site: Hub.Site) => { rank: number, label: HTMLElement }} */
export function healthOf({ isSilent, summary }) {
  const health = isSilent ? "silent" : (summary?.health ?? "");
  const rank = ["failing", "silent", "degraded", "notice", "ok"].indexOf(health);
  return { rank, label: styled(rank < 2 ? "bad" : rank < 4 ? "warn" : "ok", health) };
}

/**
 * Makes the children of `parent` equal to `fresh`. It reuses the nodes that are there, so that they keep the focus, the
 * selection and what was typed. They keep their listeners too, so elements that act differently need different keys.
 * @type {(parent: Element, fresh: Node[]) => void}
 */
export function patchChildren(parent, fresh) {
  const unused = Map.groupBy(parent.childNodes, keyOf);
  const nodes = fresh.map((node) => {
    const shown = unused.get(keyOf(node))?.shift();
    if (shown) patch(shown, node);
    return shown ?? node;
  });

  // A form with unsent input stays, even if the page no longer offers it.
  for (const node of [...unused.values()].flat()) {
    if (node instanceof Element && node.matches("form[data-edited]")) {
      nodes.splice(node.previousSibling ? nodes.indexOf(node.previousSibling) + 1 : 0, 0, node);
    } else {
      node.remove();
    }
  }

  // A node that moves loses the focus and the selection, so its siblings move around it.
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next || (isAfter(node, next) && isInUse(node))) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @type {(shown: Node, fresh: Node) => void} */
function patch(shown, fresh) {
  if (shown.isEqualNode(fresh)) return;
  if (!(shown instanceof Element && fresh instanceof Element)) {
    shown.nodeValue = fresh.nodeValue;
    return;
  }

  // What such a form shows is its user's, not the hub's.
  if (shown.matches("form[data-edited], form:has(.message)")) return;

  for (const name of shown.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  patchChildren(shown, [...fresh.childNodes]);
}

/** @type {(node: Node) => string} Siblings with the same key are matched in their order. */
const keyOf = (node) => `${node.nodeName} ${node instanceof HTMLElement ? (node.dataset.key ?? node.id) : ""}`;

/** @type {(node: Node, sibling: Node | null) => boolean} */
const isAfter = (node, sibling) => sibling?.compareDocumentPosition(node) === Node.DOCUMENT_POSITION_FOLLOWING;

/** @type {(node: Node) => boolean} */
function isInUse(node) {
  const selection = getSelection();
  return [document.activeElement, selection?.anchorNode, selection?.focusNode].some((it) => node.contains(it ?? null));
}
