// Formats numbers and creates HTML elements.

export const int = (value) => Math.round(value).toLocaleString("en-US");

export function count(value) {
  if (value >= 1e6) return (value / 1e6).toFixed(1) + "M";
  if (value >= 1e4) return (value / 1e3).toFixed(1) + "k";
  return value >= 100 || Number.isInteger(value) ? int(value) : value.toFixed(1);
}

export function us(value) {
  if (!value) return "–";
  if (value >= 1e6) return (value / 1e6).toFixed(2) + " s";
  if (value >= 1e3) return (value / 1e3).toFixed(value >= 1e5 ? 0 : 1) + " ms";
  return Math.round(value) + " µs";
}

export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (value >= 1024 && at < units.length - 1) { value /= 1024; at += 1; }
  return (at && value < 100 ? value.toFixed(1) : Math.round(value)) + " " + units[at];
}

export function span(ms) {
  const s = Math.floor(ms / 1000);
  if (s < 60) return s + " s";
  if (s < 3600) return Math.floor(s / 60) + "m" + String(s % 60).padStart(2, "0") + "s";
  if (s < 86400) return Math.floor(s / 3600) + "h" + String(Math.floor(s / 60) % 60).padStart(2, "0") + "m";
  return Math.floor(s / 86400) + "d" + (Math.floor(s / 3600) % 24) + "h";
}

export const percent = (share) => Math.round(share * 100) + "%";
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");
export const nodeColour = (storeId) => `var(--n${((storeId - 1) % 7) + 1})`;

// Create an element: h("td", {class: "wide"}, "text", child). Texts become text nodes, so they are never parsed as HTML.
export function h(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === undefined || value === false) continue;
    if (name === "colour") made.style.setProperty("--node", value);
    else made.setAttribute(name, value);
  }
  made.append(...children.filter((child) => child !== null && child !== undefined));
  return made;
}

// An element with a formatted value. The exact value is in its attribute data-value.
export const metric = (id, text, value = text, tag = "span") => h(tag, { "data-testid": id, "data-value": String(value) }, text);

// Give an element new content, but keep its nodes where possible: a new node would lose the focus, a click that has
// begun, and the selection. Children with a data-key or data-testid are matched by it, and the others by their order.
export function replace(id, ...children) {
  patchChildren(document.getElementById(id), h("div", {}, ...children));
}

const keyOf = (node) => `${node.nodeName} ${node.dataset?.key ?? node.dataset?.testid ?? ""}`;

function patchChildren(shown, wanted) {
  const unused = Map.groupBy([...shown.childNodes].reverse(), keyOf);
  const nodes = [...wanted.childNodes].map((node) => {
    const old = unused.get(keyOf(node))?.pop();
    if (old) patch(old, node);
    return old ?? node;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  let next = shown.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else shown.insertBefore(node, next);
  }
}

function patch(shown, wanted) {
  if (shown.isEqualNode(wanted)) return;
  if (shown instanceof Text) {
    let same = 0;
    while (shown.data[same] === wanted.data[same]) same += 1;
    shown.replaceData(same, shown.length - same, wanted.data.slice(same));
    return;
  }
  for (const name of shown.getAttributeNames()) if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) === value) continue;
    if (name === "style") shown.style.cssText = value; // the content security policy forbids to set the attribute
    else shown.setAttribute(name, value);
  }
  patchChildren(shown, wanted);
}

// A row of buttons, one of which is pressed.
export function switcher(id, names, chosen, choose) {
  replace(id, ...names.map((name) => h("button", { type: "button", "data-testid": `${id}-${name}`, "aria-pressed": String(name === chosen) }, name)));
  document.getElementById(id).onclick = ({ target }) => {
    if (!target.matches("button")) return;
    switcher(id, names, target.textContent, choose);
    choose(target.textContent);
  };
}
