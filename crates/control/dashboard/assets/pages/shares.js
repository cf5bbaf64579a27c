// The list of shares, and the card that describes a share on the page of its volume.

import { get } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { createShare, editAccess, setStopped } from '../tasks/shares.js';
import {
  action,
  actionColumn,
  badge,
  card,
  empty,
  facts,
  heading,
  icon,
  muted,
  nodeLink,
  notice,
  table,
  volumeLink,
} from '../widgets.js';

/** @param {Api.Share} share */
const serverOf = ({ server }) => (server ? nodeLink(server) : muted(format.NONE));
/** @param {Api.Share} share */
const clientsOf = ({ clients }) => format.names(clients) || muted(format.NONE);
/** @param {Api.Share} share */
const freeSpaceOf = ({ available_bytes: free }) => (free === null ? muted(format.NONE) : format.bytes(free));

/** @param {Api.Share} share */
const buttons = ({ name, stopped, state }) => [
  action('Access', () => editAccess(name), 'small'),
  (stopped || state === 'failed') && action('Start', () => setStopped(name, false), 'small'),
  !stopped && action('Stop', () => setStopped(name, true), 'small'),
];

/** @type {Column<Api.Share>[]} */
const COLUMNS = [
  {
    title: 'Name',
    class: 'fill',
    cell: ({ name, problem }) => [volumeLink(name), problem && h('small', format.sentence(problem))],
  },
  { title: 'State', cell: ({ state }) => badge(state) },
  { title: 'Server', class: 'wide', cell: serverOf },
  { title: 'Clients', class: 'wide', cell: clientsOf },
  { title: 'Size', class: 'number wide', cell: (share) => format.bytes(share.size_bytes) },
  { title: 'Free', class: 'number wide', cell: freeSpaceOf },
  actionColumn(buttons),
];

/** @param {Api.Share} share */
function mountInstructions({ name, hosts, floating, attached }) {
  const directory = `/mnt/${name.split('/').at(-1)}`;
  /**
   * @param {string} text
   * @param {string} options
   */
  const step = (text, options) =>
    h('p.note', text, h('code.snippet', `mkdir -p ${directory} && mount ${options} ${directory}`));
  const steps = [
    (hosts.all || hosts.names.length > 0) &&
      step(`To mount it, run this as root on ${hosts.all ? 'any host' : hosts.names.join(', ')}:`, `-t blockd ${name}`),
    floating &&
      step(
        `To mount it on a machine in ${floating.networks.join(', ')}, run this as root:`,
        `-t nfs4 -o vers=4.1,hard ${floating.address}:/`,
      ),
    attached.length > 0 && h('p.note', `Kubernetes mounts it by itself on ${format.names(attached)}.`),
  ];
  return steps.some(Boolean) ? steps : h('p.note', 'No client may connect to it. Select Access to change that.');
}

/** @param {Api.Share} share */
export const shareCard = (share) =>
  card(
    'Share',
    h('div.controls', buttons(share)),
    h(
      'div.properties',
      facts(
        ['State', badge(share.state)],
        ['Server', serverOf(share)],
        ['Clients', clientsOf(share)],
        ['Free', freeSpaceOf(share)],
        ['Free inodes', share.available_inodes?.toLocaleString() ?? muted(format.NONE)],
      ),
    ),
    share.refused.map(({ address, reason }) => notice('warn', `Refused ${address}`, format.sentence(reason))),
    mountInstructions(share),
  );

export function open() {
  /** @type {Api.Shares} */
  let list;

  function view() {
    const { shares, servers } = list;
    const canServe = servers.some(({ problem }) => !problem);
    const problems = [
      servers.length === 0 &&
        notice(
          'warn',
          'No host can serve shares',
          'Install the package blockd-share on each storage host. See docs/guides/shares.md.',
        ),
      servers.map(
        ({ name, problem }) => problem && notice('warn', `Host ${name} cannot serve shares`, format.sentence(problem)),
      ),
    ];
    return [
      heading({ title: 'Shares' }, canServe && action([icon('plus'), 'Create share'], createShare, 'primary')),
      h('div.problems', problems),
      h(
        'section.card',
        shares.length > 0
          ? table(COLUMNS, shares, (share) => share.id)
          : empty('shares', 'No shares yet', 'A share is a folder that many machines can mount at once.'),
      ),
    ];
  }

  return {
    title: 'Shares',
    needsLeader: true,
    async load() {
      list = await get('/shares');
    },
    view,
  };
}
