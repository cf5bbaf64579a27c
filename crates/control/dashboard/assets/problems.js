// The findings of the diagnosis, each cause with its effects and the button for its remedy.

import { isAdmin, path } from './api.js';
import { copyable } from './dialog.js';
import { h } from './dom.js';
import * as format from './format.js';
import { backUp, editRepository, reviewDeletions } from './tasks/backups.js';
import { addDrives, addHost, balance, endMaintenance, growDrive, replaceDrive } from './tasks/hosts.js';
import { saveKit } from './tasks/kit.js';
import { verifyVolume } from './tasks/volumes.js';
import { action, adminAction, icon, withManualLinks } from './widgets.js';

/** @typedef {Partial<Api.Finding>} Finding */

const EFFECTS_SHOWN = 5;

/**
 * @param {string} label
 * @param {string} page
 */
const pageButton = (label, page) => h('button.small', { onclick: () => (location.hash = `#/${page}`) }, label);
/**
 * @param {string} label
 * @param {Callback} onclick
 */
const fixButton = (label, onclick) => adminAction(label, onclick, 'small primary');

/**
 * The button for each `RepairKind`.
 * @type {Partial<Record<Api.RepairKind, (repair: Api.Repair) => Content>>}
 */
const REPAIRS = {
  'add-host': () => fixButton('Add a host', addHost),
  'add-drive': ({ node }) => fixButton('Add drives', () => addDrives(node)),
  'replace-drive': ({ drive }) => fixButton('Replace the drive', () => replaceDrive(drive)),
  'grow-drive': ({ drive }) => fixButton('Grow the drive', () => growDrive(drive)),
  balance: () => fixButton('Balance the drives', balance),
  'end-maintenance': ({ node }) => fixButton('End the maintenance', () => endMaintenance(node)),
  'edit-repository': ({ repository }) => fixButton('Edit the repository', () => editRepository(repository)),
  'back-up': (repair) => (repair.volume ? action : adminAction)('Back up now', () => backUp(repair), 'small primary'),
  'repair-volume': ({ volume }) => action('Repair the volume', () => verifyVolume(volume, true), 'small primary'),
  'review-deletions': () => fixButton('Review the deletions', reviewDeletions),
  'save-kit': () => fixButton('Save the kit', saveKit),
  'show-keys': () => isAdmin() && pageButton('Show the keys', 'settings/keys'),
  'show-jobs': () => pageButton('Show the jobs', 'jobs'),
};

/**
 * If no single call helps, the button leads to the page with the possible remedies.
 * @param {Finding} finding
 */
function pageFor({ code, repair }) {
  if (code === 'ALERT_UNDELIVERED') return isAdmin() && pageButton('Show the targets', 'settings/alerts');
  if (code === 'CERTIFICATE_EXPIRING' && !repair?.node)
    return (
      isAdmin() && [pageButton('Users and tokens', 'settings/users'), pageButton('HTTPS certificate', 'settings/login')]
    );
  if (/^(PLAN_|POLICY_|BACKUP_UNCOVERED)/.test(code)) return pageButton('Show the plans', 'plans');
  if (code === 'GUEST_DISKS_UNPROTECTED') return pageButton('Show the guests', 'guests');
  if (/^(BACKUP|RESTORE_TEST|STANDBY|TIER)_/.test(code)) return pageButton('Show the backups', 'backups');
  if (code.startsWith('SHARE_')) return pageButton('Show the shares', 'shares');
  if (repair?.volume) return pageButton('Show the volume', path`volumes/${repair.volume}`);
  if (repair?.drive) return pageButton('Show the drive', path`drives/${repair.drive}`);
  if (repair?.node) return pageButton('Show the host', path`hosts/${repair.node}`);
  if (/^(VOLUME|COPY|REWIND|SNAPSHOT)_/.test(code)) return pageButton('Show the volumes', 'volumes?sort=state');
  return pageButton('Show the hosts', 'hosts');
}

/**
 * @param {Finding} finding
 * @param {Finding[]} consequences
 */
function problem(finding, consequences) {
  const {
    key,
    code,
    summary,
    cause,
    plan,
    remedy,
    repair,
    since_ms: since,
    next_command: command,
    next_host: host,
  } = finding;
  /** @param {Finding} finding */
  const isError = ({ severity }) => severity === 'error';
  const level = [finding, ...consequences].some(isError) ? 'error' : 'warn';
  const shown = consequences
    .slice(0, EFFECTS_SHOWN)
    .map((one) => (isError(one) ? `${one.summary} (${one.remedy})` : one.summary));
  if (consequences.length > shown.length) shown.push(`${consequences.length - shown.length} more`);
  /**
   * @param {string} label
   * @param {Content} content
   */
  const line = (label, content) => content && h('p', `${label}: `, withManualLinks(content));
  const button = REPAIRS[repair?.kind]?.(repair);
  return h(
    'li',
    { key, class: level },
    icon(level),
    h(
      'div',
      h('strong', format.sentence(summary)),
      line('Cause', cause),
      line('Effects', shown.join('; ')),
      line('Plan', plan),
      line('Fix', remedy),
      !button && command && [h('p', `Run on ${host ?? 'a host'}:`), copyable(command)],
      h('div.controls', { key: 'remedy' }, button || pageFor(finding)),
    ),
    h(
      'div.meta',
      since && h('span', `for ${format.since(since)}`),
      h('code.code', { title: `blockctl explain ${code}` }, code),
    ),
  );
}

/** @param {Finding[]} findings */
export function problemList(findings) {
  /**
   * @param {Finding} effect
   * @param {Finding} cause
   */
  const follows = (effect, cause) => Boolean(cause.key) && effect.caused_by === cause.key;
  const causes = findings.filter((one) => !findings.some((other) => follows(one, other)));
  return h(
    'ul.checks',
    causes.map((cause) =>
      problem(
        cause,
        findings.filter((one) => follows(one, cause)),
      ),
    ),
  );
}

/**
 * Returns the findings of a status. A project's members get only the checks.
 * @param {Cluster} cluster
 * @returns {Finding[]}
 */
export const findingsOf = ({ checks, problems }) =>
  checks.map((check, index) => ({
    ...check,
    summary: check.text,
    remedy: check.action,
    severity: check.health === 'HEALTH_ERR' ? 'error' : 'warning',
    ...problems[index],
  }));
