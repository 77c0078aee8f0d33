// Numbers, sizes and times as text, in the units of xsan-cli.

const SIZE_UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
/** @type {Record<string, number>} */
export const TIME_UNITS_MS = { d: 864e5, h: 36e5, min: 6e4, m: 6e4, s: 1000 };
// To make a format takes far longer than to use it.
const NUMBER = new Intl.NumberFormat('en', { maximumFractionDigits: 1 });
const TIME = new Intl.DateTimeFormat('sv', { dateStyle: 'short', timeStyle: 'medium' });

/** @param {Maybe} number */
export const rate = (number) => (number == null ? '?' : NUMBER.format(number < 10 ? number : Math.round(number)));
/** @type {(number: number, noun: string) => string} */
export const count = (number, noun) => `${rate(number)} ${noun}${number === 1 ? '' : 's'}`;
/** @param {number} share */
export const percent = (share) => `${Math.round(100 * share)} %`;
/** @param {number} unixMs */
export const time = (unixMs) => TIME.format(unixMs);
/** @param {number} unixMs */
export const timeOfDay = (unixMs) => time(unixMs).slice(-8);
/** @param {number} number */
const short = (number) => String(Number(number.toPrecision(number >= 1000 ? 4 : 3)));

/** @param {(string | Nothing)[]} names */
export function list(names, most = 10) {
  const all = names.filter(Boolean);
  return all.slice(0, most).join(', ') + (all.length > most ? ` and ${rate(all.length - most)} more` : '') || null;
}

/** @param {Maybe} number */
export function bytes(number) {
  if (number == null) return '?';
  const unit = Math.max(0, Math.min(5, Math.floor(Math.log2(number) / 10)));
  return `${unit ? short(number / 1024 ** unit) : Math.round(number)} ${SIZE_UNITS[unit]}`;
}

/** @param {Maybe} us */
export function latency(us) {
  if (us == null) return '–';
  return us < 999.5 ? `${Math.round(us)} µs` : us < 999500 ? `${short(us / 1e3)} ms` : `${short(us / 1e6)} s`;
}

/** @param {number} ms */
export function duration(ms) {
  const units = Object.entries({ year: 31536e6, day: 864e5, hour: 36e5, minute: 6e4 });
  const [name, size] = units.find(([, size]) => ms >= 2 * size) ?? ['second', 1000];
  return count(Math.round(ms / size), name);
}

/**
 * An exact time, as a command takes it.
 * @param {number} ms
 */
export function interval(ms) {
  const [unit, size] = Object.entries(TIME_UNITS_MS).find(([, size]) => ms % size === 0) ?? ['s', 1000];
  return `${ms / size}${unit}`;
}

/**
 * Joins the words of a command, and quotes those that a shell would change.
 * @param {string[]} words
 */
export const shell = (words) =>
  words.map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(' ');
