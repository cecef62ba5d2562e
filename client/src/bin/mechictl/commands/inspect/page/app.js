// The views of members, space, clients, leases and quotas. The URL's fragment selects the view. The view of keys is in
// `keys.js`.

import { chart, forgetPointer } from "./chart.js";
import { browse } from "./keys.js";
import { ask, bytes, clock, count, keyRoute, pause, route } from "./parts.js";
import { bar, h, name, note, pill, place, show, table, title, unknown } from "./parts.js";

const POLL_MS = 2000;
const SPACE_POLL_MS = 30000;
const LEASE_POLL_MS = 5000;
const FINDINGS_POLL_MS = 10000;
const LARGEST_ROWS = 6;
const CHART_MS = 30 * 60000;
const QUOTA_ROWS = 10;
/** Rows of a folder's content that are shown until it is unfolded. */
const PREVIEW_ROWS = 3;

/** The last response about the cluster, and the points of the charts. */
let cluster = { members: [], error: "waiting for the members" };
let samples = [];
/** The last response with the doctor's findings. */
let diagnosis = {};
/** `redraw` repaints the current view. `leaving` aborts its requests when the user navigates away. */
let [redraw, leaving] = [() => {}, new AbortController()];

// After this time without a response, the header warns that the figures are old.
const OUTDATED_MS = 4000;
let outdatedTimer;

async function poll() {
  for (;;) {
    const next = pause(POLL_MS);
    const fresh = await ask("cluster", { after: samples.at(-1)?.at ?? 0 });
    cluster = fresh.refused ? { members: [], error: fresh.refused } : fresh;
    samples.push(...(fresh.samples ?? []));
    samples = samples.filter((sample) => sample.at > samples.at(-1).at - CHART_MS);

    const showHealth = (...said) => document.getElementById("health").replaceChildren(pill(...said));
    showHealth(...withFindings(...health(fresh.refused)));
    clearTimeout(outdatedTimer);
    if (cluster.members.some(isUp)) {
      outdatedTimer = setTimeout(showHealth, OUTDATED_MS, "Waiting for the members: figures are old", "warn");
    }
    redraw();
    await next;
  }
}

async function diagnose() {
  for (;;) {
    // A finding must not outlive a change in the members' roles or alarms by much.
    const summary = () => health().at(0);
    const [due, before] = [Date.now() + FINDINGS_POLL_MS, summary()];
    diagnosis = await ask("findings", {});
    redraw();
    do await pause(POLL_MS / 2);
    while (document.hidden || (Date.now() < due && summary() === before));
  }
}

const isUp = (member) => member.role !== "unreachable";
const hasLeader = () => cluster.members.some((member) => ["leader", "follower", "learner"].includes(member.role));

/** The text and tone (the CSS class for its colour) of the health badge. `refused` is the last poll's error, if any. */
function health(refused) {
  const { members } = cluster;
  const up = members.filter(isUp);
  const alarm = members.flatMap((member) => member.alarms)[0];
  const counted = `${up.length} of ${members.length} members up`;
  if (refused) return [refused, "bad"];
  if (cluster.is_login_refused) return ["The login is refused: start mechictl ui again with the right one", "bad"];
  if (!hasLeader()) return [up.length ? `No quorum, ${counted}` : "No member answers", "bad"];
  if (alarm) return [`Alarm ${alarm}, ${counted}`, "bad"];
  return [counted, up.length < members.length ? "warn" : "good"];
}

const TONES = { critical: "bad", warning: "warn", notice: "" };

/** Keeps the health badge from saying that all is well while the doctor has findings. */
function withFindings(text, tone) {
  const [first, ...others] = diagnosis.findings ?? [];
  if (!first || tone === "bad") return [text, tone];
  return [`${text}; ${first.cause}${others.length ? ` and ${others.length} more` : ""}`, TONES[first.severity]];
}

function showFindings() {
  const step = ({ text, command }) => h("li", text, command && h("div", name(command)));
  const finding = ({ severity, cause, text, steps, page }) => [
    h("p", pill(`${severity}: ${cause}`, TONES[severity]), h("span.said", `${text}.`)),
    h("ol", steps.map(step)),
    h("p.dim", `See ${page}`),
  ];
  const { findings, refused } = diagnosis;
  const remark = refused ?? (findings ? !findings.length && "the doctor finds no trouble" : "the doctor is at work");
  show("findings", title("Findings"), note(remark), ...(findings ?? []).map(finding));
}

