// The types that the modules of the page share. Only the type checker reads this.

type Nothing = false | null | undefined | '';
type Content = Node | string | number | Nothing | Content[];
type Query = Record<string, string | number | null | undefined>;
/** The title of a column, the cell of a row, and its class. */
type Column<T> = [string, (row: T) => Content, string?];

type View = {
  /** It is made only once, so it may have inputs. */
  head?: Content;
  /** The paths that are asked again and again, with their queries. `status` always is. */
  sources?: { [Path in keyof Answers]?: Query };
  /** Sources that are costly for the node. They are asked again only after a failure, or after `outdate`. */
  costly?: (keyof Answers)[];
  /** Returns nothing while the answers that it needs are missing. */
  render: (answers: Partial<Answers>) => Content;
};

/** One input of a dialog. An empty one is left out of the request and of the command. */
type Field = {
  name: string;
  label: string;
  type?: 'checkbox' | 'password';
  /** Makes it a choice. */
  options?: string[];
  /** Values that the input offers, each with its description. */
  suggestions?: [string, string][];
  /** Its first value. */
  value?: string;
  /** The value that applies now. The field is left out while it has this one. */
  present?: string;
  /** Its value in the request if the user deletes the present one. Without it, the field is left out then. */
  cleared?: unknown;
  /** A text that the user must continue. */
  start?: string;
  hint?: string;
  isRequired?: boolean;
  /** It is shown under "More options". */
  isRare?: boolean;
  /** Its option in the command, or a function that returns its words there. */
  flag?: string | ((text: string) => string[]);
  /** Returns its value in the request. The message of its error continues the label. */
  parse?: (text: string) => unknown;
};

/** The dialog of an action whose answer is a `T`. */
type Question<T> = {
  title: string;
  /** The effects of the change. */
  text?: string;
  fields?: Field[];
  /** The part of the request that the user does not enter. */
  given?: Record<string, unknown>;
  /** Repeats the request, and the command, with each of these parts. */
  each?: object[];
  /** The words behind the program, without the flags of the fields. In `texts`, an empty field has its name in capitals. */
  command: (texts: Record<string, string>, typed: Record<string, string>) => string[];
  /** Default: xsan-cli. */
  program?: string;
  /** The label of the button that makes the change. Default: that of the button that has opened the dialog. */
  verb?: string;
  isDangerous?: boolean;
  /** Shows the API's own dry run. The change waits for it. */
  plan?: (answer: T) => Content;
  done: string | ((answer: T) => string);
  /** Shows an answer that the user must copy. The dialog stays open. */
  result?: (answer: T) => Content;
  /** The view to open afterwards. */
  next?: string;
};
