// The fields of the node's answers that the page reads. `client/src/view` describes them. Only the type checker reads this.

type Maybe = number | null;
type Refusal = { number?: number; message: string; remedy?: string };
type Rows<T> = { total: number; offset: number; limit: number; rows: T[] };
type Session = { node: string; who: string | null; role: string | null; prefix: string; actions: string[] };

type Finding = Record<'severity' | 'code' | 'object' | 'message' | 'remedy', string>;
type Store = {
  device: string;
  media: string;
  problem: string | null;
  failed: boolean;
  leaving: boolean;
  capacity_bytes: number;
  used_bytes: Maybe;
  fullest_percent: Maybe;
  checksum_errors: Maybe;
  write_us_p99: Maybe;
  /** The page sets this if the disk announces its failure. */
  isFailing?: boolean;
};
type CacheDevice = Pick<Store, 'device' | 'media' | 'problem'> & { role: 'cache'; size_bytes: number };
type DiskReport = Record<'model' | 'serial' | 'problem', string | null> &
  Record<'wear_percent' | 'celsius' | 'media_errors', Maybe> & { warnings: string[]; is_too_hot: boolean };
type Device = ((Store & { role: 'capacity' }) | CacheDevice) & { disk: DiskReport | null };
type UnusedDisk = { path: string; size_bytes: number; media: string; model: string | null; serial: string | null };
type Host = Record<'name' | 'state' | 'address' | 'failure_domain' | 'release', string> &
  Record<'leader' | 'voter' | 'maintenance' | 'leaving' | 'fenced' | 'isolated', boolean> &
  Record<`${'primary' | 'member' | 'learner' | 'keeper'}_groups`, number> & {
    page: string | null;
    capacity_bytes: number;
    used_bytes: Maybe;
    stores: Store[];
  };
type Link = { from: string; to: string };
type Status = {
  cluster_id: string;
  health: string;
  leader: string | null;
  capacity_bytes: number;
  used_bytes: number;
  fragment_bytes: number;
  volume_count: number;
  usable: { layout: string; free_bytes: number }[];
  groups: Record<
    'total' | 'healthy' | 'degraded' | 'inactive' | 'at_risk' | 'lacking_fragments' | 'cold_unavailable',
    number
  >;
  resync: { left_ms: Maybe };
  findings: Finding[];
  nodes: Host[];
  object_stores: { bucket_count: number }[];
  file_systems: unknown[];
  /** The page sets this when the node stops answering. */
  isStale?: boolean;
};

type Traffic = { per_second: number; bytes_per_second: number; us_mean: Maybe };
type Step = { age_ms: number; reads: Traffic; writes: Traffic; used_bytes: number };
type Past = { step_ms: number; steps: Step[]; growth_bytes_per_second: Record<string, Maybe> };
type Cost = { reason: string; description: string; node: string | null; us: number; remedy: string };
type Why = { volume: string; operations_per_second: number; us_mean: number; reasons: Cost[] };
type Shard = Record<'shard' | 'core' | 'busy_share' | 'wait_share', number>;
type HostLoad = { node: string; reads: Traffic; writes: Traffic; shards: Shard[] };
type Load = { load: { volumes: { volume: string; label: string }[]; nodes: HostLoad[] }; slowest: Why[] };
type Stage = Record<'count' | 'us_p50' | 'us_p99' | 'us_max', number>;
type Use = { node: string; writes: Traffic; stages: Record<string, Stage | undefined> };
type Space = { largest: { kind: string; name: string; raw_bytes: Maybe }[]; other_count: number; other_bytes: Maybe };

type Limits = Record<'iops_max' | 'iops_min' | 'bytes_per_second_max', Maybe>;
type Cold = { erasure: string | null; cold_media: string | null; cold_after_ms: Maybe };
type Footprint = Cold & Record<'hot_bytes' | 'cold_bytes' | 'raw_bytes' | 'failures_survived', Maybe>;
type Stored = {
  name: string;
  state: string;
  policy: string;
  replica_count: number;
  moving_to: string | null;
  created_unix_ms: number;
};
type Volume = Stored &
  Record<'attached' | 'absent_clients' | 'nvme_hosts' | 'nbd', string[]> & {
    size_bytes: number;
    used_bytes: Maybe;
    min_replicas: number;
    policy_is_label: boolean;
    limits: Limits | null;
    footprint: Footprint | null;
    guests: string[] | null;
    holds: { vm: string; node: string }[];
  };
