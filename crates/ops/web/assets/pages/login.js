// The login page.

import { field, textInput } from '../dialog.js';
import { h } from '../dom.js';
import { failure } from '../widgets.js';

export function loginPage(logIn, error) {
  function onsubmit(event) {
    event.preventDefault();
    logIn(event.target.elements.token.value.trim());
  }
  return h(
    'main.login',
    { key: 'login' },
    h(
      'form.card',
      { onsubmit },
      h('img', { src: '/assets/logo.svg', alt: '' }),
      h('h1', 'Log in to blockd'),
      field('Token', textInput('token', { type: 'password', autocomplete: 'current-password' })),
      error && failure(error),
      h('button.primary', 'Log in'),
      h('p', 'To get a token, run this on a host of the cluster:'),
      h('code.command', 'blockctl token create NAME --role admin'),
    ),
  );
}
