// The ways to log in, the dialog for a fresh login, and the user's own password and second factor.

import { changes, get, notify, openSession, REVOCATION_NOT_IN_FORCE, request, state } from './api.js';
import { field, openDialog, textInput, toast } from './dialog.js';
import { h } from './dom.js';

/**
 * @param {string} name
 * @param {string} autocomplete
 * @param {Attributes} [more]
 */
const secretInput = (name, autocomplete, more) => textInput(name, { type: 'password', autocomplete, ...more });
/** @param {boolean} required */
const codeInput = (required) => textInput('code', { required, inputmode: 'numeric', autocomplete: 'one-time-code' });

export const tokenField = () => field('Token', secretInput('token', 'off'));

export const passwordFields = () => [
  field('Password', secretInput('password', 'current-password')),
  field('Code', codeInput(false), 'Only if you have set up an authenticator app.'),
];

export const newPasswordFields = () => [
  field('New password', secretInput('password', 'new-password', { minlength: 12 }), 'At least 12 characters.'),
  field('Repeat it', secretInput('repeated', 'new-password')),
];

/**
 * Returns the password from the values of `newPasswordFields`.
 * @param {Values} values
 */
export function newPassword({ password, repeated }) {
  if (password !== repeated) throw { message: 'the two passwords differ' };
  return password;
}

/** @param {Fields<'POST', '/session/password'>} values */
export const withPassword = (values) => request('POST', '/session/password', values);

/** @param {string} text */
export async function withToken(text) {
  const token = text.trim();
  const invalid = { message: 'this token is not valid', cause: 'it may be mistyped, revoked or expired.' };
  if (!/^[\w-]+$/.test(token)) throw invalid;
  return openSession(token).catch((/** @type {Failure} */ error) => {
    throw error.status === 401 ? invalid : error;
  });
}

/**
 * Leaves for the provider's page. It settles only if that fails, or if the user comes back with the Back button.
 * @param {boolean} fresh
 * @returns {Promise<never>}
 */
export async function withProvider(fresh) {
  const { url } = await request('POST', '/session/oidc', { fresh, path: location.pathname });
  sessionStorage.setItem('return', location.hash);
  location.assign(url);
  await new Promise((resolve) => addEventListener('pageshow', resolve, { once: true }));
  throw { message: 'the login was not completed' };
}

/** Returns the promise of a login if the provider has just sent the browser back, and otherwise null. */
export function returnFromProvider() {
  const { code, state: flow, error } = Object.fromEntries(new URLSearchParams(location.search));
  if (!code && !error) return null;
  history.replaceState(null, '', location.pathname + (sessionStorage.getItem('return') ?? ''));
  if (code) return request('POST', '/session/oidc/code', { code, state: flow ?? '' });
  // Anyone can make a link with this parameter, so the page shows only a keyword of it.
  return Promise.reject({ message: 'the provider has refused the login', code: /^[a-z_]{1,40}$/.exec(error)?.[0] });
}

/**
 * Asks for the credentials again, and resolves to whether the session is now fresh.
 * @returns {Promise<boolean>}
 */
export function logInAgain() {
  const { name, method } = state.login;
  /** @type {Record<Login['method'], { fields?: Content, logIn: (values: Values) => Promise<Login>, note?: string }>} */
  const forms = {
    password: { fields: passwordFields(), logIn: ({ password, code }) => withPassword({ name, password, code }) },
    token: { fields: tokenField(), logIn: ({ token }) => withToken(token) },
    oidc: { logIn: () => withProvider(true), note: ' Repeat it when you are back from your provider.' },
  };
  const { fields, logIn, note } = forms[method];
  return new Promise((resolve) => {
    const dialog = openDialog({
      title: 'Confirm that it is you',
      text: ['This action needs a login from the last ten minutes.', note],
      fields,
      submit: 'Log in',
      async run(values) {
        state.login = await logIn(values);
        resolve(true);
        return 'Logged in';
      },
    });
    dialog.addEventListener('close', () => resolve(false));
  });
}

/**
 * Sends a request that ends all sessions of the user, and leaves for the login page.
 * @param {() => Promise<unknown>} change
 */
async function changeOwnLogin(change) {
  // The response waits for all daemons, so the page may have left by then, and the user may be logging in again.
  let hasLeft = false;
  changes.addEventListener('logout', () => (hasLeft = true), { once: true });
  const leave = () => hasLeft || notify('logout');
  try {
    await change();
    leave();
  } catch (error) {
    if (error.code === REVOCATION_NOT_IN_FORCE) leave();
    throw error;
  }
}

export function changePassword() {
  openDialog({
    title: 'Change your password',
    text: 'This ends all your sessions, including this one.',
    fields: newPasswordFields(),
    submit: 'Change',
    async run(values) {
      await changeOwnLogin(() => request('PUT', '/account/password', { password: newPassword(values) }));
      return 'Changed your password';
    },
  });
}

/**
 * Scanners need a light margin of four modules.
 * @param {string[]} rows
 */
function qrCode(rows) {
  const squares = rows.flatMap((row, y) => [...row].map((bit, x) => (bit === '1' ? `M${x} ${y}h1v1h-1z` : '')));
  const viewBox = `-4 -4 ${rows.length + 8} ${rows.length + 8}`;
  return h('svg.qr', { viewBox, role: 'img', 'aria-label': 'QR code of the key' }, h('path', { d: squares.join('') }));
}

/** @param {Api.TotpOffer} offer */
function addApp({ secret, qr_rows }) {
  openDialog({
    title: 'Set up an authenticator app',
    text: [
      'Scan the picture, or enter the key ',
      h('code', secret),
      '. This ends all your sessions, and every login then needs a code from the app.',
    ],
    fields: [qrCode(qr_rows), field('Code from the app', codeInput(true))],
    submit: 'Set up',
    async run({ code }) {
      await changeOwnLogin(() => request('PUT', '/account/totp', { secret, code }));
      return 'Set up the authenticator app. Log in with its next code.';
    },
  });
}

function removeApp() {
  openDialog({
    title: 'Remove your authenticator app',
    text: 'This ends all your sessions. Your password alone is then enough to log in.',
    submit: 'Remove',
    async run() {
      await changeOwnLogin(() => request('DELETE', '/account/totp'));
      return 'Removed the authenticator app';
    },
  });
}

export async function changeSecondFactor() {
  try {
    if ((await get('/account')).login === 'password') addApp(await request('POST', '/account/totp/offer'));
    else removeApp();
  } catch (error) {
    toast(error.message, 'error');
  }
}
