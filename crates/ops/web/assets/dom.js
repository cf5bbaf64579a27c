// Builds and updates the document. Strings always become text nodes, so data can never turn into markup.
//
// A page describes its whole content with `h` after every change. `patch` reuses the existing elements, so that an
// update keeps the focus, the selection, the scroll position and what the user has typed.

const SVG_TAGS = new Set(['svg', 'path']);
/** The key and the attributes with which each node was last patched. */
const patched = new WeakMap();

/**
 * Describes an element. `selector` is a tag with optional classes, such as `td.number`. An object of attributes may
 * come first among `rest`: `key` identifies the element among its siblings, `style` is an object, and `on...` are event
 * handlers. A child is a description, text, a list, an element that is managed elsewhere, or null or false for nothing.
 */
export function h(selector, ...rest) {
  const [tag, ...classes] = selector.split('.');
  const hasAttributes = rest[0]?.constructor === Object && !rest[0].tag;
  const attributes = hasAttributes ? { ...rest.shift() } : {};
  attributes.class = [...classes, attributes.class].filter(Boolean).join(' ') || null;
  return { tag, attributes, children: rest };
}

/** Makes the content of `parent` match `children`. */
export function patch(parent, ...children) {
  const focused = document.activeElement;
  patchChildren(parent, children);
  // An element loses the focus when it moves among its siblings.
  if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

function patchChildren(parent, children) {
  const reusable = new Map([...parent.childNodes].map((node) => [patched.get(node)?.key, node]));
  const nodes = children.flat(Infinity).map((child, index) => {
    if (child instanceof Node) return child;
    const key = `${child?.tag} ${child?.attributes?.key ?? index}`;
    const node = reusable.get(key) ?? create(child);
    reusable.delete(key);
    if (child?.tag) {
      patchAttributes(node, patched.get(node)?.attributes ?? {}, child.attributes);
      patchChildren(node, child.children);
    } else {
      // An absent child is an empty text node, which keeps the positions of its siblings stable.
      const text = child === false ? '' : String(child ?? '');
      if (node.data !== text) node.data = text;
    }
    patched.set(node, { key, attributes: child?.attributes });
    return node;
  });
  const wanted = new Set(nodes);
  [...parent.childNodes].filter((node) => !wanted.has(node)).forEach((node) => node.remove());
  nodes.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  });
}

function create(child) {
  if (!child?.tag) return document.createTextNode('');
  const isSvg = SVG_TAGS.has(child.tag);
  return isSvg ? document.createElementNS('http://www.w3.org/2000/svg', child.tag) : document.createElement(child.tag);
}

function patchAttributes(element, before, after) {
  for (const name of Object.keys({ ...before, ...after })) {
    const value = after[name];
    if (name === 'key' || value === before[name]) continue;
    if (name.startsWith('on')) {
      element[name] = value ?? null;
    } else if (name === 'style') {
      // The content security policy forbids the attribute, but allows the object model.
      Object.keys({ ...before.style, ...value }).forEach((key) => element.style.setProperty(key, value?.[key] ?? ''));
    } else if (value === null || value === undefined || value === false) {
      element.removeAttribute(name);
    } else {
      element.setAttribute(name, value === true ? '' : value);
    }
  }
}
