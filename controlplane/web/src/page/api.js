// Requests to the node that has served the page, with the user's ticket.
// The ticket stays in this tab. It is no cookie, so no other site can make the browser send it.

// Longer than any wait of a node for other nodes.
// The longest change is the format of a disk; a list of points may take as long.
const READ_TIMEOUT_MS = 25000;
const CHANGE_TIMEOUT_MS = 140000;

/** @type {Session} */
export const session = { node: location.host, who: null, role: null, prefix: '', actions: [] };

/** @param {string} action */
export const may = (action) => session.actions.includes(action);
export const isTenant = () => session.role === 'tenant';
export const ticket = () => sessionStorage.getItem('ticket');
export const forgetTicket = () => sessionStorage.removeItem('ticket');

/** Moves a ticket from the address into the tab's storage, so that no bookmark gets it. A view may follow it. */
export function takeTicket() {
  const [, given, view] = location.hash.match(/^#ticket=([\w-]+)(?:&(.*))?/) ?? [];
  if (!given) return;
  sessionStorage.setItem('ticket', given);
  history.replaceState(null, '', `#${view ?? 'overview'}`);
}

/**
 * Goes to a view on the page of another node. The ticket goes along only over TLS.
 * @type {(page: string, hash: string) => void}
 */
export const continueAt = (page, hash) =>
  location.assign(
    ticket() && page.startsWith('https://') ? `${page}#ticket=${ticket()}&${hash.slice(1)}` : page + hash,
  );

/** Makes the view ask for its sources again at once. */
export const refresh = () => dispatchEvent(new Event('changed'));

/** Makes it ask for its costly sources too. */
export const outdate = () => dispatchEvent(new Event('outdated')) && refresh();

/**
 * Gives a caught error its type. It has no `number` unless it is the node's answer.
 * @param {unknown} error
 */
export const refusal = (error) => /** @type {Refusal} */ (error);

/** @param {boolean} isChange */
const silence = (isChange) => ({
  message: `node ${session.node} does not answer`,
  remedy: isChange ? 'check whether the change was made before you try again' : 'open the page of another node',
});

/** @type {(path: string, query: Query) => string} */
const address = (path, query) =>
  `api/${path}?${new URLSearchParams(Object.entries(query).flatMap(([name, value]) => (value == null ? [] : [[name, `${value}`]])))}`;

/**
 * Throws a `Refusal`.
 * @param {string} url
 * @param {object} [action]
 */
async function request(url, action) {
  const headers = { 'Content-Type': 'application/json', ...(ticket() && { Authorization: `Bearer ${ticket()}` }) };
  const signal = AbortSignal.timeout(action || url.startsWith('api/points') ? CHANGE_TIMEOUT_MS : READ_TIMEOUT_MS);
  const { isDone, answer } = await fetch(url, {
    headers,
    signal,
    ...(action && { method: 'POST', body: JSON.stringify(action) }),
  })
    .then(async (response) => ({ isDone: response.ok, answer: await response.json() }))
    .catch(() => Promise.reject(silence(Boolean(action))));
  if (!isDone) throw answer.error;
  return answer;
}

/** @type {<Path extends keyof Answers>(path: Path, query?: Query) => Promise<Answers[Path]>} */
export const get = (path, query = {}) => request(address(path, query));

/** @param {object} action */
export const post = (action) => request('api/action', action);

/**
 * Stores a file as an object. `fetch` would report no progress.
 * @param {{ bucket: string, key: string }} place
 * @param {File} file
 * @param {(sentBytes: number) => void} onProgress
 * @param {AbortSignal} signal
 * @returns {Promise<void>}
 */
export const upload = (place, file, onProgress, signal) =>
  new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const put = new XMLHttpRequest();
    put.open('PUT', address('object', place));
    put.setRequestHeader('Authorization', `Bearer ${ticket()}`);
    put.responseType = 'json';
    put.upload.onprogress = (event) => onProgress(event.loaded);
    put.onloadend = () => (put.status === 200 ? resolve() : reject(put.response?.error ?? silence(true)));
    signal.onabort = () => put.abort();
    put.send(file);
  });
