// Draws the list of runs, and the runs and sweeps that are open (see page_state.py).
// The selection is in the address, after the "#". Each link, checkbox and heading leads to another address.
import { overlayChart, runChart } from "./charts.js";
import { clock, coloredLabel, duration, find, formatMetric, formatNumber, h, note, opName, patch } from "./dom.js";

const HEADINGS = new Map([["line", "Line"], ["state", "State"], ["best_step", "Best step"], ["step", "Step"], ["duration_s", "Duration"]]);

export const selection = () => new URLSearchParams(location.hash.slice(1));
let state = { launches: [], launch_count: 0, panels: [] };
let highlighted = ""; // the id of the run that the user points at

// Returns the present address with some changes. Each value is the list that replaces the key's values.
function address(changes) {
  const changed = selection();
  for (const [key, values] of Object.entries(changes)) {
    changed.delete(key);
    for (const value of values) changed.append(key, value);
  }
  return `#${changed}`;
}

const toggled = (values, value) => (values.includes(value) ? values.filter((other) => other !== value) : [...values, value]);
const checkbox = (isChecked, changes, label) =>
  h("input", { type: "checkbox", "data-address": address(changes), "aria-label": label, ...(isChecked ? { checked: "" } : {}) });
const runCheckbox = ({ id, title }, changes) => checkbox(selection().getAll("run").includes(id),
  { run: toggled(selection().getAll("run"), id), ...changes }, `Compare ${title}`);
const link = ({ id, title, is_sweep }, text = title) => h("a", { href: `#${new URLSearchParams({ [is_sweep ? "sweep" : "run"]: id })}` }, text);
const showAll = (what, shown, total) => (shown < total ? h("p", {}, `Showing ${shown} of ${total} ${what}. `,
  h("a", { href: address({ all: [...selection().getAll("all"), what] }), "data-keeps-position": "" }, "Show all")) : []);
const metricCell = (value) => h("span", { class: typeof value === "string" ? "bad" : "" }, formatMetric(value));
const isOutdated = (run) => Boolean(run.last_known_state || run.outdated_lines);
const rowClass = (run) => (isOutdated(run) ? "outdated" : "");
const table = (label, headings, rows) => h("div", { class: "scrolls", tabindex: 0, role: "group", "aria-label": label },
  h("table", {}, h("thead", {}, h("tr", {}, headings)), h("tbody", {}, rows)));

function stateLabel(run) {
  if (!isOutdated(run)) return coloredLabel(run.state);
  const differs = run.last_known_state && run.last_known_state !== run.state;
  return [coloredLabel(run.state), h("span", { class: "warn" }, differs ? ` (last known: ${run.last_known_state})` : " (last known)")];
}

function metricChooser({ metrics, charts }) {
  const plotted = charts.map(({ name }) => name);
  // The empty name stands for no chart at all, because an address without names has all charts.
  const changes = (name) => ({ metric: toggled(plotted, name).length ? toggled(plotted, name) : [""] });
  return metrics.length < 2 && plotted.length === metrics.length ? [] : h("p", { class: "chooser" }, h("span", { class: "note" }, "Plot"),
    metrics.map((name) => h("label", {}, checkbox(plotted.includes(name), changes(name), `Plot ${name}`), name)));
}

// ------------------------------------------------------------------------------------- one run
function facts(run) {
  const { job } = run;
  const rate = job?.steps_per_s;
  const found = [];
  if (run.step !== null) found.push(["step", job?.total_steps ? `${run.step} / ${job.total_steps}` : run.step]);
  else if (job?.ops_done) found.push(["operations", job.ops_done]);
  if (job && job.epoch !== null) found.push(["epoch", job.epoch]);
  if (job?.steps) found.push(rate > 0 && rate < 0.1 ? ["time per step", duration(1 / rate)] : ["steps/s", formatNumber(rate)]);
  if (job?.members) found.push(["members", job.members]);
  if (run.duration_s) found.push(["elapsed", duration(run.duration_s)]);
  if (job?.speedup) found.push(["vs. fastest member", `at most ${job.speedup.toFixed(2)}×`]);
  if (job?.left_s) found.push(["remaining", duration(job.left_s)]);
  if (run.best) found.push([`best ${run.best.metric}, at step ${run.best.step}`, formatMetric(run.best.metrics[run.best.metric] ?? "–")]);
  return h("dl", {}, found.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));
}

