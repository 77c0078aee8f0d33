// Chooses the view from the address, and keeps its sources fresh while the tab is visible.

import { forgetTicket, get, session, takeTicket } from './api.js';
import * as lists from './lists.js';
import { overview } from './overview.js';
import { badge, failure, h, note, section, show } from './widgets.js';

const VIEWS = { overview, ...lists };
const CREDENTIALS_NEEDED = 130;
// The pause between two answers. A slow answer makes it longer, so that open pages leave a node time.
const PAUSE_MS = 2000;
const PAUSE_FACTOR = 2;

const main = document.querySelector('main');
const byId = (id) => document.getElementById(id);
/** Ends the requests of the present view. */
let leave = () => {};
let lastStatus;

function showLogin(error) {
  leave();
  lastStatus = undefined;
  ['session', 'health', 'stale'].forEach((id) => byId(id).replaceChildren());
  document.body.classList.remove('is-stale');
  const enter = (event) => {
    const ticket = event.target.value.trim().match(/([\w-]{100,})$/)?.[1];
    if (ticket) location.replace(`#ticket=${ticket}`);
  };
  main.replaceChildren(section('Sign in',
    h('p', {}, 'Run ', h('code', {}, 'xsan-cli page'), ' as root on a node, or with your credentials. Open a link that it prints, or paste it here.'),
    h('p', {}, h('input', { type: 'password', autocomplete: 'off', 'aria-label': 'Link or ticket', oninput: enter })),
    sessionStorage.getItem('ticket') && failure(error)));
}

function showSession() {
  const signOut = () => {
    forgetTicket();
    open();
  };
  byId('session').replaceChildren();
  show(byId('session'),
    session.who ? `${session.who}, ${session.role}` : 'open cluster: this page only reads',
    sessionStorage.getItem('ticket') && h('button', { onclick: signOut }, 'Sign out'));
}

function showStatus(status, error) {
  const since = status && ` This is the state of ${status.seen.toLocaleTimeString('sv')}.`;
  show(byId('stale'), error && [`The ${error.message}; ${error.remedy}.`, since]);
  document.body.classList.toggle('is-stale', Boolean(error));
  if (!status) return;
  const health = error ? 'unknown' : status.health;
  document.title = `${status.cluster_id}: ${health} · XSAN`;
  show(byId('cluster'), status.cluster_id);
  show(byId('health'), badge(health));
}

/** Asks for one source again and again, until `signal` ends that. A change asks again at once. */
async function follow(path, query, signal, onAnswer) {
  let wake, isChanged;
  const onChange = () => {
    isChanged = true;
    wake?.();
  };
  addEventListener('changed', onChange, { signal });
  document.addEventListener('visibilitychange', onChange, { signal });
  while (!signal.aborted) {
    const start = performance.now();
    isChanged = false;
    if (!document.hidden) {
      const [answer, error] = await get(path, query).then((answer) => [answer], (error) => [undefined, error]);
      if (!signal.aborted) onAnswer(answer, error);
    }
    if (isChanged) continue;
    await new Promise((resolve) => {
      wake = resolve;
      setTimeout(resolve, Math.max(PAUSE_MS, PAUSE_FACTOR * Math.min(performance.now() - start, PAUSE_MS * 2)));
    });
  }
}

async function open() {
  leave();
  takeTicket();
  const requests = new AbortController();
  leave = () => requests.abort();
  try {
    Object.assign(session, await get('session'));
  } catch (error) {
    if (requests.signal.aborted) return;
    if (error.number === CREDENTIALS_NEEDED) return showLogin(error);
    showStatus(lastStatus, error);
    return setTimeout(() => requests.signal.aborted || open(), PAUSE_MS);
  }
  if (requests.signal.aborted) return;
  showSession();
  const [, wanted, argument] = location.hash.match(/^#(\w+)(?:\/(.*))?$/) ?? [];
  const name = Object.hasOwn(VIEWS, wanted) ? wanted : 'overview';
  for (const link of document.querySelectorAll('nav a')) {
    link.ariaCurrent = link.hash === `#${name}` || link.hash === `#${name}s` ? 'page' : null;
  }
  const view = VIEWS[name](session, new URLSearchParams(`a=${argument ?? ''}`).get('a'));
  const [answers, errors, content] = [{ status: lastStatus }, {}, h('div', { class: 'stack' })];
  const draw = () => {
    const refusals = Object.values(errors).filter((error) => error?.number);
    show(content, view.render(answers) || (!refusals.length && note('Loading…')), refusals.map((error) => section(null, failure(error))));
  };
  main.replaceChildren(...[view.head, content].filter(Boolean));
  draw();
  for (const [path, query] of Object.entries({ status: {}, ...view.sources })) {
    follow(path, query, requests.signal, (answer, error) => {
      if (error?.number === CREDENTIALS_NEEDED) return showLogin(error);
      // A refusal ends the old answer. After silence it stays, below the notice about its age.
      if (answer || error.number) answers[path] = answer;
      errors[path] = error;
      if (path === 'status') {
        if (answer) lastStatus = Object.assign(answer, { seen: new Date() });
        else if (lastStatus) lastStatus.isStale = true;
        showStatus(lastStatus, error);
      }
      draw();
    });
  }
}

addEventListener('hashchange', () => open().then(() => main.focus({ preventScroll: true })));
open();
