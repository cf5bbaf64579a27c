// Users and API tokens.

import { get, getAll, hex, now, onRevision, ROOT, randomHex, request, state } from '../api.js';
import { byName, CUT_OFF_ADVICE, copyable, field, select, task, textField } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { action, actionColumn, badge, effects, listCard, muted } from '../widgets.js';

const DAY_MS = 86400000;
/** @type {Record<string, string>} */
const ROLES = {
  viewer: 'Viewer: changes nothing',
  operator: 'Operator: manages volumes, snapshots and backups',
  admin: 'Administrator: may do everything',
};
const LOGINS = {
  invited: 'Invited',
  password: 'Password',
  'password-and-totp': 'Password and app',
  oidc: 'Single sign-on',
};

async function roleFields(role = 'viewer', project = '') {
  const { projects } = await get('/projects');
  // The present values are always among the options, so that saving never widens a role unasked.
  const scopes = new Set(['', ...projects.map(({ name }) => name), project]);
  return [
    field('Role', select('role', Object.entries({ ...ROLES, [role]: ROLES[role] ?? role }), role)),
    field(
      'Applies to',
      select(
        'project',
        Array.from(scopes, (name) => [name, name ? `Project ${name}` : 'The whole cluster']),
        project,
      ),
    ),
  ];
}

/** @param {Values} values */
const roleOf = ({ role, project }) => (project ? `${role}:${project}` : role);

/**
 * @param {Fields<'POST', '/users/{name}/invite'>} fields
 * @returns {Promise<Dialog>}
 */
async function invite(fields) {
  const invitation = await request('POST', '/users/{name}/invite', fields);
  const unreached = invitation.not_in_force.join(', ');
  return {
    title: `Send this link to ${fields.name}`,
    text: `Its holder chooses the password. It works once, until ${format.timestamp(invitation.expires_ms)}, and is not shown again.`,
    fields: [
      copyable(ROOT + invitation.path),
      unreached && effects(`The reset is not yet in force on ${unreached}.`, CUT_OFF_ADVICE),
    ],
  };
}

/** @type {Task<[Api.User[]]>} */
const addUser = task(async (users) => ({
  title: 'Add a user',
  text: 'You get a link with which the user chooses a password.',
  fields: [textField('Name', 'name'), await roleFields()],
  submit: 'Add user',
  async run(values) {
    if (users.some(({ name }) => name === values.name))
      throw { message: `user ${values.name} exists already`, remedy: 'choose another name' };
    return invite({ name: values.name, role: roleOf(values) });
  },
}));

/** @param {Api.User} user */
const hasPassword = ({ login }) => login === 'password' || login === 'password-and-totp';

/** @type {Task<[Api.User]>} */
const inviteAgain = task((user) => ({
  title: `Let ${user.name} choose a password`,
  text: hasPassword(user)
    ? 'The present password, the authenticator app and all sessions end at once.'
    : 'You get a new link for the user.',
  confirm: hasPassword(user) && user.name,
  submit: 'Create link',
  run: () => invite({ name: user.name, reset: hasPassword(user) }),
}));

/** @type {Task<[Api.User]>} */
const changeRole = task(async ({ name, base_role: role, project }) => ({
  title: `Change the role of ${name}`,
  text: 'Tokens of the user that exceed the new role are revoked.',
  fields: await roleFields(role, project ?? ''),
  submit: 'Save',
  run: (values) =>
    request('PATCH', '/users/{name}', { name, role: roleOf(values) }).then(
      () => `User ${name} is now ${roleOf(values)}`,
    ),
}));

/** @type {Task<[Api.User]>} */
const deleteUser = task(({ name, role, login, tokens, expires_ms: certificate }) => ({
  title: `Delete user ${name}`,
  fields: effects(
    login && 'The login and all sessions end.',
    login === 'oidc' && 'The person can log in again while the provider lists a group with a role.',
    certificate && 'The certificate is revoked. Programs that use it lose their access to the cluster and its volumes.',
    tokens.length > 0 && `These tokens are revoked: ${format.names(tokens)}.`,
    role === 'admin' && 'If this person has created invitations, or tokens without a user, those stay valid.',
  ),
  confirm: name,
  submit: 'Delete',
  run: () => request('DELETE', '/users/{name}', { name }).then(() => `Deleted user ${name}`),
}));

