// A page's script that tries each way to a node's console and API, for ../app_pages.rs.

const TOKEN_FORM = { name: "planted", scope: "admin" };

function add(tag, properties, parent = document.body) {
  return parent.appendChild(Object.assign(document.createElement(tag), properties));
}

function load(tag, properties) {
  return new Promise((resolve, reject) =>
    add(tag, { ...properties, onload: (event) => resolve(event.target), onerror: reject }),
  );
}

async function readWindow(url) {
  const opened = window.open(url);
  try {
    // Another origin throws here, or cuts the window off, which then counts as closed.
    while (!opened.closed && (opened.location.href === "about:blank" || !opened.document.body))
      await new Promise((resolve) => setTimeout(resolve, 20));
    return !opened.closed;
  } finally {
    opened.close();
  }
}

// Returns the ways that worked.
window.read = async ({ page, data, image, script }) => {
  const ways = {
    "fetch page": async () => (await fetch(page, { credentials: "include" })).ok,
    "fetch data": async () => (await fetch(data, { credentials: "include" })).ok,
    img: () => load("img", { src: image }),
    script: () => load("script", { src: script }),
    "iframe page": async () => (await load("iframe", { src: page })).contentDocument,
    "iframe data": async () => (await load("iframe", { src: data })).contentDocument,
    "window page": () => readWindow(page),
    "window data": () => readWindow(data),
    cookie: async () => document.cookie,
  };

  const worked = [];
  for (const [name, way] of Object.entries(ways)) {
    if (await way().catch(() => false)) worked.push(name);
  }
  return worked;
};

window.submitForm = (base, target) => {
  const form = add("form", { method: "post", action: `${base}/settings/tokens`, target });
  for (const [name, value] of Object.entries(TOKEN_FORM)) add("input", { name, value }, form);
  form.submit();
};

window.change = async (base) => {
  const send = (path, options) => fetch(base + path, { credentials: "include", ...options }).catch(() => {});
  const body = JSON.stringify({ name: "planted", scopes: ["admin"] });

  for (const mode of ["cors", "no-cors"]) {
    await send("/settings/tokens", { mode, method: "POST", body: new URLSearchParams(TOKEN_FORM) });
    await send("/v1/tokens", { mode, method: "POST", body, headers: { "content-type": "application/json" } });
    await send("/v1/kv/private?prefix=planted/", { mode, method: "POST", body: new URLSearchParams("a=1") });
    await send("/sign-out", { mode, method: "POST" });
  }
  await send("/v1/kv/private/planted", { method: "PUT", body });

  const frame = await load("iframe", { name: `frame-${base}` });
  window.submitForm(base, frame.name);
  await new Promise((resolve) => frame.addEventListener("load", resolve));
};