const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));
const warning = (text) => h("p", { class: "warn" }, text);
const problems = (job) => [
  job.processes.every((process) => process.state === "waiting") ? warning("It is waiting for more machines.") : [],
  job.checkpoint_errors.map((error) => h("p", { class: "alert", role: "alert" }, h("b", {}, "Checkpoint failed"), ` on ${error}`)),
  job.error ? h("p", { class: "bad" }, job.error) : [],
  job.warnings.map(warning),
  job.waits.filter((row) => row.absent).map((row) =>
    warning(`Waiting ${duration(row.for_s)} for rank ${row.rank} on ${row.machine} in ${opName(row.op, row.what)}: ${row.why}`))];

function memberTable(job) {
  const members = job.processes.filter((row) => row.member)
    .toSorted((a, b) => a.machine.localeCompare(b.machine) || a.pid - b.pid);
  const cells = (row) => [row.machine, coloredLabel(row.state), row.pid, row.steps, row.share || "–", row.speed ? formatNumber(row.speed) : "–"];
  return table("Members", ["Member", "State", "Process", "Step", "Samples/step", "Samples/s"].map((title) => h("th", {}, title)),
    members.map((row) => h("tr", {}, cells(row).map((cell) => h("td", {}, cell)))));
}

function card(run) {
  const where = run.members.length ? ` on ${run.members.join(", ")}` : "";
  return h("section", { class: `card ${rowClass(run)}` },
    h("h2", {}, link(run), " ", h("span", { class: "state" }, stateLabel(run))),
    note(`${run.name === run.title ? "" : `${run.name}, `}launched ${clock.format(run.created_at * 1000)}${where}`),
    run.command ? h("p", {}, h("code", {}, run.command)) : [],
    run.error ? h("p", { class: "alert" }, run.error) : [],
    [run.detail, run.advice].filter(Boolean).map((text) => h("p", {}, withCode(text))),
    run.log_command ? h("p", {}, "For its output, run ", h("code", {}, run.log_command)) : [],
    facts(run),
    run.job?.total_steps ? h("progress", { max: run.job.total_steps, value: run.step ?? 0, "aria-label": "Completed steps" }) : [],
    run.job ? problems(run.job) : [],
    run.departures.map(({ text }) => warning(`┊ ${text}`)),
    metricChooser(run),
    h("div", { class: "charts" }, run.charts.map((chart) => runChart(chart, run.departures))),
    run.job?.members ? memberTable(run.job) : []);
}

// ------------------------------------------------------------------------------------- several runs
function heading(group, column) {
  const isSorted = column === group.sort;
  const descending = isSorted && !group.descending ? [""] : [];
  const title = column === "line" && !group.id ? "Run" : HEADINGS.get(column) ?? column.slice(column.indexOf(":") + 1);
  // Sorting also selects the sweep, which may only have been open because it is the latest.
  const target = address({ sort: [column], descending, ...(group.id ? { sweep: [group.id] } : {}) });
  return h("th", isSorted ? { "aria-sort": group.descending ? "descending" : "ascending" } : {},
    h("a", { href: target, "data-keeps-position": "" }, title));
}

