// Builds and updates the document. Strings always become text nodes, so data can never turn into markup.
//
// A page describes its whole content with `h` after every change. `patch` reuses the existing elements, so that an
// update keeps the focus, the selection, the scroll position and what the user has typed.

const SVG_TAGS = new Set(['svg', 'path']);
/**
 * The key and the attributes with which each node was last patched.
 * @type {WeakMap<Node, { key: string, attributes: Attributes }>}
 */
const patched = new WeakMap();

/**
 * @param {unknown} value
 * @returns {value is Description}
 */
const isDescription = (value) => Boolean(/** @type {Description} */ (value)?.tag);

/**
 * @param {unknown} value
 * @returns {value is Attributes}
 */
const isAttributes = (value) => value?.constructor === Object && !isDescription(value);

/**
 * Describes an element. `selector` is a tag with optional classes, such as `td.number`. An object of attributes may
 * come first among `rest`: `key` identifies the element among its siblings, `style` is an object, and `on...` are event
 * handlers. A child is a description, text, a list, an element that is managed elsewhere, or null or false for nothing.
 * @param {string} selector
 * @param {[(Attributes | Content)?, ...Content[]]} rest
 * @returns {Description}
 */
export function h(selector, ...rest) {
  const [tag, ...classes] = selector.split('.');
  const attributes = isAttributes(rest[0]) ? { ...rest[0] } : {};
  const children = /** @type {Content[]} */ (isAttributes(rest[0]) ? rest.slice(1) : rest);
  attributes.class = [...classes, attributes.class].filter(Boolean).join(' ') || null;
  return { tag, attributes, children };
}

/**
 * Makes the content of `parent` match `children`.
 * @param {Node} parent
 * @param {...Content} children
 */
export function patch(parent, ...children) {
  const focused = /** @type {HTMLElement} */ (document.activeElement);
  patchChildren(parent, children);
  // An element loses the focus when it moves among its siblings.
  if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

/**
 * @param {Node} parent
 * @param {unknown[]} children
 */
function patchChildren(parent, children) {
  const reusable = new Map([...parent.childNodes].map((node) => [patched.get(node)?.key, node]));
  const nodes = children.flat(Infinity).map((child, index) => {
    if (child instanceof Node) return child;
    const description = isDescription(child) ? child : null;
    const key = `${description?.tag} ${description?.attributes.key ?? index}`;
    const node = reusable.get(key) ?? create(description);
    reusable.delete(key);
    if (description) {
      patchAttributes(/** @type {HTMLElement} */ (node), patched.get(node)?.attributes ?? {}, description.attributes);
      patchChildren(node, description.children);
    } else {
      // An absent child is an empty text node, which keeps the positions of its siblings stable.
      const text = child === false ? '' : String(child ?? '');
      if (node.nodeValue !== text) node.nodeValue = text;
    }
    patched.set(node, { key, attributes: description?.attributes });
    return node;
  });
  const wanted = new Set(nodes);
  for (const node of [...parent.childNodes]) {
    if (!wanted.has(node)) node.remove();
  }
  nodes.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  });
}

/** @param {Description | null} child */
function create(child) {
  if (!child) return document.createTextNode('');
  const isSvg = SVG_TAGS.has(child.tag);
  return isSvg ? document.createElementNS('http://www.w3.org/2000/svg', child.tag) : document.createElement(child.tag);
}

/**
 * @param {HTMLElement} element
 * @param {Attributes} before
 * @param {Attributes} after
 */
function patchAttributes(element, before, after) {
  for (const name of Object.keys({ ...before, ...after })) {
    const value = after[name];
    if (name === 'key' || value === before[name]) continue;
    if (name.startsWith('on')) {
      Reflect.set(element, name, value ?? null);
    } else if (name === 'style') {
      // The content security policy forbids the attribute, but allows the object model.
      for (const key of Object.keys({ ...before.style, ...after.style })) {
        element.style.setProperty(key, after.style?.[key] ?? '');
      }
    } else if (value === null || value === undefined || value === false) {
      element.removeAttribute(name);
    } else {
      element.setAttribute(name, value === true ? '' : String(value));
    }
  }
}
