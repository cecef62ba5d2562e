// The key browser. It shows the contents of a folder (or the keys that match a filter), the selected key with its
// history, and a live feed of changes.

import { difference } from "./difference.js";
import { ask, bytes, h, hex, name, note, pause, pill, place, reopen, route, show, title } from "./parts.js";

/** The shortest time between two updates. */
const REFRESH_MS = 1000;
/** The pause in typing after which a filter applies. */
const TYPING_MS = 150;
const CHANGES_MAX = 50;

/** The live changes; they are kept when the user selects another key in the same folder. */
let feed = {};
/** The key whose secret value the user has asked for, and the one whose lines are all shown. */
let revealed, unfolded;

export async function browse(query, signal) {
  const { prefix = "", from = "", filter = "", key } = query;
  if (feed.prefix !== prefix || feed.filter !== filter) feed = { prefix, filter, changes: [] };
  if (revealed !== key) revealed = null;
  signal.onabort = () => location.hash.startsWith("#keys") || ([feed, revealed] = [{}, null]);
  showFilter(query);

  const words = filter.toLowerCase().split(/\s+/);
  const matches = (change) => words.every((word) => change.name.toLowerCase().includes(word));
  // A filtered list is expensive, since it scans all keys. So reload it only if a key was deleted (version 0) or
  // created (version 1).
  const altersList = (change) => !filter || change.version <= 1;

  // Each round reloads whatever is stale, and then waits for further changes.
  for (let [isListStale, isKeyStale] = [true, true]; ; ) {
    const [level, isShown] = await Promise.all([
      isListStale && ask("keys", { prefix, from, filter: hex(filter) }, signal),
      !isKeyStale || showKey(query, signal),
    ]);
    if (level) showLevel(query, level);
    feed.next ||= level.revision ? level.revision + 1 : 0;
    showChanges(query);

    const soonest = pause(REFRESH_MS);
    const found = await ask("changes", { prefix, revision: feed.next }, signal);
    const changes = (found.changes ?? []).filter(matches);
    feed.changes = [...changes, ...feed.changes].slice(0, CHANGES_MAX);
    [feed.next, feed.refused] = [found.next ?? feed.next, found.refused];
    isListStale = level.refused || level.unconfirmed_by || !found.next || found.is_cut || changes.some(altersList);
    isKeyStale = isListStale || !isShown || found.changes.length;
    showChanges(query);
    await soonest;
    if (found.refused) await pause(3 * REFRESH_MS, signal);
  }
}

/** Shows the filter field, which survives list updates. Typing changes the URL without adding a history entry. */
function showFilter({ from, ...query }) {
  const label = "Filter all keys below here";
  if (!document.getElementById("filter")) {
    const field = h("input", { id: "filter", type: "search", placeholder: label, "aria-label": label });
    show("entries", title("Keys and folders"), field, h("div", { id: "found" }));
  }
  const field = document.getElementById("filter");
  if (field !== document.activeElement) field.value = query.filter ?? "";
  field.oninput = async () => {
    const [filter, address] = [field.value, location.hash];
    await pause(TYPING_MS);
    if (field.value !== filter || location.hash !== address) return;
    history.replaceState(null, "", route("keys", { ...query, filter: filter.trim() }));
    reopen();
  };
  field.onkeydown = ({ key }) => key !== "Enter" || (document.querySelector("#found a")?.focus(), false);
}

/** The badge for a change. Version 0 is a deletion, and version 1 a creation. */
const kind = ({ version }) => pill(...([["deleted", "bad"], ["created", "good"]][version] ?? ["updated"]));

function showLevel({ prefix = "", from = "", filter = "", key }, level) {
  const entry = ({ name: text, hex, is_key }) => {
    const href = route("keys", is_key ? { prefix, from, filter, key: hex } : { prefix: hex });
    const current = is_key && hex === key;
    return h("a", { href, "data-id": hex, "aria-current": current }, name(text), !is_key && h("small", "›"));
  };
  const rows = (level.entries ?? []).map(entry);
  if (level.next) rows.push(h("a.good", { href: route("keys", { prefix, filter, from: level.next }) }, "Next page"));
  place("keys", level.path);
  const remark = note(level.refused ?? level.note ?? (rows.length ? null : filter ? "no key matches" : "no keys here"));
  const stale = level.unconfirmed_by && `no quorum: this is what ${level.unconfirmed_by} has, and it may be old`;
  show("found", note(stale, "warn"), remark, h("div.list", rows));
}

function showChanges({ prefix = "", from = "", filter = "" }) {
  const row = (change) => {
    const href = route("keys", { prefix, from, filter, key: change.hex, revision: change.revision, base: "previous" });
    const link = { href, "data-id": `${change.revision} ${change.hex}` };
    return h("a", link, kind(change), name(change.name), h("small", `revision ${change.revision}`));
  };
  const remark = feed.refused ?? (feed.changes.length ? null : "changes below this prefix appear here as they happen");
  show("changes", title("Live changes"), note(remark), h("div.list.short", feed.changes.map(row)));
}

