// The JSON that src/ sends, and the types that the modules in assets/ share. Times are milliseconds since 1970.

interface SwarmNode {
  id: string;
  name: string;
  role: string;
  state: string;
  availability: string;
  address: string;
  leads: boolean;
  trouble: string;
  nanoCpus: number;
  memoryBytes: number;
  version: string;
  labels: Record<string, string>;
}

interface Service {
  id: string;
  name: string;
  stack: string;
  mode: string;
  image: string;
  replicas: number | null;
  autoscaled: boolean;
  ports: { published: number; target: number; protocol: string; isHosts: boolean }[];
  networks: string[];
  version: number;
  hasPrevious: boolean;
  update: string;
  updateMessage: string;
}

interface Task {
  id: string;
  service: string;
  slot: number;
  node: string;
  state: string;
  desired: string;
  since: number;
  image: string;
  version: number;
  health: string;
  trouble: string;
  volumeWarning?: string;
}

interface Network {
  id: string;
  name: string;
  stack: string;
  driver: string;
  subnets: string[];
  attachable: boolean;
  internal: boolean;
  ingress: boolean;
  trouble: string;
}

interface Operation {
  id: string;
  kind: string;
  volume: string;
  node: string;
  destination: string;
  state: string;
  message: string;
  bytes: number;
  time: number;
}

/** `cpu` is in hundredths of a CPU. */
type Load = { id: string; cpu: number; memoryMib: number };
interface SwarmEvent {
  Type: string;
  Action: string;
  Actor?: { ID: string; Attributes?: Record<string, string> };
  /** In seconds. */
  time: number;
  timeNano: number;
}

/** A message of `/feed`. */
interface Delta {
  about?: { manager: string; version: string; mayChange: boolean };
  nodes?: SwarmNode[];
  services?: Service[];
  tasks?: Task[];
  networks?: Network[];
  operations?: Operation[];
  loads?: Load[];
  gone?: string[];
}

interface Problem {
  kind: string;
  objectId: string;
  object: string;
  objectType: string;
  cause: string;
  remedy: string;
  log: string[] | null;
  /** If the remedy is a rollback: the stack's release, or 0 for a service's previous spec. */
  rollbackTo: number | null;
  since: number;
  stack: string;
  nodeId: string;
  serviceId: string;
  isSilenced: boolean;
}

interface Disk {
  path: string;
  usedBytes: number;
  availableBytes: number;
  usedInodes: number;
  availableInodes: number;
  error: string;
}

/** `/status` */
interface Status {
  problems: Problem[];
  alertTargets?: string[] | null;
  counts?: Record<string, { running: number; desired: number; text: string } | undefined> | null;
  hasLeader: boolean;
  unchecked: string[];
  services: Record<string, { state: string; detail: string } | undefined>;
  disks: Record<string, Disk[] | undefined>;
}

interface Route {
  Name: string;
  Service: string;
  ServiceID: string;
  Port: number | null;
  Tasks: number;
  Protection: string;
  TLS: string;
  ExpiresAt: string | null;
  Error: string;
}

interface Volume {
  Node: string;
  Name: string;
  Size: number | null;
  Slots: string[];
  LastBackup: string | null;
  Problem: string;
}

/** `null` if the field is not set. */
type FieldValue = string | number | boolean | string[] | null;
type Field = { field: string; value: FieldValue };
type FieldChange = { field: string; before: FieldValue; after: FieldValue };
type DiffStep = { kind: string; name: string; action: string; changes: FieldChange[]; tasks: string[]; refused: string | null };

/** The request of `/plan` and `/apply`, and their response. */
type Change = { id: string; action: string; replicas?: number; to?: number; withVolumes?: boolean; digest?: string };
type Plan = { lines: string[]; steps?: DiffStep[]; warnings?: string[]; failure?: string; digest?: string };

interface Release {
  id: string;
  number: number;
  state: string;
  time: number;
  account: string;
  note: string;
  rollbackTo: number;
  error: string;
}

type UsageHistory = {
  startMs: number;
  stepMs: number;
  points: ({ nanoCpus: number; memoryBytes: number; requests: number; errors: number; isPartial: boolean } | null)[];
  missingNodes: { hostname: string; error: string }[];
};
/** `time` is in RFC 3339, with nine decimals. */
type LogLine = { task: string; name: string; time: string; isError: boolean; log: string };
type LogBatch = { lines: (LogLine | { notice: string })[]; failure?: string; isFinal?: boolean; isEnd?: boolean };

type Tone = "good" | "busy" | "warn" | "bad" | "idle";
type State = [tone: Tone, label: string];
type Link = [label: string, address: string];

/** A part of a page. `update` gets the feed's delta, or nothing if anything may have changed. */
interface Panel {
  element: HTMLElement;
  update?: (delta?: Delta) => void;
  close?: () => void;
}

/** A page. `up` is the address of its parent. */
interface View extends Panel {
  title: string;
  up?: string;
}

/** An element that shows one value. */
type Widget<T> = { element: HTMLElement; update: (value: T) => void };

/** A table column, whose cells have either a `text` or a `widget`. `kind` is their CSS class. */
interface Column<T> {
  title: string;
  kind?: string;
  sort?: (row: T) => string | number;
  text?: (row: T) => string | number | undefined;
  widget?: () => Widget<T>;
}

/** `address` is a row's link, and `empty` the text of a table without rows. */
type TableOptions<T> = { name: string; columns: Column<T>[]; address?: (row: T) => string; empty: string };
