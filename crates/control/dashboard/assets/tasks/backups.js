// The dialogs for repositories and backups.

import { dryRun, get, ownProject, randomHex, request } from '../api.js';
import {
  byName,
  checkbox,
  copyable,
  field,
  folded,
  optionalField,
  secretField,
  select,
  task,
  textArea,
  textField,
} from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { effects, notice } from '../widgets.js';
import { finish, jobDialog } from './jobs.js';
import { protectGuests } from './plans.js';

const MEGABYTE = 1e6;

const storedBox = () => checkbox('I keep this key, or a recovery kit that has it', 'stored', { required: true });

/**
 * Splits the URL of a repository into the values of its form.
 * @param {string} url
 */
function addressOf(url) {
  const [, kind, server, path] = url.match(/^(nfs|smb):\/\/([^/]*)\/(.*)$/) ?? [];
  if (!kind) return { kind: url.startsWith('s3://') ? 's3' : 'directory', url };
  return { kind, server, share: kind === 'nfs' ? `/${path}` : path };
}

/**
 * The `kind` of a Proxmox VE storage is its URL.
 * @param {Values} values
 */
function urlOf({ kind, server, share, url }) {
  if (kind !== 'nfs' && kind !== 'smb') return url?.trim() ?? kind;
  const host = server.trim();
  const isBareIpv6 = host.includes(':') && !host.startsWith('[');
  return `${kind}://${isBareIpv6 ? `[${host}]` : host}/${share.trim().replace(/^\//, '')}`;
}

/** Resolves to the options for the place of a repository. The shares that Proxmox VE already knows come first. */
async function locationKinds() {
  const { daemons } = await get('/backup-daemons');
  const storages = new Set(daemons.flatMap((daemon) => daemon.proxmox_storages));
  return [
    ...[...storages].map((name) => [`proxmox://${name}`, `Proxmox storage ${name}`]),
    ['nfs', 'NAS with NFS'],
    ['smb', 'NAS with SMB'],
    ['s3', 'S3 server'],
    ['directory', 'Directory that all hosts mount'],
  ];
}

/**
 * `old` is the repository that is being edited, if any.
 * @param {Values} values
 * @param {string[][]} kinds
 * @param {Api.Repository} [old]
 */
function locationFields(values, kinds, old) {
  const before = old && addressOf(old.url);
  const initial = before?.kind ?? kinds[0][0];
  const kind = values.kind ?? initial;
  const isShare = kind !== 's3' && kind !== 'directory';
  const mounts = isShare && 'Every host connects by itself. The backups go into the folder "blockd" of the share.';
  const example = kind === 'nfs' ? 'Such as /volume1/backups. Let root on every host write to it.' : 'Such as backups.';
  const keeps = old && 'Leave it empty to keep the stored one.';
  const limit = {
    type: 'number',
    min: 0,
    step: 'any',
    required: false,
    value: old?.bwlimit ? old.bwlimit / MEGABYTE : null,
  };
  return [
    field('Location', select('kind', kinds, initial), mounts),
    (kind === 'nfs' || kind === 'smb') && [
      textField('Server', 'server', { value: before?.server }, 'Its name or IP address.'),
      textField('Share', 'share', { value: before?.share }, example),
    ],
    kind === 'smb' && [
      textField('User', 'access', { required: Boolean(values.secret) }, keeps ?? 'Empty if the share needs no login.'),
      secretField('Password', 'secret', Boolean(values.access)),
    ],
    kind === 'directory' && textField('Path', 'url', { value: before?.url }, 'Such as /mnt/cephfs/blockd.'),
    kind === 's3' && [
      textField('Bucket', 'url', { value: before?.url }, 'As s3://BUCKET/PREFIX.'),
      optionalField('S3 server', 'endpoint', old?.s3_endpoint, 'Such as https://s3.example.com. Empty for Amazon.'),
      values.endpoint?.startsWith('http://') && checkbox('Connect without TLS', 'insecure', { required: true }),
      optionalField('Region', 'region', old?.s3_region),
      textField('Access key ID', 'access', { required: !old || Boolean(values.secret) }, keeps),
      secretField('Secret access key', 'secret', !old || Boolean(values.access)),
      folded('Private certificate authority', textArea('Certificate (PEM)', 'ca', {}, keeps)),
    ],
    textField('Bandwidth limit in MB/s', 'limit', limit, 'Empty for none.'),
  ];
}