function age(seconds) {
  const [size, unit] = [[86400, "days"], [3600, "h"], [60, "min"]].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.round(seconds / size)} ${unit}`;
}

/** The status of the backups. Only the leader writes them, so we report that there are none only if it answered. */
function backup({ load, members, last_known_backup_age_seconds: seconds }) {
  const isCurrent = members.some((member) => member.role === "leader" && !member.error);
  if (isCurrent && !load.has_backups) return pill("No continuous backups");
  if (seconds == null && members.every((member) => !member.error) && isCurrent) {
    return pill("No proven backup yet", "warn");
  }
  if (seconds == null) return pill("Age of the last backup unknown");
  const texts = [`Last ${isCurrent ? "proven" : "known"} backup ${age(seconds)} old`];
  if (load?.backup_gap_revisions) texts.push(`revisions that no backup restores: ${count(load.backup_gap_revisions)}`);
  if (load?.backup_is_forked) texts.push("the backups have two histories");
  return pill(texts.join("; "), isCurrent && texts.length === 1 ? "" : "warn");
}

/** Returns a cell renderer that formats a row's `field` with `text`, or shows "unknown" if the field is missing. */
const known = (field, text) => (member) => (member[field] == null ? unknown() : text(member[field], member));
const memberName = (member) => h("strong", { title: member.id }, member.name || member.id);
const share = (quota, member) => (quota > 0 ? `${count((100 * member.used_bytes) / quota)} %` : unknown());

function showMembers() {
  const tones = { leader: "good", unreachable: "bad", "no leader": "bad", starting: "warn" };
  const why = (member) => ["unreachable", "starting"].includes(member.role) && h("div", h("small.said", member.error));
  const address = (member) => [name(member.urls.join(" ")), why(member)];
  const alarms = (member) => {
    if (member.alarms.length) return member.alarms.map((alarm) => pill(alarm, "bad"));
    return isUp(member) ? h("span.dim", "none") : unknown();
  };
  const columns = [
    ["Name", "", memberName],
    ["Role", "bare", (member) => pill(member.role, tones[member.role])],
    ["Version", "", (member) => (member.version ? h("code", member.version) : unknown(member.version_error))],
    ["Client URL", "bare", address],
    ["Alarms", "", alarms],
    ["Lag in entries", "figure", known("lag", (lag, { role }) => (role === "no leader" ? unknown() : count(lag)))],
    ["Used", "figure", known("used_bytes", bytes)],
    ["Of the quota", "figure", known("quota_bytes", share)],
  ];
  show("members", title("Members", backup(cluster)), table(cluster.members, columns, cluster.error));
}

/** A remark if only some of the members have reported their load; otherwise empty. */
function partOfLoad() {
  const { load, members } = cluster;
  const reporting = members.filter((member) => !member.error).length;
  return load && reporting < members.length ? `only ${reporting} of ${members.length} members` : "";
}

/** A caption that says which time window the load covers, and whether any members are missing from it. */
const covered = (load) => load && h("small", `last ${load.window_seconds} s`, partOfLoad() && `, ${partOfLoad()}`);

const MEASURES = {
  requests: ["Requests/s", "requests_per_second", count],
  bytes: ["Bytes/s", "bytes_per_second", bytes],
  time: ["ms/s", "ms_per_second", count],
};

/** For each time window that the user can choose, the field of `cluster` that holds its load. */
const WINDOWS = { minute: "minute", "two seconds": "load" };

/** A table of the top `length` rows of `load[list]` by the measure `sort`. It shows the first `width` measures. */
function ranking(load, list, text, sort, length, width = 3) {
  if (!load) return note(cluster.error);
  const field = MEASURES[sort][1];
  const rows = load[list].toSorted((one, other) => other[field] - one[field]).slice(0, length);
  const figures = Object.values(MEASURES).map(([text, field, format]) => [text, "figure", (row) => format(row[field])]);
  const linked = (row) => h("a.name", { href: route("keys", { prefix: row.hex }), "data-id": row.hex }, row.name);
  const mostly = (row) => row.prefix && h("span.name.dim", row.prefix);
  const named = [[text, "", (row) => name(row.name)], ["Mostly", "", mostly]];
  const part = ["Share", "share", (row) => bar(load.total[field], row[field])];
  const columns = [...(list === "prefixes" ? [[text, "", linked]] : named), part, ...figures.slice(0, width)];
  return table(rows, columns, "no requests, other than those of this page");
}

const size = (row) => row.live_bytes + row.history_bytes;
const legend = () => [h("small.good", "■ live"), h("small.warn", "■ history")];

function spaceTable(total, rows) {
  const link = (row) => {
    const href = row.is_key ? keyRoute(row.hex) : route("space", { prefix: row.hex });
    const kind = `name.${row.isInner ? "inner" : ""}`;
    if (row.fold) return h("button.fold.inner", { "data-id": `fold ${row.of}`, onclick: row.onclick }, row.fold);
    return row.hex ? h(`a.${kind}`, { href, "data-id": row.hex }, row.name) : h(`span.dim.${kind}`, "(others)");
  };
  const figure = (cell) => (row) => !row.fold && cell(row);
  const columns = [
    ["Prefix", "", link],
    ["Share", "share", figure((row) => bar(size(total), row.live_bytes, row.history_bytes))],
    ["Keys", "figure", figure((row) => count(row.keys))],
    ["Live", "figure", figure((row) => bytes(row.live_bytes))],
    ["History", "figure", figure((row) => bytes(row.history_bytes))],
  ];
  const partial = total.partial && note("only the keys that you may read are counted");
  return [staleness(total), partial, total.children && table(rows, columns, "no keys here")];
}

function quotaTable(rules, length, member) {
  const rows = rules.flatMap((rule) => (rule.uses.length ? rule.uses : [null]).map((use) => ({ rule, use })));
  rows.sort((one, other) => (other.use?.used_ratio ?? 0) - (one.use?.used_ratio ?? 0)).splice(length);
  const of = (field, format) => (row) =>
    row.rule[field] ? `${format(row.use?.[field] ?? 0)} of ${format(row.rule[field])}` : "no limit";
  const state = ({ rule, use }) => {
    const ratio = use?.used_ratio ?? 0;
    const tone = ratio >= 1 && !rule.only_reports ? "bad" : ratio >= 0.8 ? "warn" : "";
    return pill(`${Math.floor(100 * ratio)} %${rule.only_reports ? ", only reports" : ""}`, tone);
  };
  const link = ({ rule, use }) => {
    if (!use) return h("span.dim", "no folder");
    return h("a.name", { href: route("space", { prefix: use.hex }), "data-id": `${rule.rule} ${use.hex}` }, use.name);
  };
  const columns = [
    ["Prefix", "", link],
    ["Rule", "", ({ rule }) => [h("span.name.dim", rule.rule), rule.partial && note("not all folders are looked at")]],
    ["Used", "", state],
    ["Keys", "figure", of("keys", count)],
    ["Bytes", "figure", of("bytes", bytes)],
    ["Write rate", "figure", ({ rule }) => (rule.write_rate ? `${bytes(rule.write_rate)}/s` : "no limit")],
    ["Its burst", "figure", of("burst_bytes", bytes)],
    ...(member ? [[`Rule's refusals on ${member}`, "figure", ({ rule }) => count(rule.refusals)]] : []),
  ];
  return table(rows, columns, "there is no rule for the keys that you may read");
}

