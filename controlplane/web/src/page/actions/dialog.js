// The button of an action, and its dialog. The dialog shows a dry run, and the command that does the same.

import { may, post, refresh, refusal } from '../api.js';
import { shell } from '../format.js';
import { announce, byId, copyable, failure, h, note, show } from '../widgets.js';
import { input, read } from './fields.js';

/** A dry run begins after this time without typing. */
const TYPING_PAUSE_MS = 400;
const REFUSALS_SHOWN = 5;

export const dialog = /** @type {HTMLDialogElement} */ (byId('dialog'));
// A closed dialog keeps no secret.
dialog.addEventListener('close', () => dialog.open || dialog.replaceChildren());

/**
 * @param {string} title
 * @param {Content} content
 * @param {HTMLButtonElement} [submit]
 */
export function openDialog(title, content, submit) {
  const close = h('button', { type: 'button', onclick: () => dialog.close() }, submit ? 'Cancel' : 'Close');
  const form = h(
    'form',
    {},
    h('h2', { id: 'question' }, title),
    content,
    h('div', { class: 'buttons' }, close, submit),
  );
  dialog.replaceChildren(form);
  if (!dialog.open) dialog.showModal();
  const first = /** @type {HTMLElement | null} */ (form.querySelector('input, select')) ?? close;
  first.focus();
  if (first instanceof HTMLInputElement && first.type === 'text') first.selectionStart = first.value.length;
  return form;
}

/** @param {{ refusal?: Refusal, refusals?: Refusal[], is_unchecked?: boolean }} answer */
function verdict(answer) {
  if (answer.refusal)
    return [h('p', { class: 'outcome error' }, 'Dry run: it would be refused.'), failure(answer.refusal)];
  if (answer.refusals?.length)
    return [
      h('p', { class: 'outcome warning' }, `Dry run: all but ${answer.refusals.length} would be accepted.`),
      answer.refusals.slice(0, REFUSALS_SHOWN).map(failure),
    ];
  if (answer.is_unchecked) return note('This has no dry run until the upgrade of the cluster is finished.');
  return h('p', { class: 'outcome good' }, 'Dry run: it would be accepted.');
}

/** @param {Field[]} fields */
function inputs(fields) {
  const [usual, rare] = [false, true].map((isRare) =>
    fields.filter((field) => Boolean(field.isRare) === isRare).map(input),
  );
  return [
    h('div', { class: 'fields' }, usual),
    rare.length > 0 && h('details', {}, h('summary', {}, 'More options'), h('div', { class: 'fields' }, rare)),
  ];
}

/** @type {<T>(question: Question<T>, answer: T, form: HTMLFormElement) => void} */
const finish = ({ done, result, next }, answer, form) => {
  const text = typeof done === 'string' ? done : done(answer);
  if (result) {
    openDialog(text, result(answer));
  } else {
    if (form.isConnected) dialog.close();
    announce(text);
  }
  if (next) location.assign(next);
  else refresh();
};

/**
 * @template T
 * @param {string} action
 * @param {Question<T>} question
 */