type FileSnapshot = {
  name: string;
  created_unix_ms: number;
  used_bytes: Maybe;
  freed_bytes: Maybe;
  is_scheduled: boolean;
};
type Snapshot = FileSnapshot & { volume: string; clones: string[] };
type Policy = Cold &
  Record<'name' | 'durability' | 'media' | 'failure_domain' | 'locality' | 'compression' | 'priority', string> & {
    replica_count: Maybe;
    encrypted: boolean;
    built_in: boolean;
    volumes: number;
    stores: number;
    limits: Limits;
    snapshots: { every_ms: number; keep: number }[];
  };

type Bucket = Stored &
  Record<'object_count' | 'size_bytes' | 'earlier_bytes' | 'quota_bytes', Maybe> & {
    store: string;
    node: string | null;
    versioning: string | null;
    is_public: boolean | null;
    is_private: boolean | null;
    has_access_policy: boolean | null;
    has_object_lock: boolean | null;
  };
type StoredObject = { key: string; size_bytes: number; modified_unix_ms: number };
type Version = StoredObject & { version: string; s3_version: string; is_delete_marker: boolean };
type ObjectDetails = Record<'etag' | 'writer' | 'acl', string> &
  Record<'is_compliance' | 'has_legal_hold' | 'is_sealed', boolean> &
  Record<'headers' | 'tags', [string, string][]> & {
    checksum: string | null;
    part_count: number;
    locked_until_unix_ms: Maybe;
  };
type BucketRules = { access_policy: string; rules: string[]; lock: { days: number; is_compliance: boolean } | null };
type Cursor = { after: string; after_version?: string | null };
type Mount = { node: string; mount_point: string | null; open_files: number; locks: number };
type Files = Stored & { node: string | null; file_count: Maybe; used_bytes: Maybe; clients: Mount[] | null };

type User = { name: string; role: string; prefix: string | null; created_unix_ms: number };
type AccessKey = {
  name: string;
  access_key: string;
  buckets: string[];
  with_tenants: boolean;
  read_only: boolean;
  access_policy?: string;
  user: string | null;
};
type Quota = Record<`${'used_bytes' | 'provisioned_bytes' | 'names' | 'iops' | 'rate'}_max`, Maybe> & {
  prefix: string;
  is_full: boolean;
  used_bytes: Maybe;
  provisioned_bytes: number;
  names: number;
  overlaps: string[];
};
type NvmeHost = { name: string; nqn: string; networks: string[]; active: string | null };
type NvmeExport = { volume: string; host: string; device: string; read_only: boolean };
type AuditRecord = Record<'who' | 'from' | 'call' | 'request' | 'result', string> & { unix_ms: number };
type ClusterEvent = Record<'event' | 'object' | 'message' | 'seen_by', string> & { unix_ms: number };
type Task = Record<'id' | 'state' | 'object' | 'detail', string> & { percent: Maybe };

type Periodic = { name: string; state: string; problem: string | null; age_ms: number; every_ms: number };
type Mirror = Periodic & {
  role: string;
  peer: string;
  newest: object | null;
  percent: Maybe;
  keep: number;
  bytes_per_second: Maybe;
  members: { name: string }[];
};
type Backup = Periodic &
  Record<'volumes' | 'guests' | 'pools' | 'prefixes', string[]> & {
    repository: string;
    all: boolean;
    point: string | null;
  };
type Schedule = Backup &
  Record<'at_ms' | 'late_after_ms' | 'chain_max' | 'keep_daily' | 'keep_weekly' | 'keep_monthly', number> &
  Record<'endpoint' | 'region' | 'access_key' | 'ca_bundle', string> & {
    node: string | null;
    keep: Maybe;
    unsaved: string[];
    allow_unencrypted: boolean;
    is_encrypted: boolean;
  };
