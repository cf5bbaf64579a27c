// Modal forms and brief confirmations. They are outside the page, so live updates never touch them.

import { notify, REVOCATION_NOT_IN_FORCE, state } from './api.js';
import { h, patch } from './dom.js';
import { effects, failure, icon } from './widgets.js';

const TOAST_MS = 6000;
/** A preview waits for a pause in the typing. */
const PREVIEW_DELAY_MS = 400;
const WATCH_MS = 1000;

export const CUT_OFF_ADVICE =
  'A daemon that is only cut off may still give access. Make sure that these are stopped, or reconnect them.';

/**
 * @param {string} text
 * @param {string} [symbol]
 */
export function toast(text, symbol = 'ok') {
  const element = document.createElement('div');
  patch(element, icon(symbol), text);
  document.getElementById('toasts').append(element);
  setTimeout(() => element.remove(), TOAST_MS);
}

/**
 * The key keeps typed text in its field when other fields appear or disappear.
 * @param {Content} label
 * @param {Description} control
 * @param {Content} [hint]
 */
export function field(label, control, hint) {
  return h(
    'label.field',
    { key: control.attributes.name ?? label },
    h('span', label),
    control,
    hint && h('small', hint),
  );
}

/**
 * @param {string} label
 * @param {string} name
 * @param {Attributes} [attributes]
 * @param {Content} [hint]
 */
export const textField = (label, name, attributes, hint) => field(label, textInput(name, attributes), hint);
/**
 * @param {string} label
 * @param {string} name
 * @param {string} value
 * @param {Content} [hint]
 */
export const optionalField = (label, name, value, hint) => textField(label, name, { required: false, value }, hint);

/**
 * A secret of another system. The browser must not fill in the user's own password.
 * @param {string} label
 * @param {string} name
 * @param {boolean} required
 * @param {Content} [hint]
 */
export const secretField = (label, name, required, hint) =>
  textField(label, name, { type: 'password', autocomplete: 'new-password', required }, hint);

/**
 * @param {string} label
 * @param {string} name
 * @param {Attributes & { value?: string }} attributes
 * @param {Content} [hint]
 */
export const textArea = (label, name, { value, ...attributes }, hint) =>
  field(label, h('textarea', { name, rows: 4, spellcheck: 'false', autocomplete: 'off', ...attributes }, value), hint);

/**
 * A checkbox, or with the attribute `type`, a radio button.
 * @param {string} label
 * @param {string} name
 * @param {Attributes} [attributes]
 * @param {Content} [hint]
 */
export function checkbox(label, name, attributes, hint) {
  const input = h('input', { type: 'checkbox', name, ...attributes });
  return h('label.field', { key: `${name} ${attributes?.value}` }, h('span', input, label), hint && h('small', hint));
}

/**
 * Content that is hidden at first. It must have no required field, because the browser could not point to it.
 * @param {string} title
 * @param {...Content} content
 */
export const folded = (title, ...content) =>
  h('details', { key: title }, h('summary', title), h('div.fields', content));

/**
 * Returns the options of a `select` for objects with a name.
 * @param {{ name: string }[]} objects
 */
export const byName = (objects) => objects.map(({ name }) => [name, name]);

/**
 * Splits a list that is separated by commas or spaces.
 * @param {string} text
 */
export const words = (text) => text.split(/[\s,]+/).filter(Boolean);

/** @param {HTMLFormElement} form */
export const valuesOf = (form) => /** @type {Values} */ (Object.fromEntries(new FormData(form)));

/**
 * Returns the contents of the file that is the value of a file field.
 * @param {unknown} file
 */
export const fileText = (file) => /** @type {File} */ (file).text();

/**
 * @param {string} name
 * @param {string} text
 */
export function download(name, text) {
  const href = URL.createObjectURL(new Blob([text]));
  Object.assign(document.createElement('a'), { href, download: name }).click();
  URL.revokeObjectURL(href);
}

/**
 * Shows a command or a secret with a button that copies it, and one that saves it if there is a `fileName`.
 * @param {string} text
 * @param {string} [fileName]
 */
export function copyable(text, fileName) {
  /**
   * @param {string} label
   * @param {(event: EventOn<Element>) => void} onclick
   */
  const button = (label, onclick) => h('button.small', { type: 'button', onclick }, label);
  /** @param {EventOn<Element>} event */
  const copy = ({ target }) => {
    // The selection confirms the click, and lets the user copy by hand if the browser denies the clipboard.
    getSelection().selectAllChildren(target.parentNode.firstChild);
    navigator.clipboard?.writeText(text).catch(() => {});
  };
  const save = fileName && button('Download', () => download(fileName, `${text}\n`));
  return h('div.copyable', h('code.snippet', text), button('Copy', copy), save);
}

/**
 * @param {string} name
 * @param {Attributes} [attributes]
 */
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

/**
 * A drop-down list. `options` has pairs of a value and a label.
 * @param {string} name
 * @param {string[][]} options
 * @param {string} selected
 * @param {Attributes} [attributes]
 */
