// The targets to which the cluster sends alerts.

import { get, request } from '../api.js';
import { field, folded, optionalField, secretField, select, task, textArea, textField } from '../dialog.js';
import { h } from '../dom.js';
import { action, actionColumn, badge, listCard } from '../widgets.js';

/** @type {Record<Api.AlertKind, string>} */
const KINDS = {
  email: 'E-mail',
  ntfy: 'ntfy',
  gotify: 'Gotify',
  webhook: 'Webhook (Slack and others)',
  heartbeat: 'Heartbeat (a request every minute)',
};
/** @type {Record<string, string>} */
const URL_LABELS = { ntfy: 'URL of the topic', gotify: 'URL of the server', webhook: 'URL', heartbeat: 'URL' };
const SCHEMES = [
  ['smtp', 'STARTTLS (port 587)'],
  ['smtps', 'TLS (port 465)'],
  ['smtp+insecure', 'None (port 25)'],
];

/** @param {string} name */
const sendTest = (name) =>
  request('POST', '/alert-targets/{name}/test', { name }).then(() => `Sent a test message to ${name}`);

/**
 * @param {Values} values
 * @param {Api.AlertTarget} old
 */
function mailFields(values, old) {
  const [scheme, server] = old?.kind === 'email' ? old.origin.split('://') : [];
  return [
    textField('Mail server', 'server', { value: server }, 'HOST, or HOST:PORT.'),
    field('Encryption', select('scheme', SCHEMES, scheme)),
    textField('From', 'from', { value: old?.from }),
    textField('To', 'to', { value: old?.to.join(', ') }, 'Separate several addresses with commas.'),
    values.scheme !== 'smtp+insecure' && [
      optionalField('User', 'user', old?.user, 'Empty if the server needs no login.'),
      secretField('Password', 'password', Boolean(values.user)),
    ],
  ];
}

/**
 * Edits the target `old`, or adds one if that is undefined.
 * @type {Task<[old?: Api.AlertTarget]>}
 */
export const setAlertTarget = task(async (old) => {
  const { targets } = await get('/alert-targets');
  let savedName = old?.name;
  return {
    title: old ? `Edit target ${old.name}` : 'Add a target for alerts',
    text: old
      ? 'The cluster never reveals a stored URL, password, token, proxy or certificate. Enter them again.'
      : 'The target gets a message when an incident begins and ends, a daily reminder, and a weekly summary.',
    fields: (values) => [
      !old && textField('Name', 'name', { readonly: Boolean(savedName) }),
      field('Kind', select('kind', Object.entries(KINDS), old?.kind)),
      URL_LABELS[values.kind]
        ? [
            textField(URL_LABELS[values.kind], 'url', { type: 'url' }),
            secretField('Token', 'token', values.kind === 'gotify'),
            optionalField('Proxy', 'proxy', '', 'Such as http://proxy.lan:3128. Empty if the hosts need none.'),
          ]
        : mailFields(values, old),
      folded('Private authority or self-signed certificate', textArea('Certificate (PEM)', 'ca', {})),
    ],
    submit: 'Save and test',
    async run(values, show) {
      const name = savedName ?? values.name;
      if (!savedName && targets.some((target) => target.name === name))
        throw { message: `target ${name} exists already`, remedy: 'choose another name' };
      await request('PUT', '/alert-targets/{name}', {
        name,
        kind: /** @type {Api.AlertKind} */ (values.kind),
        url: values.url ?? `${values.scheme}://${values.server.trim()}`,
        from: values.from,
        to: values.to
          ?.split(',')
          .map((address) => address.trim())
          .filter(Boolean),
        user: values.user,
        secret: values.password ?? values.token,
        ca_pem: values.ca,
        proxy: values.proxy,
      });
      savedName = name;
      show(h('p', 'Sending a test message…'));
      return sendTest(name).catch((error) => {
        throw { ...error, remedy: 'the target is saved. Correct it here, or remove it' };
      });
    },
  };
});

/** @type {Task<[Api.AlertTarget]>} */
const test = task(({ name, origin }) => ({
  title: `Test target ${name}`,
  text: `The leader sends a message through ${origin}.`,
  submit: 'Send',
  run: () => sendTest(name),
}));

/** @type {Task<[Api.AlertTarget]>} */
const remove = task(({ name }) => ({
  title: `Remove target ${name}`,
  text: 'It gets no further alerts, and the cluster forgets its address and its password.',
  confirm: name,
  submit: 'Remove',
  run: () => request('DELETE', '/alert-targets/{name}', { name }).then(() => `Removed target ${name}`),
}));

/** @type {Column<Api.AlertTarget>[]} */
const COLUMNS = [
  { title: 'Name', cell: ({ name, kind }) => [h('strong.name', name), h('small', kind)] },
  {
    title: 'Destination',
    class: 'fill',
    cell: ({ origin, to, last_error: error }) => [
      origin,
      h('small', to.join(', ')),
      error && [badge('failed'), h('small', error)],
    ],
  },
  actionColumn((target) => [
    action('Test', () => test(target), 'small'),
    action('Edit', () => setAlertTarget(target), 'small'),
    action('Remove', () => remove(target), 'small danger'),
  ]),
];

export function open() {
  /** @type {Api.AlertTarget[]} */
  let targets;
  return {
    load: async () => ({ targets } = await get('/alert-targets')),
    view: () =>
      listCard(
        'Targets',
        action('Add target', () => setAlertTarget(), 'primary'),
        COLUMNS,
        targets,
        'The cluster sends no alerts. It can use e-mail, ntfy, Gotify and webhooks.',
      ),
  };
}
