// The dialog that diagnoses a volume, and returns it to a snapshot or a backup.

import { get, request } from '../api.js';
import { checkbox, field, select, task } from '../dialog.js';
import * as format from '../format.js';
import { effects } from '../widgets.js';
import { jobDialog } from './jobs.js';
import { volumeNameField } from './volumes.js';

/** @param {Api.RestorePoint} point */
function describe({ name, repository, taken_ms: taken, latest }) {
  const place = repository ? `backup in ${repository}` : `snapshot ${name}`;
  return `${format.timestamp(taken)}, ${latest ? 'latest ' : ''}${place}`;
}

/** @type {Task<[name: string]>} */
export const recoverVolume = task(async (name) => {
  const { findings, points } = await get('/volumes/{name}/restore-points', { name });
  const title = `Recover ${name}`;
  if (points.length === 0) {
    return { title, text: 'It has no usable snapshot, and no known backup.', fields: effects(...findings) };
  }
  const choices = points.map((point, index) => [String(index), describe(point)]);
  // The newest point may be a safety snapshot, which holds the damage.
  const proposed = points.findIndex((point) => point.latest);
  if (proposed < 0) choices.unshift(['', 'Choose one']);
  return {
    title,
    text: 'A job restores the point and verifies the result. The current contents are kept.',
    fields: ({ copy }) => [
      effects(...findings),
      field('Restore point', select('point', choices, String(proposed), { required: true })),
      checkbox('Restore into a new volume', 'copy', {}, 'Otherwise, keep the guest stopped until the job has ended.'),
      copy && volumeNameField('Name of the new volume', `${name}-recovered`),
    ],
    confirm: ({ copy }) => (copy ? '' : name),
    submit: 'Recover',
    async run(values) {
      const { name: from, repository } = points[Number(values.point)];
      const body = { name, from, repository, new_name: values.copy ? values.name : '' };
      return jobDialog(await request('POST', '/volumes/{name}/recover', body));
    },
  };
});
