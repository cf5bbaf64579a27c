// The client of the HTTP API, and what all pages know about the login and the cluster.

const FRESH_LOGIN_REQUIRED = 'E3122';
/** The change is saved, but some daemons have not learned of it. */
export const REVOCATION_NOT_IN_FORCE = 'E2108';
/** The header `Authorization` would replace the password that the browser sends to a reverse proxy. */
const TOKEN_HEADER = 'x-blockd-token';
const RETRY_MS = 3000;
const POLL_MS = 2000;
const READ_TIMEOUT_MS = 60000;
/** A little more than the time that the server allows for a slow change, such as formatting a drive. */
const CHANGE_TIMEOUT_MS = 130000;
/** The server sends an overview every few seconds, even without a leader. */
const SILENCE_MS = 15000;

/** The dashboard's address without a final slash. A reverse proxy may serve it below a path. */
export const ROOT = location.origin + location.pathname.replace(/\/[^/]*$/, '');

export const state = {
  /**
   * The response of `/session`, or null before the login.
   * @type {Login}
   */
  login: null,
  /**
   * The latest overview.
   * @type {Overview}
   */
  overview: null,
  /**
   * When the connection to metad was lost, or null.
   * @type {number}
   */
  lostMs: null,
  /** How far the cluster's clock is ahead of the browser's. */
  clockOffsetMs: 0,
  /** The number of changes that this tab has requested. */
  changeCount: 0,
};

// The roles only decide what the pages offer. The server checks every request.
export const isAdmin = () => state.login?.base_role === 'admin' && !state.login.project;
/** Returns the project to which the user is confined, or undefined. */
export const ownProject = () => state.login?.project;
export const isProjectAdmin = () => state.login.base_role === 'admin' && Boolean(state.login.project);

/** Returns a value that changes when rarely changing data should be fetched again. */
const revision = () => [state.overview?.cluster?.last_event, state.changeCount, Math.floor(Date.now() / 20000)].join();

/**
 * Wraps a function that loads rarely changing data, so that it runs once for each revision.
 * @param {() => Promise<unknown>} load
 */
export function onRevision(load) {
  /** @type {string} */
  let loaded;
  return async () => {
    const wanted = revision();
    if (wanted !== loaded) await load();
    loaded = wanted;
  };
}

/** Dispatches `change` when `state` has changed or the user has changed the cluster, and `logout`. */
export const changes = new EventTarget();
export const notify = (type = 'change') => changes.dispatchEvent(new Event(type));

/** Returns the time on the cluster's clock. */
export const now = () => Date.now() + state.clockOffsetMs;

/**
 * A template tag that encodes its values for a URL.
 * @param {TemplateStringsArray} strings
 * @param {...string} values
 */
export const path = (strings, ...values) => String.raw(strings, ...values.map(encodeURIComponent));

/**
 * Returns a query string without the parameters that are null, undefined or the empty string.
 * @param {object} parameters
 */
export function query(parameters) {
  const pairs = Object.entries(parameters).map(([key, value]) => [key, String(value ?? '')]);
  const text = new URLSearchParams(pairs.filter(([, value]) => value)).toString();
  return text && `?${text}`;
}

/** `logInAgain` resolves to whether the user has made the session fresh. */
export const hooks = { logInAgain: async () => false };

/**
 * Puts each field of a request where the server expects it: into the route's path, the query or the body.
 * @param {Method} method
 * @param {string} route
 * @param {object} fields
 * @param {boolean} isDryRun
 */
function encode(method, route, fields, isDryRun) {
  /** @type {Record<string, unknown>} */
  const rest = { ...fields };
  const filled = route.replace(/{(\w+)}/g, (_, key) => {
    const value = rest[key];
    // A URL with the word "undefined" could name another object.
    if (value === undefined || value === null) throw new Error(`${method} ${route} lacks its ${key}`);
    delete rest[key];
    // A slash is encoded twice, because a reverse proxy may turn `%2F` back into a slash.
    return encodeURIComponent(String(value).replaceAll('/', '%2F'));
  });
  const flags = isDryRun ? { dry_run: true } : {};
  if (method === 'GET' || method === 'DELETE') return { target: filled + query({ ...rest, ...flags }) };
  return { target: filled + query(flags), body: Object.keys(rest).length > 0 ? JSON.stringify(rest) : undefined };
}

/**
 * @param {Method} method
 * @param {string} route
 * @param {object} fields
 * @param {{ headers?: Record<string, string>, isDryRun?: boolean }} [options]
 */
