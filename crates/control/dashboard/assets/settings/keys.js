// The keys of encrypted volumes and of backups.

import { dryRun, getAll, now, onRevision, request } from '../api.js';
import { download, fileText, task, textField } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { showRepositoryKey } from '../tasks/backups.js';
import { importKit, saveKit } from '../tasks/kit.js';
import { action, actionColumn, badge, card, effects, empty, listCard, muted, table } from '../widgets.js';

const exportKeys = task(() => ({
  title: 'Export the data keys',
  text: 'Only a cluster without a backup repository needs this file, after each new encrypted volume. The recovery kit unwraps its keys.',
  submit: 'Download',
  async run() {
    const { text, keys } = await request('POST', '/keys/export');
    download(`blockd-keys-${format.timestamp(now()).slice(0, 10)}.json`, text);
    return `Exported ${format.count(keys, 'data key')}`;
  },
}));

const importKeys = task(() => ({
  title: 'Import data keys',
  text: 'The metadata servers must have the wrapping key that was in use at the time of the export.',
  fields: textField('Exported file', 'file', { type: 'file' }),
  submit: 'Import',
  async run({ file }) {
    const { keys, added } = await request('POST', '/keys/import', { text: await fileText(file) });
    return `Added ${added} of ${format.count(keys, 'data key')}`;
  },
}));

const rotateKeys = task(() => ({
  title: 'Rotate the keys',
  fields: effects(
    'All data keys are wrapped with the newest wrapping key. A key service first creates a new version of its key.',
    'No data is rewritten, and guests keep running.',
    'Earlier exports and backups of the metadata still need the old wrapping key. Save the recovery kit again afterwards.',
  ),
  submit: 'Rotate',
  async run() {
    const { rewrapped, wrapping_key: key } = await request('POST', '/keys/rotate');
    return `Wrapped ${format.count(rewrapped, 'data key')} with ${key}`;
  },
}));

/** @type {Task<[Api.DataKey]>} */
const eraseKey = task(async ({ id }) => {
  await dryRun('DELETE', '/keys/{id}', { id });
  return {
    title: `Erase key ${id}`,
    text: 'No volume needs this key. Data that was encrypted with it becomes unreadable, unless an export has the key.',
    confirm: id,
    submit: 'Erase',
    run: () => request('DELETE', '/keys/{id}', { id }).then(() => `Erased key ${id}`),
  };
});

/** @type {Column<Api.DataKey>[]} */
const DATA_KEYS = [
  {
    title: 'Key',
    cell: ({ id, wrapping_key: key }) => [
      h('span.mono', id),
      key ? h('small.clipped', key) : h('small.short', 'Missing'),
    ],
  },
  { title: 'Needed by', class: 'fill', cell: (key) => format.names(key.needed_by) || muted('No volume') },
  actionColumn((key) => !key.needed_by.length && action('Erase', () => eraseKey(key), 'small danger')),
];
/** @type {Column<Api.MetadKeys>[]} */
const METADS = [
  { title: 'Host', cell: ({ name }) => h('strong', name) },
  {
    title: 'Keys',
    class: 'fill',
    cell: ({ responded, wrapping_keys: keys, error }) =>
      responded ? [keys.join(', ') || muted('None'), error && h('small.short', error)] : badge('down'),
  },
];
/** @type {Column<Api.Repository>[]} */
const REPOSITORIES = [
  { title: 'Repository', class: 'fill', cell: ({ name }) => h('strong', name) },
  actionColumn(({ name }) => action('Show key', () => showRepositoryKey(name), 'small')),
];

const howToStart = () =>
  empty('lock', 'Encryption is not set up', [
    'To encrypt new volumes, run ',
    h('code', 'blockctl key generate'),
    ' on one host, and copy its key file to the others. ',
    h('code', 'blockctl key status'),
    ' checks the copies.',
  ]);

/** @param {Api.KitStatus} kit */
function kitState({ saved_ms: saved, lacking }) {
  if (!saved) return 'None has been saved yet.';
  const state = lacking.length ? `outdated for ${lacking.join(', ')}` : 'up to date';
  return `The kit of ${format.timestamp(saved)} is ${state}.`;
}

/** @param {Api.Keys & Api.Repositories} data */
function view({ keys, metads, repositories, kit }) {
  const controls = [
    keys.length > 0 && [action('Export', exportKeys), action('Rotate', rotateKeys)],
    action('Import', importKeys),
  ];
  const backup = card(
    'Recovery kit',
    [action('Save the kit', saveKit, kit.lacking.length ? 'primary' : ''), action('Recover from a kit', importKit)],
    h('p.note', 'One file with the addresses and keys that you need if this site is lost. ', kitState(kit)),
    repositories.length > 0 && table(REPOSITORIES, repositories, ({ name }) => name),
  );
  // Every metad reports its missing key file as an error, although only encrypted volumes need that file.
  if (!keys.length && metads.every((metad) => !metad.wrapping_keys.length))
    return [backup, card('Keys of volumes', controls, howToStart())];
  return [
    backup,
    card(
      'Wrapping keys',
      null,
      h(
        'p.note',
        'A wrapping key protects the data keys, and leaves the hosts only in the recovery kit. To add one, run ',
        h('code', 'blockctl key generate'),
        ' on a host, and copy its key file to the others.',
      ),
      table(METADS, metads, ({ name }) => name),
    ),
    listCard('Data keys', controls, DATA_KEYS, keys, 'No volume is encrypted.'),
  ];
}

export function open() {
  /** @type {Api.Keys & Api.Repositories} */
  let data;
  return { load: onRevision(async () => (data = await getAll('/keys', '/repositories'))), view: () => view(data) };
}
