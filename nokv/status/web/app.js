// The status page. It asks its node twice a second for the present and the new history (/api/v1/update).
// All texts are inserted as text nodes, never as HTML, because keys and messages may contain anything.
import { bytes, clock, count, metric, h, int, nodeColour, percent, replace, span, switcher, us } from "./format.js";
import { lines, stacked } from "./charts.js";
import * as heat from "./heat.js";
import { fromApi, fromInput, keyElement, keyText } from "./keys.js";

const SECONDS_MAX = 360;
const EVENTS_MAX = 512;
const REGIONS_EVERY_MS = 5000;
const SILENT_MS = 3500;
const POLL_MS = 500;
const REFUSED_POLL_MS = 5000; // the browser asks for the token with each attempt
const REQUEST_MS = 60_000; // includes the time in which the user types the token

let latest = null;
let points = [];
let events = new Map();
let regions = [];
let latencyOf = "write";
let latestMs = Date.now();
let regionsReason = "";
let regionsFetchedMs = 0;
let storeId = 0;

// ---- health and nodes ------------------------------------------------------------------------------------------

function drawBadge(state, sentence, fails) {
  Object.assign(document.getElementById("health").dataset, { state, fails });
  replace("health-state", state);
  replace("health-sentence", sentence);
  document.title = `${state === "HEALTHY" ? "" : "! "}NoKV ${fails ? "failing" : state.toLowerCase()}`;
}

function drawHealth(status) {
  storeId = status.store_id;
  drawBadge(status.state, status.sentence, status.requests_fail);
  document.body.classList.toggle("cut-off", status.cut_off);
  replace("who", `${status.version} · seen from node ${status.store_id}`);
  replace("survives", status.survives_lines.join(" · "));
  replace("data-format", status.data_format_line);
  drawCopies(status);
  document.getElementById("problems").hidden = status.problems.length === 0;
  replace("problems", ...status.problems.map((problem) => {
    const others = problem.told_by.filter((id) => id !== problem.store_id);
    return h("li", { "data-value": problem.kind, "data-key": `${problem.kind} ${problem.store_id}` },
      h("b", {}, problem.cause + (others.length ? ` (reported by store ${others.join(", ")})` : "")), h("span", {}, problem.remedy));
  }));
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
  replace("copies-line", copies_line);
  document.getElementById("copies-bar").value = copies.done_bytes / Math.max(1, copies.done_bytes + copies.left_bytes);
}

const isLoopback = (address) => /^(127\.|localhost\b|\[::1\])/.test(address);

// A loopback address leads to another node only in a browser on that node's machine, and not through a tunnel.
function pageOf(node) {
  const address = node.page_addr;
  if (node.store_id === storeId || latest.nodes.some((other) => other !== node && other.page_addr === address)) return "";
  const own = latest.nodes.find((one) => one.store_id === storeId)?.page_addr ?? "";
  const isLocal = isLoopback(location.host) && own.endsWith(`:${location.port}`);
  return isLoopback(address) && !isLocal ? "" : address;
}

function nodeCard(node) {
  const id = `node-${node.store_id}`;
  const down = ["DOWN", "unknown"].includes(node.last_state ?? node.state);
  const unlessDown = (text) => (down ? "–" : text);
  const entry = (name, text, value, key) => h("div", {}, h("dt", {}, name), metric(`${id}-${key}`, text, value, "dd"));
  const ended = node.children.filter((child) => child.state !== "running").map((child) => `${child.name} is ${child.state}, ended with ${child.last_end}`);
  const restarts = node.children.reduce((sum, child) => sum + child.restarts, 0);
  const why = [node.note, ...ended].filter(Boolean).join("; ");
  const page = down ? "" : pageOf(node);
  const name = page ? h("a", { href: `//${page}/` }, `node ${node.store_id}`) : `node ${node.store_id}`;
  const labels = Object.entries(node.labels).map(([level, value]) => `${level} ${value}`).join(" · ");
  return h("article", { class: down ? "card down" : "card", colour: nodeColour(node.store_id), "data-testid": id },
    h("div", { class: "top" }, h("b", {}, name), h("span", { class: `state ${node.state}`, "data-testid": `${id}-state`, "data-value": node.state }, node.state),
      h("span", { class: "addr" }, node.client_addr)),
    labels ? h("p", { class: "labels", "data-testid": `${id}-labels` }, labels) : null,
    node.leaving ? h("p", { class: "leaving", "data-testid": `${id}-leaving` }, "being decommissioned") : null,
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
      entry("heartbeat", node.age_ms < 0 ? "never" : node.store_id === storeId ? unlessDown("here") : span(node.age_ms), node.age_ms, "age")),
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
  return [row, h("tr", { "data-key": `${id}-note` }, h("td", { colspan: "12", class: "note", "data-testid": `${id}-note` }, worker.note))];
}

