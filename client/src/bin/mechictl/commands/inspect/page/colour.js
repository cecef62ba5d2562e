// Colours for a line of YAML or JSON, which is how mechictl shows most values. Other text stays plain.

import { h } from "./parts.js";

/** Longer lines are not coloured: they are usually plain data, and matching them would slow the page. */
const LINE_CHARS_MAX = 2000;
/** The indentation with a list's dash, a field's name, its colon, and its value. */
const FIELD = /^(\s*(?:- )?)("(?:[^"\\]|\\.)*"|[\w./-]+)(:(?: |$))(.*)$/;
const LITERAL = /^(?:-?\d+(?:\.\d+)?|true|false|null),?$/;

/** The line as text and elements. */
export function coloured(line) {
  const [, indent, field, colon, value] = (line.length <= LINE_CHARS_MAX && FIELD.exec(line)) || [];
  if (!field) return [line];
  return [indent, h("span.field", field), colon, LITERAL.test(value) ? h("span.literal", value) : value];
}
