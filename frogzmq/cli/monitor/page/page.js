// Renders the overviews that /live streams (see fabric.py), and the sweeps from /sweeps (see sweeps.py).
// Text from other machines is untrusted, so it is always inserted as text nodes and never as markup.
const MAX_OPS = 3;
const MAX_FULL_MAP_MACHINES = 6; // with more machines, the map shows only the selected machine's links
const HISTORY = 60; // samples in the throughput chart, one per second
const SWEEP_POLL_MS = 2000;
const COLORED_LINES = 12; // of a sweep: six colors, solid and dashed
const SVG = new Set(["svg", "g", "line", "circle", "text", "rect", "polyline", "path"]);
const TONES = new Map([["up", "good"], ["joined", "good"], ["slow", "warn"], ["silent", "warn"],
  ["training", "good"], ["running", "good"], ["unknown", "warn"], ["stalled", "warn"], ["stopped", "bad"],
  ["lost", "bad"], ["down", "bad"], ["dead", "bad"], ["failed", "bad"]]);

const find = (selector) => document.querySelector(selector);
// Creates a virtual DOM element for patch().
const h = (tag, attributes, ...children) => ({ tag, attributes, children: children.flat() });

// Updates only the DOM nodes that differ, which preserves focus, selection and scroll position.
function patch(parent, children) {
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
    patch(node, child.children);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function create(tag) {
  if (!tag) return document.createTextNode("");
  return SVG.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
}

// ------------------------------------------------------------------------------------- formatting
const formatNumber = (value) => value.toFixed(value >= 100 ? 0 : value >= 1 ? 1 : 2);
const mbit = (bytes) => formatNumber(bytes * 8e-6);
// A metric that is not finite arrives as a string: "NaN", "Infinity" or "-Infinity".
function formatMetric(value, digits = 5) {
  if (typeof value === "string") return value;
  const isPlain = value === 0 || (Math.abs(value) >= 1e-3 && Math.abs(value) < 1e6);
  return isPlain ? `${Number(value.toPrecision(digits))}` : value.toExponential(digits - 2);
}
const percent = (fraction) => `${Math.round(100 * fraction)} %`;
const note = (text) => h("p", { class: "note" }, text);
const coloredLabel = (word) => h("span", { class: TONES.get(word) ?? "" }, word);
const opName = (seq, what) => (seq ? `op ${seq} ${what}` : what);
const short = (name) => (name.length > 14 ? `${name.slice(0, 6)}…${name.slice(-7)}` : name);

function duration(seconds) {
  if (seconds < 1) return `${(seconds * 1000).toFixed(seconds < 0.01 ? 1 : 0)} ms`;
  if (seconds < 100) return `${seconds.toFixed(1)} s`;
  const minutes = Math.round(seconds / 60);
  return minutes < 60 ? `${minutes} min` : `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

// ------------------------------------------------------------------------------------- components
let overview = { jobs: [], waiting: [], machines: [], ops: [], events: [] };
const choice = { job: "", observer: "", column: 0, ascending: true, paused: false, sweep: "", line: 0 };
const color = (peer) => `c${overview.machines.findIndex((machine) => machine.peer === peer) % 6}`;
// Each column is [heading, function that returns the sort value, function that formats that value].
const COLUMNS = [
  ["Machine", (m) => m.name, (name, m) => h("b", { class: color(m.peer) }, name)],
  ["State", (m) => m.state, coloredLabel],
  ["Sent (Mbit/s)", (m) => m.sent_bytes_per_s, mbit],
  ["Received (Mbit/s)", (m) => m.received_bytes_per_s, mbit],
  ["Uplink (Mbit/s)", (m) => m.uplink / 8 || null, mbit],
  ["Round trip", (m) => m.rtt_s, duration],
  ["CPU", (m) => m.cpu, percent],
  ["Memory", (m) => m.memory_bytes / m.memory_total_bytes || null, percent],
  ["GPU", (m) => m.gpus?.[0]?.busy, (_, m) => m.gpus.map((gpu) => percent(gpu.busy)).join(", ")],
  ["Site", (m) => m.site || null, (site) => site],
];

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
  return { viewBox: `0 0 ${width} ${height}`, axes, path, curve };
}

// Draws a metric's history over the steps.
function chart(job, name, value) {
  const points = overview.curves?.find((curve) => curve.job === job.name && curve.name === name)?.points ?? [];
  const { viewBox, axes, curve } = plot(points);
  return h("figure", {},
    h("figcaption", {}, h("span", {}, name), h("b", { class: typeof value === "string" ? "bad" : "" }, formatMetric(value))),
    h("svg", { viewBox, role: "img", "aria-label": `${name} over the steps` }, axes, h("g", { class: "c0" }, curve(points))));
}

function memberTable(job) {
  const members = job.processes.filter((row) => row.member)
    .toSorted((a, b) => a.machine.localeCompare(b.machine) || a.pid - b.pid);
  const cells = (row) => [h("b", { class: color(row.peer) }, row.machine), coloredLabel(row.state), row.pid, row.steps,
    row.share || "–", row.speed ? formatNumber(row.speed) : "–"];
  return h("div", { class: "members" }, h("table", { "aria-label": `Members of ${job.name}` },
    h("thead", {}, h("tr", {}, ["Member", "State", "Process", "Step", "Samples/step", "Samples/s"].map((title) => h("th", {}, title)))),
    h("tbody", {}, members.map((row) => h("tr", {}, cells(row).map((cell) => h("td", {}, cell)))))));
}

function jobCard(job) {
  const rate = job.steps_per_s;
  const pace = rate > 0 && rate < 0.1 ? ["time per step", duration(1 / rate)] : ["steps/s", formatNumber(rate)];
  const step = ["step", job.total_steps ? `${job.steps} / ${job.total_steps}` : job.steps];
  const epoch = job.epoch === null ? [] : [["epoch", job.epoch]];
  const facts = [...(job.steps || job.members ? [step, ...epoch, pace] : [["operations", job.ops_done]]),
    job.members ? ["members", job.members] : ["machines", job.peers.length], ["elapsed", duration(job.elapsed_s)],
    ...(job.speedup ? [["vs. fastest member", `at most ${job.speedup.toFixed(2)}×`]] : []),
    ...(job.left_s ? [["remaining", duration(job.left_s)]] : [])];
  const waits = job.shown.waits.filter((row) => row.absent);
  const notStarted = job.processes.every((process) => process.state === "waiting");
  return h("div", { class: "job" }, h("h2", {}, `Job ${job.name}${notStarted ? " is waiting for more machines" : ""}`),
    job.checkpoint_errors.map((error) => h("p", { class: "alert", role: "alert" }, h("b", {}, "Checkpoint failed"), ` on ${error}`)),
    h("dl", {}, facts.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value)))),
    job.total_steps ? h("progress", { max: job.total_steps, value: job.steps, "aria-label": "Completed steps" }) : [],
    job.error ? h("p", { class: "bad" }, job.error) : [],
    job.warnings.map((warning) => h("p", { class: "warn" }, warning)),
    waits.map((row) => h("p", { class: "warn" },
      `Waiting ${duration(row.for_s)} for rank ${row.rank} on ${row.machine} in ${opName(row.op, row.what)}: ${row.why}`)),
    h("div", { class: "charts" }, job.shown.metrics.map(([name, value]) => chart(job, name, value))),
    job.members ? memberTable(job) : []);
}

// Describes a job that only its worker reports, such as a script without a team.
function workerJobLine(job) {
  const metrics = Object.entries(job.metrics).map(([name, value]) => ` · ${name} ${formatMetric(value)}`);
  return h("p", {}, h("b", {}, `Job ${job.name}`), " is ", coloredLabel(job.state), ` on ${job.machines.join(", ")}`,
    job.step === null ? "" : ` · step ${job.step}`, metrics);
}

function table(machines) {
  const order = { "aria-sort": choice.ascending ? "ascending" : "descending" };
  patch(find("#machines thead tr"), COLUMNS.map(([title], index) =>
    h("th", index === choice.column ? order : {}, h("button", { value: index }, title))));
  const key = (machine) => COLUMNS[choice.column][1](machine) ?? -1;
  const sorted = machines.toSorted((a, b) => ((key(a) > key(b)) - (key(a) < key(b))) * (choice.ascending ? 1 : -1));
  patch(find("#machines tbody"), sorted.map((machine) => h("tr", {}, COLUMNS.map(([, value, show]) =>
    h("td", {}, value(machine) == null ? "–" : show(value(machine), machine))))));
}

function networkMap(machines, observer) {
  const positions = new Map(machines.map((machine, index) => {
    const angle = Math.PI * ((2 * index) / machines.length - 0.75);
    return [machine.peer, { x: 210 + 160 * Math.cos(angle), y: 150 + 115 * Math.sin(angle) }];
  }));
  const pairs = new Map();
  for (const machine of machines.length > MAX_FULL_MAP_MACHINES ? machines.filter((m) => m.peer === observer) : machines) {
    for (const link of machine.links.filter(({ peer }) => positions.has(peer))) {
      const key = [machine.peer, link.peer].sort().join();
      if (!pairs.has(key)) pairs.set(key, { a: positions.get(machine.peer), b: positions.get(link.peer), link, rate: 0 });
      pairs.get(key).rate += link.sent_bytes_per_s;
    }
  }
  const edges = [...pairs.values()];
  const top = Math.max(1e5, ...edges.map((edge) => edge.rate));
  return [
    ...edges.map(({ a, b, link, rate }) => h("line", { x1: a.x, y1: a.y, x2: b.x, y2: b.y,
      "stroke-width": 1 + Math.round((6 * rate) / top), "stroke-dasharray": link.way === "relayed" ? 6 : 0 })),
    ...edges.map(({ a, b, link }) =>
      h("text", { x: 0.65 * a.x + 0.35 * b.x, y: 0.65 * a.y + 0.35 * b.y + 4 }, link.rtt_s ? duration(link.rtt_s) : "")),
    ...machines.map((machine) => {
      const { x, y } = positions.get(machine.peer);
      return h("g", { class: machine.answers ? color(machine.peer) : "bad" },
        h("circle", { cx: x, cy: y, r: machine.answers ? 12 : 5 }),
        h("text", { x, y: y + (y < 150 ? -19 : 28) }, short(machine.name), machine.answers ? "" : ` (${machine.state})`));
    }),
  ];
}

const bar = (label, peer, fraction, text) => h("div", { class: "bar" }, h("span", {}, label),
  h("svg", { class: color(peer), "aria-hidden": true }, h("rect", { height: "100%", width: `${Math.round(1 + 99 * fraction)}%` })),
  h("span", {}, text));

function timeline(ops) {
  const shown = ops.toSorted((a, b) => a.complete - b.complete).slice(0, MAX_OPS);
  const longest = Math.max(1e-3, ...shown.flatMap((op) => op.observed.map((part) => part.at_s)));
  return shown.map((op) => h("div", { class: "op" },
    h("p", {}, opName(op.seq, op.what), " ", h("span", { class: op.complete ? "note" : "warn" },
      op.complete ? "done" : op.missing.length ? `missing rank ${op.missing.join(", ")}` : "in flight")),
    op.observed.map((part) => bar(`rank ${part.ranks} on ${short(part.machine)}`, part.peer, part.at_s / longest, duration(part.at_s)))));
}

function throughput(machines) {
  const peak = Math.max(1, ...machines.flatMap((machine) => machine.history.map(([sent]) => sent * 8e-6)));
  const unit = 10 ** Math.floor(Math.log10(peak));
  const top = Math.ceil(peak / unit) * unit;
  const y = (rate) => Math.round(145 - (135 * rate) / top);
  return [
    ...[0, top / 2, top].map((rate) => h("g", {}, h("line", { x1: 45, x2: 415, y1: y(rate), y2: y(rate) }),
      h("text", { x: 40, y: y(rate) + 4, "text-anchor": "end" }, rate))),
    h("text", { x: 45, y: 164 }, "1 min ago"), h("text", { x: 415, y: 164, "text-anchor": "end" }, "now"),
    ...machines.map(({ peer, history }) => h("polyline", { class: color(peer), points: history.map(([sent], index) =>
      [415 - (370 * (history.length - 1 - index)) / HISTORY, y(sent * 8e-6)]).join(" ") })),
  ];
}

function waitBars({ processes }) {
  const longest = Math.max(1, ...processes.map((row) => row.waited_for_s));
  return processes.map((row) => h("div", {},
    bar(`rank ${row.rank ?? "–"} on ${short(row.machine)}`, row.peer, row.waited_for_s / longest, duration(row.waited_for_s)),
    note(`process ${row.pid}, ${row.state}${row.steps_per_s ? `, spends ${percent(row.waiting_share)} of its time waiting` : ""}`)));
}

const clock = new Intl.DateTimeFormat(undefined, { dateStyle: "short", timeStyle: "medium" });
const eventLine = (event) => h("li", {},
  h("span", { class: "note" }, `${clock.format(event.at * 1000)} ${event.machine} | `), coloredLabel(event.kind), `: ${event.text}`);

function setOptions(selector, options, value) {
  patch(find(selector), options.map(([key, name]) => h("option", { value: key }, name)));
  if (find(selector).value !== value) find(selector).value = value;
}

function draw() {
  const job = overview.jobs.find(({ name }) => name === choice.job);
  const jobs = job ? [job] : overview.jobs;
  const machines = overview.machines.filter((machine) => !job || job.peers.includes(machine.peer));
  const ops = overview.ops.filter((op) => !job || op.job === job.name);
  // Prefer the selected machine, then one that has observed operations, then this machine.
  const priority = (m) => 4 * (m.peer === choice.observer) + 2 * ops.some((op) => op.seen_by === m.peer) + m.here;
  const observer = machines.toSorted((a, b) => priority(b) - priority(a))[0]?.peer ?? "";
  const fill = (selector, parts, empty) => patch(find(selector), parts.length || !empty ? parts : [note(empty)]);
  setOptions("#job", [["", "all"], ...overview.jobs.map(({ name }) => [name, name])], job?.name ?? "");
  setOptions("#observer", machines.map((machine) => [machine.peer, machine.name]), observer);
  table(machines);
  const workerJobs = job ? [] : overview.worker_jobs ?? [];
  fill("#jobs", [...jobs.map(jobCard), ...workerJobs.map(workerJobLine)],
    "No job is reporting. To list the jobs on workers, run: frogzmq jobs");
  fill("#reasons", machines.filter((m) => m.reason).map((m) => h("p", {}, `${m.name} is `, coloredLabel(m.state), `: ${m.reason}`)));
  fill("#map", networkMap(machines, observer));
  fill("#timeline", timeline(ops.filter((op) => op.seen_by === observer)), "No operation has gone through this machine's peer.");
  fill("#throughput", throughput(machines));
  fill("#waits", jobs.flatMap(waitBars), "No ranks.");
  fill("#events", overview.events.toReversed().map(eventLine));
}

// ------------------------------------------------------------------------------------- sweeps
let sweeps = { names: [], sweep: null };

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

function sweepChart(name, lines, marks) {
  if (!lines.some(({ points }) => points.length)) return [];
  const axis = name.endsWith("loss") ? lossAxis(lines) : {};
  const { viewBox, axes, path, curve } = plot(lines.flatMap(({ points }) => points), { width: 480, height: 300, ...axis });
  const chosen = lines.find(({ line }) => line === choice.line);
  return h("figure", {},
    h("figcaption", {}, h("span", {}, `${name}${axis.logarithmic ? " (log scale)" : ""}`), h("span", {}, chosen ? `line ${chosen.line}` : "")),
    h("svg", { viewBox, role: "img", "aria-label": `${name} of each line over the steps` }, axes,
      lines.toReversed().map((row) => h("g", marks(row), curve(row.points), h("path", { class: "target", d: path(row.points) })))),
    axis.isCut ? note(`Losses above ${formatMetric(axis.ceiling, 3)} are drawn at the top edge.`) : []);
}

function sweepLegend({ lines, metrics }, marks, style) {
  const metric = (value) => (value === null ? "–" : h("span", { class: typeof value === "string" ? "bad" : "" }, formatMetric(value)));
  const swatch = (row) => h("svg", { class: style(row), "aria-hidden": true }, h("path", { class: "curve", d: "M1,5h24" }));
  const columns = [["Line", (row) => [swatch(row), row.line]], ["State", (row) => coloredLabel(row.state)],
    ...metrics.map((name, index) => [name, (row) => metric(row.values[index])]),
    ...(lines.some((row) => row.best_step !== null) ? [["Best step", (row) => row.best_step ?? "–"]] : []),
    ["Step", (row) => row.step ?? "–"]];
  return h("div", { class: "legend scrolls" }, h("table", { "aria-label": "Lines, best first" },
    h("thead", {}, h("tr", {}, columns.map(([title]) => h("th", {}, title)))),
    h("tbody", {}, lines.map((row) => h("tr", { ...marks(row, ""), tabindex: 0 }, columns.map(([, cell]) => h("td", {}, cell(row))))))));
}

function drawSweep() {
  const { names, sweep } = sweeps;
  find("#sweeps").hidden = !sweep;
  if (!sweep) return;
  const { lines } = sweep;
  // Colors follow the line numbers, so they stay when two lines change places.
  const colored = lines.slice(0, COLORED_LINES).toSorted((a, b) => a.line - b.line);
  const style = (row, index = colored.findIndex(({ line }) => line === row.line)) => (index < 0 ? "other" : `c${index % 6}${index < 6 ? "" : " dashed"}`);
  const marks = (row, base = style(row)) => ({ class: `${base}${row.line === choice.line ? " chosen" : ""}`, "data-line": row.line });
  const hasBest = lines.some((row) => row.best_step !== null);
  const states = Object.entries(sweep.states).sort();
  const total = states.reduce((sum, [, count]) => sum + count, 0);
  const charts = sweep.metrics.flatMap((name) =>
    sweepChart(name, lines.map(({ line, curves, points }) => ({ line, points: curves[name] ?? points })), marks));
  setOptions("#sweep", names.map((name) => [name, name]), sweep.name);
  patch(find("#sweep-lines"), [
    h("p", {}, `${states.map(([state, count]) => `${count} ${state}`).join(", ")}.`,
      sweep.sorted_by ? ` Sorted by ${hasBest ? "" : "the last "}${sweep.sorted_by}, ${sweep.descending ? "highest" : "lowest"} first.` : "",
      hasBest ? " Lines with a best step show the evaluation of their best model. Other values are the last." : "",
      sweep.diverged ? ` Lines whose loss is not finite: ${sweep.diverged} of ${total}.` : "",
      total > lines.length ? ` Showing ${lines.length} of ${total} lines: the first in this order, and running ones.` : "",
      lines.length > COLORED_LINES ? ` The first ${COLORED_LINES} are in color.` : ""),
    h("div", { class: "overlay" },
      charts[0] ?? note("No line has reported a metric. To report one, call frogzmq.log(loss=value)."),
      sweepLegend(sweep, marks, style), charts.slice(1)),
    note(`To see each line's arguments, run: frogzmq jobs ${sweep.name}`),
    ...(sweep.is_stale ? [h("p", { class: "warn" }, "This is the last recorded state. To keep it current, run: frogzmq peer")] : [])]);
}

