// The files of one point of a guest, and the versions of one file. Each folder and each search has its own address.
//
// The guest has chosen all names. They arrive escaped, are shown only as text, and go back to the server unchanged.

import { addressOf, get, path, query, readStream, state } from '../api.js';
import { textInput, toast } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { pointName } from '../tasks/restore.js';
import { actionColumn, card, empty, failure, heading, icon, muted, notice, table } from '../widgets.js';

const PAGE_SIZE = 500;
const NO_FILE_DAEMON = 'E2870';
const FILE_NOT_FOUND = 'E2871';
const MINUTE_ID = /^\d{4}-\d\d-\d\dT\d\d:\d\dZ$/;

/**
 * The parameters of the page's address. With `versions`, the page searches instead of listing.
 * @typedef {{ point?: string, path?: string, after?: string, versions?: string }} Place
 */
/**
 * The state of a request. It is running until it has an `end` or an `error`.
 * @typedef {{ status?: string, start?: Api.FileEntry, end?: Api.FileEnd, error?: Failure }} Progress
 */

/** An operator of the whole cluster may not read the data of guests. */
export const mayReadFiles = () =>
  state.login.base_role === 'admin' || (state.login.base_role === 'operator' && Boolean(state.login.project));

/**
 * @param {string} name
 * @param {Place} place
 */
const filesAddress = (name, place) => path`#/files/${name}` + query(place);

/**
 * Opens the files of a point, or else those of the newest one.
 * @param {string} name
 * @param {string} [point]
 */
export function showFiles(name, point) {
  location.hash = filesAddress(name, { point });
}

/**
 * Prefers a whole point of the present guest. The files of the others can often be read too.
 * @param {Api.TimelinePoint[]} points
 */
function newestPoint(points) {
  const sorted = points.toSorted((a, b) => b.taken_ms - a.taken_ms);
  const usable = sorted.filter((point) => !point.problem && !point.other_guest);
  return usable.find((point) => !point.is_internal && point.kind !== 'replaced') ?? usable[0] ?? sorted[0];
}

/**
 * @param {Api.TimelinePoint[]} points
 * @param {string} id
 */
function describePoint(points, id) {
  /** @param {number} ms */
  const at = (ms) => `${format.minute(ms)} (${format.ago(ms)})`;
  if (MINUTE_ID.test(id)) return at(Date.parse(id));
  const point = points.find((other) => other.id === id);
  return point ? `${at(point.taken_ms)} · ${pointName(point)}` : id;
}

/** @param {Api.FileVersion} version */
function describePeriod({ first_ms: first, last_ms: last }) {
  const [from, to] = [first, last].map(format.minute);
  if (from === to) return to;
  return `${from} to ${from.slice(0, 10) === to.slice(0, 10) ? to.slice(11) : to}`;
}

/** @param {Api.FileEntry} [entry] */
const sizeOf = (entry) => (entry?.kind === 'file' ? format.bytes(entry.size_bytes) : null);
/** @param {Api.FileEntry} [entry] */
const modifiedOf = (entry) => (entry?.modified_ms ? format.timestamp(entry.modified_ms) : null);

/**
 * A phone has no room for the columns of the size and the time.
 * @param {Api.FileEntry} [entry]
 */
const narrowFacts = (entry) => h('small.narrow', [sizeOf(entry), modifiedOf(entry)].filter(Boolean).join(' · '));

/** @type {Column<{ entry?: Api.FileEntry }>[]} */
const FACTS = [
  { title: 'Size', class: 'number wide', cell: ({ entry }) => sizeOf(entry) ?? muted(format.NONE) },
  { title: 'Modified', class: 'wide', cell: ({ entry }) => modifiedOf(entry) ?? muted(format.NONE) },
];

/** @param {Progress} progress */
const isRunning = (progress) => !progress.end && !progress.error;

