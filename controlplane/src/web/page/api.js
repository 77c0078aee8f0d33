// Requests to the node that has served the page, with the user's ticket.
// The ticket stays in this tab. It is no cookie, so no other site can make the browser send it.

// Longer than any wait of a node for other nodes.
const TIMEOUT_MS = 25000;

/** The caller's role, from the node. */
export const session = {};

/** Moves a ticket from the address into the tab's storage, so that no bookmark gets it. */
export function takeTicket() {
  const ticket = location.hash.match(/^#ticket=([\w-]+)/)?.[1];
  if (!ticket) return;
  sessionStorage.setItem('ticket', ticket);
  history.replaceState(null, '', '#overview');
}

export function forgetTicket() {
  sessionStorage.removeItem('ticket');
}

/** Throws the error of the node, with `number`, `message` and `remedy`. Without an answer, `number` is missing. */
async function request(path, options = {}) {
  const ticket = sessionStorage.getItem('ticket');
  const headers = { ...options.headers, ...(ticket && { Authorization: `Bearer ${ticket}` }) };
  let response, answer;
  try {
    response = await fetch(`api/${path}`, { ...options, headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    answer = await response.json();
  } catch {
    const remedy = options.method ? 'check whether the change was made before you try again' : 'open the page of another node';
    throw { message: `node ${session.node ?? location.host} does not answer`, remedy };
  }
  if (!response.ok) throw answer.error;
  return answer;
}

export const get = (path, query = {}) => request(`${path}?${new URLSearchParams(query)}`);

export const post = (action) =>
  request('action', { method: 'POST', headers: { 'Content-Type': 'application/json' }, body: JSON.stringify(action) });
