// Charts of the history, drawn by uPlot.

import { get } from './api.js';
import { h, patch } from './dom.js';
import * as format from './format.js';
import { segments } from './widgets.js';

/** @typedef {Pick<Api.IoHistory, 'time_ms' | 'step_seconds'> & { latest?: number }} Times */

/**
 * @template {string} Field
 * @typedef {{ field: Field, label: string, color: string, filled?: boolean, dashed?: boolean }} Series
 */

/**
 * @template {string} Field
 * @typedef {object} ChartOptions
 * @property {Series<Field>[]} series
 * @property {(value: number) => string} unit
 * @property {number} floor
 * @property {boolean} [binary]
 * @property {string} [group]
 * @property {(ms: number) => void} [onpick] Receives the time of the value on which the user has clicked.
 */

const BINARY_STEPS = Array.from({ length: 60 }, (_, power) => 2 ** power);
const RANGE_LABELS = { live: 'Live', hour: 'Hour', day: 'Day', month: 'Month', year: 'Year', minutes: 'Minutes' };

/**
 * @param {Api.HistoryRange[]} ranges
 * @returns {[Api.HistoryRange, string][]}
 */
export const rangeOptions = (ranges) => ranges.map((range) => [range, RANGE_LABELS[range]]);

/**
 * Returns the pixels that a label of the time axis needs. They include the seconds if there is one every 30 seconds.
 * @type {uPlot.Axis.Space}
 */
const timeSpace = (_plot, _axis, min, max, width) => ((width * 30e3) / (max - min) >= 46 ? 68 : 46);

/**
 * @param {uPlot} plot
 * @param {number[]} ticks
 * @param {number} _axis
 * @param {number} _space
 * @param {number} step
 */
function timeLabels(plot, ticks, _axis, _space, step) {
  return ticks.map((ms) => {
    // A label with seconds would be cut off at the right edge.
    if (step < 60e3 && plot.valToPos(plot.scales.x.max, 'x') - plot.valToPos(ms, 'x') < 12) return null;
    const clock = format.timestamp(ms).slice(11, step < 60e3 ? 19 : 16);
    const isDate = step >= 86400e3 || clock === '00:00';
    return isDate ? new Date(ms).toLocaleDateString('en', { month: 'short', day: 'numeric' }) : clock;
  });
}

/**
 * A time chart with a legend, which shows the values under the pointer or else the latest ones.
 * @template {string} Field
 */
export class Chart {
  #canvas = Object.assign(document.createElement('div'), { className: 'plot' });
  #legend = Object.assign(document.createElement('div'), { className: 'legend' });
  #observer = new ResizeObserver(() => this.#draw());
  #options;
  /** @type {uPlot} */
  #plot;
  /** @type {Times & Record<Field, number[]>} */
  #history;
  /** @type {string} */
  #theme;

