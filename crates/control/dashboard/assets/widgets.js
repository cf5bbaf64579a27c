// The building blocks that several pages use.

import { isAdmin, ownProject, path, state } from './api.js';
import { h } from './dom.js';
import * as format from './format.js';

/**
 * Outlines on a grid of 24 by 24.
 * @type {Record<string, string>}
 */
const ICONS = {
  overview: 'M3 12h4l3-7 4 14 3-7h4',
  volumes: 'M5 6a7 3 0 0 0 14 0A7 3 0 0 0 5 6v12a7 3 0 0 0 14 0V6M5 12a7 3 0 0 0 14 0',
  shares: 'M5 3h5l2 2h7v9H5zM12 14v6M4 20h16',
  guests: 'M3 5h18v11H3zM8 20h8M12 16v4',
  hosts: 'M4 4h16v6.5H4zM4 13.5h16V20H4zM7.5 7.25h1M7.5 16.75h1',
  backups: 'M3 4h18v5H3zM5 9v11h14V9M10 13h4',
  projects: 'M3 5h6l2 3h10v11H3z',
  jobs: 'M21 12a9 9 0 1 1-18 0 9 9 0 0 1 18 0M12 7v5l3 2',
  events: 'M4 6h1M4 12h1M4 18h1M9 6h11M9 12h11M9 18h7',
  trash: 'M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13M10 11v5M14 11v5',
  plans: 'M4 6h16v14H4zM4 10.5h16M8 3.5v4M16 3.5v4',
  doctor: 'M9 4h6v5h5v6h-5v5H9v-5H4V9h5z',
  settings: 'M4 7h16M4 12h16M4 17h16M9 5v4M16 10v4M8 15v4',
  manual: 'M12 7C10 5 6 5 3 5v13c3 0 7 0 9 2 2-2 6-2 9-2V5c-3 0-7 0-9 2v13',
  snapshot: 'M3 8h4l2-3h6l2 3h4v11H3zM15 13a3 3 0 1 1-6 0 3 3 0 0 1 6 0',
  file: 'M6 3h8l4 4v14H6zM14 3v4h4',
  ok: 'M5 12.5l4.5 4.5L19 7.5',
  warn: 'M12 4L2.5 20h19zM12 10v4.5M12 17.2v.1',
  error: 'M8.5 3h7L21 8.5v7L15.5 21h-7L3 15.5v-7zM12 7.5V13M12 16.4v.1',
  lock: 'M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3',
  plus: 'M12 5v14M5 12h14',
  search: 'M17 10.5a6.5 6.5 0 1 1-13 0 6.5 6.5 0 0 1 13 0M15.5 15.5L20 20',
  theme: 'M20 14.5A8.5 8.5 0 0 1 9.5 4 8.5 8.5 0 1 0 20 14.5',
  phone: 'M7 3h10v18H7zM11 17.5h2',
  logout: 'M10 4H5v16h5M10 12h10M16 8l4 4-4 4',
};

/** @param {string} name */
export const icon = (name) =>
  h('svg.icon', { viewBox: '0 0 24 24', 'aria-hidden': 'true' }, h('path', { d: ICONS[name] }));

/**
 * The colour of each state. All others are neutral.
 * @type {Record<string, string[]>}
 */
const TONES = {
  ok: ['HEALTH_OK', 'healthy', 'up', 'done', 'in sync', 'current', 'passed', 'protected', 'serving', 'ok'],
  busy: [
    'creating',
    'growing',
    'draining',
    'running',
    'restoring',
    'importing',
    'updating',
    'promoting',
    'starting',
    'stopping',
  ],
  warn: [
    'HEALTH_WARN',
    'warn',
    'degraded',
    'flapping',
    'unconfirmed',
    'maintenance',
    'stalled',
    'stale',
    'overdue',
    'lagging',
    'warning',
    'unprotected',
    'local-only',
    'behind',
    'partial',
    'expired',
  ],
  error: ['HEALTH_ERR', 'error', 'down', 'failed', 'failing', 'rolled-back', 'damaged', 'unavailable'],
};

