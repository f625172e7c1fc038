// The status page. It loads the history once and then gets a message each second (/api/v1/stream).
// All texts are inserted as text nodes, never as HTML, because keys and messages may contain anything.
import { bytes, clock, count, metric, h, int, nodeColour, percent, replace, span, switcher, us } from "./format.js";
import { lines, stacked } from "./charts.js";
import * as heat from "./heat.js";

const SECONDS_MAX = 360;
const EVENTS_MAX = 512;
const REGIONS_EVERY_MS = 5000;
const SILENT_MS = 3500;
const RETRY_MS = 2000;

let points = [];
let txns = null;
let events = new Map();
let latencyOf = "write";
let lastMessageMs = Date.now();
let regionsReason = "";
let regionsFetchedMs = 0;
let storeId = 0;

// ---- health and nodes ------------------------------------------------------------------------------------------

function drawHealth(status) {
  storeId = status.store_id;
  document.getElementById("health").dataset.state = status.state;
  document.querySelector("[data-testid=health-state]").textContent = status.state;
  document.querySelector("[data-testid=health-sentence]").textContent = status.sentence;
  document.getElementById("who").textContent = `${status.version} · seen from node ${status.store_id}`;
  document.getElementById("survives").textContent = status.survives_lines.join(" · ");
  document.getElementById("data-format").textContent = status.data_format_line;
  drawCopies(status);
  document.getElementById("problems").hidden = status.problems.length === 0;
  replace("problems", ...status.problems.map((problem) => {
    const others = problem.told_by.filter((id) => id !== problem.store_id);
    return h("li", { "data-value": problem.kind },
      h("b", {}, problem.cause + (others.length ? ` (reported by store ${others.join(", ")})` : "")), h("span", {}, problem.remedy));
  }));
  document.title = `${status.state === "HEALTHY" ? "" : "! "}NoKV ${status.state.toLowerCase()}`;
  const total = (id, value, text, unit) => h("span", {}, metric(id, text, value, "b"), " " + unit);
  replace("totals",
    total("reads-per-s", status.reads_per_s, count(status.reads_per_s), "reads/s"),
    total("writes-per-s", status.writes_per_s, count(status.writes_per_s), "writes/s"),
    total("read-p99", status.read_p99_us, us(status.read_p99_us), "read p99"),
    total("write-p99", status.write_p99_us, us(status.write_p99_us), "write p99"),
    total("regions", status.regions, int(status.regions), "regions"));
}

function drawCopies({ copies, copies_line }) {
  document.getElementById("copies").hidden = !copies;
  if (!copies) return;
  document.getElementById("copies-line").textContent = copies_line;
  document.getElementById("copies-bar").value = copies.done_bytes / Math.max(1, copies.done_bytes + copies.left_bytes);
}

function nodeCard(node) {
  const id = `node-${node.store_id}`;
  const down = node.state === "DOWN" || node.state === "unknown";
  const unlessDown = (text) => (down ? "–" : text);
  const entry = (name, text, value, key) => h("div", {}, h("dt", {}, name), metric(`${id}-${key}`, text, value, "dd"));
  const ended = node.children.filter((child) => child.state !== "running").map((child) => `${child.name} is ${child.state}, ended with ${child.last_end}`);
  const restarts = node.children.reduce((sum, child) => sum + child.restarts, 0);
  const why = [node.note, ...ended].filter(Boolean).join("; ");
  const name = node.http_addr && node.store_id !== storeId && !down
    ? h("a", { href: `//${node.http_addr}/` }, `node ${node.store_id}`) : `node ${node.store_id}`;
  return h("article", { class: down ? "card down" : "card", colour: nodeColour(node.store_id), "data-testid": id },
    h("div", { class: "top" }, h("b", {}, name), h("span", { class: `state ${node.state}`, "data-testid": `${id}-state`, "data-value": node.state }, node.state),
      h("span", { class: "addr" }, node.client_addr)),
    h("dl", {},
      entry("up", unlessDown(span(node.up_ms)), node.up_ms, "up"),
      entry("workers", down ? "?" : `${node.workers_up}/${node.workers}`, `${node.workers_up}/${node.workers}`, "workers"),
      entry("regions", unlessDown(int(node.regions)), node.regions, "regions"),
      entry("leaders", unlessDown(int(node.leaders)), node.leaders, "leaders"),
      entry("ops/s", unlessDown(count(node.reads_per_s + node.writes_per_s)), node.reads_per_s + node.writes_per_s, "ops"),
      entry("write p99", unlessDown(us(node.write_p99_us)), node.write_p99_us, "p99"),
      entry("cpu", unlessDown(percent(node.cpu)), node.cpu, "cpu"),
      entry("memory", unlessDown(bytes(node.rss_bytes)), node.rss_bytes, "memory"),
      entry("disk free", unlessDown(bytes(node.disk_free_bytes)), node.disk_free_bytes, "disk"),
      entry("group 0", unlessDown(node.control_role || "–"), node.control_role, "control"),
      entry("restarts", unlessDown(int(restarts)), restarts, "restarts"),
      entry("heartbeat", node.age_ms < 0 ? "never" : node.store_id === storeId ? "here" : span(node.age_ms), node.age_ms, "age")),
    why ? h("p", { class: "why", "data-testid": `${id}-why` }, why) : null);
}

