// Requests the state every second, and says whether what the page shows is current.
import { clock, find, h, patch } from "./dom.js";
import { drawMachines } from "./machines.js";
import { drawRuns, hasOutdatedRuns, selection } from "./runs.js";

const INTERVAL_MS = 1000;
const TIMEOUT_MS = 4000; // a suspended server or a broken tunnel neither answers nor closes the connection

// The token moves from the address into storage. Unlike a cookie, that is not sent to the machine's other ports.
const offeredToken = new URLSearchParams(location.search).get("token");
if (offeredToken) {
  localStorage.setItem("token", offeredToken);
  history.replaceState(null, "", location.pathname + location.hash);
}

let isPaused = false;
let updatedAt = null;
let request = new AbortController();
let timer;

function showStatus(tone, text, isCurrent) {
  const age = isCurrent || !updatedAt ? "" : ` This is the state at ${clock.format(updatedAt)}.`;
  patch(find("#status"), [h("span", { class: tone }, text + age)]);
  document.body.classList.toggle("frozen", !isCurrent);
}

function showPeerStatus({ peer, machines }) {
  if (peer === "silent") return showStatus("bad", "This machine's peer is not responding, so other machines are not shown.", true);
  if (hasOutdatedRuns()) return showStatus("warn", "Not all workers are answering. Dimmed runs show their last known state.", true);
  if (peer === "live") return showStatus("note", `Live from ${machines.find((machine) => machine.here).name}`, true);
  return showStatus("note", peer === "none" ? "Live. To see other machines, run frogzmq peer." : "Connecting to the peer", true);
}

async function fetchState(signal) {
  const headers = { Authorization: `Bearer ${encodeURIComponent(localStorage.getItem("token") ?? "")}` };
  const response = await fetch(`state?${selection()}`, { headers, signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]) });
  find("#login").hidden = response.status !== 401;
  return response.status === 401 ? null : response.json();
}

// Replaces any request that is under way. While the page is paused or hidden, the server stops polling the peers.
async function update() {
  clearTimeout(timer);
  request.abort();
  const { signal } = (request = new AbortController());
  const state = await fetchState(signal).catch(() => undefined);
  if (signal.aborted) return;
  if (!isPaused && !document.hidden) timer = setTimeout(update, INTERVAL_MS);
  if (state === undefined) return showStatus("bad", "Disconnected from frogzmq peek --web. Trying again.", false);
  if (state === null) return showStatus("bad", "The token is missing or no longer valid.", false);
  updatedAt = Date.now();
  drawRuns(state);
  drawMachines(state.overview);
  return isPaused || document.hidden ? showStatus("warn", "Paused.", false) : showPeerStatus(state.overview);
}

function pauseOrContinue() {
  if (!isPaused && !document.hidden) return update();
  clearTimeout(timer);
  request.abort();
  return showStatus("warn", "Paused.", false);
}

find("#pause").onclick = ({ target }) => {
  isPaused = !isPaused;
  target.setAttribute("aria-pressed", isPaused);
  pauseOrContinue();
};
find("#theme").onclick = () => {
  const style = document.documentElement.style;
  const dark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  style.colorScheme = dark ? "light" : "dark";
};
document.onvisibilitychange = pauseOrContinue;
window.onhashchange = () => {
  drawRuns(); // The checkboxes must not wait for the reply, or a second click would undo the first.
  update();
};
update();