/** A button's handler that copies a text, and says whether the browser has allowed it. */
const copier = (text) => async ({ target }) => {
  target.textContent = await navigator.clipboard.writeText(text).then(() => "Copied", () => "Not allowed");
  await pause(REFRESH_MS);
  target.textContent = "Copy";
};

/** Shows a key at `query.revision` (else its newest), compared with `query.base`: a revision, "previous" or none. */
async function showKey(query, signal) {
  const { key } = query;
  const history = key ? await ask("history", { key, revision: query.revision ?? 0 }, signal) : {};
  if (!history.changes?.length) {
    const why = key ? "this key does not exist" : "choose a key to see its value, its authors and its differences";
    show("detail", title(history.name ? name(history.name) : "Value"), note(history.refused ?? why));
    return !history.refused;
  }

  // Read the selected version, and the version to compare it with.
  const { changes } = history;
  const revision = Number(query.revision ?? changes[0].revision);
  const previous = changes.find((change) => change.revision < revision)?.revision ?? 0;
  const base = query.base === "previous" ? previous : Number(query.base ?? 0);
  const until = (revision) => (changes.findLast((change) => change.revision > revision)?.revision ?? 1) - 1;
  const read = (revision) =>
    ask("value", { key, revision, until: until(revision), ...(revealed && { reveal: 1 }) }, signal);
  const [now, before] = await Promise.all([read(revision), base ? read(base) : {}]);

  // The rows of the history, and the menu of revisions to compare with.
  const at = (changed) => route("keys", { ...query, ...changed });
  const row = (change) => {
    const link = { href: at({ revision: change.revision }), "data-id": change.revision };
    const time = change.ms > 0 && new Date(change.ms).toLocaleString();
    const current = { "aria-current": change.revision === revision };
    const author = change.author ? name(change.author) : h("span.dim", "unknown author");
    return h("a", link, current, kind(change), h("span", `revision ${change.revision}`), author, h("small", time));
  };
  const others = changes.map((change) => change.revision).filter((other) => other !== revision);
  const option = (value) => h("option", { value, selected: value === base }, value ? `revision ${value}` : "nothing");
  const onchange = ({ target }) => (location.hash = at({ revision, base: target.value }));
  const compare = h("label", "Compare with ", h("select", { "data-id": "base", onchange }, [0, ...others].map(option)));

  // The value or its diff, with the buttons and notes around it.
  const onclick = () => {
    revealed = revealed ? null : key;
    reopen();
  };
  const toggle = () => {
    unfolded = unfolded === key ? null : key;
    reopen();
  };
  const old = base && !before.refused && !now.refused ? before : now;
  // If two values differ only in what their YAML leaves out, their stored texts are compared.
  const stored = (value) => value.stored_shown ?? value.text;
  const texts = [old, now].map(old.text === now.text && stored(old) !== stored(now) ? stored : (value) => value.text);
  const { nodes, hasHiddenChange } = difference(...texts, unfolded !== key && toggle);
  const refold = unfolded === key && h("button", { "data-id": "fold", onclick: toggle }, "Fold");
  const switchTo = (text, base) =>
    h("button", { "data-id": "mode", onclick: () => (location.hash = at({ base })) }, text);
  const mode = base ? switchTo("Show the value", 0) : previous > 0 && switchTo("Show the change", "previous");
  const copy = now.text != null && h("button", { "data-id": "copy", onclick: copier(now.stored ?? now.text) }, "Copy");
  const isSecret = now.is_secret || before.is_secret;
  const reveal = isSecret && h("button", { "data-id": "reveal", onclick }, revealed ? "Hide" : "Reveal");
  const lease = now.lease && h("a.good", { href: route("leases", { from: now.lease }) }, `lease ${now.lease}`);
  const isCompacted = changes.at(-1).version > 1 && "earlier versions are compacted, or too many to list";
  const box = { tabindex: 0, "data-id": "value", role: "region", "aria-label": "Value" };
  const hidden = isSecret && !revealed && note("this value looks secret, and is hidden");
  const { revision: _, ...newest } = query;
  const follow = query.revision && h("a.good", { href: route("keys", newest) }, h("small", "Follow the newest"));

  show(
    "detail",
    title(name(history.name), h("small", lease), h("small", now.bytes == null ? null : bytes(now.bytes))),
    h("h3", h("span", `Revision ${revision}`), reveal, refold, copy, mode, compare),
    note(now.refused ?? before.refused),
    !base && !now.refused && now.bytes == null && note("this revision has deleted the key"),
    !hidden && hasHiddenChange && note("only managedFields have changed"),
    hidden || h("pre", box, ...nodes),
    h("h3", h("span", "History"), follow),
    note(history.note),
    h("div.list.short", changes.map(row)),
    note(isCompacted),
  );
  return !now.refused;
}
