// The building blocks of the views. Strings are inserted only as text, never as HTML.

/** Makes an element; `tag` may be followed by classes, as in "span.pill.good". */
export function h(tag, ...content) {
  const [name, ...classes] = tag.split(".");
  const isDrawing = ["svg", "polyline", "polygon"].includes(name);
  const node = isDrawing ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  node.classList.add(...classes.filter(Boolean));
  for (const part of content.flat(2)) {
    if (part?.constructor === Object) {
      for (const [key, value] of Object.entries(part)) {
        if (key.startsWith("on")) node[key] = value;
        else if (value !== false) node.setAttribute(key, value);
      }
    } else if (part || part === 0) {
      node.append(part);
    }
  }
  return node;
}

/** Replaces an element's content if it differs, and keeps the focus and the scrolled positions. */
export function show(id, ...content) {
  const section = document.getElementById(id);
  const fresh = h(section?.localName ?? "section", { id }, ...content);
  const active = document.activeElement;
  const hadFocus = section?.contains(active);
  const isInUse = hadFocus && active.matches(":is(input:not(:placeholder-shown), select:open)");
  if (!section || isInUse || section.isEqualNode(fresh)) return;
  const scrolled = [...section.querySelectorAll(".list, pre")].map((box) => box.scrollTop);
  section.replaceChildren(...fresh.childNodes);
  section.querySelectorAll(".list, pre").forEach((box, at) => box.scrollTo(0, scrolled[at] ?? 0));
  if (hadFocus) {
    const same = [...section.querySelectorAll("[data-id]")].find((node) => node.dataset.id === active.dataset.id);
    (same ?? section.querySelector("a"))?.focus({ preventScroll: Boolean(same) });
  }
}

/** Sends a request to mechictl. Returns a failure as `refused`, and throws only if `signal` was aborted. */
export async function ask(path, query, signal) {
  try {
    const response = await fetch(`${path}?${new URLSearchParams(query)}`, { signal });
    return response.ok ? await response.json() : { refused: `mechictl refuses: ${response.statusText}` };
  } catch {
    signal?.throwIfAborted();
    return { refused: "mechictl does not answer" };
  }
}

export async function pause(ms, signal) {
  await new Promise((done) => setTimeout(done, ms));
  signal?.throwIfAborted();
}

export const route = (view, query) => `#${view}?${new URLSearchParams(query)}`;
export const title = (text, ...beside) => h("h2", h("span", text), beside);
export const reopen = () => dispatchEvent(new Event("hashchange"));
export const note = (text, tone = "dim") =>
  text && h(`p.${tone}`, text[0].toUpperCase() + text.slice(1).replace(/\.?$/, "."));
export const unknown = (why) => h("span.dim", { title: why ?? false }, "unknown");
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");
export const hex = (text) =>
  [...new TextEncoder().encode(text)].map((byte) => byte.toString(16).padStart(2, "0")).join("");
export const pill = (text, tone = "") => h(`span.pill.${tone}`, text);
export const name = (text) => h("span.name", text);
export const count = (n) => n.toLocaleString("en", { maximumFractionDigits: n < 1 ? 2 : n < 100 ? 1 : 0 });

export function bytes(size) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, size)) / 3));
  return `${count(Math.round((size / 1000 ** power) * 10) / 10)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

/** The address of a key in the browser of keys, within its folder. */
export function keyRoute(key) {
  const pairs = key.match(/../g);
  return route("keys", { prefix: pairs.slice(0, pairs.lastIndexOf("2f") + 1).join(""), key });
}

/** A bar with one or two parts of a whole. */
export function bar(whole, ...parts) {
  const spans = parts.map(() => h("span"));
  spans.forEach((span, at) => (span.style.width = `${((100 * parts[at]) / (whole || 1)).toFixed(1)}%`));
  return h("div.bar", spans);
}

/** A table; each column is `[title, CSS class, cell renderer]`. Without rows, it shows the text `empty`. */
export function table(rows, columns, empty) {
  if (!rows.length) return note(empty);
  const head = h("tr", columns.map(([text, kind]) => h(`th.${kind}`, { scope: "col" }, text)));
  const cells = (row) => columns.map(([text, kind, cell]) => h(`td.${kind}`, { "data-title": text }, cell(row)));
  return h("table", h("thead", head), h("tbody", rows.map((row) => h("tr", cells(row)))));
}

/** Shows the breadcrumbs of the current prefix, and an input field for jumping to another prefix. */
export function place(view, path = []) {
  const link = ({ name, hex }) => h("a", { href: route(view, { prefix: hex }), "data-id": hex }, name);
  const onkeydown = ({ key, target }) => {
    if (key !== "Enter" && key !== "Escape") return;
    if (key === "Enter") location.hash = route(view, { prefix: hex(target.value) });
    target.value = "";
    target.blur();
  };
  const label = "Go to a prefix";
  const field = h("input", { placeholder: label, "aria-label": label, "data-id": "go", onkeydown });
  show("place", h("nav", { "aria-label": "Folders" }, [{ name: "all keys ›", hex: "" }, ...path].map(link)), field);
}
