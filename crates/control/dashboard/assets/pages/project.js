// The overview for a member of a project.

import { absent, get, isProjectAdmin, ownProject, state } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { editDefinition } from '../tasks/catalog.js';
import { createVolume } from '../tasks/volumes.js';
import {
  action,
  badge,
  facts,
  heading,
  listCard,
  measured,
  muted,
  notice,
  tone,
  usage,
  volumeLink,
} from '../widgets.js';

export function open() {
  const name = ownProject();
  const title = `Project ${name}`;
  /** @type {Api.Definition} */
  let project;
  /** @type {Api.Capacity} */
  let space;
  /** @type {Api.VolumeMatch[]} */
  let volumes;

  async function load() {
    [project, space, { volumes }] = await Promise.all([
      get('/projects/{name}', { name }),
      // The call fails if the project's defaults fit no pool. The page must still let its administrator correct them.
      get('/capacity').catch(absent),
      get('/search/volumes', { sort: 'iops', limit: 10 }),
    ]);
  }

  /** @type {Column<Api.VolumeMatch>[]} */
  const columns = [
    { title: 'Volume', class: 'fill', cell: (volume) => volumeLink(volume.name) },
    { title: 'State', cell: (volume) => badge(volume.state) },
    { title: 'Size', class: 'number wide', cell: (volume) => format.bytes(volume.size_bytes) },
    { title: 'IOPS', class: 'number', cell: ({ io }) => measured(format.totalIops(io), format.iops) },
  ];

  function view() {
    const { health, cluster } = state.overview;
    return [
      heading(
        { title },
        action('Create volume', createVolume, 'primary'),
        isProjectAdmin() && action('Edit defaults', () => editDefinition('project', project)),
      ),
      health !== 'HEALTH_OK' &&
        notice(tone(health), 'The cluster has a problem', 'Its administrators can see the cause.'),
      h(
        'section.card.properties',
        { key: 'project' },
        facts(
          ['Volumes', `${cluster.volumes - cluster.volumes_unhealthy} of ${cluster.volumes} healthy`],
          [
            'Provisioned',
            space?.quota_bytes
              ? usage(project.provisioned_bytes, space.quota_bytes)
              : format.bytes(project.provisioned_bytes),
          ],
          space && ['Available', format.bytes(space.available_bytes)],
          ['Limits and defaults', format.pairs(project.properties) || muted('None')],
        ),
      ),
      listCard(
        'Busiest volumes',
        h('a', { href: '#/volumes' }, 'All volumes'),
        columns,
        volumes,
        'The project has no volumes yet.',
      ),
    ];
  }

  return { title, needsLeader: true, load, view };
}
