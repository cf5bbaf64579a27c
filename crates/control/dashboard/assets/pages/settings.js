// The tabs of the settings. A module in settings/ is like a page without a title.

import { isAdmin } from '../api.js';
import * as alerts from '../settings/alerts.js';
import * as audit from '../settings/audit.js';
import * as cluster from '../settings/cluster.js';
import * as keys from '../settings/keys.js';
import * as login from '../settings/login.js';
import * as users from '../settings/users.js';
import { heading, segments } from '../widgets.js';

/** @type {[string, string, PageModule][]} */
const TABS = [
  ['cluster', 'Cluster', cluster],
  ['alerts', 'Alerts', alerts],
  ['users', 'Users and tokens', users],
  ['login', 'Login', login],
  ['keys', 'Keys', keys],
  ['audit', 'Audit log', audit],
];

/** @param {PageContext} context */
export function open(context) {
  const [selected, title, module] = TABS.find(([name]) => isAdmin() && name === context.name) ?? TABS[0];
  const { load, view } = module.open(context);
  const tabs = isAdmin() && segments('Settings', TABS, selected, (name) => (location.hash = `#/settings/${name}`));
  return {
    title: `Settings: ${title}`,
    needsLeader: true,
    load,
    view: () => [heading({ title: 'Settings' }, tabs), view()],
  };
}