/** @type {Task<[Api.User[]]>} */
const createToken = task(async (users) => ({
  title: 'Create a token',
  text: 'A token lets a program use the HTTP API and the metrics.',
  fields: [
    textField('Name', 'name'),
    await roleFields(),
    field('User', select('user', [['', 'None'], ...byName(users)], ''), 'The token ends with its user.'),
    textField(
      'Days until it expires',
      'days',
      { type: 'number', min: 1, value: 365, required: false },
      'Empty for never.',
    ),
  ],
  submit: 'Create',
  async run(values) {
    // The cluster learns only the digest.
    const token = `blockd-api-${randomHex(16)}`;
    const hash = hex(await crypto.subtle.digest('SHA-256', new TextEncoder().encode(token)));
    const { name, user, days } = values;
    await request('POST', '/tokens', { name, user, hash, role: roleOf(values), ttl_ms: Number(days) * DAY_MS || null });
    return { title: `Token ${name}`, text: 'Store it now. It is not shown again.', fields: copyable(token) };
  },
}));

/** @type {Task<[Api.ApiToken]>} */
const revokeToken = task(({ name }) => ({
  title: `Revoke token ${name}`,
  text: 'Programs that use it lose their access, and the sessions that were opened with it end.',
  confirm: name,
  submit: 'Revoke',
  run: () => request('DELETE', '/tokens/{name}', { name }).then(() => `Revoked token ${name}`),
}));

/** @param {number} ms */
const expiry = (ms) => (ms < now() ? badge('expired') : `Until ${format.timestamp(ms).slice(0, 10)}`);
/** @type {Column<Api.User | Api.ApiToken>} */
const IDENTITY = { title: 'Name', class: 'fill', cell: ({ name, role }) => [h('strong.name', name), h('small', role)] };

/** @param {Api.User} user */
function userActions(user) {
  // Each of these actions would lock the administrator out.
  if (state.login.method !== 'token' && user.name === state.login.name) return muted('You');
  const isPerson = user.login !== 'oidc' && user.base_role in ROLES;
  return [
    isPerson && action('Role', () => changeRole(user), 'small'),
    isPerson && action(hasPassword(user) ? 'Reset login' : 'Invite', () => inviteAgain(user), 'small'),
    action('Delete', () => deleteUser(user), 'small danger'),
  ];
}

/** @type {Column<Api.User>[]} */
const USERS = [
  IDENTITY,
  { title: 'Login', cell: ({ login }) => LOGINS[login] ?? muted('None') },
  { title: 'Certificate', class: 'wide', cell: ({ expires_ms: ms }) => (ms ? expiry(ms) : muted('None')) },
  actionColumn(userActions),
];
/** @type {Column<Api.ApiToken>[]} */
const TOKENS = [
  IDENTITY,
  { title: 'User', class: 'wide', cell: ({ user }) => user ?? muted('None') },
  { title: 'Valid', cell: ({ expires_ms: ms }) => (ms ? expiry(ms) : 'Always') },
  actionColumn((token) => action('Revoke', () => revokeToken(token), 'small danger')),
];

export function open() {
  /** @type {Api.User[]} */
  let users;
  /** @type {Api.ApiToken[]} */
  let tokens;
  return {
    load: onRevision(async () => ({ users, tokens } = await getAll('/users', '/tokens'))),
    view: () => [
      listCard(
        'Users',
        action('Add user', () => addUser(users), 'primary'),
        USERS,
        users,
        'There are no users.',
      ),
      listCard(
        'API tokens',
        action('Create token', () => createToken(users)),
        TOKENS,
        tokens,
        'There are no tokens.',
      ),
    ],
  };
}
