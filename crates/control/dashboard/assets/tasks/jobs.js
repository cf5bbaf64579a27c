// Follows and cancels jobs.

import { get, request } from '../api.js';
import { task } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { badge, bar, effects, failure } from '../widgets.js';

/** @param {Api.Job} job */
export const isRunning = (job) => ['queued', 'running'].includes(job.state);
/** @param {Api.Job} job */
export const jobName = ({ kind }) =>
  kind === 'recover' ? 'Restore guest' : format.sentence((kind ?? 'job').replace('-', ' '));
export const pause = () => new Promise((resolve) => setTimeout(resolve, 1000));

/**
 * @param {Api.Job} job
 * @returns {Failure}
 */
export function errorOf({ job, state, reason, failure: detail }) {
  if (!detail) return { message: `job ${job} has ended: ${reason || state}` };
  return { message: detail.message, cause: detail.cause, remedy: detail.fix, code: `E${detail.code}` };
}

/** @param {Api.Job} job */
function describe(job) {
  const report = job.result && 'report' in job.result ? job.result.report : [];
  const notes = job.result && 'notes' in job.result ? job.result.notes : [];
  return [
    h('p', badge(job.state), ' ', !report.includes(job.message) && format.sentence(job.message)),
    isRunning(job) && job.total_bytes > 0 && bar(job.done_bytes / job.total_bytes),
    effects(...report, ...notes),
    job.state === 'failed' ? failure(errorOf(job)) : job.reason && h('p', format.sentence(job.reason)),
  ];
}

/**
 * Describes a dialog that shows a job's progress and its report.
 * @param {Api.Job} job
 * @returns {Dialog}
 */
export function jobDialog(job) {
  /** @type {Api.Job} */
  let latest;
  return {
    title: `${jobName(job)}: ${job.target}`,
    text: isRunning(job) && `Job ${job.job} continues if you close this dialog. The Jobs page keeps its result.`,
    async watch() {
      if (!latest || isRunning(latest)) latest = await get('/jobs/{job}', { job: job.job });
      return describe(latest);
    },
  };
}

export const showJob = task(jobDialog);

/**
 * Resolves to a job once it has ended.
 * @param {string} id
 * @param {(progress: Content) => void} show
 */
export async function waitFor(id, show) {
  for (;;) {
    try {
      const job = await get('/jobs/{job}', { job: id });
      if (!isRunning(job)) return job;
      show(describe(job));
    } catch (error) {
      // The job outlasts an election or a lost connection, so the form must not offer to start it again.
      if (error instanceof Error || error.status < 500) throw error;
      show(h('p', `The state of job ${id} is unknown: ${error.message}. Asking again.`));
    }
    await pause();
  }
}

/**
 * Waits for the jobs of an `Accepted` response, and rejects unless all succeed.
 * @param {Api.Accepted} accepted
 * @param {(progress: Content) => void} show
 */
export async function finish({ jobs }, show) {
  for (const id of jobs) {
    const job = await waitFor(id, show);
    if (job.state !== 'done') throw errorOf(job);
  }
}

/** @type {Partial<Record<Api.JobKind, string>>} */
const AFTER_CANCELLING = {
  restore: 'The incomplete volume is erased.',
  replace: 'The cluster keeps both drives.',
};

/** @type {Task<[Api.Job]>} */
export const cancelJob = task(({ job, kind, target }) => ({
  title: `Cancel job ${job}`,
  text: `The ${kind} of ${target} stops. ${AFTER_CANCELLING[kind] ?? 'The work that is done is not reversed.'}`,
  submit: 'Cancel job',
  run: () => request('POST', '/jobs/{job}/cancel', { job }).then(() => `Cancelling job ${job}`),
}));
