// The dialogs for the recovery kit.

import { get, now, request } from '../api.js';
import { checkbox, download, fileText, secretField, task, textField } from '../dialog.js';
import * as format from '../format.js';
import { effects, notice } from '../widgets.js';
import { finish } from './jobs.js';

export const saveKit = task(() => ({
  title: 'Save the recovery kit',
  text: 'If this site is lost, you need this file and its passphrase to read the backups. New volumes do not outdate it.',
  fields: [
    secretField('Passphrase', 'passphrase', true, 'At least 12 characters. It is not stored, and cannot be recovered.'),
    secretField('Repeat the passphrase', 'repeated', true),
  ],
  submit: 'Download',
  async run({ passphrase, repeated }) {
    if (passphrase !== repeated) throw { message: 'the two passphrases differ', remedy: 'type them again' };
    const { text, parts } = await request('POST', '/kit', { passphrase });
    const name = `blockd-kit-${format.timestamp(now()).slice(0, 10)}.age`;
    download(name, text);
    // A page cannot tell whether the browser has saved a download.
    return {
      title: 'Keep the kit at another site',
      text: `Your browser has downloaded ${name}.`,
      fields: checkbox('I have stored the file and its passphrase outside this cluster', 'stored', { required: true }),
      submit: 'Done',
      run: () => request('POST', '/kit/confirm', { parts }).then(() => 'Saved the recovery kit'),
    };
  },
}));

export const importKit = task(() => ({
  title: 'Recover from a kit',
  text: "The kit's repositories are added, so that you can restore their backups. They are read-only until you take them over.",
  fields: [textField('Recovery kit', 'file', { type: 'file' }), secretField('Passphrase', 'passphrase', true)],
  submit: 'Import',
  async run({ file, passphrase }, show) {
    const kit = await request('POST', '/kit/open', { text: await fileText(file), passphrase });
    const { repositories: known } = await get('/repositories');
    /** @type {string[]} */
    const added = [];
    /** @type {string[]} */
    const failures = [];
    for (const entry of kit.repositories) {
      const isKnown = known.some(({ name, url, connected }) => connected && name === entry.name && url === entry.url);
      // A repository that was lost with the site must not keep the others from being added.
      try {
        if (!isKnown) await finish(await request('POST', '/repositories', entry), show);
        added.push(`Repository ${entry.name} is ready for restores.`);
      } catch (error) {
        failures.push(`${entry.name}: ${/** @type {Error} */ (error).message}`);
      }
    }
    return {
      title: `The kit of cluster ${kit.cluster_name}`,
      fields: [
        effects(...added),
        failures.length > 0 && notice('warn', 'Some repositories were not added', ...failures),
        kit.wrapping_keys.length > 0 &&
          notice('warn', 'Encrypted volumes need one more step', 'On every host, run: blockctl kit import FILE'),
      ],
    };
  },
}));