/** @param {Failure} error */
function explain(error) {
  if (error.code !== NO_FILE_DAEMON) return failure(error);
  return notice(
    'warn',
    ['Install the package blockd-files on one host', h('code.code', error.code)],
    'It reads the files inside guests, and no host that is up runs it now.',
    'As root on one storage host, run `apt install --no-install-recommends blockd-files`. Then try again.',
  );
}

/** @param {PageContext} context */
export function open({ name, parameters, reload }) {
  const parts = (parameters.get('path') ?? '').split('/').filter(Boolean);
  const openPath = `/${parts.join('/')}`;
  const after = parameters.get('after');
  const isSearch = parameters.has('versions');
  const leaving = new AbortController();
  let point = parameters.get('point');
  /** @type {Api.TimelinePoint[]} */
  let points;
  /** @type {Progress} */
  let progress = {};
  /** @type {Api.FileEntry[]} */
  let entries = [];
  /** @type {Api.FileVersion[]} */
  let versions = [];
  /**
   * The checks before downloads that are running or have failed, by the key of their row.
   * @type {Map<string, Progress>}
   */
  const checks = new Map();
  /** @type {Callback} */
  let retry;

  /** @param {Place} place */
  const at = (place) => filesAddress(name, { point, ...place });

  /**
   * Makes a call, and records its state in `target`. It never rejects.
   * @template {'/guests/{name}/files' | '/guests/{name}/files/versions'} R
   * @param {Progress} target
   * @param {R} route
   * @param {Fields<'GET', R>} fields
   * @param {(part: Api.FilePart) => void} [collect]
   */
  async function follow(target, route, fields, collect) {
    /** @param {Api.FilePart} part */
    function receive(part) {
      target.status = part.status ?? target.status;
      target.start ??= part.start;
      target.end ??= part.end;
      collect?.(part);
      reload();
    }

    try {
      await readStream(route, fields, leaving.signal, receive);
      if (!target.end) throw { message: 'the response is incomplete', remedy: 'try again' };
    } catch (error) {
      if (!target.end) target.error = error;
    }
    if (!leaving.signal.aborted) reload();
  }

  function list() {
    retry = list;
    progress = {};
    entries = [];
    const fields = { name, point, path: openPath, after, limit: PAGE_SIZE };
    follow(progress, '/guests/{name}/files', fields, (part) => entries.push(...part.entries));
    reload();
  }

  /**
   * @param {string} [from]
   * @param {Api.FileVersion[]} [newer]
   */
  function search(from, newer = []) {
    retry = () => search(from, newer);
    progress = {};
    versions = [...newer];
    const fields = { name, path: openPath, from, seen_at: parameters.get('versions') === 'missing' ? '' : point };
    follow(progress, '/guests/{name}/files/versions', fields, ({ version }) => version && versions.push(version));
    reload();
  }

  /**
   * The browser cannot explain why a download fails, or ask for a login. A short listing finds such problems first.
   * @param {string} key
   * @param {Api.FileEntry} entry
   * @param {{ name: string, point: string, path: string }} file
   */
  async function download(key, entry, file) {
    /** @type {Progress} */
    const check = {};
    checks.set(key, check);
    reload();
    await follow(check, '/guests/{name}/files', { ...file, limit: 1 });
    if (check.error || leaving.signal.aborted) return;

    checks.delete(key);
    const href = addressOf('/guests/{name}/files/content', file);
    Object.assign(document.createElement('a'), { href, download: '' }).click();
    const advice =
      entry.kind === 'folder' ? 'Unpack the archive in an empty folder.' : 'Your browser shows the progress.';
    toast(`Downloading ${file.path}. ${advice}`);
    reload();
  }

  /**
   * @param {string} key
   * @param {Api.FileEntry} entry
   * @param {{ point: string, path: string }} file
   */
  function downloadButton(key, entry, file) {
    const disabled = checks.has(key) && isRunning(checks.get(key));
    const onclick = () => download(key, entry, { name, ...file });
    const label = entry.kind === 'folder' ? 'Download .tar' : 'Download';
    return entry.kind !== 'other' && h('button.small', { type: 'button', disabled, onclick }, label);
  }

  /** @param {string} key */
  function checkView(key) {
    const check = checks.get(key);
    if (!check) return null;
    if (check.error) return explain(check.error);
    return h('small', { role: 'status' }, format.sentence(check.status ?? 'Preparing the download.'));
  }

  /**
   * @param {string} label
   * @param {Place} place
   * @param {string} [style]
   */
  function goButton(label, place, style = 'small') {
    return h('button', { class: style, type: 'button', onclick: () => location.assign(at(place)) }, label);
  }

  /** @type {Column<{ entry: Api.FileEntry, path: string }>[]} */
  const entryColumns = [
    {
      title: 'Name',
      class: 'fill',
      cell({ entry, path }) {
        const opens = entry.kind === 'folder' || entry.kind === 'link';
        const label = opens ? h('a', { href: at({ path }) }, entry.name) : h('span', entry.name);
        const tag = ['link', 'other'].includes(entry.kind) && h('span.tag', entry.kind === 'link' ? 'link' : 'special');
        const symbol = icon(entry.kind === 'folder' ? 'projects' : 'file');
        return [h('div.marked.file', symbol, label, tag), narrowFacts(entry), checkView(path)];
      },
    },
    ...FACTS,
    actionColumn(({ entry, path }) => [
      ['file', 'link'].includes(entry.kind) && goButton('Versions', { path, versions: 'seen' }),
      downloadButton(path, entry, { point, path }),
    ]),
  ];

  /** @type {Column<Api.FileVersion>[]} */
  const versionColumns = [
    {
      title: 'Period',
      class: 'fill',
      cell: (version) => [
        h('strong', describePeriod(version)),
        h('small', version === versions[0] ? 'Latest version' : `Until ${format.ago(version.last_ms)}`),
        version.problem && h('small.short', `Cannot be read: ${version.problem}`),
        !version.problem && !version.entry && h('div', 'The file did not exist'),
        narrowFacts(version.entry),
        checkView(version.point),
      ],
    },
    ...FACTS,
    actionColumn(({ entry, point }) => entry && downloadButton(point, entry, { point, path: openPath })),
  ];

  function breadcrumbs() {
    /**
     * @param {string} label
     * @param {number} depth
     */
    const crumb = (label, depth) =>
      depth === parts.length && !after
        ? h('strong', label)
        : h('a', { href: at({ path: `/${parts.slice(0, depth).join('/')}` }) }, label);
    const rest = parts.map((part, index) => [muted(' / '), crumb(part, index + 1)]);
    return h('div.path', { role: 'navigation', 'aria-label': 'Folders' }, crumb('All files', 0), rest);
  }

  function pathForm() {
    /** @param {SubmitEvent & EventOn<HTMLFormElement>} event */
    function onsubmit(event) {
      event.preventDefault();
      location.assign(at({ path: String(new FormData(event.target).get('path')) }));
    }
    const input = textInput('path', { value: openPath, placeholder: '/etc/hosts', 'aria-label': 'Path' });
    return h('form.goto', { key: openPath, onsubmit }, input, h('button', 'Go to path'));
  }

  /** @param {string} fallback */
  function waiting(fallback) {
    const text = format.sentence(progress.status ?? fallback);
    return h(
      'div',
      { role: 'status' },
      empty('jobs', text, 'This can take a few minutes on a busy host. The guest is not affected.'),
    );
  }

  function listing() {
    const { start, end, error } = progress;
    if (error?.code === FILE_NOT_FOUND) {
      const button = goButton('Search its versions', { path: openPath, versions: 'missing' }, 'primary');
      const text = [
        error.cause && h('span', format.sentence(error.cause), h('br')),
        'If it was deleted, an earlier point may still have it.',
      ];
      return empty('search', 'This path does not exist at this point', text, button);
    }

    const rows =
      start && start.kind !== 'folder'
        ? [{ entry: start, path: openPath }]
        : entries.map((entry) => ({ entry, path: `/${[...parts, entry.name].join('/')}` }));
    if (rows.length === 0 && isRunning(progress)) return waiting('Reading the files.');
    if (rows.length === 0) return end && empty('projects', after ? 'No more entries' : 'This folder is empty', null);

    const pages = [
      after && goButton('First page', { path: openPath }),
      end?.next && goButton('Next page', { path: openPath, after: end.next }),
    ];
    const folder = start?.kind === 'folder' && downloadButton(openPath, start, { point, path: openPath });
    return [
      table(entryColumns, rows, (row) => row.path),
      folder &&
        h(
          'footer',
          checkView(openPath) ?? muted(format.count(rows.length, 'entry'), pages.some(Boolean) && ' on this page'),
          h('div.controls', pages, folder),
        ),
    ];
  }

  function filesCard() {
    const hint = 'Open the folder of your file. Its "Versions" button lists the earlier contents.';
    return card(
      `Files at ${describePoint(points, point)}`,
      h('a', { href: path`#/guests/${name}` }, 'Choose another time'),
      h('p.note', hint),
      h('div.location', breadcrumbs(), pathForm()),
      listing(),
    );
  }

  function versionsCard() {
    const { status, end } = progress;
    const older = () => search(end.next, versions);
    const caveat =
      end?.points_read < end?.points_searched
        ? ' A change that was undone between two of them, such as a file that came and went, is not shown.'
        : '';
    const summary =
      end && `Read ${format.integer(end.points_read)} of ${format.count(end.points_searched, 'saved state')}.${caveat}`;
    const running = isRunning(progress) && versions.length > 0 && format.sentence(status ?? 'Searching.');
    return card(
      'Versions',
      h('a', { href: at({ path: `/${parts.slice(0, -1).join('/')}` }) }, 'Back to the folder'),
      h('div.location', breadcrumbs()),
      h('p.note', 'The contents that this file has had, newest first.'),
      versions.length > 0 && table(versionColumns, versions, (version) => version.point),
      versions.length === 0 && isRunning(progress) && waiting('Searching for versions.'),
      (summary || running) &&
        h(
          'footer',
          h('span.muted', { role: 'status' }, summary || `The search goes on. ${running}`),
          end?.next && h('button.small', { type: 'button', onclick: older }, 'Search older'),
        ),
    );
  }

  function view() {
    const top = heading({ title: 'Files', parent: [path`#/guests/${name}`, name] });
    if (!point) {
      const text = 'Files can be read from minutes, snapshots and backups. This guest has none.';
      return [top, h('div.card', empty('snapshot', 'No points yet', text))];
    }

    const { error, end } = progress;
    const hasFailed = error && (isSearch || error.code !== FILE_NOT_FOUND);
    return [
      top,
      h(
        'div.problems',
        hasFailed && [explain(error), h('div', h('button', { type: 'button', onclick: () => retry() }, 'Try again'))],
        end?.notes.length > 0 && notice('warn', 'Some files may be missing', ...end.notes),
      ),
      isSearch ? versionsCard() : filesCard(),
    ];
  }

  /** A point never changes, so it is read only once. */
  async function load() {
    if (retry) return;
    ({ points } = await get('/guests/{name}/timeline', { name }));
    if (leaving.signal.aborted) return;
    if (!point) {
      point = newestPoint(points)?.id;
      if (!point) return;
      // The Back button must return to this point, even when a newer one exists by then.
      history.replaceState(null, '', at(Object.fromEntries(parameters)));
    }
    if (isSearch) search();
    else list();
  }

  return { title: `Files of ${name}`, needsLeader: true, load, view, close: () => leaving.abort() };
}
