// Helps to find the moment of an accident: a chart of a guest's writes in each minute, and a field for a time.

import { get, now } from './api.js';
import { Chart, History } from './charts.js';
import { h } from './dom.js';
import * as format from './format.js';
import { action, card, muted, segments } from './widgets.js';

const MINUTE_MS = 60000;
/** @type {[number, string][]} */
const PERIODS = [
  [60, '1 hour'],
  [6 * 60, '6 hours'],
  [48 * 60, '2 days'],
];

/** @typedef {{ time_ms: number[], step_seconds: number, written_bytes: number[] }} Writes */

/**
 * Returns the bytes that were written to all of the volumes together in each minute. A gap has null.
 * @param {string[]} volumes
 * @returns {Promise<Writes>}
 */
async function fetchWrites(volumes) {
  const histories = await Promise.all(
    volumes.map((name) => get('/volumes/{name}/history', { name, range: 'minutes' })),
  );
  /** @type {Map<number, number>} */
  const sums = new Map();
  for (const { time_ms: times, write_bytes_per_second: rates } of histories) {
    for (const [index, ms] of times.entries()) {
      sums.set(ms, rates[index] === null ? null : (sums.get(ms) ?? 0) + rates[index] * 60);
    }
  }
  const times = [...sums.keys()].sort((a, b) => a - b);
  return { time_ms: times, step_seconds: 60, written_bytes: times.map((ms) => sums.get(ms)) };
}

/**
 * Returns the newest point that can be restored and is not later than the minute `ms`, with the time of its state.
 * @param {Api.TimelinePoint[]} points
 * @param {number} ms
 */
function pointAt(points, ms) {
  const usable = points.filter(({ kind, problem }) => !problem && ['minute', 'snapshot', 'backup'].includes(kind));
  const earlier = usable.filter((point) => (point.first_ms ?? point.taken_ms) <= ms);
  const states = earlier.map((point) => ({ point, stateMs: Math.min(point.taken_ms, ms) }));
  return states.sort((a, b) => b.stateMs - a.stateMs).at(0);
}

/**
 * Returns the `load`, the `view` and the `close` of the card.
 * @param {Callback} reload
 * @param {(point: Api.TimelinePoint, minuteMs: number) => void} restore
 * @param {(point: Api.TimelinePoint, minuteMs: number) => Content} filesButton
 */
export function momentFinder(reload, restore, filesButton) {
  let minutes = PERIODS[1][0];
  /** The local time in the field, as in `2026-11-22T14:32`. */
  let typed = '';
  /** @type {string[]} */
  let volumes = [];
  /** @type {Writes} */
  let shown;

  /** @param {string} text */
  function choose(text) {
    typed = text;
    reload();
  }

  const history = new History(() => fetchWrites(volumes));
  const chart = new Chart({
    series: [{ field: 'written_bytes', label: 'Written per minute', color: 'write', filled: true }],
    unit: format.bytes,
    floor: 2 ** 20,
    binary: true,
    onpick: (ms) => choose(format.minute(ms).replace(' ', 'T')),
  });

  /** @param {Api.GuestDisk[]} disks */
  async function load(disks) {
    volumes = disks.map(({ volume }) => volume);
    // The timeline must load without the chart, as when a disk has just been deleted.
    await history.load('minutes').catch(() => {});
    if (!history.data) return;
    const { time_ms: times, written_bytes: bytes } = history.data;
    const first = times.filter((ms) => ms < now() - minutes * MINUTE_MS).length;
    shown = { ...history.data, time_ms: times.slice(first), written_bytes: bytes.slice(first) };
  }

  /** @param {Api.TimelinePoint[]} points */
  function view(points) {
    const found = typed && pointAt(points, new Date(typed).getTime());
    /** @param {EventOn<HTMLInputElement>} event */
    const oninput = (event) => choose(event.target.value);
    const input = h('input', { type: 'datetime-local', name: 'moment', value: typed, oninput });
    const outcome = found
      ? action(`Restore ${format.minute(found.stateMs)}`, () => restore(found.point, found.stateMs), 'primary')
      : muted(typed ? 'No point is that old.' : 'Type a time, or click on the chart.');
    const periods = segments('Period of the chart', PERIODS, minutes, (value) => {
      minutes = value;
      reload();
    });
    return card(
      'Find the moment',
      periods,
      chart.view(shown),
      h(
        'footer.moment',
        h('label', `Last good time (${format.zone()})`, input),
        outcome,
        found && filesButton(found.point, found.stateMs),
      ),
    );
  }

  return { load, view, close: () => chart.close() };
}