async function send(method, route, fields, { headers = {}, isDryRun = false } = {}) {
  const { target, body } = encode(method, route, fields, isDryRun);
  let response, json;
  try {
    response = await fetch(`${ROOT}/api/v1${target}`, {
      method,
      headers: body ? { ...headers, 'content-type': 'application/json' } : headers,
      body,
      signal: AbortSignal.timeout(method === 'GET' ? READ_TIMEOUT_MS : CHANGE_TIMEOUT_MS),
    });
    json = response.status === 204 ? null : await response.json();
  } catch {
    const remedy = method === 'GET' ? '' : 'check whether the request took effect before you repeat it';
    throw { message: 'the cluster did not respond', remedy };
  }
  if (method !== 'GET') state.changeCount++;
  /** @type {Api.Error} */
  const error = response.ok ? null : json;
  if (error?.code === FRESH_LOGIN_REQUIRED && (await hooks.logInAgain()))
    return send(method, route, fields, { headers, isDryRun });
  if (response.status === 401 && state.login && !headers[TOKEN_HEADER]) notify('logout');
  if (!response.ok) throw { ...error, status: response.status };
  return json;
}

/**
 * Makes a call, such as `request('POST', '/volumes/{name}/grow', { name, size_bytes })`. The route is spelled as in the
 * schema. It rejects with an object that has `message`, `cause` and `remedy`.
 * @template {Method} M
 * @template {Route<M>} R
 * @param {M} method
 * @param {R} route
 * @param {FieldsArgument<Fields<M, R>>} fields
 * @returns {Promise<Reply<M, R>>}
 */
export const request = (method, route, ...fields) => send(method, route, fields[0]);

/**
 * @template {Route<'GET'>} R
 * @param {R} route
 * @param {FieldsArgument<Fields<'GET', R>>} fields
 * @returns {Promise<Reply<'GET', R>>}
 */
export const get = (route, ...fields) => send('GET', route, fields[0]);

/**
 * Returns the URL of a call, for a download that the browser makes by itself.
 * @template {Route<'GET'>} R
 * @param {R} route
 * @param {Fields<'GET', R>} fields
 */
export const addressOf = (route, fields) => `${ROOT}/api/v1${encode('GET', route, Object(fields), false).target}`;

/**
 * Yields the server-sent events of a response.
 * @param {Response} response
 */
async function* eventsOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const events = (rest + chunk.value).split('\n\n');
    rest = events.pop();
    for (const event of events) {
      // A regular expression would also end a line at U+2028, which JSON does not escape.
      const lines = event.split('\n');
      const data = lines.find((line) => line.startsWith('data:'))?.slice('data:'.length);
      if (data) yield { isError: lines.some((line) => /^event: ?error$/.test(line)), data };
    }
  }
}

/**
 * Makes a streaming call, and passes each message to `receive`. It rejects like `request`. Unlike an `EventSource`, it
 * can read a refusal, and never repeats the call after a lost connection.
 * @template {Route<'GET'>} R
 * @template Message
 * @param {R} route
 * @param {Fields<'GET', R>} fields
 * @param {AbortSignal} signal
 * @param {(message: Message) => void} receive
 * @returns {Promise<void>}
 */
export async function readStream(route, fields, signal, receive) {
  const silence = new AbortController();
  const watch = () => setTimeout(() => silence.abort(), READ_TIMEOUT_MS);
  let watchdog = watch();
  /** @type {Failure} */
  let error;
  try {
    const response = await fetch(addressOf(route, fields), { signal: AbortSignal.any([signal, silence.signal]) });
    if (response.ok) {
      for await (const { isError, data } of eventsOf(response)) {
        clearTimeout(watchdog);
        watchdog = watch();
        if (isError) error = JSON.parse(data);
        else receive(JSON.parse(data));
      }
    } else {
      error = { ...(await response.json()), status: response.status };
    }
  } catch {
    error ??= { message: 'the connection to the cluster was lost', remedy: 'try again' };
  }
  clearTimeout(watchdog);

  if (error?.code === FRESH_LOGIN_REQUIRED && (await hooks.logInAgain()))
    return readStream(route, fields, signal, receive);
  if (error?.status === 401 && state.login) notify('logout');
  if (error) throw error;
}

/**
 * Fetches several routes at once, and merges their responses.
 * @template {Exclude<Route<'GET'>, `${string}{${string}`>[]} Routes
 * @param {Routes} routes
 * @returns {Promise<Replies<Routes>>}
 */
export const getAll = async (...routes) =>
  Object.assign({}, ...(await Promise.all(routes.map((route) => send('GET', route, {})))));