// ---- workers, regions, round trips -----------------------------------------------------------------------------

function workerRows(worker) {
  const id = `worker-${worker.store_id}-${worker.worker_id}`;
  const cell = (key, text, value) => h("td", {}, metric(`${id}-${key}`, text, value));
  const bar = (key, share, text) => {
    const fill = h("i");
    fill.style.width = `${Math.min(100, 100 * share)}%`;
    return h("td", { class: "wide" }, h("div", { class: "bar" }, fill, metric(`${id}-${key}`, text, share)));
  };
  const map = worker.map_bytes ? worker.map_used_bytes / worker.map_bytes : 0;
  const row = h("tr", { colour: nodeColour(worker.store_id), "data-testid": id },
    h("td", {}, h("span", { class: "swatch" }), `${worker.store_id} / ${worker.worker_id}`),
    h("td", {}, h("span", { class: `state ${worker.state}`, "data-testid": `${id}-state`, "data-value": worker.state }, worker.state)),
    bar("loop", worker.loop, percent(worker.loop)),
    cell("ops", count(worker.reads_per_s + worker.writes_per_s), worker.reads_per_s + worker.writes_per_s),
    cell("p99", us(worker.p99_us), worker.p99_us),
    cell("queue", int(worker.queue), worker.queue),
    cell("fsync", us(worker.sync_us), worker.sync_us),
    bar("map", map, `${percent(map)} of ${bytes(worker.map_bytes)}`),
    cell("regions", `${worker.regions} (${worker.leaders} led)`, worker.regions),
    cell("lag", int(worker.apply_backlog), worker.apply_backlog),
    cell("memory", bytes(worker.rss_bytes), worker.rss_bytes),
    cell("restarts", int(worker.restarts), worker.restarts));
  if (!worker.note) return [row];
  return [row, h("tr", {}, h("td", { colspan: "12", class: "note", "data-testid": `${id}-note` }, worker.note))];
}

function drawRegions(list) {
  const stores = [...new Set(list.flatMap((region) => region.stores))].sort((a, b) => a - b);
  replace("space-legend", ...stores.map((id) => h("span", { colour: nodeColour(id) }, h("i", { class: "swatch" }), `leader on node ${id}`)), "hatched: a replica is missing");
  replace("space", ...list.map((region) => {
    const under = region.replicas_up < region.stores.length;
    const classes = [region.leader_store ? "" : "none", under ? "under" : ""].join(" ").trim();
    const title = `region ${region.region_id} [${region.start || "-inf"}, ${region.end || "+inf"}) leader ${region.leader_store || "none"}, ${region.replicas_up}/${region.stores.length} replicas`;
    return h("div", { role: "listitem", title, class: classes || undefined, colour: region.leader_store ? nodeColour(region.leader_store) : undefined, "data-testid": `region-${region.region_id}`, "data-value": region.leader_store }, list.length <= 48 ? String(region.region_id) : "");
  }));
  const under = list.filter((region) => region.replicas_up < region.stores.length).length;
  const leaderless = list.filter((region) => !region.leader_store).length;
  document.getElementById("space-summary").textContent = `${list.length} regions, ${leaderless} without a leader, ${under} under-replicated`;
  document.querySelector("#regions tbody").replaceChildren(...list.map((region) => h("tr", {},
    h("td", {}, String(region.region_id)), h("td", {}, region.start || "-inf"), h("td", {}, region.end || "+inf"),
    h("td", {}, region.leader_store ? `node ${region.leader_store}` : "none"), h("td", {}, region.worker_id === null ? "?" : String(region.worker_id)),
    h("td", {}, `${region.replicas_up}/${region.stores.length} on ${region.stores.join(", ")}`),
    h("td", {}, int(region.reads_per_s)), h("td", {}, int(region.writes_per_s)), h("td", {}, int(region.conflicts_per_s)))));
  heat.setRegions(list);
}

