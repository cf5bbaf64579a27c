// The dialogs for properties, projects, classes and pools. The server describes the properties.

import { dryRun, get, getAll, request } from '../api.js';
import { byName, checkbox, field, folded, select, task, textField } from '../dialog.js';
import * as format from '../format.js';
import { effects } from '../widgets.js';
import { jobDialog } from './jobs.js';
import { COMPRESSION_RISK } from './volumes.js';

/** @typedef {'project' | 'class'} Kind */
/** @typedef {Awaited<ReturnType<typeof propertyForm>>} PropertyForm */

/** The properties that a form shows at once, together with those that are set. */
const COMMON = ['quota', 'class', 'copies', 'iops', 'throughput'];
/**
 * The ways in which a change of a property can cost data.
 * @type {Record<string, string>}
 */
const RISKS = {
  copies: 'With a lower number, the surplus copies are deleted.',
  min_in_sync: 'With a lower minimum, fewer drives hold each new write.',
  expires_after: 'A volume is deleted when this time has passed.',
  class: 'The limits follow the class, and its guest may get another plan.',
};
const ROUTES = /** @type {const} */ ({ project: '/projects', class: '/classes', pool: '/pools', volume: '/volumes' });

/**
 * The part of a form that edits the properties `own`. `inherited` describes the value of a property that is not set.
 * @param {Kind | 'volume'} owner
 * @param {Record<string, string>} own
 * @param {(property: Api.PropertyField) => string} inherited
 */
async function propertyForm(owner, own, inherited) {
  const { properties, classes, pools } = await getAll('/forms', '/classes', '/pools');
  /** @type {Record<string, { name: string }[]>} */
  const objects = { class: classes, pool: pools };
  const editable = properties.filter(
    ({ owners, instead }) => owners.includes(owner) && !(owner === 'volume' && instead),
  );
  /** @param {Api.PropertyField} property */
  const isShown = ({ key }) => COMMON.includes(key) || key in own;

  /** @param {Api.PropertyField} property */
  function input(property) {
    const { key, description, values } = property;
    const label = key === 'iops' ? 'IOPS' : format.sentence(key.replaceAll('_', ' '));
    const placeholder = inherited(property) ?? 'none';
    const choices = objects[key]?.map(({ name }) => name) ?? property.choices;
    if (!choices.length)
      return textField(
        label,
        key,
        { required: false, value: own[key], placeholder },
        `${description} Enter ${values}.`,
      );
    const labels = new Map(classes.map((one) => [one.name, format.classLabel(one)]));
    const options = Array.from(new Set(['', ...choices, own[key] ?? '']), (value) => [
      value,
      (key === 'class' && labels.get(value)) || value || `Default: ${placeholder}`,
    ]);
    return field(label, select(key, options, own[key] ?? ''), description);
  }

  /** @param {Values} values */
  const changed = (values) =>
    editable.map(({ key }) => key).filter((key) => key in values && values[key].trim() !== (own[key] ?? ''));
  return {
    inputs: [
      editable.filter(isShown).map(input),
      folded('More properties', editable.filter((one) => !isShown(one)).map(input)),
    ],
    changed,
    /** @param {Values} values */
    changes: (values) => Object.fromEntries(changed(values).map((key) => [key, values[key].trim() || 'inherit'])),
    /**
     * @param {Values} values
     * @param {Record<string, string>} risks
     */
    summary: (values, risks) =>
      effects(
        ...changed(values).map(
          (key) => `${key}: ${own[key] ?? 'default'} → ${values[key] || 'default'}. ${risks[key] ?? ''}`,
        ),
      ),
  };
}

/**
 * @param {{ kind: Kind | 'volume', name: string, form: PropertyForm, risks: Record<string, string>, text: string }} edit
 * @returns {Dialog}
 */
function editDialog({ kind, name, form, risks, text }) {
  return {
    title: `Edit ${kind} ${name}`,
    text,
    fields: (values) => [form.inputs, form.summary(values, risks)],
    confirm: (values) => form.changed(values).some((key) => risks[key]) && name,
    submit: 'Save',
    async run(values) {
      if (!form.changed(values).length) return 'Nothing has changed';
      await request('PATCH', `${ROUTES[kind]}/{name}`, { name, properties: form.changes(values) });
      return `Changed ${kind} ${name}`;
    },
  };
}

/** @type {Task<[name: string]>} */
export const editVolume = task(async (name) => {
  const { properties } = await get('/volumes/{name}/properties', { name });
  const local = Object.entries(properties).filter(([, { source }]) => source === 'local');
  const own = Object.fromEntries(local.map(([key, { value }]) => [key, value]));
  /** @param {Api.PropertyField} property */
  const inherited = ({ key }) =>
    key in own ? 'inherited' : properties[key === 'expires_after' ? 'expires' : key]?.value;
  const form = await propertyForm('volume', own, inherited);
  const text = 'An empty field takes its value from the class or the project.';
  return editDialog({ kind: 'volume', name, form, risks: RISKS, text });
});

