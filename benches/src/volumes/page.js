// Runs in the page: multiplies the nodes of each status, and offers `timeView`.

const [NODES, DISKS, NODES_PER_RACK] = [200, 12, 20];
const realFetch = window.fetch;

/** @type {(model: Host, index: number) => Host} */
const madeUp = (model, index) => ({
  ...model,
  name: `node-${`${index + 1}`.padStart(3, '0')}`,
  failure_domain: `rack-${Math.floor(index / NODES_PER_RACK)}`,
  stores: Array.from({ length: DISKS }, (_, disk) => ({ ...model.stores[0], device: `/dev/nvme${disk}n1` })),
});

window.fetch = async (url, options) => {
  const response = await realFetch(url, options);
  if (!`${url}`.startsWith('api/status')) return response;
  const status = await response.json();
  return Response.json({
    ...status,
    nodes: Array.from({ length: NODES }, (_, index) => madeUp(status.nodes[0], index)),
  });
};

/**
 * Opens a view, and returns the milliseconds until a frame with this element is drawn.
 * @type {(view: string, selector: string) => Promise<number>}
 */
async function timeView(view, selector) {
  document.querySelector('main')?.replaceChildren();
  const start = performance.now();
  location.hash = view;
  do await new Promise(requestAnimationFrame);
  while (!document.querySelector(`main ${selector}`));
  await new Promise((resolve) => setTimeout(resolve));
  return Math.round(performance.now() - start);
}

Object.assign(window, { timeView });
