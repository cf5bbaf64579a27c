// The login page, on which an invited user also chooses a password.

import * as account from '../account.js';
import { get } from '../api.js';
import { field, textInput, valuesOf } from '../dialog.js';
import { h } from '../dom.js';
import { failure } from '../widgets.js';

/**
 * Returns the function that describes the page. `enter` receives a successful login, and `error` is shown at first.
 * `invited` has the `user` and the `invitation` of a link.
 * @param {{ enter: (login: Login) => void, draw: Callback, error: Failure, invited?: Values }} options
 */
export function openLogin({ enter, draw, error, invited }) {
  let mode = invited ? 'invitation' : 'password';
  let isBusy = false;
  let hasProvider = false;
  /** @param {Attributes} [more] */
  const nameField = (more) => field('Name', textInput('name', { autocomplete: 'username', ...more }));
  /** @typedef {{ title?: string, fields: Content, logIn(values: Values): Promise<Login>, hint?: string[] }} Form */
  /** @type {Record<string, Form>} */
  const forms = {
    password: {
      fields: [nameField(), account.passwordFields()],
      logIn: ({ name, password, code }) => account.withPassword({ name: name.trim(), password, code }),
      hint: ['To get a login, run this on a host of the cluster:', 'blockctl user invite NAME --role admin'],
    },
    token: { fields: account.tokenField(), logIn: ({ token }) => account.withToken(token) },
    invitation: {
      title: 'Choose your password',
      fields: [nameField({ value: invited?.user, readonly: true }), account.newPasswordFields()],
      logIn: ({ name, ...values }) =>
        account.withPassword({ name, password: account.newPassword(values), invitation: invited.invitation }),
    },
  };

  /** @param {() => Promise<Login>} logIn */
  async function attempt(logIn) {
    if (isBusy) return;
    isBusy = true;
    error = null;
    draw();
    try {
      enter(await logIn());
    } catch (reason) {
      isBusy = false;
      error = reason;
      draw();
    }
  }

  /** @param {EventOn<HTMLFormElement>} event */
  function onsubmit(event) {
    event.preventDefault();
    attempt(() => forms[mode].logIn(valuesOf(event.target)));
  }

  function switchMode() {
    mode = mode === 'password' ? 'token' : 'password';
    error = null;
    draw();
    /** @type {HTMLElement} */ (document.querySelector('.login input')).focus();
  }

  get('/session')
    .then(
      ({ oidc }) => (hasProvider = oidc),
      (reason) => (error ??= reason),
    )
    .then(draw);

  return () => {
    const { title, fields, hint } = forms[mode];
    /**
     * @param {string} label
     * @param {Callback} onclick
     */
    const button = (label, onclick) => h('button', { type: 'button', onclick }, label);
    return h(
      'main.login',
      { key: 'login' },
      h(
        'form.card',
        { key: mode, onsubmit },
        h('img', { src: 'assets/logo.svg', alt: '' }),
        h('h1', title ?? 'Log in to blockd'),
        fields,
        error && failure(error),
        h('button.primary', { 'aria-busy': String(isBusy) }, 'Log in'),
        hasProvider && button('Use single sign-on', () => attempt(() => account.withProvider(false))),
        button(mode === 'password' ? 'Use a token' : 'Use an existing password', switchMode),
        hint && [h('p', hint[0]), h('code.command', hint[1])],
      ),
    );
  };
}
