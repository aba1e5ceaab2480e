import type { ReactElement, ReactNode } from 'react'
import type { Client, Entry, NeedletailRecord, Options, PageEntry, Refusal } from './needletail.js'

export interface Status {
  /** `away` connects again by itself, and keeps the data. `refused` is final, and drops it. */
  state: 'connecting' | 'live' | 'away' | 'refused'
  error?: Error & Partial<Refusal>
}

/** Names the node and the user for the hooks below it. Give it the user's id as its `key`, so that another user begins anew. */
export function NeedletailProvider(
  props: { base: string | URL, token?: Options['token'], fetch?: Options['fetch'], children?: ReactNode }
): ReactElement

/** The provider's client, for writes. */
export function useClient(): Client

/** A record as it changes. `value` is undefined until it has arrived, and while there is none. */
export function useRecord<Value = unknown>(
  table: string, key: string | number
): Status & { value?: Value, record?: NeedletailRecord<Value> }

/** The entries of a log, oldest first. `from` is `'start'` (the default), `'end'`, an offset or -N. `limit` keeps only the newest. */
export function useLog<Value = unknown>(
  table: string, key: string | number, options?: { from?: string | number, limit?: number }
): Status & { entries: readonly Entry<Value>[], isClosed: boolean }

/** The records under `prefix`, by the rest of their keys. It holds the key `prefix + me` while the page is visible. */
export function usePresence<Value = unknown>(
  table: string, options?: { me?: string | number, prefix?: string, linger?: string, whileHidden?: boolean }
): Status & { online: ReadonlyMap<string, Value> }

export interface InboxOptions {
  /** The entries at first, and for each `showOlder`: 20 by default, and at most 1,000. */
  pageSize?: number
  /** The table whose record at `key` has the offset up to which the user has read: `read`. */
  readTable?: string
  /** The table whose record at `key` changes after each dismissal: `dismissed`. */
  dismissedTable?: string
  /**
   * Asks your backend to delete the entry, and then to write the record in `dismissedTable`.
   * Without it, the hook does both, and its token must be allowed to write the log.
   */
  dismiss?: (offset: string) => Promise<unknown>
}

export interface Inbox<Value = unknown> extends Status {
  /** Newest first. */
  entries: readonly (PageEntry<Value> & { isUnread: boolean })[]
  /** It also counts entries that are not loaded. */
  unread: number
  /** Whether `showOlder` would find entries. */
  more: boolean
  /** Marks everything up to the newest entry as read, on all the user's devices. */
  markRead(): Promise<void>
  showOlder(): Promise<void>
  /** Deletes an entry, on all the user's devices. */
  dismiss(offset: string): Promise<void>
}

/** A user's inbox: the newest entries of her log as they arrive, and what her devices share about it. */
export function useInbox<Value = unknown>(table: string, key: string | number, options?: InboxOptions): Inbox<Value>
