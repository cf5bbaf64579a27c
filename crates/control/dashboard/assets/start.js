// The guided start. It appears in a cluster without volumes, and stays in this browser until it is done or hidden.

import { getAll, isAdmin, state } from './api.js';
import { h } from './dom.js';
import { setAlertTarget } from './settings/alerts.js';
import { addRepository } from './tasks/backups.js';
import { turnCompressionOn } from './tasks/catalog.js';
import { addDrives, addHost } from './tasks/hosts.js';
import { saveKit } from './tasks/kit.js';
import { protectGuests } from './tasks/plans.js';
import { createVolume } from './tasks/volumes.js';
import { action, badge, card } from './widgets.js';

/** @typedef {Api.Repositories & Api.ProtectionPlans & Api.AlertTargets & Api.Nodes} Setup */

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

/**
 * Returns the `load` and the `view` of the guide's card.
 * @param {Callback} reload
 */
export function guidedStart(reload) {
  /** @type {Setup} */
  let data;
  const storageKey = () => `start ${state.overview.cluster.cluster}`;
  const isShown = () => isAdmin() && localStorage.getItem(storageKey()) === 'shown';
  const hide = () => localStorage.setItem(storageKey(), 'hidden');

  async function load() {
    const { cluster, outage } = state.overview;
    if (!cluster.volumes && !localStorage.getItem(storageKey())) localStorage.setItem(storageKey(), 'shown');
    if (outage || !isShown()) return;
    // The overview must load even while the leader cannot answer these calls.
    data = await getAll('/repositories', '/plans', '/alert-targets', '/nodes').catch(() => data);
    if (data && state.overview && steps(cluster, data).every(({ isDone }) => isDone)) hide();
  }

  function view() {
    if (!data || !isShown()) return null;
    const all = steps(state.overview.cluster, data);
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
    const onclick = () => {
      hide();
      reload();
    };
    // This is a choice rather than a step, so the guide does not wait for it.
    const compression = h(
      'li',
      h('strong', 'Optional: compression'),
      h('small', 'It often halves the space, but an overwrite then needs new space.'),
      action('Compress', () => turnCompressionOn(), 'small'),
    );
    return card('Get started', h('button.small', { onclick }, 'Hide'), h('ol.steps', all.map(item), compression));
  }

  return { load, view };
}
