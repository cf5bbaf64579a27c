// The instructions for attaching a volume.

import { h } from './dom.js';
import * as format from './format.js';
import { card, segments } from './widgets.js';

const SOCKET = '/run/blockd/nbd.sock';
const BLOCK_SIZE_NOTE = 'Omit the physical block size if a guest has used the disk without it.';

/**
 * For each kind of client: its label, and a function that returns an explanation and the text to copy.
 * @type {Record<string, [string, (volume: Api.VolumeDetail, nodes: Api.StorageNode[]) => string[]]>}
 */
const CLIENTS = {
  device: [
    'Linux',
    ({ name }) => [
      'Run this as root on a host. It prints the path of the block device.',
      `blockctl volume attach ${name} --device`,
    ],
  ],
  qemu: [
    'QEMU',
    ({ name, id }) => [
      `Add these options on a host. They name the default socket. ${BLOCK_SIZE_NOTE}`,
      `-blockdev driver=nbd,node-name=blockd${id},server.type=unix,server.path=${SOCKET},export=${name},reconnect-delay=120,discard=unmap -device virtio-blk-pci,drive=blockd${id},physical_block_size=4096`,
    ],
  ],
  libvirt: [
    'libvirt',
    ({ name }) => [
      `Add this disk on a host with libvirt 9.2 or later. QEMU's user must be in the group blockd. ${BLOCK_SIZE_NOTE}`,
      `<disk type='network' device='disk'>
  <driver name='qemu' type='raw' cache='none' discard='unmap'/>
  <source protocol='nbd' name='${name}'>
    <host transport='unix' socket='${SOCKET}'/>
    <reconnect delay='120'/>
  </source>
  <blockio physical_block_size='4096'/>
  <target dev='vdb' bus='virtio'/>
</disk>`,
    ],
  ],
  remote: [
    'Another host',
    ({ name, grants }, nodes) => {
      const address = nodes.find((node) => node.up && node.nbd_address)?.nbd_address;
      if (!address) return ['No host serves NBD over TCP. An administrator enables it with the setting remote_nbd.'];
      const users = format.names(grants.map(({ user }) => user)) || 'none';
      return [
        `DIRECTORY holds the certificate of a user with a grant, or of an operator of the volume's project. Grants: ${users}. The host must set nbd_tcp_unsafe_reconnect.`,
        `nbds://${address}/${name}?tls-certificates=DIRECTORY`,
      ];
    },
  ],
};

/** The kind that the user has chosen last. It carries over to other volumes. */
let client = 'device';

/**
 * `nodes` comes from `/storage`.
 * @param {Api.VolumeDetail} volume
 * @param {Api.StorageNode[]} nodes
 * @param {Callback} reload
 */
export function attachCard(volume, nodes, reload) {
  const title = 'How to attach it';
  const manager = volume.labels['pve.owner'] ? 'Proxmox VE' : volume.publication && 'Kubernetes';
  if (manager)
    return card(
      title,
      null,
      h('p.note', `${manager} attaches this volume by itself. To look at its data, attach a clone.`),
    );
  /** @type {[string, string][]} */
  const options = Object.entries(CLIENTS).map(([key, [label]]) => [key, label]);
  const picker = segments('Client', options, client, (choice) => {
    client = choice;
    reload();
  });
  const [text, snippet] = CLIENTS[client][1](volume, nodes);
  return card(title, picker, h('p.note', text, snippet && h('code.snippet', snippet)));
}
