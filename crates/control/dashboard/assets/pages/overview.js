// The overview: health, I/O, capacity, the busiest volumes and the latest events.

import { get, state } from '../api.js';
import { Chart, History, IoCharts, rangeOptions } from '../charts.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { findingsOf, problemList } from '../problems.js';
import { guidedStart } from '../start.js';
import { addDrives } from '../tasks/hosts.js';
import { createVolume } from '../tasks/volumes.js';
import {
  action,
  adminAction,
  bar,
  card,
  empty,
  facts,
  heading,
  icon,
  measured,
  muted,
  segments,
  spaceBar,
  table,
  volumeLink,
} from '../widgets.js';
import { eventTable, isRoutine } from './events.js';

/** @type {Api.HistoryRange[]} */
const CAPACITY_RANGES = ['hour', 'day', 'month', 'year'];
/** The capacity chart starts with the longest range that has this many points. */
const POINTS_MIN = 24;
const EVENTS_SHOWN = 6;
/** Most events are routine, so this many are fetched to find those that are shown. */
const EVENTS_FETCHED = 200;

/** @param {PageContext} context */
export function open({ reload }) {
  const start = guidedStart();
  const charts = new IoCharts();
  const capacityHistory = new History((range) => get('/history/capacity', { range }));
  const capacityChart = new Chart({
    series: [
      { field: 'stored_bytes', label: 'Stored', color: 'read', filled: true },
      { field: 'forecast_bytes', label: 'Forecast', color: 'read', dashed: true },
      { field: 'usable_bytes', label: 'Usable', color: 'muted', dashed: true },
    ],
    unit: format.bytes,
    floor: 2 ** 20,
    binary: true,
  });
  /** @type {Api.HistoryRange} */
  let capacityRange = null;
  /** @type {ReturnType<typeof withForecast>} */
  let capacityData = null;
  /** @type {Api.Event[]} */
  let events = [];

  async function loadCapacity() {
    let range;
    for (range of capacityRange ? [capacityRange] : CAPACITY_RANGES.toReversed()) {
      await capacityHistory.load(range);
      if (capacityHistory.data.time_ms.length >= POINTS_MIN) break;
    }
    capacityRange ??= range;
    capacityData = withForecast(capacityHistory.data, state.overview?.cluster.capacity.growth_bytes_per_day);
  }

  async function loadEvents() {
    const { outage, cluster } = state.overview;
    if (!outage && events.at(-1)?.number !== cluster.last_event)
      ({ events } = await get('/events', { limit: EVENTS_FETCHED }));
  }

  function view() {
    const { cluster, outage } = state.overview;
    const picker = segments('Period of the capacity chart', rangeOptions(CAPACITY_RANGES), capacityRange, (range) => {
      capacityRange = range;
      reload();
    });
    const latest = events.filter((event) => !isRoutine(event)).slice(-EVENTS_SHOWN);
    return [
      heading({ title: 'Overview' }, charts.rangePicker(reload)),
      !outage && health(state.overview),
      !outage && start.view(),
      charts.view(cluster.io),
      h(
        'div.columns.two',
        card('Capacity', picker, capacity(cluster.capacity, capacityChart.view(capacityData))),
        card('Busiest volumes', h('a', { href: '#/volumes' }, 'All volumes'), busiest(cluster)),
      ),
      latest.length > 0 && card('Latest events', h('a', { href: '#/events' }, 'All events'), eventTable(latest)),
    ];
  }

  return {
    title: 'Overview',
    load: () => Promise.all([charts.load(), loadCapacity(), loadEvents(), start.load()]),
    view,
    close() {
      charts.close();
      capacityChart.close();
    },
  };
}

/** @param {Api.ProtectionSummary | null} summary */
function protection(summary) {
  if (!summary) return null;
  const lines = [summary.text, ...summary.details].map(format.sentence);
  return [h('p', h('a', { href: '#/guests' }, lines[0])), lines.slice(1).map((line) => h('p', line))];
}

/** @param {Cluster} cluster */
function tallies(cluster) {
  const voters = cluster.metads.filter((metad) => metad.voter);
  /**
   * @param {string} label
   * @param {string} page
   * @param {...Content} figure
   */
  const tally = (label, page, ...figure) => h('a.tally', { href: `#/${page}` }, h('span', label), h('strong', figure));
  /**
   * @param {number} up
   * @param {number} all
   */
  const share = (up, all) => [
    format.integer(up),
    h('small', up < all ? ` of ${format.integer(all)} up` : all > 0 && ' up'),
  ];
  return h(
    'div.tallies',
    tally('Volumes', 'volumes', format.integer(cluster.volumes)),
    tally('Hosts', 'hosts', share(cluster.nodes_up, cluster.nodes)),
    tally('Drives', 'hosts', share(cluster.drives_up, cluster.drives)),
    tally('Metadata servers', 'hosts', share(voters.filter((metad) => metad.up).length, voters.length)),
  );
}

/**
 * Bad news begins with what the guests notice. Each problem follows with its remedy, and the figures come last.
 * @param {Overview} overview
 */
