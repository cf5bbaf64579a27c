// Modal forms and brief confirmations. They are outside the page, so live updates never touch them.

import { notify } from './api.js';
import { h, patch } from './dom.js';
import { failure, icon } from './widgets.js';

const TOAST_MS = 6000;

export function toast(text, symbol = 'ok') {
  const element = document.createElement('div');
  patch(element, icon(symbol), text);
  document.getElementById('toasts').append(element);
  setTimeout(() => element.remove(), TOAST_MS);
}

export const field = (label, control, hint) => h('label.field', h('span', label), control, hint && h('small', hint));

export function textInput(name, attributes) {
  return h('input', {
    name,
    required: true,
    autocomplete: 'off',
    autocapitalize: 'off',
    spellcheck: 'false',
    ...attributes,
  });
}

/** A drop-down list. `options` has pairs of a value and a label. */
export function select(name, options, selected, attributes) {
  return h(
    'select',
    { name, ...attributes },
    options.map(([value, label]) => h('option', { value, selected: value === selected }, label)),
  );
}

/**
 * Opens a form. `run` receives the values of the fields, and resolves to the text that reports its success. If it
 * fails, the form stays open and shows the error. A destructive action sets `confirm` to the name that must be typed.
 */
export function openDialog({ title, text, fields, submit, confirm, run }) {
  const dialog = document.createElement('dialog');
  let [isBusy, isConfirmed, error] = [false, !confirm, null];

  async function onsubmit(event) {
    event.preventDefault();
    if (isBusy || !isConfirmed) return;
    [isBusy, error] = [true, null];
    draw();
    try {
      toast(await run(Object.fromEntries(new FormData(event.target))));
      dialog.close();
    } catch (reason) {
      error = reason;
      if (!dialog.open) toast(`${title} failed: ${reason.message}`, 'error');
    }
    isBusy = false;
    draw();
  }

  function oninput(event) {
    isConfirmed = event.target.value.trim() === confirm;
    draw();
  }

  function draw() {
    const confirmation =
      confirm && field(['Type ', h('code', confirm), ' to confirm'], textInput('confirm', { oninput }));
    const buttons = [
      h('button', { type: 'button', onclick: () => dialog.close() }, 'Cancel'),
      h('button.primary', { class: confirm && 'danger', disabled: !isConfirmed, 'aria-busy': String(isBusy) }, submit),
    ];
    patch(
      dialog,
      h(
        'form',
        { onsubmit },
        h('h2', title),
        h('p', text),
        fields,
        confirmation,
        error && failure(error),
        h('footer', buttons),
      ),
    );
  }

  draw();
  dialog.ariaLabel = title;
  dialog.onclose = () => {
    dialog.remove();
    notify();
  };
  document.body.append(dialog);
  dialog.showModal();
  dialog.querySelector('input')?.select();
  return dialog;
}
