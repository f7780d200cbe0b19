/** A value outside React that components follow with `useSyncExternalStore`. */
export type Cell<T> = { get: () => T; set: (value: T) => void; subscribe: (read: () => void) => () => void }

export function cell<T>(value: T): Cell<T> {
  const readers = new Set<() => void>()
  return {
    get: () => value,
    set: (next) => {
      value = next
      for (const read of readers) read()
    },
    subscribe: (read) => {
      readers.add(read)
      return () => readers.delete(read)
    },
  }
}