function comparison(group) {
  // Colors follow the line numbers, so they stay when two lines change places.
  const colored = group.lines.filter(({ id }) => group.plotted.includes(id)).toSorted((a, b) => a.line - b.line).map(({ id }) => id);
  const style = (id, index = colored.indexOf(id)) => `c${index % 6}${index < 6 ? "" : " dashed"}`;
  const marks = (id, base) => ({ class: `${base}${id === highlighted ? " chosen" : ""}`, "data-run": id });
  const swatch = ({ id }) => h("svg", { class: `swatch ${style(id)}`, "aria-hidden": true },
    colored.includes(id) ? h("path", { class: "curve", d: "M1,5h24" }) : []);
  const cell = (run, column, value) => {
    if (column === "line") return [runCheckbox(run, group.id ? { sweep: [group.id] } : {}), swatch(run), link(run, group.id ? value : run.title)];
    if (column === "state") return stateLabel(run);
    if (value === null) return "–";
    if (column === "duration_s") return duration(value);
    return column.startsWith("metric:") ? metricCell(value) : value;
  };
  const causes = Map.groupBy(group.lines.filter((run) => run.error || (run.detail && (run.state !== "queued" || isOutdated(run)))),
    (run) => `${run.detail} ${run.error}`.trim());
  return h("section", { class: `comparison ${rowClass(group)}` },
    h("h2", {}, group.id ? link({ ...group, is_sweep: true }) : "Comparison", " ", h("span", { class: "state" }, stateLabel(group))),
    group.id ? note(`${group.name}, launched ${clock.format(group.created_at * 1000)}`) : [],
    table("Lines", group.columns.map((column) => heading(group, column)), group.lines.map((run) =>
      h("tr", marks(run.id, rowClass(run)), group.columns.map((column, index) => h("td", {}, cell(run, column, run.cells[index])))))),
    showAll("lines", group.lines.length, group.line_count),
    group.columns.includes("best_step") ? note("Lines with a best step show the evaluation of their best model. Other values are the last.") : [],
    [...causes].map(([cause, runs]) => h("p", { class: runs[0].state === "failed" ? "bad" : "warn" },
      group.id ? `${runs.length > 1 ? "Lines" : "Line"} ` : "", runs.map((run) => (group.id ? run.line : run.title)).join(", "), `: ${cause}`)),
    metricChooser(group),
    h("div", { class: "charts" }, group.charts.map(({ name, curves }) =>
      overlayChart(name, group.plotted.map((id, index) => ({ points: curves[index], attributes: marks(id, style(id)) }))))),
    group.plotted.length < group.line_count && group.charts.length ?
      note(`The charts show ${group.plotted.length} of ${group.line_count} runs. To choose others, tick them or sort the table.`) : []);
}

// ------------------------------------------------------------------------------------- the list
function listRow(run) {
  const cells = [[run.is_sweep ? [] : runCheckbox(run, { sweep: [] }), link(run)], stateLabel(run),
    run.score ? [h("span", { class: "note" }, `${run.score[0]} `), metricCell(run.score[1])] : "–",
    run.step ?? "–", run.duration_s ? duration(run.duration_s) : "–", clock.format(run.created_at * 1000), run.is_sweep ? "(sweep)" : run.arguments];
  return h("tr", { class: rowClass(run), "data-id": run.id }, cells.map((cell) => h("td", {}, cell)));
}

export function drawRuns(latest = state) {
  state = latest;
  const isMissing = !state.panels.length && state.launch_count > 0;
  find("#welcome").hidden = state.launch_count > 0;
  find("#list").hidden = !state.launch_count;
  patch(find("#open"), isMissing ? [h("section", {}, "This machine no longer has that run.")] :
    state.panels.map((panel) => (panel.kind === "run" ? card(panel) : comparison(panel))));
  patch(find("#runs"), [
    table("Runs", ["Name", "State", "Score", "Step", "Duration", "Launched", "Arguments"].map((title) => h("th", {}, title)), state.launches.map(listRow)),
    showAll("runs", state.launches.length, state.launch_count)].flat());
}

export const hasOutdatedRuns = () => state.panels.some(isOutdated);

function highlight(element) {
  const id = element?.closest("[data-run]")?.dataset.run ?? "";
  if (id === highlighted) return;
  highlighted = id;
  requestAnimationFrame(() => drawRuns()); // Not at once, because drawing itself can move the focus.
}

for (const type of ["pointerover", "focusin"]) find("#open").addEventListener(type, ({ target }) => highlight(target));
for (const type of ["mouseleave", "focusout"]) find("#open").addEventListener(type, () => highlight(null));
document.addEventListener("click", ({ target }) => {
  if (target.dataset.address) location.hash = target.dataset.address;
  else if (target.matches("a:not([data-keeps-position])")) scrollTo(0, 0);
});