/** Fetches and draws every `ms` while the tab is visible. After a failure, shows the last figures and their time. */
async function follow(path, query, ms, signal, draw) {
  for (let last; ; ) {
    const [fresh, hadLeader] = [await ask(path, query, signal), hasLeader()];
    if (!fresh.refused) last = { ...fresh, at: Date.now() };
    draw({ ...last, ...fresh });

    // Wait until the next fetch is due, or until the cluster loses its leader.
    const due = Date.now() + (fresh.refused ? POLL_MS : ms);
    do await pause(POLL_MS / 2, signal);
    while (document.hidden || (Date.now() < due && (hasLeader() || !hadLeader)));
  }
}

/** After a failed fetch, a note with the error and the time of the figures that are still shown. */
const staleness = ({ refused, at }) =>
  refused && (at ? note(`as at ${clock(at)}. Now: ${refused}`, "warn") : note(refused));

function overview(_, signal) {
  redraw = () => {
    const [{ load, minute }, remark] = [cluster, partOfLoad()];
    const draw = (id, text, fields, more) => chart(id, samples, { text, fields, redraw, ...more });
    const missing = (sample) => (sample.requests == null ? "unknown" : "no requests");
    showFindings();
    showMembers();
    draw("requests", "Requests per second", ["requests"], { remark });
    draw("revisions", "Revisions per second", ["revisions"]);
    if (load || !hasLeader()) draw("latency", "Latency", ["p50", "p99"], { unit: " ms", remark, missing });
    else draw("latency", "Round trip to the slowest member", ["slowest"], { unit: " ms" });
    show("busiest", title("Busiest clients", covered(minute)), ranking(minute, "clients", "Client", "requests", 6, 1));
  };
  return follow("space", { prefix: "" }, SPACE_POLL_MS, signal, (total) => {
    // Show a folder's subfolders in its place only if the few that would fit make up most of its size.
    const top = (rows) => rows.toSorted((one, other) => size(other) - size(one)).slice(0, LARGEST_ROWS);
    const sum = (rows) => rows.reduce((all, row) => all + size(row), 0);
    const opened = (row) => sum(top(row.children.filter((child) => !child.is_key))) > size(row) / 2;
    const largest = top((total.children ?? []).flatMap((row) => (opened(row) ? row.children : [row])));
    show("largest", title("Largest prefixes", legend()), spaceTable(total, largest));
  });
}

