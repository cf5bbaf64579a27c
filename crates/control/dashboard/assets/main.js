// The frame around the pages: the login, the navigation, and the loop that keeps the current page up to date.
//
// A module in pages/ exports `open(context)`, which returns an object with:
//   title        the name of the page
//   load()       fetches the page's data; it is called after every overview, and never twice at once
//   view()       describes the content; it is called only once `load` has succeeded
//   needsLeader  true if `load` cannot work without a quorum
//   close()      optionally releases the page's resources

import * as account from './account.js';
import { changes, follow, get, hooks, notify, ownProject, request, state, unfollow } from './api.js';
import { toast } from './dialog.js';
import { h, patch } from './dom.js';
import * as format from './format.js';
import * as backups from './pages/backups.js';
import * as doctor from './pages/doctor.js';
import * as events from './pages/events.js';
import * as files from './pages/files.js';
import * as guest from './pages/guest.js';
import * as guests from './pages/guests.js';
import * as jobs from './pages/jobs.js';
import { openLogin } from './pages/login.js';
import * as nodes from './pages/nodes.js';
import * as overview from './pages/overview.js';
import * as plans from './pages/plans.js';
import * as project from './pages/project.js';
import * as projects from './pages/projects.js';
import * as settings from './pages/settings.js';
import * as shares from './pages/shares.js';
import * as trash from './pages/trash.js';
import * as volume from './pages/volume.js';
import * as volumes from './pages/volumes.js';
import { empty, failure, heading, icon, notice } from './widgets.js';

/**
 * The entries of the menu, each with the addresses and the titles of its pages. An entry opens its first page, and
 * shows the others as tabs.
 * @type {{ label: string, pages: [string, string][] }[]}
 */
const MENU = [
  {
    label: 'Overview',
    pages: [
      ['overview', 'Overview'],
      ['doctor', 'Doctor'],
    ],
  },
  {
    label: 'Guests',
    pages: [
      ['guests', 'Guests'],
      ['plans', 'Plans'],
      ['backups', 'Backups'],
      ['trash', 'Trash'],
    ],
  },
  {
    label: 'Volumes',
    pages: [
      ['volumes', 'Volumes'],
      ['projects', 'Projects and pools'],
    ],
  },
  { label: 'Shares', pages: [['shares', 'Shares']] },
  { label: 'Hosts', pages: [['hosts', 'Hosts and drives']] },
  {
    label: 'Activity',
    pages: [
      ['jobs', 'Jobs'],
      ['events', 'Events'],
    ],
  },
  { label: 'Settings', pages: [['settings', 'Settings']] },
];
/** The sections for the members of a project. The others describe the whole cluster. */
const PROJECT_SECTIONS = ['overview', 'guests', 'files', 'plans', 'volumes', 'shares', 'backups', 'jobs', 'trash'];
/** @param {string} section */
const isOffered = (section) => !ownProject() || PROJECT_SECTIONS.includes(section);
/** @param {(typeof MENU)[number]} entry */
const isCurrent = ({ pages }) => pages.some(([section]) => section === current.section);
/**
 * The module for each address. A final slash stands for a name.
 * @type {Map<string, PageModule>}
 */
const PAGES = new Map(
  Object.entries({
    guests,
    'guests/': guest,
    'files/': files,
    plans,
    volumes,
    'volumes/': volume,
    shares,
    hosts: nodes,
    'hosts/': nodes,
    'drives/': nodes,
    backups,
    projects,
    jobs,
    events,
    trash,
    doctor,
    'doctor/': doctor,
    settings,
    'settings/': settings,
  }),
);
/**
 * The sections of the modules that have addresses outside of them.
 * @type {Map<PageModule, string>}
 */
const PARENT_SECTIONS = new Map().set(nodes, 'hosts').set(files, 'guests');

const root = document.getElementById('app');
const prefersDark = matchMedia('(prefers-color-scheme: dark)');
/**
 * The open page, and the state of its loading.
 * @type {{
 *   section: string, address: string, page: Page,
 *   isLoading?: boolean, isLoaded?: boolean, isOutdated?: boolean, error?: Failure,
 * }}
 */
let current = null;
/** @type {() => Content} */
let loginPage = () => null;

/** Returns the part of the URL that selects the page. */
const address = () => location.hash.split('?')[0];

