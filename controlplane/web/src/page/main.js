// Chooses the view from the address, and keeps its sources fresh while the tab is visible.

import { continueAt, forgetTicket, get, isTenant, refusal, session, takeTicket, ticket } from './api.js';
import { timeOfDay } from './format.js';
import { access } from './views/access.js';
import { audit } from './views/audit.js';
import { backups, points, schedule } from './views/backups.js';
import { bucket, buckets, versions } from './views/buckets.js';
import { events } from './views/events.js';
import { files, fs } from './views/files.js';
import { guest, guests } from './views/guests.js';
import { mirrors } from './views/mirrors.js';
import { node, nodes } from './views/nodes.js';
import { nvme } from './views/nvme.js';
import { overview } from './views/overview.js';
import { policies } from './views/policies.js';
import { tasks } from './views/tasks.js';
import { volume } from './views/volume.js';
import { volumes } from './views/volumes.js';
import { badge, byId, failure, h, note, section, show, title } from './widgets.js';

const seesAll = () => !isTenant();
/**
 * The label of each link, its views, and whether the user's role sees them. The link opens the first view.
 * @type {[string, Record<string, (argument: string) => View>, (() => boolean)?][]}
 */
const SECTIONS = [
  ['Overview', { overview }],
  ['Nodes', { nodes, node }, seesAll],
  ['Guests', { guests, guest }, seesAll],
  ['Volumes', { volumes, volume }],
  ['Buckets', { buckets, bucket, versions }],
  ['File systems', { files, fs }],
  ['Policies', { policies }],
  ['NVMe hosts', { nvme }],
  ['Backups', { backups, schedule, points }, seesAll],
  ['Mirrors', { mirrors }, seesAll],
  ['Access', { access }],
  ['Tasks', { tasks }],
  ['Events', { events }],
  ['Audit', { audit }, () => session.role === 'operator'],
];
const CREDENTIALS_NEEDED = 130;
// The pause between two answers. A slow answer makes it longer, so that open pages leave a node time.
const PAUSE_MS = 2000;
const PAUSE_FACTOR = 2;
const OTHER_PAGES_MAX = 2;

const main = byId('view');
/** Ends the requests of the present view. */
let requests = new AbortController();
/** @type {{ status: Status, unixMs: number } | undefined} */
let last;

/** @param {Refusal} error */
function showLogin(error) {
  requests.abort();
  last = undefined;
  for (const id of ['sections', 'session', 'health', 'stale']) show(byId(id));
  document.body.classList.remove('is-stale');
  /** @param {{ target: HTMLInputElement }} event */
  const enter = (event) => {
    const given = event.target.value.trim().match(/([\w-]{100,})$/)?.[1];
    if (given) location.replace(`#ticket=${given}`);
  };
  main.replaceChildren(
    title('Sign in'),
    section(
      h(
        'p',
        {},
        'Run ',
        h('code', {}, 'xsan-cli page'),
        ' as root on a node, or with your credentials. Open a link that it prints, or paste it here.',
      ),
      h('p', {}, h('input', { type: 'password', autocomplete: 'off', 'aria-label': 'Link or ticket', oninput: enter })),
      ticket() && failure(error),
    ),
  );
}

function showSession() {
  const signOut = () => {
    forgetTicket();
    open();
  };
  show(
    byId('session'),
    session.who ? `${session.who}, ${session.role}` : 'open cluster: this page only reads',
    ticket() && h('button', { onclick: signOut }, 'Sign out'),
  );
}

/** @param {Status} status */
const otherPages = ({ nodes, leader }) =>
  nodes
    .filter(({ name, state, page }) => page && (state === 'up' || !leader) && name !== session.node)
    .slice(0, OTHER_PAGES_MAX)
    .map(({ name, page }) => [
      ' ',
      h('button', { onclick: () => continueAt(`${page}`, location.hash) }, `Go on at ${name}`),
    ]);

/** @param {Refusal} [error] */
function showStatus(error) {
  const isCutOff = last != null && !last.status.leader;
  const notice = error
    ? [`The ${error.message}; ${error.remedy}.`, last && ` This is the state of ${timeOfDay(last.unixMs)}.`]
    : isCutOff && `Node ${session.node} reaches no leader. The other nodes and their clients may be fine.`;
  show(byId('stale'), notice && [notice, last && otherPages(last.status)]);
  document.body.classList.toggle('is-stale', Boolean(error));
  if (!last) return;
  last.status.isStale = Boolean(error);
  const health = error ? 'unknown' : last.status.health;
  document.title = `${last.status.cluster_id}: ${health} · XSAN`;
  show(byId('cluster'), last.status.cluster_id);
  show(byId('health'), badge(health));
}