/** @type {Task<[]>} */
export const turnCompressionOn = task(() => ({
  title: 'Turn compression on',
  text: 'Data is compressed in the background, once it is no longer written. Systems and databases often take half the space.',
  fields: effects(
    'This applies to all present and future volumes, except the encrypted ones.',
    COMPRESSION_RISK,
    'You can turn it off at any time, also for a single volume.',
  ),
  submit: 'Turn on',
  async run() {
    await request('PUT', '/settings/{key}', { key: 'compression', value: 'on' });
    return 'Turned compression on';
  },
}));

/** @param {Api.PropertyField} property */
const defaultOf = (property) => property.default_value;

/**
 * `kind` is `project` or `class`.
 * @type {Task<[Kind]>}
 */
export const createDefinition = task(async (kind) => {
  const form = await propertyForm(kind, {}, defaultOf);
  return {
    title: `Create a ${kind}`,
    text:
      kind === 'project'
        ? 'A project has the volumes named PROJECT/NAME, its own limits and its own members.'
        : 'A class is a named set of properties for volumes.',
    fields: [textField('Name', 'name'), form.inputs],
    submit: 'Create',
    run: (values) =>
      request('POST', ROUTES[kind], { name: values.name, properties: form.changes(values) }).then(
        () => `Created ${kind} ${values.name}`,
      ),
  };
});

/** @type {Task<[Kind, Api.Definition]>} */
export const editDefinition = task(async (kind, { name, properties, volumes }) =>
  editDialog({
    kind,
    name,
    form: await propertyForm(kind, properties, defaultOf),
    risks: { expires_after: RISKS.expires_after },
    text: `It has ${format.count(volumes, 'volume')}. Limits, growth and compression change at once. The other properties apply to new volumes.`,
  }),
);

/**
 * `kind` is `project`, `class` or `pool`.
 * @type {Task<[kind: Kind | 'pool', name: string]>}
 */
export const deleteDefinition = task(async (kind, name) => {
  await dryRun('DELETE', `${ROUTES[kind]}/{name}`, { name });
  return {
    title: `Delete ${kind} ${name}`,
    text: [
      'No volume is deleted.',
      kind === 'class' && ' A preset returns to its original properties, which also affects its volumes.',
    ],
    confirm: name,
    submit: 'Delete',
    run: () => request('DELETE', `${ROUTES[kind]}/{name}`, { name }).then(() => `Deleted ${kind} ${name}`),
  };
});

/**
 * Moves drives into the pool `name`, or into a new pool if that is undefined.
 * @type {Task<[name?: string]>}
 */
export const assignDrives = task(async (name) => {
  const drives = (await get('/drives')).drives.filter(({ pool }) => pool !== name).sort(format.byNode);
  /** @param {Api.Drive} drive */
  const choice = (drive) =>
    checkbox(
      `${drive.path} on ${drive.node}`,
      `drive:${drive.id}`,
      {},
      [format.bytes(drive.capacity_bytes), drive.media, `${format.count(drive.replicas, 'copy')} in pool ${drive.pool}`]
        .filter(Boolean)
        .join(', '),
    );
  const modes = [
    ['', 'Move them to the other drives of their pool'],
    ['keep', 'Keep them on these drives'],
  ];
  return {
    title: name ? `Move drives into pool ${name}` : 'Create a pool',
    text: 'A pool is a set of drives, such as all fast ones. Each volume lies in one pool.',
    fields: [
      !name && textField('Name', 'name'),
      drives.map(choice),
      field(
        'Existing copies',
        select('keep', modes, ''),
        'If you keep them, the volumes that lie entirely in the pool join it.',
      ),
    ],
    submit: name ? 'Move drives' : 'Create',
    async run(values) {
      const pool = name ?? values.name;
      const ids = drives.map(({ id }) => id).filter((id) => values[`drive:${id}`]);
      const { job } = await request('POST', '/pools/{pool}/drives', {
        pool,
        drives: ids,
        create: !name,
        keep_data: Boolean(values.keep),
      });
      return job ? jobDialog(job) : `${name ? 'Changed' : 'Created'} pool ${pool}`;
    },
  };
});

/** @type {Task<[Api.VolumeDetail]>} */
export const moveVolume = task(async ({ name, pool: placement }) => ({
  title: `Move ${name}`,
  text: 'A job moves the copies that are not in the pool. The guest keeps running.',
  fields: field('Pool', select('pool', byName((await get('/pools')).pools), placement?.name)),
  submit: 'Move',
  async run({ pool }) {
    const { job } = await request('POST', '/volumes/{name}/move', { name, pool });
    return job ? jobDialog(job) : `Volume ${name} is in pool ${pool}`;
  },
}));