function navigate() {
  const [, kind, name, search] = /^#\/([^/?]*)\/?([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  const found = kind !== 'overview' && isOffered(kind) && PAGES.get(name ? `${kind}/` : kind);
  const module = found || (ownProject() ? project : overview);
  const section = found ? (PARENT_SECTIONS.get(found) ?? kind) : 'overview';
  current?.page.close?.();
  // Only the slash after a project and the colon before a guest's owner need escaping.
  const decoded = name?.replace(/%2F|%3A/gi, decodeURIComponent);
  const page = module.open({ kind, name: decoded, parameters: new URLSearchParams(search), reload });
  current = { section, address: address(), page };
  reload();
  scrollTo(0, 0);
}

/** Draws the page, loads its data, and draws it again. */
async function reload() {
  const visit = current;
  if (!visit) return;
  draw();
  const canLoad = state.overview?.cluster && !state.lostMs && !(state.overview.outage && visit.page.needsLeader);
  visit.isOutdated = true;
  // An open dialog may delete what the page shows, and then leads to another page.
  const isInUse = !document.hidden && !document.querySelector('dialog[open]') && visit.address === address();
  if (visit.isLoading || !canLoad || !isInUse) return;
  Object.assign(visit, { isLoading: true, isOutdated: false });
  try {
    await visit.page.load();
    Object.assign(visit, { isLoaded: true, error: null });
  } catch (error) {
    if (error instanceof Error) reportError(error);
    Object.assign(visit, { isLoaded: visit.isLoaded && error.status !== 404, error });
  }
  visit.isLoading = false;
  if (visit === current) (visit.isOutdated ? reload : draw)();
}

function draw() {
  if (!current) {
    document.title = 'Log in · blockd';
    return patch(root, loginPage());
  }
  const mark = state.lostMs || (state.overview && state.overview.health !== 'HEALTH_OK') ? '(!) ' : '';
  document.title = `${mark}${current.page.title} · ${state.overview?.cluster?.name ?? 'blockd'}`;
  const warning = banner();
  const skip = h('button.skip', { onclick: () => root.querySelector('main').focus() }, 'Skip to the content');
  const page = h('div.page', { key: current.address, class: warning && 'outdated' }, content(warning));
  const zone = h('small.zone', `Times are in ${format.zone()}`);
  patch(root, skip, sidebar(), h('main', { tabindex: -1 }, warning, tabs(), page, zone));
}

/** Links to the pages of the current entry of the menu. The page of a single object links to its parent instead. */
function tabs() {
  const pages = MENU.find(isCurrent).pages.filter(([section]) => isOffered(section));
  /** @param {[string, string]} page */
  const tab = ([section, title]) =>
    h('a', { href: `#/${section}`, 'aria-current': section === current.section && 'page' }, title);
  const isOfObject = /^#\/[^/]+\/./.test(current.address);
  return pages.length > 1 && !isOfObject && h('div.tabs', { role: 'navigation', 'aria-label': 'Tabs' }, pages.map(tab));
}

/** @param {Content} warning */
function content(warning) {
  const { page, isLoaded, error } = current;
  const problem = !warning && error && failure(error);
  if (isLoaded && state.overview?.cluster) return [problem, page.view()];
  const unavailable =
    warning &&
    h('div.card', empty('warn', 'Not available now', 'This page loads by itself when the cluster responds again.'));
  return [null, heading({ title: page.title }), problem, unavailable];
}

/** Tells the user that the page is not live. */
function banner() {
  const { outage, impact, cluster } = state.overview ?? {};
  const age = cluster && `The figures below are from ${format.ago(cluster.time_ms)}.`;
  if (state.lostMs) {
    const others = (cluster?.metads ?? []).filter(
      ({ name, dashboard }) => name !== state.overview.host && dashboard?.startsWith('https://'),
    );
    const links = others.map(({ name, dashboard }, index) => [index > 0 && ', ', h('a', { href: dashboard }, name)]);
    return notice(
      'error',
      'The connection to the cluster is lost',
      ['Reconnecting. ', age],
      links.length > 0 && ['Other dashboards: ', links],
    );
  }
  if (!outage) return null;
  return notice(
    'error',
    impact?.text ?? 'The cluster does not respond',
    `${outage.text}, so the cluster has no quorum or this host is cut off.`,
    format.sentence(`${outage.action}.`),
    age,
  );
}

