// Draws the curves of metrics. A curve is a list of [step, mean], where the mean is null if no value was finite.
import { formatMetric, h, note } from "./dom.js";

const finiteValues = (points) => points.map(([, mean]) => mean).filter((mean) => mean !== null);

// Returns a chart's axes, and a function that draws a curve on them. Values above the ceiling are drawn at the top.
// Red ticks mark the ranges of steps in which no value was finite.
function plot(allPoints, { width = 340, height = 142, ceiling = Infinity, logarithmic = false } = {}) {
  const [right, bottom] = [width - 6, height - 24];
  const range = (values) => [Math.min(...values), Math.max(...values)];
  // The values are halved so that their difference cannot overflow.
  const [scale, unscale] = logarithmic ? [Math.log, Math.exp] : [(value) => value / 2, (value) => value * 2];
  const values = finiteValues(allPoints);
  const [low, high] = range(values).map((value) => scale(Math.min(value, ceiling)));
  const [first, last] = range(allPoints.map(([step]) => step));
  const x = (step) => (62 + (right - 62) * (last > first ? (step - first) / (last - first) : 0.5)).toFixed(1);
  const y = (mean) => (bottom - (bottom - 10) * (high > low ? Math.min((scale(mean) - low) / (high - low), 1) : 0.5)).toFixed(1);
  const levels = values.length ? [...new Set([low, low / 2 + high / 2, high])].map(unscale) : [];
  const axes = [
    ...levels.map((level) => h("g", {}, h("line", { x1: 62, x2: right, y1: y(level), y2: y(level) }),
      h("text", { x: 57, y: y(level), dy: 4, "text-anchor": "end" }, formatMetric(level, 3)))),
    ...(allPoints.length ? [h("text", { x: 62, y: height - 4 }, `step ${first}`),
      h("text", { x: right, y: height - 4, "text-anchor": "end" }, last)] : [])];
  const path = (points) => points.map(([step, mean], index) =>
    (mean === null ? "" : `${points[index - 1]?.[1] == null ? "M" : "L"}${x(step)},${y(mean)}h0`)).join("");
  const curve = (points) => [
    h("path", { class: "curve", d: path(points) }),
    h("path", { class: "bad", d: points.map(([step, mean]) => (mean === null ? `M${x(step)},${bottom - 4}v8` : "")).join("") }),
    ...(values.length > 20 ? [] : points.filter(([, mean]) => mean !== null))
      .map(([step, mean]) => h("circle", { cx: x(step), cy: y(mean), r: 3 }))];
  const mark = ({ step, text }) => (step < first || step > last ? [] :
    h("line", { class: "mark", x1: x(step), x2: x(step), y1: 4, y2: bottom, "aria-label": text }));
  return { viewBox: `0 0 ${width} ${height}`, axes, path, curve, mark };
}

// Draws one run's metric. A dashed vertical line marks each of the departures of its members.
export function runChart({ name, value, points }, departures) {
  const { viewBox, axes, curve, mark } = plot(points);
  return h("figure", {},
    h("figcaption", {}, h("span", {}, name), h("b", { class: typeof value === "string" ? "bad" : "" }, formatMetric(value))),
    h("svg", { viewBox, role: "img", "aria-label": `${name} over the steps` }, axes, departures.map(mark), h("g", { class: "c0" }, curve(points))));
}

// Chooses the vertical axis from the best curve and the typical start, so that a diverging run cannot flatten the others.
function lossAxis(lines) {
  const curves = lines.map(({ points }) => finiteValues(points)).filter((values) => values.length);
  if (!curves.length) return {};
  const [low, high] = [Math.min, Math.max].map((extreme) => extreme(...curves.flat()));
  const starts = curves.map(([start]) => start).toSorted((a, b) => a - b);
  const usual = Math.max(...curves[0], starts[(starts.length - 1) >> 1]);
  const ceiling = Math.min(high, usual + Math.max(usual - low, Math.abs(usual)) || high);
  return { ceiling, isCut: ceiling < high, logarithmic: low > 0 && ceiling > 10 * low };
}

// Overlays a metric of several runs. Each line has its `points`, and the `attributes` that tie it to its row.
export function overlayChart(name, lines) {
  const axis = name.endsWith("loss") ? lossAxis(lines) : {};
  const { viewBox, axes, path, curve } = plot(lines.flatMap(({ points }) => points), { width: 400, height: 220, ...axis });
  return h("figure", {},
    h("figcaption", {}, `${name}${axis.logarithmic ? " (log scale)" : ""}`),
    h("svg", { viewBox, role: "img", "aria-label": `${name} of each run over the steps` }, axes,
      lines.toReversed().map(({ points, attributes }) => h("g", attributes, curve(points), h("path", { class: "target", d: path(points) })))),
    axis.isCut ? note(`Losses above ${formatMetric(axis.ceiling, 3)} are drawn at the top edge.`) : []);
}