export function select(name, options, selected, attributes) {
  return h(
    'select',
    { name, ...attributes },
    options.map(([value, label]) => h('option', { value, selected: value === selected }, label)),
  );
}

/**
 * Opens a form. `fields`, `confirm` and `submit` may be functions of the current values.
 *
 * - `run(values, show)` resolves to the text that reports its success, or to the description of the next dialog. It can
 *   `show` its progress. If it fails, the form stays open with the error. Without `run`, the dialog only informs.
 * - `confirm` is the word that must be typed for a destructive action.
 * - `preview(values)` resolves to content that is renewed after each input, and `watch()` to content that is renewed
 *   every second.
 * @param {Dialog} dialog
 */
export function openDialog({ title, text, fields, submit, confirm, run, preview, watch }) {
  const dialog = document.createElement('dialog');
  /** @type {Values} */
  let values = {};
  let isBusy = false;
  /** @type {Failure} */
  let error;
  /** @type {Content} */
  let progress;
  /** @type {Content} */
  let live;
  /** @type {number} */
  let timer;
  /**
   * @template {Content} T
   * @param {FromValues<T>} option
   * @returns {T}
   */
  const current = (option) => (typeof option === 'function' ? option(values) : option);
  const isConfirmed = () => !current(confirm) || values.confirm?.trim() === current(confirm);

  /** @param {Content} content */
  function show(content) {
    progress = content;
    draw();
  }

  /** @param {Event} event */
  async function onsubmit(event) {
    event.preventDefault();
    read();
    if (isBusy || !run || !isConfirmed()) return;
    isBusy = true;
    error = null;
    draw();
    try {
      const result = await run(values, show);
      dialog.close();
      if (typeof result === 'string') toast(result);
      else if (state.login) openDialog(result);
    } catch (reason) {
      // The form must not offer to try again. The change may have ended the user's own session.
      if (reason.code === REVOCATION_NOT_IN_FORCE) {
        dialog.close();
        openDialog({ title: 'Saved, but not yet everywhere', text: CUT_OFF_ADVICE, fields: effects(reason.message) });
        return;
      }
      if (reason instanceof Error) reportError(reason);
      error = reason;
      if (!dialog.open) toast(`${title} failed: ${reason.message}`, 'error');
    }
    isBusy = false;
    show(null);
    if (error) dialog.querySelector('footer').scrollIntoView({ block: 'nearest' });
  }

  /** A choice can reveal further fields, whose initial values the second pass finds. */
  function read() {
    for (let pass = 0; pass < 2; pass++) {
      values = valuesOf(dialog.querySelector('form'));
      draw();
    }
  }

  /** @param {number} delayMs */
  function renewAfter(delayMs) {
    clearTimeout(timer);
    const own = setTimeout(async () => {
      const content = await (preview ?? watch)(values).catch(failure);
      if (own !== timer || !dialog.open) return;
      live = content;
      draw();
      if (watch) renewAfter(WATCH_MS);
    }, delayMs);
    timer = own;
  }

  function oninput() {
    read();
    if (preview) renewAfter(PREVIEW_DELAY_MS);
  }

  function draw() {
    const word = current(confirm);
    const buttons = [
      // Closing the dialog does not take back a request that has been sent.
      h('button', { type: 'button', onclick: () => dialog.close() }, run && !isBusy ? 'Cancel' : 'Close'),
      run &&
        h(
          'button.primary',
          { class: word && 'danger', disabled: !isConfirmed(), 'aria-busy': String(isBusy) },
          current(submit),
        ),
    ];
    patch(
      dialog,
      h(
        'form',
        { onsubmit, oninput, onchange: oninput },
        h('h2', title),
        h('p', text),
        current(fields),
        h('div.fields', { key: 'live', role: 'status' }, live, progress),
        word && field(['Type ', h('code', word), ' to confirm'], textInput('confirm')),
        error && failure(error),
        h('footer', { key: 'buttons' }, buttons),
      ),
    );
  }

  draw();
  read();
  if (preview || watch) renewAfter(0);
  dialog.ariaLabel = title;
  dialog.onclose = () => {
    clearTimeout(timer);
    dialog.remove();
    notify();
  };
  document.body.append(dialog);
  dialog.showModal();
  /** @type {HTMLInputElement} */
  const focused = dialog.querySelector('input:focus');
  focused?.select();
  return dialog;
}

let latestTask = 0;

/**
 * Returns a function that opens the dialog to which `describe` resolves. `describe` fetches the facts that the dialog
 * shows, and may try the change as a dry run. If that fails, the user sees the reason instead of the form.
 * @template {unknown[]} P
 * @param {(...parameters: P) => Dialog | Promise<Dialog>} describe
 * @returns {Task<P>}
 */
export function task(describe) {
  return async (...parameters) => {
    const own = ++latestTask;
    document.body.classList.add('waiting');
    let description;
    try {
      description = await describe(...parameters);
    } catch (error) {
      if (error instanceof Error) reportError(error);
      description = { title: 'This is not possible now', fields: failure(error) };
    }
    if (own !== latestTask) return;
    document.body.classList.remove('waiting');
    if (state.login && !document.querySelector('dialog[open]')) openDialog(description);
  };
}