function space({ prefix = "" }, signal) {
  const content = (row) => [...(row.children ?? []), ...(row.others ? [row.others] : [])];
  const unfolded = new Set();

  /** The rows below a folder: the largest few with a button for the rest, or all. */
  const inner = (folder, total) => {
    const rows = content(folder).map((child) => ({ ...child, isInner: true }));
    if (rows.length <= PREVIEW_ROWS + 1) return rows;

    const onclick = () => {
      if (!unfolded.delete(folder.hex)) unfolded.add(folder.hex);
      draw(total);
    };
    if (unfolded.has(folder.hex)) return [{ fold: "▾ Fold", of: folder.hex, onclick }, ...rows];
    const rest = { fold: `▸ ${rows.length - PREVIEW_ROWS} more rows`, of: folder.hex, onclick };
    return [...rows.slice(0, PREVIEW_ROWS), rest];
  };

  const draw = (total) => {
    const rows = content(total).flatMap((row) => [row, ...inner(row, total)]);
    const sum = total.children ? `${bytes(size(total))} in ${count(total.keys)} keys` : "Space";
    place("space", total.path);
    show("sizes", title(sum, legend()), spaceTable(total, rows));
    show("rules", total.quotas?.length > 0 && [title("Fullest quota rules"), quotaTable(total.quotas, QUOTA_ROWS)]);
  };
  return follow("space", { prefix }, SPACE_POLL_MS, signal, draw);
}

function quotas(_, signal) {
  const columns = [
    ["Member", "", memberName],
    ["Share", "share", (member) => member.quota_bytes > 0 && bar(member.quota_bytes, member.used_bytes)],
    ["Used", "figure", known("used_bytes", bytes)],
    ["Quota", "figure", known("quota_bytes", (quota) => (quota > 0 ? bytes(quota) : unknown()))],
    ["Of the quota", "figure", known("quota_bytes", share)],
  ];
  redraw = () => show("store", title("The whole store"), table(cluster.members, columns, cluster.error));
  return follow("quotas", {}, SPACE_POLL_MS, signal, (list) => {
    const rules = list.quotas && quotaTable(list.quotas, Infinity, list.member);
    show("rules", title("Quota rules, with their fullest folders"), staleness(list), rules);
  });
}

function leases({ from = "0" }, signal) {
  const link = ({ hex, name }) => h("a.name", { href: keyRoute(hex), "data-id": hex }, name);
  const keys = ({ keys, key_count: all }) => {
    if (all == null) return h("span.dim", "unknown: you may not read them all");
    return [keys.map(link), all > keys.length && h("small", `and ${count(all - keys.length)} more`)];
  };
  const columns = [
    ["Lease", "", (lease) => h("code", lease.id)],
    ["Its keys", "bare", keys],
    ["Share left", "share", (lease) => bar(lease.seconds_granted, lease.seconds_left)],
    ["Left", "figure", (lease) => age(lease.seconds_left)],
    ["Granted", "figure", (lease) => age(lease.seconds_granted)],
    ["Keys", "figure", known("key_count", count)],
  ];
  return follow("leases", { from }, LEASE_POLL_MS, signal, (list) => {
    const page = (text, from) => h("a.good", { href: route("leases", { from }), "data-id": text }, text);
    const pages = [from !== "0" && page("First page", "0"), list.next && page("Next page", list.next)];
    const sum = list.leases ? `${count(list.count)} ${list.count === 1 ? "lease" : "leases"}` : "Leases";
    const rows = list.leases && table(list.leases, columns, "no leases here");
    show("granted", title(sum, ...pages), staleness(list), rows);
  });
}

