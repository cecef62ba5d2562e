// The lines of a value, and their difference from an earlier one.

import { coloured } from "./colour.js";
import { h } from "./parts.js";

/** The most line pairs to compare. Above it, all lines between the first and the last difference count as changed. */
const COMPARISONS_MAX = 4e6;
/** The maximum number of lines shown for a value. */
const LINES_MAX = 20000;
/** Unchanged lines that stay in sight on each side of a change. */
const CONTEXT_LINES = 3;
/** The fewest unchanged lines that are folded. */
const FOLD_LINES_MIN = 4;
/** Kubernetes' record of who has set which field. It changes with most writes, and is longer than the change. */
const MANAGED_FIELDS = /^  managedFields:(?:\n   .*)+/m;
const FOLDED_FIELDS = "  managedFields: …";

/**
 * Renders the lines of `fresh`, and marks the lines that were removed or added since `old`.
 * If `unfold` is given, folds managedFields and the lines far from a change. A click on a fold calls `unfold`.
 */
export function difference(old, fresh, unfold) {
  const lines = (text) => (unfold ? text?.replace(MANAGED_FIELDS, FOLDED_FIELDS) : text)?.split("\n") ?? [];
  const marked = compare(lines(old), lines(fresh));
  const isChange = ([tag]) => tag !== "span";
  const isFolding = unfold && marked.some(isChange);
  const fold = (text) => h("button", { onclick: unfold, "data-id": "fold" }, text);
  const line = ([tag, text]) => {
    if (unfold && text === FOLDED_FIELDS) return fold(`${text}\n`);
    return h(`${tag}.${isFolding ? "folding" : ""}`, coloured(text), "\n");
  };

  // Each round handles `marked[at..end]`: one changed line, or a run of unchanged lines whose middle may be folded.
  const shown = [];
  const showLines = (from, to) => shown.push(...marked.slice(from, Math.min(to, from + LINES_MAX)).map(line));
  for (let at = 0, end = 1; at < marked.length && shown.length < LINES_MAX; at = end++) {
    while (end < marked.length && !isChange(marked[at]) && !isChange(marked[end])) end++;
    const [from, to] = [at && at + CONTEXT_LINES, end < marked.length ? end - CONTEXT_LINES : end];
    if (isFolding && to - from >= FOLD_LINES_MIN) {
      showLines(at, from);
      shown.push(fold(`… ${to - from} unchanged lines\n`));
      showLines(to, end);
    } else {
      showLines(at, end);
    }
  }

  const rest = shown.length >= LINES_MAX && h("span.dim", `cut after ${LINES_MAX} lines`);
  return { nodes: [shown.slice(0, LINES_MAX), rest], hasHiddenChange: old !== fresh && !marked.some(isChange) };
}

/** Each line with its tag: "del", "ins", or "span" if it is unchanged. */
function compare(old, fresh) {
  // Skip the lines that both texts share at the start and at the end.
  const shorter = Math.min(old.length, fresh.length);
  let [head, tail] = [0, 0];
  while (head < shorter && old[head] === fresh[head]) head++;
  while (head + tail < shorter && old.at(-1 - tail) === fresh.at(-1 - tail)) tail++;
  const [a, b] = [old, fresh].map((all) => all.slice(head, all.length - tail));

  // `common[i][j]` is the length of the longest common subsequence of a[i..] and b[j..].
  const common = a.length * b.length <= COMPARISONS_MAX ? a.map(() => new Uint16Array(b.length)) : [];
  const length = (i, j) => common[i]?.[j] ?? 0;
  for (let i = common.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      common[i][j] = a[i] === b[j] ? length(i + 1, j + 1) + 1 : Math.max(length(i + 1, j), length(i, j + 1));
    }
  }

  const marked = fresh.slice(0, head).map((line) => ["span", line]);
  for (let [i, j] = [0, 0]; i < a.length || j < b.length; ) {
    if (a[i] === b[j]) marked.push(["span", a[i++], j++]);
    else if (i < a.length && length(i + 1, j) >= length(i, j + 1)) marked.push(["del", a[i++]]);
    else marked.push(["ins", b[j++]]);
  }
  return marked.concat(fresh.slice(fresh.length - tail).map((line) => ["span", line]));
}
