// Formats numbers and times. Sizes use binary units, as blockctl does.

import { now } from './api.js';

/** Stands for a value that is unknown or does not apply. */
export const NONE = '–';

/**
 * Rounds to three significant digits, or to an integer if that has more.
 * @param {number} value
 */
const digits = (value) => String(Math.abs(value) >= 100 ? Math.round(value) : Number(value.toPrecision(3)));

/** @param {number} value */
export const integer = (value) => Math.round(value).toLocaleString('en');
/**
 * @param {number} value
 * @param {string} noun
 */
export const count = (value, noun) =>
  `${integer(value)} ${value === 1 ? noun : `${noun.replace(/([^aeou])y$/, '$1ie')}s`}`;
/** @param {number} ratio */
export const percent = (ratio) => (ratio > 0 && ratio < 0.01 ? '<1%' : `${Math.round(ratio * 100)}%`);

/** @param {number} value */
export function bytes(value) {
  if (value === null) return NONE;
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB', 'EiB'];
  const power = value < 1 ? 0 : Math.floor(Math.log2(value) / 10);
  return `${digits(power ? value / 1024 ** power : Math.round(value))} ${units[power]}`;
}

/**
 * Describes the effect of compression. `used` is the space after compression.
 * @param {number} used
 * @param {number} saved
 */
export const saving = (used, saved) => `${bytes(saved)} (ratio ${(1 + saved / Math.max(used, 1)).toFixed(2)})`;

/** @param {number} value */
export const throughput = (value) => `${bytes(value)}/s`;

/** @param {number} value */
export function iops(value) {
  if (value >= 1e6) return `${digits(value / 1e6)}M`;
  if (value >= 1e4) return `${digits(value / 1e3)}k`;
  return value >= 10 ? integer(value) : String(Number(value.toFixed(2)));
}

/** @param {number} seconds */
export function latency(seconds) {
  if (seconds === null) return NONE;
  if (seconds < 1e-3) return `${Math.round(seconds * 1e6)} µs`;
  return seconds < 1 ? `${digits(seconds * 1e3)} ms` : `${digits(seconds)} s`;
}

/** @param {number} seconds */
export function duration(seconds) {
  /** @type {[string, number][]} */
  const units = [
    ['year', 365 * 86400],
    ['day', 86400],
    ['hour', 3600],
    ['minute', 60],
  ];
  const [unit, length] = units.find(([, length]) => seconds >= 1.5 * length) ?? ['second', 1];
  return count(Math.max(0, Math.round(seconds / length)), unit);
}

/**
 * Formats how long some work took, given in milliseconds.
 * @param {number} ms
 */
export const elapsed = (ms) => (ms < 90000 ? latency(Math.max(ms, 1) / 1000) : duration(ms / 1000));

/** @param {number} ms */
export const since = (ms) => duration((now() - ms) / 1000);
/** @param {number} ms */
export const ago = (ms) => (now() - ms < 5000 ? 'just now' : `${since(ms)} ago`);

/** @param {number} number */
const pad = (number) => String(number).padStart(2, '0');

/**
 * Returns the local date and time, such as `2026-03-01 14:05:09`.
 * @param {number} ms
 */
export function timestamp(ms) {
  const at = new Date(ms);
  const date = [at.getFullYear(), at.getMonth() + 1, at.getDate()].map(pad).join('-');
  return `${date} ${[at.getHours(), at.getMinutes(), at.getSeconds()].map(pad).join(':')}`;
}

/** @param {number} ms */
export const minute = (ms) => timestamp(ms).slice(0, 16);

/** Returns the name of the browser's time zone, such as `Europe/Berlin`. */
export const zone = () => Intl.DateTimeFormat().resolvedOptions().timeZone;

/**
 * Converts the times in a message from UTC to the browser's zone, in the form that blockctl shows and accepts. A time that
 * is part of a snapshot's name stays.
 * @param {string} text
 */
export function localize(text) {
  return text.replace(/(?<!@)\b\d{4}-\d\d-\d\dT\d\d:\d\d(?::\d\d)?Z/g, (utc) => {
    const at = new Date(utc);
    const ahead = -at.getTimezoneOffset();
    if (!ahead) return utc;

    const local = timestamp(at.getTime())
      .replace(' ', 'T')
      .slice(0, utc.length - 1);
    return `${local}${ahead < 0 ? '-' : '+'}${pad(Math.floor(Math.abs(ahead) / 60))}:${pad(Math.abs(ahead) % 60)}`;
  });
}

/**
 * Names a clone or a parent, with a remark if it is not the volume that now has its name.
 * @param {Api.Relative} relative
 */
export function relativeName(relative) {
  if (relative.hidden) return '(outside the project)';
  const name = relative.snapshot ? `${relative.name}@${relative.snapshot}` : relative.name;
  if (relative.in_trash) return `${name} (in the trash)`;
  if (relative.found_branch) return `${name} (b${relative.found_branch}, not adopted)`;
  if (relative.replaced_branch && !relative.snapshot) {
    return `${name} (b${relative.replaced_branch}, before a rollback)`;
  }
  return name;
}

/**
 * Localizes a message from the server, and capitalizes it unless it starts with the name of a program.
 * @param {string} text
 */
export const sentence = (text) =>
  localize(/^(blockctl|blockd|metad) /.test(text) ? text : text.replace(/^./, (c) => c.toUpperCase()));

/**
 * Orders objects by their `node`, with n2 before n10.
 * @param {{ node: string }} a
 * @param {{ node: string }} b
 */
export const byNode = (a, b) => a.node.localeCompare(b.node, 'en', { numeric: true });

/** @param {Api.IoRates} io */
export const totalIops = (io) => io.read_iops + io.write_iops;
/** @param {Api.IoRates} io */
export const totalThroughput = (io) => io.read_bytes_per_second + io.write_bytes_per_second;

/**
 * Returns the mean latency of reads and writes, or null if there were none.
 * @param {Api.IoRates} io
 */
export function meanLatency(io) {
  const seconds = io.read_iops * io.read_latency_seconds + io.write_iops * io.write_latency_seconds;
  return totalIops(io) ? seconds / totalIops(io) : null;
}

/**
 * Formats properties or labels as `blockctl` takes them.
 * @param {Record<string, string>} object
 */
export const pairs = (object) => Array.from(Object.entries(object), (pair) => pair.join('=')).join(' ');

/**
 * Names a class together with its effects. Those that can cost data come first.
 * @param {Api.Definition} definition
 */
export function classLabel({ name, properties }) {
  const { copies, expires_after: expiry, ...others } = properties;
  const effects = [
    expiry && expiry !== 'none' && `new volumes are deleted after ${expiry}`,
    copies && (copies === '1' ? 'no redundancy' : `${copies} copies`),
    pairs(others),
  ];
  return `${name}: ${effects.filter(Boolean).join(', ') || 'no properties'}`;
}

/**
 * Lists the first few names, and counts the others.
 * @param {string[]} all
 */
export const names = (all, max = 8) =>
  all.slice(0, max).join(', ') + (all.length > max ? ` and ${all.length - max} more` : '');

/**
 * Identifies a disk in the way that its label does.
 * @param {Api.DriveHardware} disk
 */
export const hardware = (disk) => [disk?.model, disk?.serial && `serial ${disk.serial}`].filter(Boolean).join(', ');

/** @param {Api.DriveErrors} errors */
export const driveErrors = ({ read, write, checksum }) =>
  `${integer(read)} read, ${integer(write)} write, ${integer(checksum)} checksum`;
