// The timeline of a rewind history, and the dialog that returns a volume to one of its minutes.

import { request } from '../api.js';
import { field, select, task } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { effects, muted } from '../widgets.js';
import { showVolume, volumeNameField } from './volumes.js';

const MINUTE_MS = 60000;

/**
 * Minutes are named in UTC, because daylight saving time makes some local ones ambiguous.
 * @param {number} ms
 */
export const minuteOf = (ms) => new Date(ms).toISOString().slice(0, 16);
/**
 * @param {Api.MinuteRange[]} ranges
 * @param {number} ms
 */
export const hasMinute = (ranges, ms) => ranges.some((range) => range.first_ms <= ms && ms <= range.last_ms);
/**
 * Returns the position of a form's `timeline`, in Unix milliseconds.
 * @param {Values} values
 */
export const chosenMinute = (values) => Number(values.minute) * MINUTE_MS;

/**
 * A slider over `ranges`, which must not be empty. The bar above it shows the gaps and the `damaged` minutes.
 * @param {Api.MinuteRange[]} ranges
 * @param {Api.MinuteRange[]} damaged
 * @param {Values} values
 */
export function timeline(ranges, damaged, values) {
  const first = Math.min(...ranges.map((range) => range.first_ms));
  const last = Math.max(...ranges.map((range) => range.last_ms));
  const ms = chosenMinute(values) || last;
  /** @param {number} time */
  const local = (time) => format.timestamp(time).slice(0, 16);
  /** @param {number} length */
  const share = (length) => `${(100 * length) / (last - first + MINUTE_MS)}%`;
  /** @param {Api.MinuteRange} range */
  const segment = ({ first_ms: from, last_ms: to }) =>
    h('span', { style: { left: share(from - first), width: share(to - from + MINUTE_MS) } });
  // A day has more minutes than the slider has pixels.
  /**
   * @param {string} label
   * @param {number} minutes
   */
  const step = (label, minutes) => {
    /** @param {EventOn<HTMLButtonElement>} event */
    const onclick = ({ target }) => {
      const slider = /** @type {HTMLInputElement} */ (target.form.elements.namedItem('minute'));
      slider.value = String(Number(slider.value) + minutes);
      slider.dispatchEvent(new Event('input', { bubbles: true }));
    };
    return h('button.small', { type: 'button', onclick }, label);
  };
  const limits = { min: first / MINUTE_MS, max: last / MINUTE_MS, value: last / MINUTE_MS };
  return h(
    'div.timeline',
    { key: 'timeline' },
    h('p', h('strong', local(ms)), muted(` ${format.ago(ms)} (${minuteOf(ms)}Z)`)),
    h('div.recorded', ranges.map(segment), damaged.length > 0 && h('div.lost', damaged.map(segment))),
    h('input', { type: 'range', name: 'minute', ...limits, 'aria-label': 'Minute', 'aria-valuetext': local(ms) }),
    h('div.ends', h('small', local(first)), h('small', local(last))),
    h('div.ends', step('A minute earlier', -1), step('A minute later', 1)),
    !hasMinute(ranges, ms) && h('p.short', 'No state was recorded in this minute.'),
    hasMinute(damaged, ms) && h('p.short', 'This minute has lost data, so some reads will fail.'),
  );
}

/**
 * @param {Api.VolumeDetail} volume
 * @returns {Dialog}
 */
function historyDialog({ name, rewind }) {
  const title = `Rewind ${name}`;
  if (rewind?.window_ms)
    return {
      title,
      text: `No state has been recorded yet: ${rewind.problem ?? 'the first one follows within a minute'}.`,
    };
  return {
    title,
    text: 'The volume has no history. From now on, it can keep a state of every minute, which takes space for the data that is overwritten.',
    fields: field(
      'Keep each minute for',
      select(
        'window',
        [1, 6, 24, 48].map((hours) => [`${hours}h`, format.count(hours, 'hour')]),
        '6h',
      ),
    ),
    submit: 'Start recording',
    run: (values) =>
      request('PATCH', '/volumes/{name}', { name, properties: { rewind: values.window } }).then(
        () => `Recording the history of ${name}`,
      ),
  };
}

/** @type {Task<[Api.VolumeDetail]>} */
export const rewindVolume = task((volume) => {
  const { name, rewind, labels } = volume;
  if (!rewind?.ranges.length) return historyDialog(volume);
  // Only the dialog for a whole guest checks that it is neither hibernated nor a template.
  const guest = labels['pve.guest'];
  const modes = [
    ['clone', 'Open that state as a new volume'],
    !guest && rewind.members.length > 1 && ['group', `Rewind all ${rewind.members.length} volumes of its group`],
    !guest && ['alone', 'Rewind this volume'],
  ].filter(Boolean);
  /** @param {Values} values */
  const namesOf = ({ mode }) => (mode === 'group' ? rewind.members : [name]);
  /** @param {Values} values */
  const isClone = ({ mode = 'clone' }) => mode === 'clone';
  return {
    title: `Rewind ${name}`,
    text: guest && `To rewind guest ${guest} itself, use the Guests page.`,
    fields: (values) => [
      timeline(rewind.ranges, rewind.damaged, values),
      field('Action', select('mode', modes, 'clone')),
      isClone(values)
        ? volumeNameField('Name of the new volume', `${name}-earlier`)
        : effects(
            `All later writes disappear from ${format.names(namesOf(values))}. No guest may be attached.`,
            'The present contents are kept in a snapshot, to which you can roll back.',
          ),
    ],
    confirm: (values) => !isClone(values) && name,
    submit: (values) => (isClone(values) ? 'Clone' : 'Rewind'),
    async run(values) {
      const ms = chosenMinute(values);
      if (isClone(values)) {
        await request('POST', '/volumes/{source}/clone', {
          source: name,
          name: values.name,
          snapshot: `${minuteOf(ms)}Z`,
        });
        showVolume(values.name);
        return `Created clone ${values.name}`;
      }
      const { warnings } = await request('POST', '/rewind', { names: namesOf(values), minute_ms: ms });
      return [`Rewound ${format.names(namesOf(values))} to ${minuteOf(ms)}Z`, ...warnings].join('. ');
    },
  };
});
