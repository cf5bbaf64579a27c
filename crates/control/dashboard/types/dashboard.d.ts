// The types that several scripts share. Derive the API's data from `Api`, because a copy would hide a change there.

/** The reason with which a request or a dialog fails. `status` is the HTTP status, if the server has responded. */
type Failure = Partial<Api.Error> & { status?: number };

/** A sample that is merged with its status. A project's members get only the status, the time and the jobs. */
type Cluster = Omit<Api.ClusterStatus, 'metads'> &
  Partial<Omit<Api.ClusterSample, 'status' | 'nodes' | 'drives' | 'volumes' | 'metads'>> & {
    busiest?: Api.ClusterSample['volumes'];
    metads: (Partial<Api.MetadSample> & { leader?: boolean })[];
  };

type Overview = Partial<Omit<Api.Overview, 'sample' | 'outage'>> & {
  cluster?: Cluster;
  outage?: Partial<Api.Overview['outage']>;
};

type Attributes = Record<string, unknown> & { style?: Record<string, string> };

/** The result of `h`. */
interface Description {
  tag: string;
  attributes: Attributes;
  children: Content[];
}

type Content = Description | Node | string | number | boolean | null | undefined | Content[];

type Callback = () => unknown;
type EventOn<Target> = Event & { target: Target };

interface Column<Row> {
  title: Content;
  cell: (row: Row) => Content;
  class?: string;
  sorted?: string;
}

/** The values of a form, by the names of its fields. Read a file field with `fileText`. */
type Values = Record<string, string>;
type FromValues<T> = T | ((values: Values) => T);

/** `openDialog` describes the members. */
interface Dialog {
  title: string;
  text?: Content;
  fields?: FromValues<Content>;
  submit?: FromValues<string>;
  confirm?: FromValues<string>;
  run?: (values: Values, show: (progress: Content) => void) => Promise<string | Dialog>;
  preview?: (values: Values) => Promise<Content>;
  watch?: () => Promise<Content>;
}

/** The result of `task`: a function that opens a dialog. */
type Task<Parameters extends unknown[]> = (...parameters: Parameters) => Promise<void>;

/** The argument of a page's `open`, for the address `#/KIND/NAME?PARAMETERS`. */
interface PageContext {
  kind: string;
  name: string;
  parameters: URLSearchParams;
  reload: Callback;
}

/** `main.js` describes the members. */
interface Page {
  title?: string;
  needsLeader?: boolean;
  load: () => Promise<unknown>;
  view: () => Content;
  close?: Callback;
}

interface PageModule {
  open: (context: PageContext) => Page;
}
