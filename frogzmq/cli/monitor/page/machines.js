// Draws the machines, the events and the details from an overview (see fabric.py).
import { clock, coloredLabel, duration, find, h, mbit, note, opName, patch, percent, short } from "./dom.js";

const MAX_OPS = 3;
const MAX_FULL_MAP_MACHINES = 6; // with more machines, the map shows only the selected machine's links
const HISTORY = 60; // samples in the throughput chart, one per second

let overview = { jobs: [], waiting: [], machines: [], ops: [], events: [] };
const choice = { job: "", observer: "", column: 0, ascending: true };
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

const eventLine = (event) => h("li", {},
  h("span", { class: "note" }, `${clock.format(event.at * 1000)} ${event.machine} | `), coloredLabel(event.kind), `: ${event.text}`);

function setOptions(selector, options, value) {
  patch(find(selector), options.map(([key, name]) => h("option", { value: key }, name)));
  if (find(selector).value !== value) find(selector).value = value;
}

export function drawMachines(latest = overview) {
  overview = latest;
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
  table(overview.machines);
  find("#cluster").hidden = find("#details").hidden = !overview.machines.length;
  fill("#reasons", overview.machines.filter((m) => m.reason).map((m) => h("p", {}, `${m.name} is `, coloredLabel(m.state), `: ${m.reason}`)));
  fill("#map", networkMap(machines, observer));
  fill("#timeline", timeline(ops.filter((op) => op.seen_by === observer)), "No operation has gone through this machine's peer.");
  fill("#throughput", throughput(machines));
  fill("#waits", jobs.flatMap(waitBars), "No ranks.");
  fill("#events", overview.events.toReversed().map(eventLine));
  find("#log").hidden = !overview.events.length;
}

function choose(changes) {
  Object.assign(choice, changes);
  drawMachines();
}

find("#machines thead").onclick = ({ target }) => {
  const column = Number(target.value);
  if (target.value) choose({ column, ascending: column === choice.column ? !choice.ascending : column < 2 });
};
find("#job").onchange = ({ target }) => choose({ job: target.value });
find("#observer").onchange = ({ target }) => choose({ observer: target.value });
