// What a watch tells the screens about changed keys.

/** A changed key, or null when the watch has just started and earlier changes may have been missed. */
export type News = Uint8Array | null

/** The most recent batch of changed keys. */
export type Heard = { keys: ReadonlySet<string>; number: number }
