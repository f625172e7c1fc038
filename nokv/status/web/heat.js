// The key heat map. Each column is a second, each row is a region, and the brightness is the logarithm of the traffic.
import { bytes, clock, h, int, replace, span, switcher } from "./format.js";
import { keyElement } from "./keys.js";

const COLUMNS_MAX = 360;
const COLUMNS_MIN = 60;
// The colour map Cividis, which is also readable with red-green colour blindness.
const STOPS = [[0, 32, 77], [49, 68, 107], [102, 105, 112], [149, 143, 120], [203, 186, 105], [255, 234, 70]];
const UNITS = { reads: "reads/s", writes: "writes/s", bytes: "/s", conflicts: "conflicts/s" };

const canvas = document.getElementById("heat");
const context = canvas.getContext("2d", { willReadFrequently: true });
let metric = "writes";
let chosenByHand = false;
let columns = [];
let rows = new Map();

export function colour(share) {
  const at = Math.min(1, Math.max(0, share)) * (STOPS.length - 1);
  const low = Math.min(STOPS.length - 2, Math.floor(at));
  return STOPS[low].map((from, channel) => Math.round(from + (STOPS[low + 1][channel] - from) * (at - low)));
}

export function add(update) {
  if (!update.continues) {
    columns = [];
    rows = new Map();
  }
  for (const one of update.rows) rows.set(one.number, one);
  columns = [...columns, ...update.columns].slice(-COLUMNS_MAX);
  for (const number of rows.keys()) if (number < columns[0]?.rows) rows.delete(number);
  if (update.columns.length) draw();
}

const show = (value) => (metric === "bytes" ? bytes(value) : int(value) + " ") + UNITS[metric];
// In the first minute, the existing columns are at the right end of a map with COLUMNS_MIN columns.
const widthOf = () => Math.min(COLUMNS_MAX, Math.max(COLUMNS_MIN, columns.length));
const valuesOf = (column) => column.values[metric] || [];
const sizeOf = (column) => Math.max(1, rows.get(column.rows)?.regions.length ?? valuesOf(column).length);

function chooseMetric() {
  if (chosenByHand || !columns.length) return;
  const sums = ["reads", "writes"].map((name) => columns.slice(-60).reduce((sum, one) => sum + one.values[name].reduce((a, b) => a + b, 0), 0));
  const busier = sums[0] > sums[1] ? "reads" : "writes";
  if (busier !== metric && Math.max(...sums) > 0) {
    metric = busier;
    drawSwitch();
  }
}

function draw() {
  chooseMetric();
  const height = Math.max(64, ...columns.map(sizeOf));
  const pixels = height <= 256 ? height * Math.max(1, Math.floor(256 / height)) : height;
  if (canvas.height !== pixels) canvas.height = pixels;
  const max = Math.max(1, ...columns.map((column) => Math.max(0, ...valuesOf(column))));
  const width = widthOf();
  if (canvas.width !== width) canvas.width = width;
  const image = context.createImageData(width, pixels);
  const left = width - columns.length;
  for (let x = 0; x < width; x += 1) {
    const column = columns[x - left];
    const size = column ? sizeOf(column) : 1;
    const values = column ? valuesOf(column) : [];
    for (let row = 0; row < size; row += 1) {
      const [red, green, blue] = column ? colour(Math.log1p(values[row] || 0) / Math.log1p(max)) : [12, 20, 38];
      const end = Math.floor(((row + 1) * pixels) / size);
      for (let y = Math.floor((row * pixels) / size); y < end; y += 1) {
        const at = 4 * (y * width + x);
        image.data[at] = red; image.data[at + 1] = green; image.data[at + 2] = blue; image.data[at + 3] = 255;
      }
    }
  }
  context.putImageData(image, 0, 0);
  replace("heat-scale", `Brightest: ${show(max)}.`);
  replace("heat-from", `${span(width * 1000)} ago`);
  replace("heat-ticks", ...columns.flatMap((column, at) => column.ticks.map((kind) => {
    const tick = h("i", { class: kind, title: `${kind} ${clock(column.wall_ms)}` });
    tick.style.left = `${(100 * (left + at)) / width}%`;
    return tick;
  })));
  describeBusiest();
}

function describe(column, row) {
  const set = rows.get(column.rows);
  const ids = set?.regions[row];
  if (!ids) return [];
  const name = ids.length === 1 ? `region ${ids[0]}` : `regions ${ids[0]} to ${ids[ids.length - 1]}`;
  const [store, worker] = column.leaders[row] ?? [];
  const leader = store ? `, leader node ${store}, worker ${worker ?? "?"}` : column.leaders.length ? ", no leader" : "";
  const range = ["[", keyElement(row ? set.starts[row] : "", "-inf"), ", ", keyElement(set.starts[row + 1], "+inf")];
  return [...range, `) ${name}${leader}: ${show(valuesOf(column)[row] || 0)}`];
}

function describeBusiest() {
  const target = document.getElementById("heat-now");
  const column = columns[columns.length - 1];
  const values = column ? valuesOf(column) : [];
  const max = Math.max(0, ...values);
  if (!max) {
    replace("heat-now", `no ${metric} in the last second`);
    target.dataset.value = "";
    return;
  }
  const row = values.indexOf(max);
  replace("heat-now", "busiest now: ", ...describe(column, row));
  target.dataset.value = String(rows.get(column.rows)?.regions[row] ?? "");
}

function hover(event) {
  const box = canvas.getBoundingClientRect();
  const x = Math.floor(((event.clientX - box.left) / box.width) * widthOf());
  const column = columns[x - (widthOf() - columns.length)];
  if (!column) { replace("heat-hover", "no data from this time"); return; }
  const size = sizeOf(column);
  const row = Math.min(size - 1, Math.max(0, Math.floor(((event.clientY - box.top) / box.height) * size)));
  replace("heat-hover", `${clock(column.wall_ms)} `, ...describe(column, row));
}

function drawSwitch() {
  switcher("heat-switch", Object.keys(UNITS), metric, (name) => { metric = name; chosenByHand = true; draw(); });
}

canvas.addEventListener("pointermove", hover);
canvas.addEventListener("pointerdown", hover);
drawSwitch();
draw();
