// Builds and updates the document. Strings only ever become text nodes or attribute values, so a
// key cannot inject markup.

export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @returns {HTMLInputElement} */
export const inputOf = (form, name) => form.elements[name];

/**
 * Calls `listener` with the `dataset` of whatever is clicked within `container`.
 * @param {(dataset: DOMStringMap) => void} listener
 */
export function onClick(container, listener) {
  container.addEventListener("click", ({ target }) => listener(target.dataset));
}

/**
 * Creates an HTML element. Attributes and children that are `null` or `false` are left out.
 * @returns {HTMLElement}
 */
export function html(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/** Like `html`, for an SVG element. */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

const isPresent = (value) => value !== null && value !== undefined && value !== false;

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (isPresent(value)) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter(isPresent));
  return element;
}

/** Renders a sentence from the server, in which backticks mark commands. */
export function sentence(text) {
  return text.split("`").map((part, index) => (index % 2 ? html("code", {}, part) : part));
}

/** A horizontal bar. It is SVG because the content security policy forbids style attributes. */
export function bar(share, className) {
  const width = `${Math.min(share, 1) * 100}%`;
  return svg(
    "svg",
    { class: `bar ${className}`, "aria-hidden": true },
    svg("rect", { width, height: "100%" }),
  );
}

/** Puts `text` on the clipboard, and returns whether the browser allowed that. */
export async function copyText(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text).then(() => true, () => false);

  // Over plain HTTP, browsers offer only this older way.
  const supply = (event) => {
    event.clipboardData.setData("text/plain", text);
    event.preventDefault();
  };
  addEventListener("copy", supply);
  const isCopied = document.execCommand("copy");
  removeEventListener("copy", supply);
  return isCopied;
}

const dataId = (node) => node.dataset?.id;

/**
 * Makes the content of `parent` equal to `children`, and touches only what differs. A poll
 * therefore keeps the focus and the selection, and a live region announces only real changes.
 *
 * Elements are matched by `data-id` if they have one, and otherwise by position.
 */
export function update(parent, ...children) {
  const old = [...parent.childNodes];
  const identified = new Map(old.map((node) => [dataId(node), node]));
  const wanted = children.flat().filter(isPresent);
  const nodes = wanted.map((child, index) => {
    const node = child instanceof Node ? child : new Text(child);
    const id = dataId(node);
    const match = id === undefined ? old[index] : identified.get(id);
    return match?.nodeName === node.nodeName && dataId(match) === id ? patch(match, node) : node;
  });
  for (const node of old) {
    if (!nodes.includes(node)) node.remove();
  }
  nodes.forEach((node, index) => {
    if (node.contains(document.activeElement)) {
      // Moving it would blur it, so take out the nodes before it. They are put back later.
      while (parent.childNodes[index] !== node) parent.childNodes[index].remove();
    } else if (parent.childNodes[index] !== node) {
      parent.insertBefore(node, parent.childNodes[index] ?? null);
    }
  });
}

function patch(node, model) {
  if (node.isEqualNode(model)) return node;
  if (node instanceof Text) return model;
  for (const name of node.getAttributeNames()) {
    if (!model.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of model.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  update(node, [...model.childNodes]);
  return node;
}