/** @param {string} status */
export const tone = (status) => Object.keys(TONES).find((key) => TONES[key].includes(status)) ?? 'neutral';
/** @param {string} status */
export const badge = (status) => h('span.badge', { class: tone(status) }, format.sentence(status));
export const lock = () => h('span.lock', { role: 'img', 'aria-label': 'Encrypted', title: 'Encrypted' }, icon('lock'));
/** @param {...Content} content */
export const muted = (...content) => h('span.muted', content);
/** @param {number} ms */
export const time = (ms) => h('time', { title: format.timestamp(ms) }, format.ago(ms));
/** @param {string} name */
export const nodeLink = (name) => (ownProject() ? name : h('a', { href: path`#/hosts/${name}` }, name));
/** @param {string} name */
export const guestLink = (name) => h('a.name', { href: path`#/guests/${name}`, title: name }, name);
/**
 * Links to a volume. For `VOLUME@SNAPSHOT`, it links to the snapshot's volume.
 * @param {string} name
 */
export const volumeLink = (name) => h('a.name', { href: path`#/volumes/${name.split('@')[0]}`, title: name }, name);

/**
 * A bar that is filled to `ratio`.
 * @param {number} ratio
 * @param {string} [color]
 */
export function bar(ratio, color = 'busy') {
  const width = ratio > 0 ? `max(3px, ${Math.min(ratio, 1) * 100}%)` : '0';
  return h('span.bar', { class: color, 'aria-hidden': 'true' }, h('span', { style: { width } }));
}

/**
 * A bar for space, whose colour changes where the default alerts fire.
 * @param {number} ratio
 */
export const spaceBar = (ratio) => bar(ratio, ratio >= 0.9 ? 'error' : ratio >= 0.8 ? 'warn' : 'busy');

/**
 * @param {number} used
 * @param {number} capacity
 */
export function usage(used, capacity) {
  return h(
    'span.usage',
    spaceBar(used / capacity),
    h('span', format.bytes(used), muted(` of ${format.bytes(capacity)}`)),
  );
}

/**
 * A button that changes the cluster. Read-only tokens get none, and it is disabled while it could not work.
 * @param {Content} label
 * @param {Callback} onclick
 * @param {string} [style]
 */
export function action(label, onclick, style = '') {
  const disabled = Boolean(state.lostMs || state.overview?.outage);
  return state.login.may_change && h('button', { class: style, type: 'button', disabled, onclick }, label);
}

/**
 * An `action` for the administrators of the cluster.
 * @type {typeof action}
 */
export const adminAction = (...parameters) => isAdmin() && action(...parameters);

/**
 * A list of the consequences of a change. Entries that are false are skipped.
 * @param {...Content} lines
 */
export const effects = (...lines) =>
  h(
    'ul.effects',
    lines.filter(Boolean).map((line) => h('li', line)),
  );

/**
 * A row of buttons of which one is selected. `options` has pairs of a value and a label.
 * @template T
 * @param {string} label
 * @param {[T, string, ...unknown[]][]} options
 * @param {T} selected
 * @param {(value: T) => unknown} select
 */
export function segments(label, options, selected, select) {
  /** @param {[T, string, ...unknown[]]} option */
  const button = ([value, text]) =>
    h('button', { 'aria-pressed': String(value === selected), onclick: () => select(value) }, text);
  return h('div.segments', { role: 'group', 'aria-label': label }, options.map(button));
}

/**
 * @param {string} placeholder
 * @param {string} value
 * @param {(text: string) => void} search
 */
export function searchBox(placeholder, value, search) {
  /** @param {EventOn<HTMLInputElement>} event */
  const oninput = (event) => search(event.target.value.trim());
  return h(
    'label.search',
    icon('search'),
    h('input', { type: 'search', placeholder, 'aria-label': placeholder, value, oninput }),
  );
}

/**
 * The top of a page. `parent` is the address and the name of the page above it.
 * @param {{ title: string, parent?: string[], status?: Content }} options
 * @param {...Content} controls
 */
export function heading({ title, parent, status }, ...controls) {
  const crumb = parent && h('a.crumb', { href: parent[0] }, parent[1]);
  return h('header.heading', h('div.title', crumb, h('h1', title), status), h('div.controls', controls));
}