// Browsers refuse a relative URL if the address of the page contains a password.
const urlOf = (path) => location.origin + path;

async function fetchRegions(reason) {
  const now = Date.now();
  if (reason === regionsReason && now - regionsFetchedMs < REGIONS_EVERY_MS) return;
  regionsReason = reason;
  regionsFetchedMs = now;
  const answer = await fetch(urlOf("/api/v1/regions"));
  if (answer.ok) drawRegions((await answer.json()).regions);
}

function drawRoundTrips(nodes) {
  const ids = nodes.map((node) => node.store_id);
  const row = (from) => h("tr", {}, h("th", {}, `node ${from.store_id}`), ...ids.map((to) => {
    if (to === from.store_id) return h("td", { class: "self" }, "·");
    const value = from.rtt_us[String(to)];
    return h("td", {}, metric(`rtt-${from.store_id}-${to}`, value === undefined ? "–" : us(Math.max(1, value)), value ?? ""));
  }));
  replace("rtt", h("tr", {}, h("th", {}, "from \\ to"), ...ids.map((id) => h("th", {}, `node ${id}`))), ...nodes.map(row));
}

// ---- charts ----------------------------------------------------------------------------------------------------

const column = (name) => points.map((point) => point[name]);
const legend = (id, entries) => replace(id, ...entries.map(({ name, colour, text, key, value }) =>
  h("span", { colour }, h("i", { class: "swatch" }), `${name} `, metric(key, text, value, "b"))));

function drawCharts() {
  const last = points[points.length - 1];
  if (!last || !txns) return;
  const ranks = [["p50", "var(--n5)"], ["p99", "var(--n1)"], ["p999", "var(--n6)"]];
  lines(document.getElementById("latency-chart"), ranks.map(([rank, colour]) => ({ values: column(`${latencyOf}_${rank}_us`), colour })), us);
  legend("latency-legend", ranks.map(([rank, colour]) => {
    const value = last[`${latencyOf}_${rank}_us`];
    return { name: rank.replace("p999", "p99.9"), colour, text: us(value), key: `latency-${rank}`, value };
  }));
  const stages = [["queue", "var(--n5)"], ["propose", "var(--n1)"], ["sync", "var(--n2)"], ["apply", "var(--n4)"]];
  stacked(document.getElementById("path-chart"), stages.map(([stage, colour]) => ({ values: column(`${stage}_us`), colour })), us);
  const names = { queue: "queue", propose: "propose and replicate", sync: "fsync", apply: "apply" };
  legend("path-legend", stages.map(([stage, colour]) => ({ name: names[stage], colour, text: us(last[`${stage}_us`]), key: `path-${stage}`, value: last[`${stage}_us`] })));
  const outcomes = [["committed", "committed_per_s", "var(--n3)"], ["conflict", "conflicts_per_s", "var(--n2)"], ["rolled_back", "rolled_back_per_s", "var(--n6)"]];
  lines(document.getElementById("txn-chart"), outcomes.map(([, field, colour]) => ({ values: column(field), colour })), (value) => count(value) + "/s");
  legend("txn-legend", [...outcomes.map(([name, , colour]) => ({ name: name.replace("_", " "), colour })), { name: "unknown", colour: "var(--dim)" }].map((one) => {
    const key = one.name.replace(" ", "_");
    return { ...one, text: int(txns.outcomes[key]), key: `txn-${key}`, value: txns.outcomes[key] };
  }));
  const lag = txns.gc_lag_ms === null ? "no safe point yet" : `old versions of the last ${span(txns.gc_lag_ms)} are kept`;
  replace("txn-locks", metric("locks", `${int(txns.locks)} locks`, txns.locks), ", oldest ",
    metric("oldest-lock", txns.locks ? span(txns.oldest_lock_age_ms) : "–", txns.oldest_lock_age_ms), `; ${lag}`);
}