function ask(action, question) {
  const { title, text, fields = [], given, plan, program = 'xsan-cli' } = question;
  const [trial, command] = [h('div', { class: 'trial', role: 'status' }), h('div')];
  const submit = h('button', { class: `main ${question.isDangerous ? 'error' : ''}` }, question.verb);
  const form = openDialog(title, [text && h('p', {}, text), inputs(fields), command, trial], submit);
  /**
   * The things that `given` has named at the first dry run. The node refuses to change their successors.
   * @type {object | undefined}
   */
  let identities;
  /** The requests that are not made yet. A repetition sends only these. */
  const pending = new Set(question.each ?? [{}]);
  const total = pending.size;
  /**
   * The refusals of some of several requests stop no other.
   * @param {boolean} dry_run
   */
  const send = async (dry_run) => {
    const { values, error } = read(form, fields);
    if (error) throw error;
    let answer;
    /** @type {Refusal[]} */
    const refusals = [];
    for (const own of [...pending]) {
      try {
        answer = await post({ action, ...given, ...own, ...values, dry_run, identities });
      } catch (error) {
        if (!refusal(error).number) throw error;
        refusals.push(refusal(error));
        continue;
      }
      if (dry_run)
        identities ??= Object.fromEntries(Object.entries(answer.identities).filter(([field]) => given?.[field]));
      else pending.delete(own);
    }
    if (refusals.length > 0 && !(dry_run && answer)) throw refusals[0];
    return { ...answer, refusals };
  };
  const doneSoFar = () => (pending.size < total ? `${total - pending.size} of ${total} are done.` : '');
  // Each edit begins a round. The answer for an earlier one is dropped.
  let round = 0;
  /** @param {number} own */
  const tryOut = async (own) => {
    if (own !== round || !form.isConnected) return;
    const [answer, error] = await send(true).then(
      (answer) => [answer],
      (error) => [{ refusal: error }, error],
    );
    if (own !== round) return;
    show(trial, verdict(answer), !error && plan?.(answer));
    submit.disabled = Boolean(answer.refusal);
  };
  /** @param {number} pauseMs */
  const onEdit = (pauseMs) => {
    const { texts, typed, flags, isComplete, isEdited } = read(form, fields);
    const isUnchanged = fields.length > 0 && fields.every((field) => field.present != null) && !isEdited;
    round += 1;
    submit.disabled = isUnchanged || Boolean(plan || question.isDangerous);
    if (isUnchanged) {
      show(command);
      return show(trial, note('A dry run follows when you change a field.'));
    }
    const lines = (question.each ?? [{}]).map((own) =>
      shell([program, ...question.command({ ...texts, ...own }, typed), ...flags]),
    );
    show(command, copyable('The same as a command', lines.join('\n')));
    show(trial, note(isComplete ? 'Dry run…' : 'A dry run follows when the fields are complete.'));
    if (isComplete) setTimeout(tryOut, pauseMs, round);
  };
  const oninput = () => onEdit(TYPING_PAUSE_MS);
  form.oninput = oninput;
  form.onsubmit = async (event) => {
    event.preventDefault();
    round += 1;
    [submit.disabled, form.oninput] = [true, null];
    show(trial, note('In progress. Closing this dialog does not stop it.'));
    try {
      finish(question, await send(false), form);
    } catch (error) {
      // The user may have closed the dialog meanwhile.
      if (form.isConnected) show(trial, failure(refusal(error)), doneSoFar() && note(doneSoFar()));
      else announce(`${title}: ${refusal(error).message} ${doneSoFar()}`);
    }
    [submit.disabled, form.oninput] = [false, oninput];
  };
  onEdit(0);
}

/**
 * Makes a button, if the user's role allows its action. An error of `run` is shown.
 * @param {string} action
 * @param {string | [string, string]} label In a table, the name of the row follows, for screen readers.
 * @param {(text: string) => unknown} run
 */
export function plainButton(action, label, run) {
  const [text, subject] = [label].flat();
  const onclick = () =>
    Promise.resolve(text)
      .then(run)
      .catch((error) => openDialog(text, failure(error)));
  return may(action) && h('button', { onclick, 'aria-label': subject && `${text}: ${subject}` }, text);
}

/**
 * Like `plainButton`, with the dialog.
 * @template [T=Record<string, string>]
 * @param {string} action
 * @param {string | [string, string]} label
 * @param {() => Question<T> | Promise<Question<T>>} question
 */
export const button = (action, label, question) =>
  plainButton(action, label, async (verb) => ask(action, { verb, ...(await question()) }));

/**
 * @param {string} action
 * @param {{ noun: string, name: string, field?: string, command: string, text: string, next?: string }} target `command` precedes `delete`.
 */
export const deleteButton = (action, { noun, name, field = 'name', command, text, next }) =>
  button(action, ['Delete', name], () => ({
    title: `Delete ${noun} ${name}?`,
    text,
    given: { [field]: name },
    command: () => [...command.split(' '), 'delete', name],
    verb: `Delete ${noun}`,
    isDangerous: true,
    done: `The ${noun} ${name} is deleted.`,
    next,
  }));
