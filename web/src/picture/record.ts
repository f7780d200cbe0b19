// The recording of a run, as written by simulator/page/record.py. Times are integers in units of 0.1 ms.

export const TICKS = 10_000 // per second

export const enum Role { Follower, Candidate, Leader }
export const enum Up { Down, Runs, Paused }
export const enum Kind { Vote, Append, Snapshot }
export const enum End { Silence, Answered, Granted, Refused }
export const enum Blame { None, Contradicts, WithoutPlace }

export type Finding = { text: string; at: number | null; hint: string; source: string; group: string }

export type GroupRecord = {
  name: string
  /** [at, server, role, term] */
  roles: [number, number, Role, number][]
  /** [at, server, base, first, [term, text, term, text...]]: replaces the log from index `first` onward. */
  logs: [number, number, number, number, number[]][]
  /** The time at which log recording starts. */
  logsFrom: number
  /** [at, server, index] */
  applied: [number, number, number][]
  /** [began, ended or -1, kind, source, target, term, end] */
  messages: [number, number, Kind, number, number, number, End][]
}

export type RunRecord = {
  version: 1
  about: { title: string; seed: string; again: string }
  seconds: number
  findings: Finding[]
  servers: string[]
  /** [at, server, up] */
  ups: [number, number, Up][]
  /** [at, [source, target, source, target...]]: the directed links that are down from this time on. */
  cuts: [number, number[]][]
  notes: [number, string][]
  groups: GroupRecord[]
  /** [client, text, began, ended or -1, blame] */
  spans: [string, string, number, number, Blame][]
  spansLeftOut: number
  texts: string[]
}