function sidebar() {
  const cluster = state.overview?.cluster;
  /**
   * @param {number} count
   * @param {string} color
   */
  const counter = (count, color) => count > 0 && h('span.counter', { class: color }, format.integer(count));
  /** @type {Record<string, Content>} */
  const counters = cluster && {
    overview: counter(cluster.checks.length, state.overview.impact?.is_serious ? 'error' : 'warn'),
    volumes: counter(cluster.volumes_unhealthy, 'warn'),
    guests: counter(
      cluster.checks.filter(({ code }) => /^(BACKUP|RESTORE_TEST|STANDBY|TIER)_/.test(code)).length,
      'warn',
    ),
    hosts: counter(cluster.nodes - cluster.nodes_up, 'warn'),
    jobs: counter(cluster.jobs.filter((job) => job.state === 'running').length, 'busy'),
  };
  /** @param {(typeof MENU)[number]} entry */
  const link = (entry) => {
    const [[section]] = entry.pages;
    const attributes = { href: `#/${section}`, 'aria-current': isCurrent(entry) && 'page' };
    return isOffered(section) && h('a', attributes, icon(section), h('span.label', entry.label), counters?.[section]);
  };
  /**
   * @param {string} symbol
   * @param {string} label
   * @param {Callback} onclick
   */
  const tool = (symbol, label, onclick) =>
    h('button.tool', { title: label, 'aria-label': label, onclick }, icon(symbol));
  return h(
    'aside',
    h(
      'div.brand',
      h('img', { src: 'assets/logo.svg', alt: '' }),
      h('div', h('strong', 'blockd'), h('small', cluster?.name)),
    ),
    h(
      'nav',
      { 'aria-label': 'Pages' },
      MENU.map(link),
      h('a', { href: 'docs/', target: '_blank' }, icon('manual'), h('span.label', 'Manual')),
    ),
    h(
      'div.account',
      h('div', h('strong', state.login.name), h('small', state.login.role)),
      state.login.method === 'password' && [
        tool('lock', 'Change your password', account.changePassword),
        tool('phone', 'Authenticator app', account.changeSecondFactor),
      ],
      tool('theme', 'Switch between light and dark', switchTheme),
      tool('logout', 'Log out', logOut),
    ),
  );
}

function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem('theme') ?? '';
}

/** Switching back to the system's theme makes the dashboard follow the system again. */
function switchTheme() {
  if (localStorage.getItem('theme') === (prefersDark.matches ? 'light' : 'dark')) localStorage.removeItem('theme');
  else localStorage.setItem('theme', prefersDark.matches ? 'light' : 'dark');
  applyTheme();
  draw();
}

/** @param {Login} login */
function enter(login) {
  state.login = login;
  // A link can replace the login with one whose overview has another form.
  state.overview = null;
  follow();
  navigate();
}

/**
 * @param {Failure} error
 * @param {Values} [invited]
 */
function leave(error, invited) {
  unfollow();
  current?.page.close?.();
  for (const dialog of document.querySelectorAll('dialog')) dialog.close();
  Object.assign(state, { login: null, overview: null, lostMs: null });
  current = null;
  loginPage = openLogin({ enter, draw, error, invited });
  draw();
  /** @type {HTMLElement} */ (root.querySelector('input:not([readonly])')).focus();
}

async function logOut() {
  unfollow();
  try {
    await request('DELETE', '/session');
    leave(null);
  } catch (error) {
    if (!state.login) return;
    toast(`You are still logged in: ${error.message}`, 'error');
    follow();
  }
}

/**
 * Any site can open a link with its own token, so a link never replaces a session.
 * @param {string} token
 */
async function logInByLink(token) {
  const login = await get('/session');
  if (!login.name) return account.withToken(token);
  toast(`You are still logged in as ${login.name}. To use the link, log out and open it again.`, 'warn');
  return login;
}

/** Follows a link with a token or an invitation, and keeps its secret out of the address bar. */
function useLink() {
  if (!/^#(token|user)=/.test(location.hash)) return false;
  const { token, ...invited } = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  history.replaceState(null, '', location.pathname);
  if (token === undefined) leave(null, invited);
  else logInByLink(token).then(enter, leave);
  return true;
}

hooks.logInAgain = account.logInAgain;
changes.addEventListener('change', reload);
changes.addEventListener('logout', () =>
  leave({ message: 'your session has ended', cause: 'log in again to continue.' }),
);
prefersDark.addEventListener('change', () => notify());
document.addEventListener('visibilitychange', reload);
addEventListener('hashchange', () => {
  if (useLink() || !state.login) return;
  navigate();
  root.querySelector('main').focus({ preventScroll: true });
});
addEventListener('keydown', (event) => {
  /** @type {HTMLElement} */
  const search = root.querySelector('[type=search]');
  if (event.key !== '/' || !search || /** @type {Element} */ (event.target).closest('input, dialog')) return;
  event.preventDefault();
  search.focus();
});

applyTheme();
if (!useLink()) {
  (account.returnFromProvider() ?? get('/session')).then((login) => (login.name ? enter(login) : leave(null)), leave);
}
