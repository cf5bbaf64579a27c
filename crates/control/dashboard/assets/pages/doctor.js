// The active tests of the cluster or of one volume, and the fire drill.

import { now, request, state } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { problemList } from '../problems.js';
import { fireDrill } from '../tasks/hosts.js';
import { showJob } from '../tasks/jobs.js';
import { adminAction, badge, card, effects, empty, failure, heading, muted, table, time } from '../widgets.js';

/** @type {Column<Api.AreaCheck>[]} */
const AREAS = [
  { title: 'Area', cell: ({ area }) => h('strong', format.sentence(area ?? 'other')) },
  { title: 'Result', cell: ({ result }) => badge(result ?? 'unknown') },
  { title: 'Details', class: 'fill', cell: ({ details }) => details },
];
/** @type {Column<Api.StageLatency>[]} */
const STAGES = [
  { title: 'Stage', cell: ({ stage }) => format.sentence((stage ?? 'other').replace('-', ' ')) },
  { title: 'Where', class: 'fill', cell: ({ where }) => where },
  { title: 'Time', class: 'number', cell: ({ seconds }) => format.latency(seconds) },
];

/**
 * @param {Api.Diagnosis} diagnosis
 * @param {number} checkedMs
 */
function report({ findings, elsewhere, checks, not_checked: skipped, volume }, checkedMs) {
  const latency = volume?.latency;
  return [
    card(
      'Findings',
      muted('Checked ', time(checkedMs)),
      findings.length ? problemList(findings) : h('p.note', 'No problem was found.'),
    ),
    elsewhere.length > 0 && card('Problems that do not concern this volume', null, problemList(elsewhere)),
    latency &&
      card(
        `Latency of ${latency.operation}`,
        muted(format.latency(latency.total_seconds)),
        table(STAGES, latency.stages, ({ stage }) => stage),
      ),
    card(
      'Checks',
      null,
      table(AREAS, checks, ({ area }) => area),
      skipped.length > 0 && h('footer', effects(...skipped.map((text) => `Not checked: ${text}`))),
    ),
  ];
}

function drillCard() {
  const drills = state.overview.cluster.jobs.filter(({ kind }) => kind === 'fire-drill');
  const latest = drills.sort((a, b) => a.started_ms - b.started_ms).at(-1);
  return card(
    'Fire drill',
    h(
      'div.controls',
      latest && [badge(latest.state), h('button', { onclick: () => showJob(latest) }, 'Latest report')],
      adminAction('Run a fire drill', fireDrill),
    ),
    h(
      'p.note',
      'The drill crashes one blockd after another while it writes to a scratch volume. It measures each pause, and checks that no write was lost. You see its plan first.',
    ),
  );
}

/** @param {PageContext} context */
export function open({ name, reload }) {
  const title = name ? `Doctor: ${name}` : 'Doctor';
  let isChecking = false;
  /** @type {Api.Diagnosis} */
  let diagnosis;
  /** @type {Failure} */
  let error;
  /** @type {number} */
  let checkedMs;
  /** @type {number} */
  let changeCount;

  async function check() {
    isChecking = true;
    error = null;
    try {
      diagnosis = await request('POST', '/doctor', { volume: name || null });
      checkedMs = now();
    } catch (reason) {
      error = reason;
    }
    isChecking = false;
    changeCount = state.changeCount;
    reload();
  }

  function onclick() {
    check();
    reload();
  }

  return {
    title,
    needsLeader: true,
    // The tests put load on the drives and links, so they run again only after the user has changed something.
    async load() {
      if (!isChecking && changeCount !== state.changeCount) check();
    },
    view: () => [
      heading({ title }, h('button', { disabled: isChecking, onclick }, isChecking ? 'Checking…' : 'Check again')),
      error && failure(error),
      diagnosis
        ? report(diagnosis, checkedMs)
        : isChecking &&
          h('div.card', empty('doctor', 'Testing the hosts, drives and links', 'This takes up to half a minute.')),
      !name && (diagnosis || error) && drillCard(),
    ],
  };
}