function health({ impact, cluster }) {
  const { resync_left_bytes: left, resync_rate: rate } = cluster;
  const redundancy = cluster.survives_one_node
    ? 'All data stays available if any one host fails.'
    : `The loss of ${cluster.nodes_up < cluster.nodes ? 'another' : 'a'} host could make data or metadata unavailable.`;
  const resync =
    left > 0 && ` Resync: ${format.bytes(left)} left${rate ? `, about ${format.duration(left / rate)}` : ''}.`;
  const outlook = [h('p', redundancy, resync), protection(cluster.protection)];
  /**
   * @param {string} color
   * @param {string} headline
   * @param {Content} lines
   */
  const verdict = (color, headline, lines) => [
    h('span.emblem', { class: color }, icon(color)),
    h('div.verdict', h('h2', { 'aria-live': 'polite' }, headline), lines),
  ];

  if (cluster.checks.length === 0) {
    const summary = h('div.summary', verdict('ok', 'The cluster is healthy', outlook), tallies(cluster));
    return h('section.card.health', { key: 'health' }, summary);
  }
  // A leader that runs 0.3.0 does not know the impact.
  const headline = impact?.text ?? 'The cluster needs attention';
  return h(
    'section.card.health',
    { key: 'health' },
    h('div.summary', verdict(impact?.is_serious ? 'error' : 'warn', headline, null)),
    problemList(findingsOf(cluster)),
    h('div.summary.figures', h('div.verdict', outlook), tallies(cluster)),
  );
}

/**
 * Extends the history by a quarter of its length at the current rate of growth.
 * @param {Api.CapacityHistory} history
 * @param {number} bytesPerDay
 */
function withForecast(history, bytesPerDay) {
  const { time_ms: times, stored_bytes: stored, usable_bytes: usable } = history;
  /** @type {number[]} */
  const forecast = Array(times.length).fill(null);
  if (!(bytesPerDay > 0) || times.length < 2) return { ...history, forecast_bytes: forecast };
  const aheadMs = (times.at(-1) - times[0]) / 4;
  return {
    ...history,
    latest: -2,
    time_ms: [...times, times.at(-1) + aheadMs],
    stored_bytes: [...stored, null],
    usable_bytes: [...usable, usable.at(-1)],
    forecast_bytes: [...forecast.slice(1), stored.at(-1), stored.at(-1) + (bytesPerDay * aheadMs) / 86400e3],
  };
}

/** @param {Api.CapacitySummary} summary */
function forecastFact({ days_until_full: days, growth_bytes_per_day: growth }) {
  if (growth === null) return ['Forecast', muted('Needs a day of history')];
  if (days === null) return ['Forecast', 'Not growing'];
  const left = days > 3650 ? 'over 10 years' : format.duration(days * 86400);
  return [`Growing ${format.bytes(growth)} a day`, `Full in ${left}`];
}

/** @param {Api.CapacitySummary} summary */
function nodeLossText({ free_after_node_loss_bytes: free }) {
  if (free === null) return muted('No spare host');
  return free < 0 ? h('span.short', `${format.bytes(-free)} too little to rebuild`) : `${format.bytes(free)} free`;
}

/**
 * @param {Api.CapacitySummary} space
 * @param {Content} chart
 */
function capacity(space, chart) {
  if (!space.raw_bytes)
    return empty(
      'hosts',
      'No drives yet',
      'Each host needs an empty disk.',
      adminAction('Add drives', () => addDrives()),
    );
  const ratio = space.stored_bytes / space.usable_bytes || 0;
  const copies = space.copies === 1 ? '1 copy' : `${space.copies} copies`;
  return [
    h(
      'div.capacity',
      h(
        'div.amounts',
        h('p.figure', format.bytes(space.usable_free_bytes), h('small', ` free with ${copies}`)),
        muted(`${format.percent(ratio)} of ${format.bytes(space.usable_bytes)} used`),
      ),
      spaceBar(ratio),
      facts(
        forecastFact(space),
        ...(space.reclaimable_bytes ? [['Trash that gives way', format.bytes(space.reclaimable_bytes)]] : []),
        ['After losing a host', nodeLossText(space)],
        ['Provisioned', format.bytes(space.provisioned_bytes)],
        ['Raw', format.bytes(space.raw_used_bytes), muted(` of ${format.bytes(space.raw_bytes)}`)],
        space.raw_saved_bytes > 0 && [
          'Saved by compression',
          format.saving(space.raw_used_bytes, space.raw_saved_bytes),
        ],
      ),
    ),
    chart,
  ];
}

/** @param {Cluster} cluster */
function busiest({ busiest: volumes, volumes: total }) {
  if (!total)
    return empty(
      'volumes',
      'No volumes yet',
      'The volumes with the most I/O will appear here.',
      action('Create volume', createVolume, 'primary'),
    );
  if (!volumes.length)
    return empty('overview', 'All volumes are idle', 'A volume appears here when a guest reads or writes it.');
  const most = format.totalIops(volumes[0].io);
  /** @type {Column<Api.VolumeSample>[]} */
  const columns = [
    { title: 'Volume', cell: ({ name, nodes }) => [volumeLink(name), h('small', `on ${nodes.join(', ')}`)] },
    {
      title: 'IOPS',
      class: 'number',
      cell: ({ io }) => h('span.usage', bar(format.totalIops(io) / most), format.iops(format.totalIops(io))),
    },
    {
      title: 'Throughput',
      class: 'number wide',
      cell: ({ io }) => measured(format.totalThroughput(io), format.throughput),
    },
    { title: 'Latency', class: 'number', cell: ({ io }) => measured(format.meanLatency(io), format.latency) },
  ];
  return table(columns, volumes, (volume) => volume.name);
}