/**
 * @param {string} title
 * @param {Content} aside
 * @param {...Content} content
 */
export function card(title, aside, ...content) {
  return h('section.card', { key: title }, h('header', h('h2', title), aside), content);
}

/**
 * @param {string} symbol
 * @param {string} title
 * @param {Content} text
 * @param {...Content} more
 */
export function empty(symbol, title, text, ...more) {
  return h('div.empty', icon(symbol), h('h3', title), h('p', text), more);
}

/**
 * A list of terms with their values. Entries that are false are skipped.
 * @param {...Content[]} entries
 */
export function facts(...entries) {
  return h(
    'dl.facts',
    entries.filter(Boolean).map(([term, ...value]) => h('div', { key: term }, h('dt', term), h('dd', value))),
  );
}

/**
 * Sets the commands that a message has between backticks in the type for code.
 * @param {string} text
 */
const withCode = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h('code', part) : part));

/**
 * Turns the pages of the manual that a text cites into links. Content other than text is returned unchanged.
 * @param {Content} content
 */
export function withManualLinks(content) {
  if (typeof content !== 'string') return content;
  return format
    .localize(content)
    .split(/\b(docs\/[\w/-]+\.md(?:#[\w-]+)?)/)
    .map((part, index) => (index % 2 ? h('a.citation', { href: part, target: '_blank' }, part) : withCode(part)));
}

/**
 * A message in the colour of `severity`, with further lines below it.
 * @param {string} severity
 * @param {Content} title
 * @param {...Content} lines
 */
export function notice(severity, title, ...lines) {
  const details = lines.filter(Boolean).map((line) => h('p', withManualLinks(line)));
  return h('div.notice', { class: severity, role: 'alert' }, icon(severity), h('div', h('strong', title), details));
}

/**
 * Shows an error of the API.
 * @param {Failure} failure
 */
export function failure({ message, cause, remedy, code }) {
  const title = [format.sentence(message), code && h('code.code', code)];
  return notice('error', title, cause && format.sentence(cause), remedy && `What to do: ${remedy}`);
}

/**
 * A table. A column has a `title`, a function `cell` that is called with the row, and optionally a `class` and a
 * `sorted` direction. The class `wide` hides a column on a phone, `number` aligns it right, and `fill` lets it wrap.
 * @template Row
 * @param {Column<NoInfer<Row>>[]} columns
 * @param {Row[]} rows
 * @param {(row: Row) => string | number} key
 */
export function table(columns, rows, key) {
  const head = columns.map((column) =>
    h('th', { class: column.class, scope: 'col', 'aria-sort': column.sorted }, column.title),
  );
  /** @param {Row} item */
  const row = (item) =>
    h(
      'tr',
      { key: key(item) },
      columns.map((column) => h('td', { class: column.class }, column.cell(item))),
    );
  // A table that is too wide scrolls, which must be possible with the keyboard.
  return h('div.table', { tabindex: 0 }, h('table', h('thead', h('tr', head)), h('tbody', rows.map(row))));
}

/**
 * A card with a table of named objects, or with `hint` if there are none.
 * @template {{ name?: string, id?: string | number }} Row
 * @param {string} title
 * @param {Content} controls
 * @param {Column<NoInfer<Row>>[]} columns
 * @param {Row[]} rows
 * @param {Content} [hint]
 */
export function listCard(title, controls, columns, rows, hint) {
  const content = rows.length ? table(columns, rows, (row) => row.name ?? row.id) : h('p.note', hint);
  return card(title, h('div.controls', controls), content);
}

/**
 * The last column of a table, with the buttons that `cell` returns.
 * @template Row
 * @param {(row: Row) => Content} cell
 * @returns {Column<Row>}
 */
export const actionColumn = (cell) => ({
  title: h('span.unseen', 'Actions'),
  class: 'actions',
  cell: (row) => h('div.controls', cell(row)),
});

/**
 * Formats a measurement of I/O, or shows a dash if there is none.
 * @param {number} value
 * @param {(value: number) => Content} formatter
 */
export const measured = (value, formatter) => (value ? formatter(value) : muted(format.NONE));
