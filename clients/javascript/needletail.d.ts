/** How a request says who asks. */
export interface Options {
  /** A token of `POST /auth/NAME`, an API key, or a function that gets one whenever one is needed. */
  token?: string | (() => string | undefined | Promise<string | undefined>)
  /** More header fields, such as `{ 'If-Match': '"3"' }`. */
  headers?: Record<string, string>
}

export interface NeedletailRecord<Value = unknown> {
  value: Value
  version: number
  /** Milliseconds since 1970. */
  timestamp: number
  /** Null for what a Redis client wrote without a user. */
  owner: string | null
  expires_at?: number
}

export interface Change<Value = unknown> {
  event: 'Updated' | 'Deleted' | 'Expired' | 'Evicted'
  table: string
  key: string
  /** The record as it is now; absent when it is gone, and for a long hash, set or sorted set. */
  value?: NeedletailRecord<Value>
  /** What was changed in a hash, a set or a sorted set, by the names of its members; null is one that is gone. */
  changes?: Record<string, unknown>
  version?: number
  /** True for what was there before the watch began. */
  initial?: true
}

/** A request that was refused: `message` is the node's sentence. */
export interface Refusal extends Error {
  status: number
  /** The present record, where a condition did not hold. */
  record?: NeedletailRecord
}

export interface WatchOptions extends Options {
  /**
   * `live`: connected. `away`: the connection is lost and will be made again.
   * `refused`: this may not be watched, and the watch is over.
   */
  onState?: (state: 'live' | 'away' | 'refused', error?: Error) => void
  /** Seconds without a heartbeat after which the connection is made anew: 45, three heartbeats. */
  silence?: number
}

/**
 * Calls `onEvent` with the present state, then with every change, until the function it returns is
 * called. Takes `/TABLE/subscribe`, `/TABLE/subscribe/KEY`, `/TABLE/subscribe?key=K&prefix=P` and
 * `/subscribe?topic=TABLE/KEY&topic=TABLE/PREFIX*`.
 */
export function watch<Value = unknown>(
  url: string | URL, onEvent: (change: Change<Value>) => void, options?: WatchOptions
): () => void

/** The record, or whatever else the path answers with, such as `/TABLE/count`; undefined where there is nothing. */
export function get<Answer = NeedletailRecord>(url: string | URL, options?: Options): Promise<Answer | undefined>
/** Writes a record, and answers with it. Where the path is no record's, `value` is the whole body. */
export function put<Value>(url: string | URL, value: Value, options?: Options): Promise<NeedletailRecord<Value>>
/** Changes members of an object; null removes one. */
export function patch<Value = unknown>(url: string | URL, changes: object, options?: Options): Promise<NeedletailRecord<Value>>
/** Sends a whole body, such as many values to `/TABLE/store?ttl=1h`. */
export function post<Answer = unknown>(url: string | URL, body: unknown, options?: Options): Promise<Answer>
/** Deletes a record. `/TABLE/keys?prefix=P` deletes many, and answers with `{ deleted: number }`. */
declare function remove<Answer = { message: string }>(url: string | URL, options?: Options): Promise<Answer>
export { remove as delete }