/**
 * Calls `ask` again and again, until `signal` ends that. A change calls it again at once.
 * @type {(signal: AbortSignal, ask: () => Promise<void>) => Promise<void>}
 */
async function follow(signal, ask) {
  let [wake, isChanged] = [() => {}, false];
  const onChange = () => {
    isChanged = true;
    wake();
  };
  addEventListener('changed', onChange, { signal });
  document.addEventListener('visibilitychange', onChange, { signal });
  while (!signal.aborted) {
    const start = performance.now();
    isChanged = false;
    if (!document.hidden) await ask();
    if (isChanged) continue;
    await new Promise((resolve) => {
      wake = () => resolve(null);
      setTimeout(wake, Math.max(PAUSE_MS, PAUSE_FACTOR * Math.min(performance.now() - start, PAUSE_MS * 2)));
    });
  }
}

/** Returns the view of the address, and marks its link. */
function chooseView() {
  const [, name = '', argument = ''] = location.hash.match(/^#(\w+)(?:\/(.*))?$/) ?? [];
  const sections = SECTIONS.filter(([, , isSeen]) => isSeen?.() ?? true);
  const found = sections.find(([, views]) => Object.hasOwn(views, name));
  const [current] = found ?? sections[0];
  show(
    byId('sections'),
    sections.map(([label, views]) =>
      h('a', { href: `#${Object.keys(views)[0]}`, 'aria-current': label === current && 'page' }, label),
    ),
  );
  return found ? found[1][name](new URLSearchParams(`a=${argument}`).get('a') ?? '') : overview();
}

/** @type {(view: View, signal: AbortSignal) => void} */
function run(view, signal) {
  /** @type {[Partial<Answers>, Map<string, Refusal>]} */
  const [answers, errors] = [{ status: last?.status }, new Map()];
  const content = h('div', { class: 'stack' });
  const draw = () => {
    const refusals = new Map(
      [...errors.values()].filter((error) => error.number).map((error) => [error.message, error]),
    );
    show(
      content,
      view.render(answers) || (!refusals.size && note('Loading…')),
      [...refusals.values()].map((error) => section(failure(error))),
    );
  };
  main.replaceChildren();
  show(main, view.head, content);
  draw();
  // Answers that arrive together are drawn once.
  let frame = 0;
  const drawSoon = () => {
    cancelAnimationFrame(frame);
    frame = requestAnimationFrame(draw);
  };
  for (const event of ['changed', 'resize']) addEventListener(event, drawSoon, { signal });
  for (const [path, query] of Object.entries({ status: {}, ...view.sources })) {
    const source = /** @type {keyof Answers} */ (path);
    let isFresh = false;
    addEventListener('outdated', () => (isFresh = false), { signal });
    follow(signal, async () => {
      if (isFresh) return;
      isFresh = view.costly?.includes(source) ?? false;
      const [result] = await Promise.allSettled([get(source, query)]);
      isFresh &&= result.status === 'fulfilled';
      const [answer, error] = result.status === 'fulfilled' ? [result.value] : [undefined, refusal(result.reason)];
      if (signal.aborted) return;
      if (error?.number === CREDENTIALS_NEEDED) return showLogin(error);
      // A refusal ends the old answer. After silence it stays, below the notice about its age.
      if (answer || error?.number) Object.assign(answers, { [path]: answer });
      if (error) errors.set(path, error);
      else errors.delete(path);
      if (path === 'status') {
        if (answer && answers.status) last = { status: answers.status, unixMs: Date.now() };
        showStatus(error);
      }
      drawSoon();
    });
  }
}

async function open() {
  requests.abort();
  requests = new AbortController();
  const { signal } = requests;
  takeTicket();
  const [result] = await Promise.allSettled([get('session')]);
  if (signal.aborted) return;
  if (result.status === 'fulfilled') {
    if (result.value.who !== session.who) last = undefined;
    Object.assign(session, result.value);
    showSession();
    run(chooseView(), signal);
  } else if (result.reason.number === CREDENTIALS_NEEDED) {
    showLogin(result.reason);
  } else {
    showStatus(result.reason);
    setTimeout(() => signal.aborted || open(), PAUSE_MS);
  }
}

addEventListener('hashchange', async () => {
  await open();
  scrollTo(0, 0);
  main.focus({ preventScroll: true });
});
open();
