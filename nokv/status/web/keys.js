// Keys of the data. Here a key is a string with one character for each byte, so that < compares keys as the cluster does.
import { h } from "./format.js";

const bytesOf = (key) => Uint8Array.from(key, (char) => char.charCodeAt(0));
const charOf = (digits) => String.fromCharCode(parseInt(digits, 16));

// A key of the API, which writes special bytes as \xNN.
export const fromApi = (text) => text.replace(/\\x(..)/g, (_, digits) => charOf(digits));

// A key that the user has typed or copied from `nokv-node regions ls`. Throws if its digits are invalid.
export function fromInput(text) {
  if (text.startsWith("b64:")) return atob(text.slice(4));
  if (text.startsWith("hex:")) {
    if (!/^([0-9a-f]{2})*$/i.test(text.slice(4))) throw new SyntaxError("invalid digits");
    return text.slice(4).replace(/../g, charOf);
  }
  const plain = /^"[^"]*"$/.test(text) ? text.slice(1, -1) : text;
  return Array.from(new TextEncoder().encode(plain), (byte) => String.fromCharCode(byte)).join("");
}

// The form of `nokv-node regions ls` (nokv.proto.region.printable), and for hexadecimal digits also the key's text.
function forms(key) {
  if (/^(?!hex:|b64:)[ !#-~]+$/.test(key)) return [`"${key}"`];
  const digits = Array.from(bytesOf(key), (byte) => byte.toString(16).padStart(2, "0")).join("");
  return [`hex:${digits}`, new TextDecoder().decode(bytesOf(key)).replace(/[\p{C}\p{Zl}\p{Zp}\ufffd]/gu, "·")];
}

// A boundary of the API as plain text. `infinity` stands for the empty key.
export function keyText(text, infinity) {
  if (!text) return infinity;
  const [exact, readable] = forms(fromApi(text));
  return readable ? `${exact} (${readable})` : exact;
}

// The same as an element.
export function keyElement(text, infinity) {
  const [exact, readable] = text ? forms(fromApi(text)) : [infinity];
  return h("span", { class: "key" }, h("code", {}, exact), ...(readable ? [" ", h("bdi", {}, readable)] : []));
}