// ---- events ----------------------------------------------------------------------------------------------------

function addEvents(list) {
  for (const event of list) events.set(`${event.store_id}.${event.number}`, event);
  if (events.size > EVENTS_MAX) events = new Map([...events].slice(-EVENTS_MAX));
  if (list.length) drawEvents();
}

function drawEvents() {
  const words = document.getElementById("events-filter").value.toLowerCase().split(/\s+/).filter(Boolean);
  const all = [...events.values()].sort((a, b) => b.wall_ms - a.wall_ms || b.number - a.number);
  const shown = all.filter((event) => {
    const text = `node ${event.store_id} ${event.level} ${event.kind} ${event.text}`.toLowerCase();
    return words.every((word) => text.includes(word));
  });
  replace("events", ...(shown.length ? shown.map((event) => h("li", { class: event.level },
    h("time", { datetime: new Date(event.wall_ms).toISOString() }, clock(event.wall_ms)), h("span", { class: "dim" }, `node ${event.store_id}`),
    h("span", { class: "kind" }, event.kind), h("span", {}, event.text))) : [h("li", { class: "empty" }, "no events")]));
}

// ---- the stream ------------------------------------------------------------------------------------------------

function showSecond(message) {
  lastMessageMs = Date.now();
  drawHealth(message.status);
  replace("nodes", ...message.nodes.map(nodeCard));
  replace("workers", ...message.workers.flatMap(workerRows));
  drawRoundTrips(message.nodes);
  const last = points[points.length - 1];
  if (!last || message.point.wall_ms > last.wall_ms) points = [...points, message.point].slice(-SECONDS_MAX);
  txns = message.txns;
  drawCharts();
  heat.add(message.column, message.rows);
  addEvents(message.events);
  fetchRegions(`${message.status.sentence} ${message.column.rows}`);
}

function checkSilence() {
  const silentMs = Date.now() - lastMessageMs;
  const line = document.getElementById("connection");
  line.hidden = silentMs < SILENT_MS;
  if (!line.hidden) {
    line.textContent = `No data from this node for ${span(silentMs)}. The values are outdated.`;
    document.getElementById("health").dataset.state = "STALE";
  }
}

async function load() {
  const [history, past] = await Promise.all(["/api/v1/heat", "/api/v1/events"].map((path) => fetch(urlOf(path)).then((answer) => answer.json())));
  points = history.points;
  heat.load(history);
  addEvents(past.events);
}

// After an interruption the browser opens the stream again by itself. After a refusal it does not, for example while the
// node starts or has too many streams.
async function connect() {
  let stream = null, failed = false, wasOpen = false;
  const retry = () => {
    if (failed) return;
    failed = true;
    stream?.close();
    setTimeout(connect, RETRY_MS);
  };
  try {
    await load();
  } catch {
    return retry();
  }
  stream = new EventSource(urlOf("/api/v1/stream"));
  stream.addEventListener("open", () => {
    if (wasOpen) load().catch(retry); // load what has happened meanwhile
    wasOpen = true;
  });
  stream.addEventListener("message", (event) => showSecond(JSON.parse(event.data)));
  stream.addEventListener("error", () => { if (stream.readyState === EventSource.CLOSED) retry(); });
}

switcher("latency-switch", ["write", "read"], latencyOf, (name) => { latencyOf = name; drawCharts(); });
document.getElementById("events-filter").addEventListener("input", drawEvents);
setInterval(checkSilence, 500);
connect();
