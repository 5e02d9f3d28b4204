// Types for JSDoc comments. The API's types mirror `handover::inspect`, as far as checked files use them.

/** An element as `h` describes it, text, or a list of those. */
export type Content = { tag: string } | string | number | false | null | undefined | Content[];
export type Query = Record<string, string | undefined>;
export type Row = { key: string; look?: string | false | null; cells: Content[] };

/** The argument of a view's `load`. */
export interface Route {
  query: Query;
  memory: Memory;
  /** The node's time, in milliseconds since the Unix epoch. */
  now: number;
  /** Renders again, without a request. */
  redraw(): void;
}

/** The argument of a view's `render`. */
export interface Page<Data = unknown> extends Route {
  data?: Data | null;
  /** The content to show while there is no data. */
  instead: Content;
  overview: Overview | null;
  rights: { change: boolean; data?: boolean; data_enabled?: boolean } | null;
  /** Renders and loads again. */
  refresh(): void;
}

export interface View<Data> {
  name(query: Query): string;
  overviewAgeMs?: number;
  load(route: Route): Promise<Data>;
  render(page: Page<Data>): Content;
}

/** State that lasts until the user leaves the view. */
export interface Memory {
  outcome?: { text: string; failed?: boolean } | null;
  polls?: Map<string, Poll<unknown>>;
  /** Until this `performance.now()`, each refresh repeats the polls. */
  eagerUntil?: number;
  /** The start of the period that is selected in the charts. */
  selectedUnixMs?: number;
  /** The unfolded parents, by the UUID of their run. */
  unfolded?: Map<string, { prefix: string; offset: number }>;
  /** The rate in the code, for each key that has had waiting calls. */
  codeRates?: Map<string, string>;
  taskData?: { fields: Map<string, string>; notes: string[]; unixMs: number };
  taskDataError?: string;
}

export interface Poll<Value> {
  value?: Value;
  error?: string;
  answeredAt: number;
  busy: boolean;
}

/** A button that changes the cluster. `run` resolves to the outcome, or to null if there is none to show. */
export interface Command {
  label: string;
  /** Identifies a button whose label changes, so that it keeps the focus. */
  key?: string;
  /** Tells equal labels apart for a screen reader. */
  subject?: string;
  unless?: string | false;
  danger?: boolean;
  run(tell: (text: string | null) => void): Promise<string | null>;
}

export type Target = { type: 'kind' | 'key'; name: string };
export type Pause = { since_unix_ms: number; reason: string };

export interface Controls {
  paused_kinds: Record<string, Pause>;
  paused_keys: Record<string, Pause>;
  rates: Record<string, string>;
}

export type CountedState = 'waiting' | 'running' | 'sleeping' | 'held' | 'paused' | 'failed' | 'finished' | 'cancelled';
export type KindCounts = Record<CountedState | 'startable' | 'parked', number> & { oldest_wait_ms: number | null };

export interface Overview {
  kinds: Record<string, KindCounts>;
  backlog_unknown: boolean;
  controls: Controls;
  throttles: { key: string; rate: string; waiting: number }[];
}

export type Stats = Record<'started' | 'wait_sum_ms' | 'wait_max_ms' | 'finished' | 'failed' | 'failed_attempts' | 'backlog', number>;

export interface Trends {
  first_unix_ms: number;
  period_ms: number;
  periods: number;
  kinds: Record<string, Stats[]>;
  from_store: boolean;
}

export interface TaskInfo {
  name: string;
  state: string;
  rest?: 'sleeping' | 'held';
  run: { number: number; uuid: string };
  started_unix_ms: number | null;
  ended_unix_ms?: number;
  why: { reason: string; text: string; needs_you: boolean };
  children_prefix?: string;
  unread_signals?: number;
  unanswered?: string | null;
}

export type TaskPage = { total: number; offset: number; tasks: TaskInfo[] };
export type BulkPreview = { total: number; sample: TaskInfo[]; cursor: string };
export type BulkProgress = { changed: number; failed: number; errors: string[]; next: string | null };

export interface ScheduleInfo {
  name: string;
  kind: string;
  expression: string;
  zone: string;
  next_unix_ms: number | null;
  task_name: string;
  task: TaskInfo | null;
  last_run: TaskInfo | null;
}

export type NameUse = { node: string; count: number; since_unix_ms: number; reachable: boolean };

export interface NameInfo {
  name: string;
  kind: 'name' | 'lock' | 'group' | 'member';
  scope: string | null;
  holders: NameUse[];
  waiters: NameUse[];
  why: { reason: string; text: string; advice: string | null; command: string | null };
}

export interface NamePage {
  seen_by: string;
  total: number;
  locks: number;
  groups: number;
  names: NameInfo[];
  next: string | null;
  scopes: string[];
  unreachable: string[];
}
