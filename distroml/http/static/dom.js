// Making and updating elements. Text only ever enters as text nodes and attributes, through `clean`.

const STEERS = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u061c\u200e\u200f\u2028-\u202e\u2066-\u206f\ufff9-\ufffb]/g;
const SEQUENCE =
  /(?:\x1b\[|\x9b)[0-?]*[ -\/]*[@-~]|(?:\x1b[\]PX^_]|[\x90\x98\x9d-\x9f]).*?(?:\x07|\x1b\\|\x9c)|\x1b[ -\/]+[0-~]|\x1b[0-OQ-WYZ\\`-~]/g;
const SVG_TAGS = new Set(["svg", "path", "line", "circle", "text", "g"]);
/** State that an element has as properties; all else is an attribute. */
const PROPERTIES = ["onclick", "onchange", "checked"];

/** Without control characters, nor those that change the order in which others are shown. */
export const clean = (text) => String(text).replace(STEERS, "\ufffd");

/** A line for terminals: the last state of a progress bar, without colours and cursor movements. */
export const plainLine = (line) => (line.split("\r").findLast(Boolean) ?? "").replace(SEQUENCE, "");

export const byId = (id) => document.getElementById(id);

const isAbsent = (value) => value === null || value === undefined || value === false;

/** An element. Attributes and children that are null, undefined or false are left out. */
export function el(tag, attributes = {}, ...children) {
  const made = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (PROPERTIES.includes(name)) made[name] = value;
    else if (name.startsWith("aria-")) made.setAttribute(name, clean(value));
    else if (!isAbsent(value)) made.setAttribute(name, value === true ? "" : clean(value));
  }
  for (const child of children.flat(Infinity)) {
    if (!isAbsent(child)) made.append(child instanceof Node ? child : clean(child));
  }
  return made;
}

/**
 * Makes `box` show `children` by changing what differs, so that focus, selection and scrolling survive a refresh.
 * An element is only reused for one with the same tag and `data-key`.
 */
export function show(box, ...children) {
  updateChildren(box, el("div", {}, children));
}

function updateChildren(shown, wanted) {
  const identity = (node) => `${node.nodeName} ${node.dataset?.key ?? ""}`;
  const unused = new Map();
  for (const node of shown.childNodes) {
    if (!unused.has(identity(node))) unused.set(identity(node), []);
    unused.get(identity(node)).push(node);
  }
  const nodes = Array.from(wanted.childNodes, (node) => {
    const old = unused.get(identity(node))?.shift();
    return old ? update(old, node) : node;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  nodes.forEach((node, i) => {
    if (shown.childNodes[i] !== node) shown.insertBefore(node, shown.childNodes[i] ?? null);
  });
}

function update(shown, wanted) {
  if (shown instanceof Text) {
    if (shown.data !== wanted.data) shown.data = wanted.data;
    return shown;
  }
  for (const name of shown.getAttributeNames()) {
    // The reader decides whether a <details> is open.
    if (!wanted.hasAttribute(name) && name !== "open") shown.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  for (const name of PROPERTIES) if (name in wanted) shown[name] = wanted[name];
  updateChildren(shown, wanted);
  return shown;
}
