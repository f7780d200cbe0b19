// Types of the JSON documents from /cluster and /events. See docs/http.md.

export type Percentiles = { p50: number | null; p99: number | null }

export type NodeDocument = {
  node: string
  state: 'running' | 'starting' | 'stopping' | 'silent'
  /** Whether the node may be given replicas; nodes before 0.4.0 omit the field. */
  placement?: 'active' | 'cordoned' | 'draining' | 'drained' | null
  last_seen_seconds: number | null
  version: string | null
  uptime_seconds: number | null
  client: string | null
  http: string | null
  leads: number[]
  /** Undelivered hinted writes, and the prefixes that use hinted handoff. Older nodes omit the field. */
  kept?: { prefixes: string[]; keys: number; bytes: number; oldest_seconds: number | null; damaged: number } | null
  /** The shards of all groups in which the node votes. Nodes before 0.6.0 omit this and the next three fields. */
  shards?: number | null
  /** `shards` divided by an equal share; null for an empty node that is out of service. */
  share?: number | null
  disk_used_percent?: number | null
  disk_total_bytes?: number | null
  data_bytes?: number | null
  log_bytes?: number | null
  health: 'alive' | 'suspect' | 'dead' | null
  roomy: boolean | null
  quick: boolean | null
  /** Whether the node is shedding load. Nodes up to 0.7.0 omit the field. */
  shedding?: boolean
  waiting: number | null
  reads_per_second: number | null
  writes_per_second: number | null
  rejected_per_second: number | null
  read_ms: Percentiles
  write_ms: Percentiles
}

export type ReplicaDocument = {
  node: string
  role: string
  term: number
  applied: number
  lag: number
  log_bytes: number
}

export type GroupDocument = {
  gid: number
  role: 'controller' | 'store'
  leader: string | null
  /** Why the group has no leader, and how to fix it. Older nodes omit the field. */
  needs?: string | null
  term: number
  commit: number
  config: number
  voters: string[]
  outgoing: string[]
  learners: string[]
  phases: Record<string, number>
  replicas: ReplicaDocument[]
}

export type Holder = {
  gid: number
  phase: string
  other: number | null
  progress: string
  bytes_left: number
  bytes_per_second: number
}

export type ShardDocument = {
  shard: number
  owner: number | null
  phase: 'serving' | 'moving' | 'unassigned' | 'unknown'
  holders: Holder[]
}

export type BalanceDocument = {
  enabled: boolean
  /** For shards, load and data: the node with the largest share, and that share divided by an equal share. */
  peaks: Record<string, { node: string; ratio: number }>
  /** The next step and its reason, or why no step can help. */
  notes: string[]
}

/** The healer's steps that are in progress, due or announced. */
export type ActivityDocument = {
  /** The state of rebalancing: disabled, idle, active, waiting or blocked. */
  state: string
  repairs: string[]
  rebalancing: string[]
}

export type ClusterDocument = {
  number: number
  at: string
  by: string
  config: { number: number; shards: number; groups: number[] }
  /** The nodes needed to restore a quorum, and how to start them. Older nodes omit the field. */
  outage?: string | null
  /** Groups whose placement needlessly lets the loss of one zone, rack or host stop them. */
  warnings?: string[]
  findings?: Finding[]
  /** The next repair and rebalancing steps, with their reasons. */
  healing?: string[]
  /** Null if the controller has no leader, or its leader runs an older release. */
  balance?: BalanceDocument | null
  /** Null in the same cases as `balance`. */
  activity?: ActivityDocument | null
  /** The progress of the newest configuration's migration, or null if it has finished. */
  migration?: { config: number; shards: number; arrived: number } | null
  nodes: NodeDocument[]
  groups: GroupDocument[]
  shards: ShardDocument[]
  rates: {
    reads_per_second: number
    writes_per_second: number
    rejected_per_second: number
    read_ms: Percentiles
    write_ms: Percentiles
  }
}

/** The response of /cluster/past: load samples from before the page was opened. */
export type PastDocument = {
  step_seconds: number
  samples: {
    at: string
    reads_per_second: number
    writes_per_second: number
    rejected_per_second: number
    read_ms: Percentiles
    write_ms: Percentiles
  }[]
}

export type EventDocument = {
  number: number
  at: string
  kind: string
  text: string
  gid?: number
  node?: string
  term?: number
  is?: string
  phase?: string
  shards?: number[]
  config?: number
}

/** The response of /whoami. `read` and `write` list key prefixes, and `actions` tells whether this browser may send operator actions. */
export type UserDocument = { name: string; operate: boolean; actions?: boolean; read: string[]; write: string[]; read_keys: string[]; write_keys: string[] }

export type ProblemDocument = { type: string; title: string; status: number; detail: string }

/** A health problem, as diagnosed by shardkv/diagnosis/health.py. */
export type Finding = { kind: string; severity: 'error' | 'pending' | 'warning'; text: string; node: string; group: number | null }