function drawRegions(list) {
  regions = list;
  const stores = [...new Set(list.flatMap((region) => region.stores))].sort((a, b) => a - b);
  replace("space-legend", ...stores.map((id) => h("span", { colour: nodeColour(id) }, h("i", { class: "swatch" }), `leader on node ${id}`)), "hatched: a replica is missing");
  replace("space", ...list.map((region) => {
    const under = region.replicas_up < region.stores.length;
    const classes = [region.leader_store ? "" : "none", under ? "under" : ""].join(" ").trim();
    const title = `region ${region.region_id} [${keyText(region.start, "-inf")}, ${keyText(region.end, "+inf")}) leader ${region.leader_store || "none"}, ${region.replicas_up}/${region.stores.length} replicas`;
    return h("div", { role: "listitem", title, class: classes || undefined, colour: region.leader_store ? nodeColour(region.leader_store) : undefined, "data-testid": `region-${region.region_id}`, "data-value": region.leader_store }, list.length <= 48 ? String(region.region_id) : "");
  }));
  const under = list.filter((region) => region.replicas_up < region.stores.length).length;
  const leaderless = list.filter((region) => !region.leader_store).length;
  const isCutOff = latest.status.cut_off;
  replace("space-summary", `${list.length} regions, ${isCutOff ? "in an unknown state" : `${leaderless} without a leader, ${under} under-replicated`}`);
  replace("region-rows", ...list.map((region) => h("tr", { "data-key": region.region_id },
    h("td", {}, String(region.region_id)), h("td", {}, keyElement(region.start, "-inf")), h("td", {}, keyElement(region.end, "+inf")),
    h("td", {}, region.leader_store ? `node ${region.leader_store}` : isCutOff ? "?" : "none"), h("td", {}, region.worker_id === null ? "?" : String(region.worker_id)),
    h("td", {}, `${region.replicas_up}/${region.stores.length} on ${region.stores.join(", ")}`),
    h("td", {}, int(region.reads_per_s)), h("td", {}, int(region.writes_per_s)), h("td", {}, int(region.conflicts_per_s)))));
  drawFound();
}

function foundRegion(text) {
  let key;
  try {
    key = fromInput(text);
  } catch {
    return ["the digits after hex: or b64: are invalid"];
  }
  const region = regions.find((one) => fromApi(one.start) <= key && (!one.end || key < fromApi(one.end)));
  if (!region) return ["no region is listed for this key yet"];
  const leader = region.leader_store ? `leader node ${region.leader_store}, worker ${region.worker_id ?? "?"}` : "no known leader";
  return [`region ${region.region_id} [`, keyElement(region.start, "-inf"), ", ", keyElement(region.end, "+inf"), `), ${leader}`];
}

function drawFound() {
  const text = document.getElementById("find-key").value;
  replace("found", ...(text ? foundRegion(text) : []));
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
  if (!last) return;
  const { txns } = latest;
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
  const outcomes = [["committed", "committed_per_s", "var(--n3)"], ["conflict", "conflicts_per_s", "var(--n2)"], ["rolled_back", "rolled_back_per_s", "var(--n6)"], ["unknown", "unknown_per_s", "var(--dim)"]];
  const rate = (value) => count(value) + "/s";
  lines(document.getElementById("txn-chart"), outcomes.map(([, field, colour]) => ({ values: column(field), colour })), rate);
  legend("txn-legend", outcomes.map(([name, field, colour]) => ({ name: name.replace("_", " "), colour, text: rate(last[field]), key: `txn-${name}`, value: last[field] })));
  const lag = txns.gc_lag_ms === null ? "no safe point yet" : `old versions of the last ${span(txns.gc_lag_ms)} are kept`;
  replace("txn-locks", metric("locks", `${int(txns.locks)} locks`, txns.locks), ", oldest ",
    metric("oldest-lock", txns.locks ? span(txns.oldest_lock_age_ms) : "–", txns.oldest_lock_age_ms), `; ${lag}`);
}

// ---- events ----------------------------------------------------------------------------------------------------

const eventKey = (event) => `${event.store_id}.${event.number}`;

function addEvents({ events: list, continues }) {
  if (!continues) events = new Map();
  for (const event of list) events.set(eventKey(event), event);
  if (events.size > EVENTS_MAX) events = new Map([...events].slice(-EVENTS_MAX));
  if (list.length || !continues) drawEvents();
}

