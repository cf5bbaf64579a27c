// Background jobs and their progress.

import { state } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { cancelJob, isRunning, jobName, showJob } from '../tasks/jobs.js';
import { action, actionColumn, badge, bar, empty, heading, muted, table, time } from '../widgets.js';

/** @param {Api.Job} job */
function progress(job) {
  if (!isRunning(job))
    return [
      muted(`Ran for ${format.duration((job.ended_ms - job.started_ms) / 1000)}`),
      h('small', format.sentence(job.reason || job.message)),
    ];
  const ratio = job.done_bytes / job.total_bytes || 0;
  const notes = [
    job.total_bytes > 0 && `${format.bytes(job.done_bytes)} of ${format.bytes(job.total_bytes)}`,
    job.left_replicas > 0 && `${format.count(job.left_replicas, 'copy')} to move`,
    job.left_seconds !== null && `about ${format.duration(job.left_seconds)} left`,
    job.message,
    job.reason,
  ];
  return [
    h('span.usage.long', bar(ratio, job.reason ? 'warn' : 'busy'), format.percent(ratio)),
    h('small', notes.filter(Boolean).join(' · ')),
  ];
}

/** @type {Column<Api.Job>[]} */
const COLUMNS = [
  { title: 'Job', cell: (job) => [h('strong', jobName(job)), h('small.clipped', `${job.job} · ${job.target}`)] },
  { title: 'State', class: 'wide', cell: (job) => badge(isRunning(job) && job.reason ? 'stalled' : job.state) },
  {
    title: 'Progress',
    class: 'fill',
    cell: (job) => [!isRunning(job) && h('span.narrow', badge(job.state), ' '), progress(job)],
  },
  { title: 'Started', class: 'wide', cell: (job) => time(job.started_ms) },
  actionColumn((job) => [
    h('button.small', { onclick: () => showJob(job) }, 'Details'),
    isRunning(job) && action('Cancel', () => cancelJob(job), 'small'),
  ]),
];

export function open() {
  /** @type {Api.Job[]} */
  let jobs;
  return {
    title: 'Jobs',
    async load() {
      jobs = state.overview.cluster.jobs.toSorted(
        (a, b) => Number(isRunning(b)) - Number(isRunning(a)) || b.started_ms - a.started_ms,
      );
    },
    view: () => [
      heading({ title: 'Jobs' }),
      h(
        'section.card',
        jobs.length
          ? table(COLUMNS, jobs, (job) => job.job)
          : empty('jobs', 'No jobs', 'Drains, rebalancing and other long work show their progress here.'),
      ),
    ],
  };
}