/**
 * Rejects as the change would, and changes nothing.
 * @template {Method} M
 * @template {DryRunRoute<M>} R
 * @param {M} method
 * @param {R} route
 * @param {Fields<M, R>} fields
 * @returns {Promise<void>}
 */
export const dryRun = (method, route, fields) => send(method, route, fields, { isDryRun: true });

/**
 * Replaces the response of a failed request, for data without which a page still works.
 * @returns {null}
 */
export const absent = () => null;

/**
 * Exchanges a token for a session cookie.
 * @param {string} token
 * @returns {Promise<Login>}
 */
export const openSession = (token) => send('POST', '/session', {}, { headers: { [TOKEN_HEADER]: token } });

/** @param {ArrayBuffer | Uint8Array} bytes */
export const hex = (bytes) => Array.from(new Uint8Array(bytes), (byte) => byte.toString(16).padStart(2, '0')).join('');
/** @param {number} length */
export const randomHex = (length) => hex(crypto.getRandomValues(new Uint8Array(length)));

/** @type {EventSource} */
let stream;
/** @type {number} */
let timer;
/** Tells a poll that is in flight that its result is no longer wanted. */
let round = 0;

/** Follows the event stream until `unfollow` is called, and reconnects when it breaks. */
export function follow() {
  unfollow();
  if (ownProject()) return pollProject();
  stream = new EventSource(`${ROOT}/api/v1/stream`);
  timer = setTimeout(recover, SILENCE_MS);
  stream.onerror = recover;
  stream.addEventListener('overview', (message) => {
    clearTimeout(timer);
    timer = setTimeout(recover, SILENCE_MS);
    receive(JSON.parse(message.data));
  });
}

/** The stream mixes all projects. A member's overview comes from the routes that the leader filters instead. */
async function pollProject() {
  // A dialog may replace the session with a fresh one. A request with the old cookie would then look like a logout.
  if (document.querySelector('dialog[open]')) {
    timer = setTimeout(pollProject, POLL_MS);
    return;
  }
  const started = round;
  let status;
  /** @type {Failure} */
  let error;
  try {
    status = await getAll('/status', '/jobs');
  } catch (reason) {
    error = reason;
  }
  if (started !== round) return;
  if (status) {
    const cluster = { ...status, time_ms: status.metad.wall_ms };
    state.clockOffsetMs = cluster.time_ms - Date.now();
    state.overview = { health: status.health, cluster };
  } else if (error.status) {
    const outage = { text: error.message, action: 'tell an administrator of the cluster' };
    state.overview = { ...state.overview, health: 'HEALTH_ERR', outage };
  }
  state.lostMs = error && !error.status ? (state.lostMs ?? now()) : null;
  timer = setTimeout(pollProject, POLL_MS);
  notify();
}

export function unfollow() {
  round++;
  stream?.close();
  clearTimeout(timer);
}

/**
 * Merges a sample and its status. In the result, `nodes`, `drives` and `volumes` are counts.
 * @param {Api.ClusterSample} sample
 * @returns {Cluster}
 */
function summarize({ status, nodes, drives, volumes, metads, ...sample }) {
  const withLeader = metads.map((metad) => ({ ...metad, leader: metad.id === status.metad?.leader }));
  return { ...status, ...sample, busiest: volumes, metads: withLeader };
}

/** Returns the latest sample with all nodes, drives and active volumes. It needs no leader. */
export async function fullSample() {
  const { sample } = await get('/overview', { details: true });
  if (!sample) throw { message: 'this metadata server has not reached a leader since it started' };
  return sample;
}

/** The rates of an object that has no I/O. */
export const IDLE = /** @type {Api.IoRates} */ (new Proxy({}, { get: () => 0 }));

/** @param {Api.Overview} overview */
function receive({ sample, ...overview }) {
  const cluster = sample && summarize(sample);
  if (cluster && !overview.outage) state.clockOffsetMs = cluster.time_ms - Date.now();
  state.overview = { ...overview, cluster };
  state.lostMs = null;
  notify();
}

/** Finds out why the stream has ended. If the server has no stream to spare, the retries amount to polling. */
async function recover() {
  unfollow();
  const markLost = () => {
    state.lostMs ??= now();
    notify();
  };
  // Requests to a host that has vanished take long to fail.
  const slow = setTimeout(markLost, RETRY_MS);
  try {
    const { name, role } = await get('/session');
    if (!name) return notify('logout');
    // Another role has other pages, and may not be allowed to follow the stream.
    if (state.login && role !== state.login.role) return location.reload();
    receive(await get('/overview'));
  } catch {
    markLost();
  } finally {
    clearTimeout(slow);
  }
  if (state.login) timer = setTimeout(follow, RETRY_MS);
}