/**
 * @param {Values} values
 * @returns {Api.S3Credentials}
 */
const credentialsOf = ({ access, secret }) =>
  access ? { access_key_id: access.trim(), secret_access_key: secret } : null;

/**
 * Reports a success, unless some nodes cannot use the repository.
 * @param {string} name
 * @param {string} success
 */
async function checkNodes(name, success) {
  const { repositories } = await get('/repositories');
  const failures = repositories.find((other) => other.name === name)?.node_failures ?? [];
  if (!failures.length) return success;
  return { title: success, fields: notice('warn', 'The latest check of some hosts has failed', ...failures) };
}

/**
 * Nothing backs up to a new repository by itself, so this offers to change the cluster's plan.
 * @param {string} title
 */
function offerToUse(title) {
  const offer = h('p', h('button.primary', { type: 'button', onclick: () => protectGuests() }, 'Back up the guests'));
  return { title, fields: [notice('warn', 'No plan backs up to it yet'), offer] };
}

export const addRepository = task(async () => {
  const kinds = await locationKinds();
  // All attempts use one key, so that a retry can open a repository that a failed attempt has created.
  const key = `blockd-key-${randomHex(32)}`;
  const modes = [
    ['create', 'Create a new repository'],
    ['connect', 'Connect one that exists'],
  ];
  return {
    title: 'Add a repository',
    text: 'A repository keeps encrypted backups outside the cluster. It is added only if a host can open it.',
    fields: (values) => [
      textField('Name', 'name'),
      locationFields(values, kinds),
      field('Contents', select('mode', modes, 'create')),
      values.mode === 'connect'
        ? secretField('Its key or passphrase', 'key', true)
        : h('p', 'Save the recovery kit afterwards. If the cluster is lost, no backup can be read without it.'),
    ],
    submit: 'Test and add',
    async run(values, show) {
      const accepted = await request('POST', '/repositories', {
        name: values.name,
        url: urlOf(values),
        create: values.mode === 'create',
        key: values.key ?? key,
        s3_endpoint: values.endpoint || null,
        s3_region: values.region || null,
        ca_pem: values.ca || null,
        allow_http: Boolean(values.insecure),
        credentials: credentialsOf(values),
        bwlimit: Math.round(Number(values.limit) * MEGABYTE) || null,
      });
      await finish(accepted, show);
      const added = `Added repository ${values.name}`;
      const checked = await checkNodes(values.name, added);
      return checked === added ? offerToUse(added) : checked;
    },
  };
});

/** @type {Task<[name: string]>} */
export const editRepository = task(async (name) => {
  const old = (await get('/repositories')).repositories.find((other) => other.name === name);
  if (!old) throw { message: `repository ${name} does not exist` };
  const kinds = await locationKinds();
  /**
   * @param {string} value
   * @param {string} before
   */
  const changed = (value, before) => (value === (before ?? '') ? null : (value ?? null));
  return {
    title: `Edit repository ${name}`,
    text: 'No data is moved. A new location counts only once a host has found the same repository there, with all its backups.',
    fields: (values) => locationFields(values, kinds, old),
    submit: 'Test and save',
    async run(values, show) {
      const endpoint = changed(values.endpoint, old.s3_endpoint);
      const accepted = await request('PATCH', '/repositories/{name}', {
        name,
        url: changed(urlOf(values), old.url),
        s3_endpoint: endpoint,
        s3_region: changed(values.region, old.s3_region),
        ca_pem: values.ca || null,
        allow_http: endpoint === null ? null : Boolean(values.insecure),
        credentials: credentialsOf(values),
        bwlimit: Math.round(Number(values.limit) * MEGABYTE),
      });
      await finish(accepted, show);
      return `Changed repository ${name}`;
    },
  };
});

