// Charts of the last minutes, with axes. The headline has the newest values, or those under the pointer.

import { clock, count, h, show, title } from "./parts.js";

/** Samples that are further apart than this are not connected by a line. */
const GAP_MS = 8000;
const TONES = ["good", "warn"];

/** The time under the pointer; all charts follow it. */
let pointed;

/** The top of an axis: the smallest round number that is at least `peak`, and whose half is round too. */
function top(peak) {
  const power = 10 ** Math.floor(Math.log10(peak || 1));
  return power * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= peak);
}

/** Splits samples into runs without a gap. A sample's missing value is unknown, and not zero. */
function runs(samples, field) {
  const found = [];
  samples.forEach((sample, at) => {
    const before = samples[at - 1];
    if (sample[field] == null) return;
    if (before?.[field] == null || sample.at - before.at > GAP_MS) found.push([]);
    found.at(-1).push(sample);
  });
  return found;
}

/** Draws `fields` of the samples. `missing` returns the text to show for a sample without values. */
export function chart(id, samples, { text, fields, unit = "", remark, missing = () => "unknown", redraw }) {
  const end = samples.at(-1)?.at ?? Date.now();
  const span = 60000 * Math.max(1, Math.ceil((end - (samples[0]?.at ?? end)) / 60000));
  const peak = top(Math.max(0, ...samples.flatMap((sample) => fields.map((field) => sample[field] ?? 0))));
  const x = (at) => 100 - (100 * (end - at)) / span;

  // Each run of samples becomes a line with a filled area below it. Both coordinates range from 0 to 100.
  const lines = fields.flatMap((field, n) =>
    runs(samples, field).flatMap((run) => {
      // Repeat the first sample, so that a run of one sample is a line of length zero, drawn as a dot.
      const points = [run[0], ...run].map((sample) => [x(sample.at), 100 - (100 * sample[field]) / peak]);
      const area = [[points[0][0], 100], ...points, [points.at(-1)[0], 100]];
      const shape = (tag, corners) => h(`${tag}.${TONES[n]}`, { points: corners.join(" ") });
      return [shape("polygon", area), shape(run[1] ? "polyline" : "polyline.dot", points)];
    }),
  );

  // The headline shows the sample nearest to the pointer, or else the newest sample.
  const distance = (sample) => Math.abs(sample.at - pointed);
  const near = pointed && samples.toSorted((one, other) => distance(one) - distance(other))[0];
  const chosen = near || samples.at(-1);
  const value = (field, n) => h("span", count(chosen[field]) + unit, " ", fields[1] && h(`small.${TONES[n]}`, field));
  const now = chosen?.[fields[0]] == null ? h("span.dim", chosen ? missing(chosen) : "unknown") : fields.map(value);

  // The grid, the cursor and the axis labels.
  const rules = [0, 50, 100].map((y) => h("polyline.rule", { points: `0,${y} 100,${y}` }));
  const cursor = near && h("polyline.cursor", { points: `${x(near.at)},0 ${x(near.at)},100` });
  const drawing = h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, rules, lines, cursor);
  const values = h("div.values", [1, 0.5, 0].map((part) => h("small", count(peak * part) + unit)));
  const times = h("div.times", [1, 0.5, 0].map((part) => h("small", clock(end - span * part))));
  const plot = h("div.plot", { "aria-hidden": true }, values, drawing, times);
  show(id, title(text, h("small", near ? `at ${clock(near.at)}` : remark)), h("div.now", now), plot);

  const section = document.getElementById(id);
  section.onpointermove = section.onpointerleave = ({ type, clientX }) => {
    const { right, width } = section.querySelector("svg").getBoundingClientRect();
    pointed = type === "pointermove" && end - (span * (right - clientX)) / width;
    redraw();
  };
}

export const forgetPointer = () => (pointed = null);
