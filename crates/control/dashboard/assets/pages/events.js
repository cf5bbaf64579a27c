// The cluster's event log.

import { get, state } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, empty, heading, muted, searchBox, segments, table } from '../widgets.js';

/** The length of the cluster's log. The page loads all of it, so that a search is complete. */
const LOG_LENGTH = 10000;
const PAGE_SIZE = 100;

/** @type {Column<Api.Event>[]} */
const COLUMNS = [
  { title: 'Time', class: 'wide', cell: (event) => muted(format.timestamp(event.time_ms)) },
  { title: 'Severity', cell: (event) => badge(event.severity) },
  {
    title: 'Event',
    class: 'fill',
    cell: (event) => [format.sentence(event.text), h('small.narrow', format.timestamp(event.time_ms))],
  },
  { title: 'Requested by', class: 'wide', cell: (event) => muted(event.caller) },
];

/**
 * Shows `events`, which are oldest first, with the latest at the top.
 * @param {Api.Event[]} events
 */
export const eventTable = (events) => table(COLUMNS, events.toReversed(), (event) => event.number);

/**
 * Returns whether the cluster has done something ordinary by itself, such as attaching a volume.
 * @param {Api.Event} event
 */
export const isRoutine = ({ severity, caller }) => severity === 'info' && !caller;

/** @type {[string, string, (event: Api.Event) => boolean][]} */
const FILTERS = [
  ['notable', 'Changes and problems', (event) => !isRoutine(event)],
  ['problems', 'Problems', ({ severity }) => severity !== 'info'],
  ['all', 'All', () => true],
];

/** @param {PageContext} context */
export function open({ reload }) {
  const selection = { search: '', filter: 'notable', limit: PAGE_SIZE };
  /** @type {Api.Event[]} */
  let events = [];

  /** @param {Partial<typeof selection>} change */
  function select(change) {
    Object.assign(selection, { limit: PAGE_SIZE }, change);
    reload();
  }

  async function load() {
    const after = events.at(-1)?.number ?? 0;
    if (after >= state.overview.cluster.last_event) return;
    events = [...events, ...(await get('/events', { after, limit: LOG_LENGTH })).events].slice(-LOG_LENGTH);
  }

  function view() {
    const { search, filter, limit } = selection;
    const [, , isShown] = FILTERS.find(([name]) => name === filter);
    /** @param {Api.Event} event */
    const matches = (event) => isShown(event) && `${event.text} ${event.caller ?? ''}`.toLowerCase().includes(search);
    const found = events.filter(matches);
    const more =
      found.length > limit && h('button', { onclick: () => select({ limit: limit + PAGE_SIZE }) }, 'Show older events');
    return [
      heading({ title: 'Events' }),
      h(
        'section.card',
        h(
          'header',
          searchBox('Search events', '', (text) => select({ search: text.toLowerCase() })),
          segments('Kind of event', FILTERS, filter, (name) => select({ filter: name })),
        ),
        found.length
          ? [eventTable(found.slice(-limit)), h('footer', muted(format.count(found.length, 'event')), more)]
          : empty(
              'events',
              'No event matches',
              'The log records failures, recoveries and changes, and who requested them.',
            ),
      ),
    ];
  }

  return { title: 'Events', needsLeader: true, load, view };
}