function clients(query) {
  const sort = Object.hasOwn(MEASURES, query.sort) ? query.sort : "requests";
  const over = Object.hasOwn(WINDOWS, query.over) ? query.over : "minute";
  const choice = (field, choices, chosen) => {
    const onchange = ({ target }) => (location.hash = route("clients", { sort, over, [field]: target.value }));
    const options = Object.keys(choices).map((text) => h("option", { selected: text === chosen }, text));
    return h("select", { "data-id": field, onchange }, options);
  };
  const written = [
    ["Key", "", (row) => h("a.name", { href: keyRoute(row.hex), "data-id": row.hex }, row.name)],
    ["Writes/s", "figure", (row) => count(row.requests_per_second)],
  ];
  const lagging = [
    ["Connection", "", (row) => name(row.connection)],
    ["From key", "", (row) => name(row.key)],
    ["Revisions behind", "figure", (row) => count(row.revisions)],
  ];
  redraw = () => {
    const load = cluster[WINDOWS[over]];
    const missing = cluster.members.filter((member) => load && member.error);
    const sorted = h("label", "sorted by ", choice("sort", MEASURES, sort));
    show("sorting", h("label", "The last ", choice("over", WINDOWS, over)), " of all members, ", sorted);
    const without = missing.map((member) => note(`without ${member.name}: ${member.error}`));
    show("users", title("Clients", covered(load)), without, ranking(load, "clients", "User and host", sort, 12));
    show("connections", load && [title("Connections"), ranking(load, "connections", "User, host and port", sort, 8)]);
    show("prefixes", load && [title("Prefixes"), ranking(load, "prefixes", "Prefix", sort, 10)]);
    show("written", load && [title("Most written keys"), table(load.keys.slice(0, 10), written, "no writes")]);
    show("watchers", load && [title("Watchers that lag"), table(load.watchers.slice(0, 10), lagging, "none lags")]);
  };
}

/** Each view's function and sections. */
const VIEWS = {
  overview: [overview, "findings members requests revisions latency largest busiest"],
  space: [space, "place sizes rules"],
  clients: [clients, "sorting users connections prefixes written watchers"],
  keys: [browse, "place entries detail changes"],
  leases: [leases, "granted"],
  quotas: [quotas, "store rules"],
};

/** Switches to the view that the URL's fragment names. */
function open() {
  const [wanted, query] = location.hash.slice(1).split("?");
  const [view, main] = [Object.hasOwn(VIEWS, wanted) ? wanted : "overview", document.querySelector("main")];
  const [run, sections] = VIEWS[view];

  leaving.abort();
  forgetPointer();
  [redraw, leaving] = [() => {}, new AbortController()];

  if (main.dataset.view !== view) main.replaceChildren(...sections.split(" ").map((id) => h("section", { id })));
  main.dataset.view = view;
  for (const link of document.querySelectorAll("header a")) link.ariaCurrent = link.hash === `#${view}` ? "page" : null;
  document.title = `${document.querySelector("header [aria-current]").textContent} · Mechi`;

  run(Object.fromEntries(new URLSearchParams(query)), leaving.signal)?.catch((error) => {
    if (error.name !== "AbortError") throw error;
  });
  redraw();
}

// Keyboard shortcuts.
addEventListener("keydown", (event) => {
  if (event.target.matches("input, select") || event.ctrlKey || event.metaKey || event.altKey) return;
  const rows = [...document.querySelectorAll("td a, td button, .list a")];
  const at = rows.indexOf(document.activeElement);
  const step = { j: 1, k: -1, ...(at >= 0 && { ArrowDown: 1, ArrowUp: -1 }) }[event.key];
  if (step) rows[Math.max(0, at + step)]?.focus();
  else if (/^[1-6]$/.test(event.key)) location.hash = Object.keys(VIEWS)[event.key - 1];
  else if (event.key === "u") document.querySelector("#place a:nth-last-child(2)")?.click();
  else if (event.key === "/") document.querySelector("#place input")?.focus();
  else if (event.key === "f") document.getElementById("filter")?.focus();
  else return;
  event.preventDefault();
});
document.getElementById("theme").onclick = () => {
  const { style } = document.documentElement;
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  style.colorScheme = isDark ? "light" : "dark";
};
addEventListener("hashchange", open);
open();
poll();
diagnose();