// A pattern for each term of a filter. A number matches only as a whole, and together with the noun before it.
function patternsOf(filter) {
  return [...filter.toLowerCase().matchAll(/(?:(node|store|region|worker|group)\s*)?(\d+)(?!\S)|\S+/g)].map(([word, noun, number]) => {
    if (!number) return new RegExp(word.replace(/\W/g, "\\$&"));
    const nouns = ["node", "store"].includes(noun) ? "(node|store)" : noun;
    return new RegExp(`\\b${nouns ? `${nouns} ` : ""}${number}\\b`);
  });
}

function drawEvents() {
  const patterns = patternsOf(document.getElementById("events-filter").value);
  const all = [...events.values()].sort((a, b) => b.wall_ms - a.wall_ms || b.number - a.number);
  const shown = all.filter((event) => {
    const text = `node ${event.store_id} ${event.level} ${event.kind} ${event.text}`.toLowerCase();
    return patterns.every((pattern) => pattern.test(text));
  });
  replace("events", ...(shown.length ? shown.map((event) => h("li", { class: event.level, "data-key": eventKey(event) },
    h("time", { datetime: new Date(event.wall_ms).toISOString() }, clock(event.wall_ms)), h("span", { class: "dim" }, `node ${event.store_id}`),
    h("span", { class: "kind" }, event.kind), h("span", {}, event.text))) : [h("li", { class: "empty" }, "no events")]));
}

// ---- updates ---------------------------------------------------------------------------------------------------

function drawNodes(nodes, workers) {
  replace("nodes", ...nodes.map(nodeCard));
  replace("workers", ...workers.flatMap(workerRows));
  drawRoundTrips(nodes);
}

function drawUpdate(update) {
  latest = update;
  latestMs = Date.now();
  document.body.classList.remove("stale");
  document.getElementById("connection").hidden = true;
  drawHealth(update.status);
  drawNodes(update.nodes, update.workers);
  points = [...(update.continues ? points : []), ...update.points].slice(-SECONDS_MAX);
  if (update.points.length) drawCharts();
  heat.add(update);
  addEvents(update);
}

function drawUnknown(cause) {
  document.body.classList.add("stale");
  drawBadge("UNKNOWN", cause, false);
  if (!latest) return;
  document.getElementById("connection").hidden = false;
  replace("connection", `No data from this node since ${clock(latestMs)}. The dimmed values are from that time.`);
  const unknown = (one) => ({ ...one, state: "unknown", last_state: one.state, note: "", rtt_us: {} });
  drawNodes(latest.nodes.map(unknown), latest.workers.map(unknown));
}

const NO_ANSWER = "the node that serves this page does not answer: it is down or hangs, or the connection to it is lost";

// The document at a path. Throws an error whose `cause` is the HTTP status, or 0 without a reply.
async function get(path) {
  const silence = setTimeout(drawUnknown, SILENT_MS, NO_ANSWER);
  let answer, body;
  try {
    // Browsers refuse a relative URL if the address of the page contains a password.
    answer = await fetch(location.origin + path, { signal: AbortSignal.timeout(REQUEST_MS) });
    body = await answer.text();
  } catch {
    throw new Error(NO_ANSWER, { cause: 0 });
  } finally {
    clearTimeout(silence);
  }
  if (answer.ok) return JSON.parse(body);
  const reason = answer.status === 401 ? "the node does not accept the token: enter a valid one" : `HTTP ${answer.status}: ${body.slice(0, 200)}`;
  throw new Error(reason, { cause: answer.status });
}

// The list of regions can be long, so it is fetched only after a visible change, and every few seconds for its rates.
async function updateRegions(update) {
  const column = update.columns.at(-1);
  if (!column && update.continues) return;
  const reason = `${update.status.sentence} ${column?.rows} ${column?.leaders}`;
  if (reason === regionsReason && Date.now() - regionsFetchedMs < REGIONS_EVERY_MS) return;
  drawRegions((await get("/api/v1/regions")).regions);
  regionsReason = reason;
  regionsFetchedMs = Date.now();
}

async function poll() {
  for (;;) {
    let pauseMs = POLL_MS;
    try {
      drawUpdate(await get(`/api/v1/update?after=${latest?.cursor ?? ""}`));
      await updateRegions(latest);
    } catch (error) {
      if (error.cause === undefined) reportError(error);
      if (error.cause === 401) pauseMs = REFUSED_POLL_MS;
      drawUnknown(error.message);
    }
    await new Promise((resolve) => { setTimeout(resolve, pauseMs); });
  }
}

switcher("latency-switch", ["write", "read"], latencyOf, (name) => { latencyOf = name; drawCharts(); });
document.getElementById("events-filter").addEventListener("input", drawEvents);
document.getElementById("find-key").addEventListener("input", drawFound);
poll();