type SourceKind = 'volume' | 'file system' | 'bucket' | 'guest';
type Point = Record<'point' | 'schedule' | 'not_frozen', string> &
  Record<'created_unix_ms' | 'size_bytes' | 'stored_bytes', number> & {
    kind: SourceKind;
    is_encrypted: boolean;
    is_restorable: boolean;
    lacks: string[];
  };
type Saved = {
  node: string;
  sources: { name: string; kind: SourceKind; point_count: number }[];
  points: Point[];
  problems: string[];
};
type Restore = Record<'name' | 'node' | 'definition', string> & {
  is_running: boolean;
  continues: boolean;
  notes: string[];
};
type Peer = { name: string; addresses: string[]; answer_us: Maybe; problem: string | null };

type Speed = { bytes_per_second: number; rate_is_measured: boolean };
type NodePlan = Speed &
  Record<'groups' | 'primary_groups' | 'keeper_groups' | 'groups_stopped' | 'groups_at_risk' | 'misplaced', number> &
  Record<'moves' | 'keeper_moves' | 'move_ms' | 'bytes_to_move' | `${'replicas' | 'bytes'}_without_room`, number> & {
    refusal: Refusal | null;
    fullest_node: string;
    fullest_percent: number;
    volumes_open: string[];
    volumes_on_one_disk: string[];
  };
type Move = Speed &
  Record<'bytes_max' | 'bytes_free' | `failures_survived_${'before' | 'after'}`, number> &
  Record<'cold_bytes_free' | `raw_bytes_${'before' | 'peak' | 'after'}`, Maybe> & {
    from: string;
    to: string;
    volumes: string[];
  };
type PolicyPlan = {
  moves: Move | Move[] | null;
  durability?: string;
  expiring_snapshots: { name: string; is_spared: boolean }[];
};

type GuestRecord = Record<'uuid' | 'priority', string> &
  Record<'apart_from' | 'failures' | 'obstacles', string[]> &
  Record<'moving_to' | 'move_error' | 'evacuated_from', string | null> &
  Record<'wanted' | 'starting', boolean> & { memory_bytes: number };
type Guest = Record<'vm' | 'node' | 'state', string> &
  Record<'saved' | 'protected', boolean> & {
    disks: (Record<'target' | 'volume' | 'bus' | 'format', string> & { backing: string[] })[];
    record: GuestRecord | null;
    host_exemption: string | null;
  };
type GuestHost = Record<'guests' | 'running' | 'evacuated', number> & { node: string; silence: string | null };
type GuestMove = Record<'vm' | 'from' | 'to', string> & { problem: string | null };
type GuestSnapshot = { name: string; created_unix_ms: number; parts: string[] };
type GuestSnapshotTaken = { snapshots: Snapshot[]; not_frozen: string; left_out: string[] };

type NumaNode = { title: string; shards: { shard: number; core: number; notes: string[] }[] };

/** The answer of each path below `/api`. */
type Answers = {
  session: Session;
  status: Status;
  history: Past;
  load: Load;
  space: Space;
  links: Link[];
  devices: Device[];
  cores: NumaNode[];
  unused_disks: UnusedDisk[];
  guests: Rows<Guest> & { hosts: GuestHost[] };
  guest: (Guest & { snapshots: GuestSnapshot[] })[];
  volumes: Rows<Volume>;
  volume: { uses: Use[]; why: Why };
  family: { volume: Volume; snapshots: Snapshot[] };
  policies: Policy[];
  buckets: Rows<Bucket>;
  objects: { folders: string[]; objects: StoredObject[]; next: Cursor | null };
  versions: { versions: Version[]; next: Cursor | null };
  details: Version & { details: ObjectDetails };
  bucket_rules: BucketRules;
  file_systems: Rows<Files>;
  file_snapshots: FileSnapshot[];
  users: User[];
  quotas: Quota[];
  keys: AccessKey[];
  nvme: { hosts: NvmeHost[]; exports: NvmeExport[] };
  mirrors: { mirrors: Mirror[]; backups: Backup[] };
  schedule: Schedule | null;
  points: Saved;
  peers: Peer[];
  tasks: Task[];
  events: { events: ClusterEvent[]; silent_nodes: string[] };
  audit: { records: AuditRecord[]; silent_nodes: string[] };
};
