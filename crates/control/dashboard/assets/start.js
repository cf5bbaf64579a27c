// The guided start. Every administrator sees it, until its steps are done or the setting `guided_start` is off.

import { getAll, isAdmin, onRevision, request, state } from './api.js';
import { task } from './dialog.js';
import { h } from './dom.js';
import { setAlertTarget } from './settings/alerts.js';
import { addRepository } from './tasks/backups.js';
import { turnCompressionOn } from './tasks/catalog.js';
import { addDrives, addHost } from './tasks/hosts.js';
import { saveKit } from './tasks/kit.js';
import { protectGuests } from './tasks/plans.js';
import { createVolume } from './tasks/volumes.js';
import { action, badge, card } from './widgets.js';

/** @typedef {Api.Repositories & Api.ProtectionPlans & Api.AlertTargets & Api.Nodes & Api.Settings} Setup */

/**
 * @param {Cluster} cluster
 * @param {Setup} setup
 */
function steps(cluster, { repositories, kit, plans, suggested, targets, nodes }) {
  /**
   * @param {boolean} isDone
   * @param {string} title
   * @param {string} text
   * @param {string} label
   * @param {Callback} onclick
   */
  const step = (isDone, title, text, label, onclick) => ({ isDone, title, text, label, onclick });
  const equipped = nodes.filter(({ drives }) => drives.length > 0).length;
  const keepsPoints = plans.some(({ spec }) => spec.rewind_ms || spec.snapshots || spec.backups.length);
  const lacksBackups = suggested.backups.length > 0 && plans.every(({ spec }) => !spec.backups.length);
  return [
    step(
      cluster.metads.length >= 3,
      'Hosts',
      'With three hosts, the cluster survives the loss of one.',
      'Add host',
      addHost,
    ),
    step(
      equipped > 0 && equipped >= Math.min(nodes.length, 3),
      'Drives',
      'Give each host an empty disk.',
      'Add drives',
      () => addDrives(),
    ),
    step(
      cluster.volumes > 0,
      'A volume',
      'Proxmox VE and Kubernetes also create their own.',
      'Create volume',
      createVolume,
    ),
    step(repositories.length > 0, 'Backups', 'Keep them on a NAS or an S3 server.', 'Add repository', addRepository),
    step(
      keepsPoints && !lacksBackups,
      'Protect your guests',
      keepsPoints && lacksBackups ? 'No plan makes backups yet.' : 'One plan covers all guests, also future ones.',
      'Protect guests',
      protectGuests,
    ),
    step(kit.saved_ms > 0, 'Recovery kit', 'One file opens the backups if this site is lost.', 'Save the kit', saveKit),
    step(targets.length > 0, 'Alerts', 'Get a message when a drive or a host fails.', 'Set up alerts', () =>
      setAlertTarget(),
    ),
  ];
}

/** @type {Task<[]>} */
const hide = task(() => ({
  title: 'Hide the first steps',
  text: 'They disappear for all administrators. The setting guided_start brings them back.',
  submit: 'Hide',
  async run() {
    await request('PUT', '/settings/{key}', { key: 'guided_start', value: 'off' });
    return 'The first steps are hidden';
  },
}));

/** Returns the `load` and the `view` of the guide's card. */
export function guidedStart() {
  /** @type {Setup} */
  let data;
  const refresh = onRevision(async () => {
    data = await getAll('/repositories', '/plans', '/alert-targets', '/nodes', '/settings');
  });

  async function load() {
    // The overview must load even while the leader cannot answer these calls.
    if (isAdmin() && !state.overview.outage) await refresh().catch(() => {});
  }

  function view() {
    if (!data || data.settings.guided_start === 'off') return null;
    const all = steps(state.overview.cluster, data);
    if (all.every(({ isDone }) => isDone)) return null;
    const next = all.findIndex(({ isDone }) => !isDone);
    /**
     * @param {(typeof all)[number]} step
     * @param {number} index
     */
    const item = ({ isDone, title, text, label, onclick }, index) =>
      h(
        'li',
        h('strong', `${index + 1}. ${title}`),
        h('small', text),
        isDone ? badge('done') : action(label, onclick, index === next ? 'small primary' : 'small'),
      );
    // This is a choice rather than a step, so the guide does not wait for it.
    const compression = h(
      'li',
      h('strong', 'Optional: compression'),
      h('small', 'It often halves the space, but an overwrite then needs new space.'),
      data.settings.compression === 'on' ? badge('done') : action('Compress', () => turnCompressionOn(), 'small'),
    );
    return card(
      'Get started',
      action('Hide', () => hide(), 'small'),
      h('ol.steps', all.map(item), compression),
    );
  }

  return { load, view };
}
