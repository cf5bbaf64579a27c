// The audit log. The server filters it.

import { get, onRevision } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { muted, searchBox, segments, table } from '../widgets.js';

const PAGE_SIZE = 100;
/** @type {[string, string][]} */
const RESULTS = [
  ['', 'All'],
  ['denied', 'Denied'],
];

/** @type {Column<Api.AuditRecord>[]} */
const COLUMNS = [
  { title: 'Time', class: 'wide', cell: (record) => muted(format.timestamp(record.time_ms)) },
  {
    title: 'Caller',
    cell: ({ caller, address }) => [h('span.clipped', { title: caller }, caller), h('small.clipped', address)],
  },
  {
    title: 'Action',
    class: 'fill',
    cell: (record) => [
      h('strong', record.action),
      ` ${record.object}`,
      h('small.wide', record.detail),
      h('small.narrow', format.timestamp(record.time_ms)),
    ],
  },
  { title: 'Result', cell: ({ result }) => h('span', { class: result !== 'ok' && 'short' }, result) },
];

/** @param {PageContext} context */
export function open({ reload }) {
  /** @type {Fields<'GET', '/audit'>} */
  const selection = { caller: '', object: '', result: '', limit: PAGE_SIZE };
  /** @type {Api.AuditRecord[]} */
  let records;
  /** @type {() => Promise<void>} */
  let load;

  /** @param {typeof selection} change */
  function choose(change) {
    Object.assign(selection, { limit: PAGE_SIZE }, change);
    load = null;
    reload();
  }

  const older = () => choose({ limit: selection.limit + PAGE_SIZE });
  return {
    load() {
      load ??= onRevision(async () => ({ records } = await get('/audit', selection)));
      return load();
    },
    view: () =>
      h(
        'section.card',
        h(
          'header',
          searchBox('Caller, such as user/ann', '', (caller) => choose({ caller })),
          searchBox('Full name of an object', '', (object) => choose({ object })),
          segments('Result', RESULTS, selection.result, (result) => choose({ result })),
        ),
        records.length
          ? table(COLUMNS, records.toReversed(), (record) => record.number)
          : h('p.note', 'No record matches.'),
        records.length >= selection.limit && h('footer', h('button', { onclick: older }, 'Show older records')),
      ),
  };
}
