// The settings of the cluster.

import { get, onRevision, request } from '../api.js';
import { field, select, task, textInput } from '../dialog.js';
import { h } from '../dom.js';
import { actionColumn, adminAction, muted, table } from '../widgets.js';

/** @typedef {Api.FormField & { value: string }} Setting */

/** @type {Task<[Setting]>} */
const edit = task(({ key, value, description, values, choices, default_value: initial }) => ({
  title: `Change ${key}`,
  text: description,
  fields: field(
    'Value',
    choices.length
      ? select(
          'value',
          choices.map((choice) => [choice, choice]),
          value,
        )
      : textInput('value', { value }),
    `Allowed: ${values}. The default is ${initial}.`,
  ),
  submit: 'Save',
  async run(form) {
    const { settings } = await request('PUT', '/settings/{key}', { key, value: form.value.trim() });
    return `Set ${key} to ${settings[key]}`;
  },
}));

/** @type {Column<Setting>[]} */
const COLUMNS = [
  { title: 'Setting', class: 'fill', cell: ({ key, description }) => [h('strong', key), h('small', description)] },
  { title: 'Value', cell: ({ value }) => value },
  { title: 'Default', class: 'wide', cell: (setting) => muted(setting.default_value) },
  actionColumn((setting) => adminAction('Change', () => edit(setting), 'small')),
];

/** The settings that an administrator changes only when a guide or a problem says so. */
const ADVANCED = new Set([
  'auto_voters',
  'block_map',
  'history_memory',
  'hold_level',
  'node_dead',
  'remote_nbd',
  'settle_time',
  'trash_gives_way',
]);

export function open() {
  /** @type {Setting[]} */
  let rows;
  return {
    load: onRevision(async () => {
      const [forms, { settings }] = await Promise.all([get('/forms'), get('/settings')]);
      rows = forms.settings.filter(({ key }) => key in settings).map((row) => ({ ...row, value: settings[row.key] }));
    }),
    view() {
      /** @param {boolean} isAdvanced */
      const list = (isAdvanced) => {
        const shown = rows.filter(({ key }) => ADVANCED.has(key) === isAdvanced);
        return h(
          'section.card',
          table(COLUMNS, shown, ({ key }) => key),
        );
      };
      return [list(false), h('details', h('summary', 'Advanced'), list(true))];
    },
  };
}