async function loadSweeps() {
  const name = choice.sweep;
  const reply = await fetch(`sweeps?${new URLSearchParams({ name })}`).then((response) => response.json()).catch(() => null);
  if (!reply || name !== choice.sweep) return; // the status line reports a lost connection
  sweeps = reply;
  drawSweep();
}

async function pollSweeps() {
  if (!choice.paused && !document.hidden) await loadSweeps();
  setTimeout(pollSweeps, SWEEP_POLL_MS);
}

function highlight(element) {
  const line = Number(element?.closest("[data-line]")?.dataset.line ?? 0);
  if (line === choice.line) return;
  choice.line = line;
  drawSweep();
}

// ------------------------------------------------------------------------------------- live updates
const status = (tone, text) => patch(find("#status"), [h("span", { class: tone }, text)]);
let source = null;

// Disconnects while the page is paused or hidden, so that the server stops polling the peers.
function listen() {
  source?.close();
  if (choice.paused || document.hidden) return status("warn", "Paused");
  source = new EventSource("live");
  source.onerror = () => status("bad", "Disconnected from frogzmq peek --web. Showing the last data received.");
  source.onmessage = (message) => {
    overview = JSON.parse(message.data);
    const here = overview.machines.find((machine) => machine.here && machine.answers);
    status(here ? "note" : "bad", here ? `Live from ${here.name}` : "No peer is responding on this machine.");
    draw();
  };
}

function choose(changes) {
  Object.assign(choice, changes);
  draw();
}

find("#machines thead").onclick = ({ target }) => {
  const column = Number(target.value);
  if (target.value) choose({ column, ascending: column === choice.column ? !choice.ascending : column < 2 });
};
find("#job").onchange = ({ target }) => choose({ job: target.value });
find("#observer").onchange = ({ target }) => choose({ observer: target.value });
find("#sweep").onchange = ({ target }) => {
  choice.sweep = target.value;
  loadSweeps();
};
for (const type of ["pointerover", "focusin"]) find("#sweeps").addEventListener(type, ({ target }) => highlight(target));
for (const type of ["mouseleave", "focusout"]) find("#sweeps").addEventListener(type, () => highlight(null));
find("#pause").onclick = ({ target }) => {
  choice.paused = !choice.paused;
  target.setAttribute("aria-pressed", choice.paused);
  listen();
};
find("#theme").onclick = () => {
  const style = document.documentElement.style;
  const dark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  style.colorScheme = dark ? "light" : "dark";
};
document.onvisibilitychange = listen;
draw();
listen();
pollSweeps();
