// Builds elements, and updates them in place, so that the reader keeps the focus and the selection.

/**
 * Strings become text nodes, so what users write is never parsed as HTML.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Partial<HTMLElementTagNameMap[Tag]>} properties
 * @param {(Node | string)[]} children
 */
export function element(tag, properties, ...children) {
  const created = document.createElement(tag);
  Object.assign(created, properties);
  created.append(...children);
  return created;
}

/**
 * Replaces only what follows the common start of the old and the new text.
 * @type {(parent: HTMLElement, text: string) => void}
 */
export function setText(parent, text) {
  const node = parent.firstChild instanceof Text ? parent.firstChild : parent.appendChild(new Text());
  if (node.data === text) return;

  let common = 0;
  while (node.data[common] === text[common]) common += 1;
  node.replaceData(common, node.length, text.slice(common));
}

/**
 * Adds and removes items, and leaves those alone whose key stays.
 * @type {(list: HTMLElement, items: Map<string, HTMLElement>) => void}
 */
export function setItems(list, items) {
  const shown = new Map([...list.querySelectorAll("li")].map((item) => [item.dataset.key ?? "", item]));
  for (const [key, item] of shown) if (!items.has(key)) item.remove();

  let previous;
  for (const [key, item] of items) {
    item.dataset.key = key;
    if (!shown.has(key)) list.insertBefore(item, previous ? previous.nextSibling : list.firstChild);
    previous = shown.get(key) ?? item;
  }
}
