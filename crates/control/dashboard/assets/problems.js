// The findings of the diagnosis, each cause with its effects and the button for its remedy.

import { isAdmin, path, state } from './api.js';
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
 * Shows what has happened and what to do. The evidence is folded away.
 * @param {Finding} finding
 * @param {Finding[]} consequences
 * @param {Finding[]} twins Further problems that have the same remedy.
 * @param {boolean} isWorst
 */
function problem(finding, consequences, twins, isWorst) {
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
  // Red means that a guest or data is affected. A nearly full drive is an error, but affects neither yet.
  const isCulprit = isWorst || [finding, ...consequences].some(isError);
  const level = isCulprit && state.overview?.impact?.is_serious ? 'error' : 'warn';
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
  const isWorthRunning = command && command !== `blockctl explain ${code}`;
  return h(
    'li',
    { key, class: level },
    icon(level),
    h(
      'div',
      h('strong', format.sentence(summary)),
      twins.map((twin) => h('p', format.sentence(twin.summary))),
      h('p.remedy', withManualLinks(format.sentence(remedy))),
      !button && isWorthRunning && [host && h('p', `Run on ${host}:`), copyable(command)],
      h('div.controls', { key: 'remedy' }, button || pageFor(finding)),
      h(
        'details',
        h('summary', 'Details'),
        line('Cause', cause),
        line('Effects', shown.join('; ')),
        line('Meanwhile', plan),
        line('Code', h('code.code', { title: `blockctl explain ${code}` }, code)),
      ),
    ),
    since && h('div.meta', `for ${format.since(since)}`),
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
  /**
   * The drives of a cluster fill up together, and one piece of advice covers them all.
   * @param {Finding} finding
   */
  const leaderOf = (finding) =>
    finding.repair?.kind === 'add-drive'
      ? causes.find(({ code, remedy }) => code === finding.code && remedy === finding.remedy)
      : finding;

  /**
   * @param {Finding} cause
   * @param {number} index
   */
  const entry = (cause, index) => {
    const group = causes.filter((one) => leaderOf(one) === cause);
    const effects = findings.filter((one) => group.some((member) => follows(one, member)));
    return problem(cause, effects, group.slice(1), index === 0);
  };
  return h('ul.checks', causes.filter((one) => leaderOf(one) === one).map(entry));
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