  /**
   * Each of `series` has the `field` of the history, a `label`, the name of a CSS `color`, and optionally `filled` or
   * `dashed`. `unit` formats a value, and the vertical axis reaches at least `floor`.
   * @param {ChartOptions<Field>} options
   */
  constructor(options) {
    this.#options = options;
    this.#observer.observe(this.#canvas);
    this.#canvas.addEventListener('click', () => {
      const ms = this.#history?.time_ms[this.#plot?.cursor.idx];
      if (ms) options.onpick?.(ms);
    });
  }

  /** @param {Times & Record<Field, number[]>} history */
  view(history) {
    // A canvas does not follow the style sheet, so another theme needs a new plot.
    const theme = getComputedStyle(document.body).color;
    if (theme !== this.#theme) {
      this.#plot?.destroy();
      this.#plot = null;
    }
    if (history !== this.#history || !this.#plot) {
      this.#history = history;
      this.#theme = theme;
      this.#draw();
    }
    return h('div.chart', this.#canvas, this.#legend);
  }

  close() {
    this.#observer.disconnect();
    this.#plot?.destroy();
  }

  #draw() {
    const size = { width: this.#canvas.clientWidth, height: this.#canvas.clientHeight };
    if (!size.width || !this.#history) return;
    /** @type {uPlot.AlignedData} */
    const data = [this.#history.time_ms, ...this.#options.series.map(({ field }) => this.#history[field])];
    this.#plot ??= new uPlot({ ...size, ...this.#configuration() }, data, this.#canvas);
    this.#plot.setSize(size);
    this.#plot.setData(data);
    this.#drawLegend();
  }

  /** @param {string} name */
  #color(name, opacity = 1) {
    this.#canvas.style.color = `var(--${name})`;
    return getComputedStyle(this.#canvas).color.replace(/^rgb\((.*)\)$/, `rgba($1, ${opacity})`);
  }

  /**
   * A young history fills the chart instead of being squeezed into its right edge.
   * @returns {[number, number]}
   */
  #timeRange() {
    const { time_ms: times, step_seconds: step } = this.#history;
    const end = times.at(-1) ?? Date.now();
    return [Math.min(times[0] ?? end, end - 12e3 * step), end];
  }

  /** @returns {Omit<uPlot.Options, 'width' | 'height'>} */
  #configuration() {
    const { series, unit, floor, binary } = this.#options;
    const axis = {
      stroke: this.#color('muted'),
      font: `11px ${getComputedStyle(document.body).fontFamily}`,
      ticks: { show: false },
    };
    /**
     * @param {Series<Field>} series
     * @returns {uPlot.Series}
     */
    const line = ({ color, filled, dashed }) => ({
      stroke: this.#color(color),
      fill: filled ? this.#color(color, 0.09) : undefined,
      dash: dashed ? [4, 4] : undefined,
      width: dashed ? 1.25 : 1.75,
      // A value between two gaps has no line.
      points: { show: false, size: 4, filter: (plot, index) => isolated(plot.data[index]) },
    });
    /** @type {uPlot.Axis.Values} */
    const values = (_plot, ticks) => ticks.map((tick) => (tick ? unit(tick) : '0'));
    /** @type {uPlot.Axis.Size} */
    const size = (_plot, labels) => 14 + 6.2 * Math.max(3, ...(labels ?? []).map((label) => label.length));
    return {
      ms: 1,
      padding: [8, 14, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, sync: { key: this.#options.group } },
      scales: {
        x: { range: () => this.#timeRange() },
        y: { range: (_plot, _min, max) => [0, Math.max(floor, max * 1.12)] },
      },
      axes: [
        { ...axis, size: 26, space: timeSpace, grid: { show: false }, values: timeLabels },
        {
          ...axis,
          size,
          space: 28,
          grid: { stroke: this.#color('line'), width: 1 },
          values,
          incrs: binary ? BINARY_STEPS : undefined,
        },
      ],
      series: [{}, ...series.map(line)],
      hooks: { setCursor: [() => this.#drawLegend()] },
    };
  }

  #drawLegend() {
    const { series, unit } = this.#options;
    const history = this.#history;
    const hovered = this.#plot?.cursor.idx ?? null;
    /** @param {Series<Field>} series */
    const entry = ({ field, label, color, dashed }) => {
      const value = history[field].at(hovered ?? history.latest ?? -1) ?? null;
      const swatch = h('i', { class: dashed && 'dashed', style: { color: `var(--${color})` } });
      return (
        history[field].some((other) => other !== null) &&
        h('span', swatch, label, h('b', value === null ? format.NONE : unit(value)))
      );
    };
    const at = history.time_ms[hovered];
    patch(this.#legend, series.map(entry), at && h('time', format.timestamp(at)));
  }
}

/** @param {uPlot.AlignedData[number]} values */
function isolated(values) {
  /** @param {number} index */
  const isGap = (index) => (values[index] ?? null) === null;
  return [...values.keys()].filter((index) => !isGap(index) && isGap(index - 1) && isGap(index + 1));
}

/**
 * Fetches a history no more often than it changes visibly.
 * @template {Times} Data
 */
export class History {
  /** @type {Data} */
  data = null;
  #fetchRange;
  /** @type {Api.HistoryRange} */
  #range;
  #expiresMs = 0;

  /** @param {(range: Api.HistoryRange) => Promise<Data>} fetchRange */
  constructor(fetchRange) {
    this.#fetchRange = fetchRange;
  }

  /** @param {Api.HistoryRange} range */
  async load(range) {
    if (range === this.#range && Date.now() < this.#expiresMs) return;
    this.data = await this.#fetchRange(range);
    this.#range = range;
    this.#expiresMs = Date.now() + 1000 * Math.min(this.data.step_seconds - 2, 60);
  }
}

/** @typedef {Exclude<keyof Api.IoHistory, 'range_seconds' | 'step_seconds'>} IoField */

/**
 * The range that the user has chosen last. It carries over to other pages.
 * @type {Api.HistoryRange}
 */
let ioRange = 'live';

/** The charts of IOPS, throughput and latency. `subject` has the query parameter that selects whose I/O they show. */
export class IoCharts {
  #history;
  #charts;

  /** @param {Fields<'GET', '/history/io'>} [subject] */
  constructor(subject = {}) {
    /**
     * @param {'iops' | 'bytes_per_second' | 'latency_seconds'} field
     * @param {boolean} filled
     * @returns {Series<IoField>[]}
     */
    const pair = (field, filled) => [
      { field: `read_${field}`, label: 'Read', color: 'read', filled },
      { field: `write_${field}`, label: 'Write', color: 'write', filled },
    ];
    /** @type {Series<IoField>} */
    const p99 = { field: 'p99_latency_seconds', label: 'p99', color: 'muted', dashed: true };
    const { volume, node, drive } = subject;
    // A project's members may use only the route of a volume.
    this.#history = new History((range) =>
      volume ? get('/volumes/{name}/history', { name: volume, range }) : get('/history/io', { node, drive, range }),
    );
    this.#charts = [
      { series: pair('iops', true), unit: format.iops, floor: 10 },
      { series: pair('bytes_per_second', true), unit: format.throughput, floor: 2 ** 16, binary: true },
      { series: [...pair('latency_seconds', false), p99], unit: format.latency, floor: 2e-4 },
    ].map((options) => new Chart({ ...options, group: 'io' }));
  }

  load() {
    return this.#history.load(ioRange);
  }

  /** @param {Callback} reload */
  rangePicker(reload) {
    return segments('Period of the I/O charts', rangeOptions(['live', 'hour', 'day', 'month']), ioRange, (range) => {
      ioRange = range;
      reload();
    });
  }

  /**
   * `io` has the current rates, or is null if they are unknown.
   * @param {Api.IoRates} io
   */
  view(io) {
    /**
     * @param {(io: Api.IoRates) => number} value
     * @param {(value: number) => string} unit
     */
    const current = (value, unit) => (io ? unit(value(io)) : format.NONE);
    const figures = [
      ['IOPS', current(format.totalIops, format.iops)],
      ['Throughput', current(format.totalThroughput, format.throughput)],
      ['Latency', current(format.meanLatency, format.latency)],
    ];
    /**
     * @param {string[]} entry
     * @param {number} index
     */
    const panel = ([title, figure], index) => {
      const [number, unit] = figure.split(' ');
      const header = h('header', h('h2', title), h('p.figure', number, unit && h('small', ` ${unit}`)));
      return h('section.card', header, this.#charts[index].view(this.#history.data));
    };
    return h('div.columns.three', { key: 'charts' }, figures.map(panel));
  }

  close() {
    for (const chart of this.#charts) chart.close();
  }
}
