// The dialogs that capture all disks of a guest.

import { get, request } from '../api.js';
import { task } from '../dialog.js';
import { notice } from '../widgets.js';
import { repositoryField } from './backups.js';
import { snapshotName, snapshotNameField } from './volumes.js';

/**
 * A dialog asks again when it is submitted, because the guest may have gained a disk meanwhile.
 * @param {string} name
 */
async function fetchGuest(name) {
  const { guests } = await get('/guests');
  const guest = guests.find((other) => other.name === name && other.state !== 'absent');
  if (!guest) throw { message: `guest ${name} does not exist`, remedy: 'choose one on the Guests page' };
  return guest;
}

/** @param {Api.GuestSummary} guest */
export function unprotectedNotice({ unprotected_disks: slots }) {
  const text = 'These disks are outside blockd or in another project, so no point includes them.';
  return slots.length > 0 && notice('warn', `Not protected: ${slots.join(', ')}`, text);
}

/** @type {Task<[name: string]>} */
export const snapshotGuest = task(async (name) => {
  const guest = await fetchGuest(name);
  const first = await get('/volumes/{name}', { name: guest.disks[0].volume });
  return {
    title: `Snapshot guest ${name}`,
    text: "All its disks are captured at one instant, without the guest's memory.",
    fields: [unprotectedNotice(guest), snapshotNameField(first)],
    submit: 'Take snapshot',
    async run(values) {
      const snapshot = snapshotName(first, values.name);
      const { disks } = await fetchGuest(name);
      await request('POST', '/snapshots', { names: disks.map(({ volume }) => ({ volume, snapshot })) });
      return `Created snapshot ${snapshot} of guest ${name}`;
    },
  };
});

/** @type {Task<[name: string]>} */
export const backUpGuest = task(async (name) => ({
  title: `Back up guest ${name}`,
  text: 'All its disks are captured at one instant. The backup is kept until you delete it.',
  fields: [unprotectedNotice(await fetchGuest(name)), await repositoryField()],
  submit: 'Back up',
  async run({ repository }) {
    const volumes = (await fetchGuest(name)).disks.map(({ volume }) => volume);
    await request('POST', '/backups', { repository: repository || null, volumes, group: true });
    return `Backing up guest ${name}. The Backups page shows the progress.`;
  },
}));
