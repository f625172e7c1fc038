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
    if (name === "colour") made.style.setProperty("--node", value);
    else if (value !== undefined && value !== false) made.setAttribute(name, value);
  }
  made.append(...children.filter((child) => child !== null && child !== undefined));
  return made;
}

// An element with a formatted value. The exact value is in its attribute data-value.
export const metric = (id, text, value = text, tag = "span") => h(tag, { "data-testid": id, "data-value": String(value) }, text);

export function replace(id, ...children) {
  document.getElementById(id).replaceChildren(...children);
}

// A row of buttons, one of which is pressed.
export function switcher(id, names, chosen, choose) {
  const buttons = names.map((name) => h("button", { type: "button", "data-testid": `${id}-${name}`, "aria-pressed": String(name === chosen) }, name));
  for (const button of buttons) {
    button.addEventListener("click", () => {
      for (const other of buttons) other.setAttribute("aria-pressed", String(other === button));
      choose(button.textContent);
    });
  }
  replace(id, ...buttons);
}
