// What script adds to the console; every page works without it. Times in the operator's zone, keys, dialogs, copying,
// the mark that says whether live figures are live. No handler is ever written into a page.
"use strict";
(() => {
  const $ = (id) => document.getElementById(id);
  const each = (root, selector, act) => root.querySelectorAll(selector).forEach(act);

  // Instants: the server writes UTC; here they become the operator's zone, with UTC on hover.
  const instant = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
  const clock = new Intl.DateTimeFormat(undefined, { timeStyle: "medium" });
  const units = [["day", 172800, 86400], ["h", 3600, 3600], ["min", 60, 60], ["s", 0, 1]];
  const age = (at) => {
    const seconds = (Date.now() - at) / 1000;
    const size = Math.abs(seconds);
    if (size < 5) return "just now";
    const [name, , length] = units.find(([, from]) => size >= from);
    const words = Math.floor(size / length) + " " + (name === "day" ? "days" : name);
    return seconds < 0 ? "in " + words : words + " ago";
  };
  const lasts = (at) => {
    const seconds = Math.max(0, (Date.now() - at) / 1000);
    const [name, , length] = units.find(([, from]) => seconds >= from);
    return Math.floor(seconds / length) + " " + (name === "day" ? "days" : name);
  };
  const times = (root) => each(root, "time[datetime]", (time) => {
    const at = Date.parse(time.dateTime);
    if (Number.isNaN(at)) return;
    if (!time.dataset.utc) time.dataset.utc = time.title || time.textContent;
    const local = instant.format(at);
    const text = "age" in time.dataset ? age(at) : "lasts" in time.dataset ? lasts(at) : "clock" in time.dataset ? clock.format(at) : local;
    if (time.textContent !== text) time.textContent = text;
    time.title = "age" in time.dataset || "lasts" in time.dataset ? local + " (" + time.dataset.utc + ")" : time.dataset.utc;
  });

  const zone = instant.resolvedOptions().timeZone;
  const ticks = {
    second: { timeStyle: "medium", hourCycle: "h23" },
    minute: { timeStyle: "short", hourCycle: "h23" },
    day: { month: "short", day: "numeric" },
  };

  const offsetOf = (ahead) => (ahead < 0 ? "-" : "+") + new Date(Math.abs(ahead)).toISOString().slice(11, 16);

  // The server reads a time without an offset as UTC, so a field gets the offset that holds here on that day.
  const withZone = (field, isUtc) => {
    const [, day, hour, rest] = field.value.trim().match(/^(\d{4}-\d\d-\d\d)(?:[T ](\d\d)(:\d\d(?::[\d.]+)?)?)?$/i) ?? [];
    const [hours, minutes] = field.dataset.time.includes("end") ? ["23", ":59:59.999"] : ["00", ":00"];
    const time = (hour ?? hours) + (rest ?? minutes);
    // Not the offset of the result: in the hour that summer time skips, that would name an earlier instant.
    const ahead = Date.parse(`${day}T${time}Z`) - Date.parse(`${day}T${time}`);
    if (!day || Number.isNaN(ahead)) return;
    field.value = `${day} ${time} ${isUtc || !ahead ? "UTC" : offsetOf(ahead)}`;
  };
  // Rewrites an instant from a link, such as that of a histogram's bar, in the operator's zone.
  const toLocal = (field) => {
    const at = new Date(field.value);
    if (!/T[\d:.]+Z$/.test(field.value) || Number.isNaN(+at)) return;
    const ahead = -at.getTimezoneOffset() * 60000;
    const local = new Date(+at + ahead).toISOString().replace("T", " ").replace(/(\.000)?Z/, "");
    field.value = `${local} ${ahead ? offsetOf(ahead) : "UTC"}`;
  };
  const addCalendars = () => each(document, "[data-time]:has(+ button[hidden])", (field) => {
    if (field.dataset.time.includes("local")) toLocal(field);
    const complete = () => withZone(field, field.dataset.time.includes("utc"));
    const button = field.nextElementSibling;
    const picker = Object.assign(document.createElement("input"), { type: "datetime-local", tabIndex: -1, ariaHidden: "true" });
    picker.setAttribute("form", "");
    field.type = "text";
    if (field.value === field.defaultValue && !field.form.querySelector("#refusal")) withZone(field, true);
    button.hidden = false;
    button.after(picker);
    for (const opener of [button, picker]) opener.addEventListener("click", () => {
      picker.value = field.value.match(/^[\d-]{10}[T ]\d\d:\d\d/)?.[0] ?? "";
      picker.showPicker();
    });
    picker.addEventListener("input", () => { field.value = picker.value; complete(); });
    field.addEventListener("change", complete);
    field.form.addEventListener("submit", complete);
  });
  addCalendars();

  const wake = (root) => {
    times(root);
    each(root, "[data-zone]", (name) => { name.textContent = zone; });
    each(root, ".axis text", (tick) => { tick.textContent = new Date(+tick.dataset.at).toLocaleString([], ticks[tick.dataset.form]); });
    each(root, "[data-opens], [data-copies], [data-follows]", (button) => { button.hidden = false; });
    // One stop for the keyboard on the ring; arrows go on from there.
    each(root, ".wedges", (wedges) => {
      const stop = wedges.querySelector("[aria-current]") || wedges.firstElementChild;
      each(wedges, "a", (wedge) => { wedge.tabIndex = wedge === stop ? 0 : -1; });
    });
  };

  let pointedId = null;
  const describePointed = () => {
    const wedge = pointedId && $(pointedId);
    if (wedge && $("pointed")) $("pointed").textContent = "Part " + wedge.querySelector("title").textContent;
  };
  const point = (event) => {
    const wedge = event.target.closest && event.target.closest(".wedges a");
    if (!wedge) return;
    pointedId = wedge.id;
    describePointed();
  };
  document.addEventListener("pointerover", point);
  document.addEventListener("focusin", point);
  const turns = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1, PageDown: 16, PageUp: -16 };
  document.addEventListener("keydown", (event) => {
    const wedge = event.target.closest && event.target.closest(".wedges a");
    if (!wedge || !turns[event.key]) return;
    const all = wedge.parentElement.children;
    const next = all[([...all].indexOf(wedge) + turns[event.key] + all.length) % all.length];
    wedge.tabIndex = -1;
    next.tabIndex = 0;
    next.focus();
    event.preventDefault();
  });

  // The figures of a chart under the pointer, read off its lines.
  const words = {
    count: (v) => Math.round(v).toLocaleString("en"),
    rate: (v) => (v < 10 ? v.toFixed(1) : Math.round(v).toLocaleString("en")) + "/s",
    time: (us) => us < 1e3 ? Math.round(us) + " µs" : us < 1e6 ? (us / 1e3).toFixed(1) + " ms" : (us / 1e6).toFixed(1) + " s",
    size: (bytes) => {
      const unit = Math.min(4, Math.max(0, Math.floor(Math.log2(Math.max(bytes, 1)) / 10)));
      const value = bytes / 1024 ** unit;
      return value.toFixed(unit && value < 100 ? 1 : 0) + " " + ["B", "KiB", "MiB", "GiB", "TiB"][unit];
    },
  };
  const make = (name, parent, text) => {
    const element = parent.appendChild(document.createElement(name));
    element.textContent = text;
    return element;
  };
  const unpoint = () => each(document, ".under, .pointer", (element) => element.remove());
  const nearest = (line, x) => {
    let best = null;
    for (const [, at, y] of line.getAttribute("d").matchAll(/[ML]([\d.]+) ([\d.]+)/g)) {
      if (!best || Math.abs(at - x) < Math.abs(best[0] - x)) best = [+at, +y];
    }
    return best && Math.abs(best[0] - x) < 30 ? best : null;
  };
  document.addEventListener("pointermove", (event) => {
    const svg = event.target.closest && event.target.closest(".plot svg[data-top]");
    unpoint();
    if (!svg) return;
    const box = svg.getBoundingClientRect();
    const x = (event.clientX - box.left) / box.width * 900;
    const { top, unit, from, to } = svg.dataset;
    const under = make("div", svg.parentElement, "");
    under.className = "under";
    under.setAttribute("aria-hidden", "true");
    make("strong", under, instant.format(+from + x / 900 * (to - from)));
    each(svg, ".line", (line) => {
      const point = nearest(line, x);
      if (point) make("span", under, line.dataset.name + " " + words[unit]((120 - point[1]) / 120 * top));
    });
    each(svg, ".change", (change) => {
      if (Math.abs(parseFloat(change.getAttribute("d").slice(1)) - x) < 14) make("em", under, change.textContent);
    });
    const pointer = make("div", svg.parentElement, "");
    pointer.className = "pointer";
    pointer.style.left = event.clientX - box.left + "px";
    under.style.left = Math.min(event.clientX - box.left + 12, Math.max(0, box.width - under.offsetWidth)) + "px";
  });

  const copy = async (button) => {
    const source = $(button.dataset.copies);
    const text = source.value === undefined ? source.textContent : source.value;
    try {
      await navigator.clipboard.writeText(text);
    } catch {
      // Plain HTTP off loopback has no clipboard: select it, so that the keyboard can.
      getSelection().selectAllChildren(source);
      return;
    }
    const label = button.querySelector("span") || button;
    label.dataset.was = label.dataset.was || label.textContent;
    label.textContent = "Copied";
    setTimeout(() => { label.textContent = label.dataset.was; }, 2000);
  };

  document.addEventListener("click", (event) => {
    const button = event.target.closest("[data-opens], [data-copies]");
    if (button && button.dataset.opens) $(button.dataset.opens).showModal();
    if (button && button.dataset.copies) copy(button);
    each(document, "details.pop[open]", (pop) => { if (!pop.contains(event.target)) pop.open = false; });
  });

  // Keys, never while somebody types.
  const goes = { o: "", m: "members", r: "ring", d: "data", a: "activity", l: "logs", s: "settings" };
  // A proxy may serve the console under a path.
  const home = document.querySelector(".brand")?.getAttribute("href") ?? "/";
  let went = 0;
  const typing = (target) => target.closest && target.closest("input, textarea, select, [contenteditable]");
  document.addEventListener("keydown", (event) => {
    if (event.key === "Escape") each(document, "details.pop[open]", (pop) => { pop.open = false; pop.firstElementChild.focus(); });
    if (event.ctrlKey || event.metaKey || event.altKey || typing(event.target) || document.querySelector("dialog[open]")) return;
    if (Date.now() - went < 1500 && event.key in goes) {
      went = 0;
      location.assign(home + goes[event.key]);
      return;
    }
    went = 0;
    const search = document.querySelector("[data-search]");
    if (event.key === "g") went = Date.now();
    else if (event.key === "?") $("shortcuts").showModal();
    else if (event.key === "/" && search) { search.focus(); search.select(); }
    else if (event.key === "t") nextTheme();
    else if (event.key === "p" && $("pause")) $("pause").click();
    else return;
    event.preventDefault();
  });

  const themes = ["auto", "light", "dark"];
  const show = (theme) => {
    document.documentElement.dataset.theme = theme;
    each(document, "#theme [name=theme]", (button) => button.setAttribute("aria-pressed", String(button.value === theme)));
  };
  const keep = (theme) => {
    show(theme);
    const body = new URLSearchParams({ theme, next: home });
    fetch(`${home}theme`, { method: "POST", body, redirect: "manual" }).catch(() => {});
  };
  const nextTheme = () => keep(themes[(themes.indexOf(document.documentElement.dataset.theme) + 1) % themes.length]);
  document.addEventListener("submit", (event) => {
    if (event.target.id === "theme" && event.submitter) {
      event.preventDefault();
      keep(event.submitter.value);
    }
  });

  // A refusal comes without its form if the session has ended, the cluster lacks a majority, or the subject is gone.
  // The page then shows what was entered, so that it can be copied.
  const UNSENT = "ringfort-unsent";
  const KEY_OR_LOGIN = /PRIVATE KEY|SECRET-KEY|:\/\/\S*:\S*@/;
  const isKept = (field) => field.name && field.value && !("secret" in field.dataset) && !KEY_OR_LOGIN.test(field.value)
    && (["checkbox", "radio"].includes(field.type) ? field.checked : !["hidden", "password", "file", "submit"].includes(field.type));
  document.addEventListener("submit", ({ target: form, submitter }) => {
    if ((submitter?.formMethod || form.getAttribute("method")) !== "post") return;
    const fields = [...form.elements].filter(isKept).map((field) => [field.labels?.[0]?.innerText ?? field.name, field.value]);
    try {
      sessionStorage.setItem(UNSENT, JSON.stringify(fields));
    } catch {
      // The storage is full. The form is sent all the same.
    }
  });
  const unsent = JSON.parse(sessionStorage.getItem(UNSENT) ?? "[]");
  sessionStorage.removeItem(UNSENT);
  const wasRefused = performance.getEntriesByType("navigation")[0]?.responseStatus >= 400;
  if (unsent.length && wasRefused && !document.querySelector("form #refusal")) {
    const panel = Object.assign(document.createElement("section"), { id: "unsent", className: "stack" });
    make("h2", panel, "What you entered");
    for (const [label, value] of unsent) {
      make("h3", panel, label);
      Object.assign(make("pre", panel, value), { className: "command", tabIndex: 0 });
    }
    $("refusal") ? $("refusal").after(panel) : $("main").append(panel);
  }

  // The second half of a double click would repeat the action, or be refused as a change by somebody else.
  document.addEventListener("click", (event) => {
    if (event.detail > 1 && event.target.closest("button")?.form) event.preventDefault();
  });

  // Two separate clicks, or a click and Enter, would do the same. The page is replaced once it is answered.
  const RESUBMIT_AFTER_MS = 2000;
  const submittedAt = new WeakMap();
  document.addEventListener("submit", (event) => {
    const { target: form, submitter, timeStamp } = event;
    if (event.defaultPrevented || (submitter?.formMethod || form.getAttribute("method")) !== "post") return;
    if (timeStamp < (submittedAt.get(form) ?? -Infinity) + RESUBMIT_AFTER_MS) event.preventDefault();
    else submittedAt.set(form, timeStamp);
  });

  // A browser shows next to nothing while it sends a large file.
  document.addEventListener("submit", ({ target: form }) => {
    if (form.enctype !== "multipart/form-data" || form.querySelector("[data-sending]")) return;
    const note = Object.assign(document.createElement("p"), { role: "status", textContent: "Sending the file. Keep this page open." });
    note.dataset.sending = "";
    form.append(note);
    addEventListener("pagehide", () => note.remove(), { once: true });
  });

  // A page may hear of its own sign-out before the answer comes. A reload would then cancel the way to the sign-in page.
  let signsOut = false;
  document.addEventListener("submit", ({ target: form }) => { signsOut = form.getAttribute("action") === "/sign-out"; });
  addEventListener("pageshow", () => { signsOut = false; });
  const reloadSignedOut = () => { if (!signsOut) location.reload(); };

  // Live figures. A stream disconnects while the page is hidden or paused, and reconnects by itself.
  const SILENCE_MS = 11000; // two heartbeats and a little
  const RETRY_MS = 2000;
  const state = { last: 0, since: 0, paused: false, problem: "" };
  const isLive = "followsStream" in document.body.dataset;
  const streams = new Set();
  class Stream extends EventTarget {
    constructor(url) {
      super();
      this.url = url;
      this.names = new Set();
      streams.add(this);
      this.addEventListener("beat", () => {
        state.last = Date.now();
        if (!state.problem) state.since = state.last;
      });
      this.addEventListener("end", reloadSignedOut);
      this.wake();
    }
    wake() {
      const wanted = !this.closed && !state.paused && !document.hidden;
      if (!wanted && this.source) { this.source.close(); this.source = null; }
      if (!wanted || this.source) return;
      this.source = new EventSource(this.url);
      this.source.onerror = () => {
        // A refusal ends an EventSource for good; a broken connection does not, but waits as it likes.
        this.source.close();
        this.source = null;
        state.last = 0;
        setTimeout(() => this.wake(), RETRY_MS);
      };
      this.names.forEach((name) => this.pass(name));
    }
    pass(name) {
      this.source.addEventListener(name, (event) => this.dispatchEvent(new MessageEvent(name, { data: event.data })));
    }
    addEventListener(name, listener) {
      super.addEventListener(name, listener);
      if (this.names.has(name)) return;
      this.names.add(name);
      if (this.source) this.pass(name);
    }
    close() { this.closed = true; this.wake(); streams.delete(this); }
  }
  const tell = () => {
    if (!streams.size || !$("live")) return;
    const fresh = Date.now() - state.last < SILENCE_MS && !state.problem;
    const since = " since " + clock.format(state.since || began);
    const isFollowing = isLive || follow.stream;
    const [name, kind, icon, text] = state.paused ? ["paused", "", "pause", "Paused" + since]
      : fresh && isFollowing ? ["live", "ok", "live", "Live"]
      : fresh ? ["live", "", "clock", "As of " + clock.format(began)]
      : document.hidden || Date.now() - began < SILENCE_MS && !state.last && !state.since ? ["connecting", "", "clock", "Connecting"]
      : ["stale", "bad", "warn", "Stale" + since];
    document.documentElement.dataset.live = name;

    const outdated = `This page has not been updated${since}. ${state.problem}`;
    $("outdated").hidden = !isFollowing || name !== "stale";
    if ($("outdated").textContent !== outdated) $("outdated").textContent = outdated;
    $("live").hidden = false;
    const mark = $("live-state").firstElementChild;
    if (mark.dataset.says === text) return;
    mark.dataset.says = text;
    mark.className = "state " + kind;
    const use = document.querySelector("#badge use").cloneNode();
    use.setAttribute("href", use.getAttribute("href").replace(/#.*/, "#" + icon));
    const drawn = document.querySelector("#badge svg").cloneNode();
    drawn.append(use);
    mark.replaceChildren(drawn, text);
  };
  const began = Date.now();
  const look = () => { streams.forEach((stream) => stream.wake()); tell(); };
  document.addEventListener("visibilitychange", look);
  setInterval(tell, 1000);
  if ($("pause")) $("pause").addEventListener("click", () => {
    state.paused = !state.paused;
    $("pause").setAttribute("aria-pressed", String(state.paused));
    look();
  });
  // The list of keys is drawn again after a change: one request at a time, with a pause between two.
  const follow = { stream: null, isDue: false, isDrawing: false };
  const redraw = async () => {
    follow.isDue = true;
    if (follow.isDrawing) return;
    follow.isDrawing = true;
    while (follow.isDue && follow.stream) {
      follow.isDue = false;
      await htmx.ajax("GET", location.href, { source: "#keys", target: "#keys", select: "#keys", swap: "outerHTML" }).catch(() => {});
      await new Promise((go) => setTimeout(go, 500));
    }
    follow.isDrawing = false;
  };
  const followKeys = (wanted) => {
    follow.stream?.close();
    follow.stream = wanted ? new Stream($("follow").dataset.follows + location.search) : null;
    for (const name of ["change", "reset"]) follow.stream?.addEventListener(name, redraw);
    $("follow").setAttribute("aria-pressed", String(wanted));
  };
  document.addEventListener("click", (event) => { if (event.target.closest("#follow")) followKeys(!follow.stream); });
  document.addEventListener("htmx:after:history:push", () => { if (follow.stream) followKeys(true); });

  // An update changes only the nodes that differ, so focus, selection, input and unfolded parts stay.
  const edited = new WeakSet();
  document.addEventListener("input", ({ target: { form } }) => {
    if (!form) return;
    edited.add(form);
    each(document, "[data-describes]", (description) => { description.hidden ||= description.dataset.describes === form.id; });
  });
  const identity = (form) => JSON.stringify([
    form.getAttribute("action"),
    [...form.querySelectorAll("[type=hidden]:not([data-version], [name^=_])")].map((hidden) => hidden.value),
  ]);
  htmx.registerExtension("forms", {
    htmx_before_morph_node(form, { newNode }) {
      if (!(form instanceof HTMLFormElement)) return true;
      // An open form keeps the identity of its resource, so that the server notices a replacement.
      const resource = (it) => it.querySelector?.("[name=identity]")?.value;
      if (form.closest("details[open]") && resource(newNode) && resource(form) !== resource(newNode)
        && identity(form) === identity(newNode)) return false;
      if (!edited.has(form)) return true;
      if (identity(form) !== identity(newNode)) {
        // A confirmation of one plan must not be carried over to the next.
        form.reset();
        edited.delete(form);
        return true;
      }
      // An edit stays based on the values that it began with, so that the server notices a newer change.
      return !("edit" in form.dataset || form.querySelector("[data-version], [data-sending]"));
    },
  });
  const update = async (target, html) => {
    const fresh = document.createElement("template");
    fresh.innerHTML = html;
    wake(fresh.content);

    const verdict = $("verdict")?.textContent;
    await htmx.swap({ sourceElement: target, target, text: fresh.innerHTML, swap: "innerMorph ignoreTitle:true" });
    if (verdict && $("verdict") && $("verdict").textContent !== verdict) $("announce").textContent = $("verdict").textContent;
    addCalendars();
    describePointed();
  };
  if (document.body.dataset.stream) {
    const stream = new Stream(document.body.dataset.stream);
    for (const id of ["frame", "main"]) stream.addEventListener(id, ({ data }) => update($(id), data));
    stream.addEventListener("problem", ({ data }) => { state.problem = data; });
    stream.addEventListener("beat", tell);
  }

  // A refused search or update comes as a page without the part that was requested, so only its reason is shown.
  document.addEventListener("htmx:before:swap", (event) => {
    const { response, text, target } = event.detail.ctx;
    if (!response) return;
    if (response.status === 401) reloadSignedOut();
    $("refusal")?.remove();
    if (response.status < 400) return;

    event.preventDefault();
    const page = new DOMParser().parseFromString(text, "text/html");
    const reason = page.querySelector("#refusal, .lead")?.textContent ?? `The request failed with ${response.status}.`;
    target.before(Object.assign(document.createElement("p"), { id: "refusal", className: "wrong", role: "alert", textContent: reason }));
  });
  document.addEventListener("htmx:after:process", (event) => wake(event.target));

  $("refusal")?.scrollIntoView({ block: "center" });
  wake(document);
  setInterval(() => times(document), 10000);
})();
