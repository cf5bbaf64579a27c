// Single sign-on and the dashboard's certificate.

import { get, onRevision, ROOT, request, state } from '../api.js';
import {
  checkbox,
  copyable,
  fileText,
  folded,
  optionalField,
  secretField,
  task,
  textArea,
  textField,
} from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { action, card, effects, facts, notice } from '../widgets.js';

const ENDS_SESSIONS = 'All users of the provider are deleted, which ends their sessions and tokens.';

const ownLoginWarning = () =>
  state.login.method === 'oidc' &&
  notice('warn', 'This ends your own session', 'Make sure that an administrator has a password.');

function redirectUris() {
  const origins = [ROOT, ...state.overview.cluster.metads.map(({ dashboard }) => dashboard)];
  return Array.from(new Set(origins.filter(Boolean)), (origin) => `${origin}/`).join('\n');
}

/** @type {Task<[Api.OidcProvider]>} */
const setProvider = task((old) => ({
  title: 'Single sign-on',
  text: 'At your OpenID Connect provider, create a client for the authorization code flow with these redirect URIs:',
  fields: (values) => [
    copyable(redirectUris()),
    textField('Issuer', 'issuer', { type: 'url', value: old?.issuer, placeholder: 'https://id.example.com' }),
    textField('Client ID', 'client', { value: old?.client_id }),
    checkbox('The client is public, and has no secret', 'public'),
    !values.public &&
      secretField(
        'Client secret',
        'secret',
        values.issuer !== old?.issuer || values.client !== old?.client_id,
        old && 'Leave it empty to keep the stored one.',
      ),
    textArea(
      'Roles of groups',
      'roles',
      { required: true, value: old?.roles.join('\n') },
      'One line per group, such as it=admin or lab=operator:lab. The first match applies. Other people cannot log in.',
    ),
    folded(
      'More options',
      optionalField('Claim with the groups', 'claim', old?.groups_claim, 'The default is groups.'),
      textArea('Certificate of a private authority (PEM)', 'ca', { value: old?.ca_pem }),
    ),
    old && effects(ENDS_SESSIONS),
    ownLoginWarning(),
  ],
  submit: 'Save',
  async run(values) {
    const roles = values.roles
      .split('\n')
      .map((line) => line.trim())
      .filter(Boolean);
    await request('PUT', '/login/oidc', {
      provider: {
        issuer: values.issuer,
        client_id: values.client,
        roles,
        groups_claim: values.claim,
        ca_pem: values.ca,
      },
      client_secret: values.public ? '' : values.secret || null,
    });
    return 'Saved the provider';
  },
}));

const removeProvider = task(() => ({
  title: 'Switch single sign-on off',
  text: ENDS_SESSIONS,
  fields: ownLoginWarning(),
  confirm: 'off',
  submit: 'Switch off',
  run: () => request('DELETE', '/login/oidc').then(() => 'Switched single sign-on off'),
}));

const installCertificate = task(() => ({
  title: 'Install a certificate',
  text: "All hosts serve it for the names that it contains. Their IP addresses keep the cluster's certificate.",
  fields: [
    textField('Certificate with its chain (PEM)', 'chain', { type: 'file' }),
    textField('Unencrypted private key (PEM)', 'key', { type: 'file' }),
  ],
  submit: 'Install',
  async run({ chain, key }) {
    await request('PUT', '/login/certificate', { chain_pem: await fileText(chain), key_pem: await fileText(key) });
    return 'Installed the certificate';
  },
}));

/** @type {Task<[names: string[]]>} */
const removeCertificate = task((names) => ({
  title: 'Remove the certificate',
  text: `The hosts serve the cluster's certificate again. Browsers and Prometheus may then refuse ${format.names(names)}.`,
  confirm: 'remove',
  submit: 'Remove',
  run: () => request('DELETE', '/login/certificate').then(() => 'Removed the certificate'),
}));

/** @param {Api.LoginSettings} settings */
function view({ provider, certificate_names: names, certificate_expires_ms: expires }) {
  return [
    card(
      'Single sign-on',
      h(
        'div.controls',
        action(provider ? 'Edit' : 'Set up', () => setProvider(provider)),
        provider && action('Switch off', removeProvider, 'danger'),
      ),
      provider
        ? h(
            'div.properties',
            facts(['Issuer', provider.issuer], ['Client ID', provider.client_id], ['Roles', provider.roles.join(', ')]),
          )
        : h('p.note', 'People can log in through an OpenID Connect provider, whose groups decide their roles.'),
    ),
    card(
      'HTTPS certificate',
      h(
        'div.controls',
        action('Install', installCertificate),
        expires && action('Remove', () => removeCertificate(names), 'danger'),
      ),
      expires
        ? h('div.properties', facts(['Names', names.join(', ')], ['Expires', format.timestamp(expires)]))
        : h('p.note', "The certificate comes from the cluster's own authority, so browsers warn about it."),
    ),
  ];
}

export function open() {
  /** @type {Api.LoginSettings} */
  let settings;
  return { load: onRevision(async () => (settings = await get('/login'))), view: () => view(settings) };
}
