// The dialogs for shares.

import { absent, dryRun, get, isAdmin, ownProject, request } from '../api.js';
import { field, openDialog, optionalField, select, task, textField, words } from '../dialog.js';
import { showVolume, sizeField, sizeOf, volumeNameField } from './volumes.js';

const NEW_SIZE = 100 * 2 ** 30;
const HOST_CHOICES = [
  ['none', 'None'],
  ['all', 'All, including future ones'],
  ['some', 'Only some'],
];

/**
 * Returns the fields that say who may connect. Their initial values are those of `share`.
 * @param {Values} values
 * @param {Partial<Api.Share>} share
 */
function accessFields(values, { hosts, floating }) {
  const names = hosts?.names.join(', ');
  return [
    field('Hosts that may mount it', select('hosts', HOST_CHOICES, hosts?.all ? 'all' : names ? 'some' : 'none')),
    values.hosts === 'some' && textField('Names of the hosts', 'names', { value: names }),
    isAdmin() &&
      optionalField(
        'Floating address',
        'address',
        floating?.address,
        "For machines without blockd: an unused IPv4 address in the hosts' network. Its traffic is not encrypted.",
      ),
    Boolean(values.address) &&
      textField('Networks that may connect to it', 'networks', {
        value: floating?.networks.join(', '),
        placeholder: '10.0.0.0/24',
      }),
    Boolean(values.address) &&
      optionalField(
        'Networks whose root is root in the share',
        'roots',
        floating?.root_networks.join(', '),
        'For chown and containers. Anyone who can use such an address can read and change every file.',
      ),
  ];
}

/** @param {Values} values */
const accessOf = ({ hosts, names = '', address, networks = '', roots = '' }) => ({
  hosts: { all: hosts === 'all', names: words(names) },
  floating: isAdmin() ? { address: address.trim(), networks: words(networks), root_networks: words(roots) } : undefined,
});

export function createShare() {
  openDialog({
    title: 'Create share',
    text: 'A share is a volume with a file system, which many machines can mount at once over NFS.',
    fields: (values) => [
      volumeNameField('Name', ownProject() && `${ownProject()}/`),
      sizeField('Size', NEW_SIZE),
      accessFields(values, {}),
    ],
    submit: 'Create',
    async run(values) {
      const { name } = values;
      await request('POST', '/volumes', { name, size_bytes: sizeOf(values) });
      try {
        await request('POST', '/shares', { name, ...accessOf(values) });
      } catch (error) {
        // The empty volume would block the next attempt. Only a refusal proves that it has not become a share.
        if (error.status < 500) await request('DELETE', '/volumes/{name}', { name }).catch(absent);
        throw error;
      }
      showVolume(name);
      return `Created share ${name}`;
    },
  });
}

/** @type {Task<[string]>} */
export const editAccess = task(async (name) => {
  const share = await get('/shares/{name}', { name });
  return {
    title: `Who may connect to ${name}`,
    text: 'A client that loses its access is disconnected, and its programs wait. Unmount the share there first.',
    fields: (values) => accessFields(values, share),
    submit: 'Save',
    async run(values) {
      await request('PATCH', '/shares/{name}', { name, ...accessOf(values) });
      return `Changed who may connect to ${name}`;
    },
  };
});

/** @type {Task<[string, boolean]>} */
export const setStopped = task(async (name, stopped) => {
  await dryRun('PATCH', '/shares/{name}', { name, stopped });
  const verb = stopped ? 'Stop' : 'Start';
  return {
    title: `${verb} ${name}`,
    text: stopped
      ? 'No client can mount the share until you start it again. You can then restore, rename or delete its volume.'
      : 'A host serves the share to the clients that may connect.',
    submit: verb,
    async run() {
      await request('PATCH', '/shares/{name}', { name, stopped });
      return `${stopped ? 'Stopping' : 'Starting'} share ${name}`;
    },
  };
});
