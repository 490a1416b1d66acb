// Builds and updates the page's elements, and formats values.
// Text from other machines is untrusted, so it is always inserted as text nodes and never as markup.
const SVG = new Set(["svg", "g", "line", "circle", "text", "rect", "polyline", "path"]);
const TONES = new Map([["up", "good"], ["joined", "good"], ["slow", "warn"], ["silent", "warn"],
  ["training", "good"], ["running", "good"], ["finished", "good"], ["unknown", "warn"], ["stalled", "warn"],
  ["stopped", "warn"], ["lost", "bad"], ["down", "bad"], ["dead", "bad"], ["failed", "bad"]]);

export const find = (selector) => document.querySelector(selector);
// Creates a virtual DOM element for patch().
export const h = (tag, attributes, ...children) => ({ tag, attributes, children: children.flat(Infinity) });

// Updates only the DOM nodes that differ, which preserves focus, selection and scroll position.
export function patch(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    const node = old && old.localName === child.tag ? old : create(child.tag);
    if (!old) parent.append(node);
    else if (node !== old) old.replaceWith(node);
    if (!child.tag) {
      if (node.data !== `${child}`) node.data = child;
      return;
    }
    for (const name of node.getAttributeNames()) if (!(name in child.attributes)) node.removeAttribute(name);
    for (const [name, value] of Object.entries(child.attributes)) {
      if (node.getAttribute(name) !== `${value}`) node.setAttribute(name, value);
    }
    if (child.tag === "input") node.checked = "checked" in child.attributes;
    patch(node, child.children);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function create(tag) {
  if (!tag) return document.createTextNode("");
  return SVG.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
}

// ------------------------------------------------------------------------------------- formatting
export const formatNumber = (value) => value.toFixed(value >= 100 ? 0 : value >= 1 ? 1 : 2);
export const mbit = (bytes) => formatNumber(bytes * 8e-6);
// A metric that is not finite arrives as a string: "NaN", "Infinity" or "-Infinity".
export function formatMetric(value, digits = 5) {
  if (typeof value === "string") return value;
  const isPlain = value === 0 || (Math.abs(value) >= 1e-3 && Math.abs(value) < 1e6);
  return isPlain ? `${Number(value.toPrecision(digits))}` : value.toExponential(digits - 2);
}
export const percent = (fraction) => `${Math.round(100 * fraction)} %`;
export const note = (text) => h("p", { class: "note" }, text);
export const coloredLabel = (word) => h("span", { class: TONES.get(word) ?? "" }, word);
export const opName = (seq, what) => (seq ? `op ${seq} ${what}` : what);
export const short = (name) => (name.length > 14 ? `${name.slice(0, 6)}…${name.slice(-7)}` : name);

export function duration(seconds) {
  if (seconds < 1) return `${(seconds * 1000).toFixed(seconds < 0.01 ? 1 : 0)} ms`;
  if (seconds < 100) return `${seconds.toFixed(1)} s`;
  const minutes = Math.round(seconds / 60);
  return minutes < 60 ? `${minutes} min` : `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

export const clock = new Intl.DateTimeFormat(undefined, { dateStyle: "short", timeStyle: "medium" });