/** @type {Task<[name: string]>} */
export const takeOverRepository = task((name) => ({
  title: `Take over repository ${name}`,
  text: 'Do this only if the site that saved the recovery kit is gone for good. Restores work without it.',
  fields: effects(
    'This cluster can add and delete backups.',
    'The old site can no longer back up the volumes that it has in the repository.',
  ),
  confirm: name,
  submit: 'Take over',
  async run(_, show) {
    await finish(await request('PATCH', '/repositories/{name}', { name, take_over: true }), show);
    return `Took over repository ${name}`;
  },
}));

/** @type {Task<[name: string]>} */
export const testRepository = task((name) => ({
  title: `Test repository ${name}`,
  text: 'A host opens the repository and lists its backups.',
  fields: checkbox('Also read and verify all data', 'verify', {}, 'This downloads every backup.'),
  submit: 'Test',
  async run({ verify }, show) {
    await finish(await request('POST', '/repositories/{name}/scan', { name }), show);
    if (!verify) return checkNodes(name, `Repository ${name} is readable`);
    const { jobs } = await request('POST', '/backups/verify', { repository: name });
    return jobDialog(await get('/jobs/{job}', { job: jobs[0] }));
  },
}));

/** @type {Task<[Api.Repository]>} */
export const removeRepository = task(async ({ name, url, backups, volumes }) => {
  await dryRun('DELETE', '/repositories/{name}', { name });
  const { key } = await request('POST', '/repository-access', { repository: name });
  return {
    title: `Remove repository ${name}`,
    text: `It has ${format.count(backups, 'backup')} of ${format.count(volumes, 'volume')}, which stay at ${url}. The cluster forgets the key, without which they cannot be read.`,
    fields: [folded('Show the key', copyable(key, `${name}.key`)), storedBox()],
    confirm: name,
    submit: 'Remove',
    run: () => request('DELETE', '/repositories/{name}', { name }).then(() => `Removed repository ${name}`),
  };
});

/** @type {Task<[name: string]>} */
export const showRepositoryKey = task(async (name) => ({
  title: `The key of repository ${name}`,
  text: 'It decrypts all backups of volumes in the repository. A standby site needs it. For a recovery, keep the kit instead.',
  fields: copyable((await request('POST', '/repository-access', { repository: name })).key, `${name}.key`),
}));

/**
 * Returns the field `repository`. A project's members may not list the repositories, so they type the name.
 * @param {string} [selected]
 */
export async function repositoryField(selected) {
  if (ownProject())
    return optionalField('Repository', 'repository', selected, 'Needed only if the cluster has several.');
  const { repositories } = await get('/repositories');
  if (!repositories.length) throw { message: 'the cluster has no repository', remedy: 'add one on the Backups page' };
  return field('Repository', select('repository', byName(repositories), selected));
}

/**
 * Backs up a volume, or the metadata if `volume` is empty.
 * @type {Task<[{ volume: string, repository?: string }]>}
 */
export const backUp = task(async ({ volume, repository: proposed }) => ({
  title: `Back up ${volume || 'the metadata'}`,
  text: volume && 'The backup is crash-consistent, and is kept until you delete it.',
  fields: await repositoryField(proposed),
  submit: 'Back up',
  async run({ repository }) {
    await request('POST', '/backups', {
      repository: repository || null,
      volumes: volume ? [volume] : [],
      metadata: !volume,
    });
    return `Backing up ${volume || 'the metadata'}. The Backups page shows the progress.`;
  },
}));

export const reviewDeletions = task(async () => ({
  title: 'Resume automatic deletions',
  text: 'The restored metadata may contain rules that you have changed since. These take effect again:',
  fields: effects(...(await get('/review')).items.map(({ object, effect }) => `${format.sentence(object)}: ${effect}`)),
  confirm: 'resume',
  submit: 'Resume',
  run: () => request('POST', '/resume').then(() => 'Resumed automatic deletions'),
}));
