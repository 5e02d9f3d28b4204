// Views describe elements with `h`; `patch` changes only what differs, so that focus, selection
// and typed text outlast a refresh. Strings become text nodes: no markup is ever parsed.

/** Describes an element: `h('a.name', {href}, 'text')`. Null, undefined, false and '' are left out. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split('.');
  const first = children[0];
  const props = first?.constructor === Object && !first.tag ? { ...children.shift() } : {};
  if (props.class) classes.push(props.class);
  props.class = classes.join(' ') || null;
  return { tag, props, children };
}

const described = new WeakMap();
let selection = null;
let held = false;

/** Makes `children` the content of `parent`. Returns whether selected text was kept from changing. */
export function patch(parent, children) {
  const now = getSelection();
  selection = now.rangeCount && !now.isCollapsed ? now.getRangeAt(0) : null;
  held = false;
  patchChildren(parent, children);
  return held;
}

const selected = (node) => selection?.intersectsNode(node);

function create(tag, parent) {
  return document.createElementNS(tag === 'svg' ? 'http://www.w3.org/2000/svg' : parent.namespaceURI, tag);
}

function patchChildren(parent, children) {
  const old = new Map([...parent.childNodes].map((node) => [described.get(node)?.id ?? node, node]));
  const seen = new Map();
  const wanted = [];
  for (const child of children.flat(Infinity)) {
    if (child == null || child === false || child === '') continue;
    const like = child.tag ? `${child.tag} ${child.props.key ?? child.props.class}` : '';
    seen.set(like, (seen.get(like) ?? 0) + 1);
    const id = `${seen.get(like)} ${like}`;
    const node = old.get(id) ?? (child.tag ? create(child.tag, parent) : new Text());
    old.delete(id);
    if (child.tag) patchElement(node, child);
    else if (node.data !== String(child)) {
      if (node.parentNode && selected(node)) held = true;
      else node.data = child;
    }
    described.set(node, { id, props: child.props });
    wanted.push(node);
  }
  for (const node of old.values()) node.remove();
  arrange(parent, wanted);
}

function patchElement(element, { props, children }) {
  const before = described.get(element)?.props ?? {};
  patchChildren(element, children);
  for (const name of Object.keys({ ...before, ...props })) {
    const value = props[name];
    if (name === 'key' || value === before[name]) continue;
    // Writing a date field's own value back would erase the parts that are half typed.
    if (name === 'value' && element === document.activeElement && element.value === value) continue;
    // A field is written only when its described value changes, never because somebody types.
    if (name.startsWith('on') || name === 'value' || name === 'checked') element[name] = value;
    else if (value == null || value === false) element.removeAttribute(name);
    else element.setAttribute(name, value);
  }
}

function arrange(parent, wanted) {
  let next = parent.firstChild;
  for (const node of wanted) {
    const inUse = () => node.contains(document.activeElement) || selected(node);
    if (node !== next && node.parentNode === parent && inUse()) {
      // Moving a node ends its focus and selection, so its neighbours move instead.
      while (next !== node) {
        const passed = next;
        next = next.nextSibling;
        parent.append(passed);
      }
    }
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** Tells a screen reader, once it has finished its sentence. */
export function say(text) {
  document.getElementById('spoken').replaceChildren(text);
}
