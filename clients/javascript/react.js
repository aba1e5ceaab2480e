'use client'
// Hooks for React 18 and later. Each subscribes while its component is mounted, and all below one provider share a connection.
import { createContext, createElement, useContext, useEffect, useMemo, useRef, useState } from 'react'
import { createClient } from './needletail.js'

/** The node gives no longer page. */
const PAGE_SIZE_MAX = 1000
/** An inbox repeats a failed read as often as the client repeats a stream. */
const RETRY_MS_MAX = 5000

const Context = createContext(null)

export function NeedletailProvider({ base, token, fetch, children }) {
  const stableToken = useStable(token)
  const stableFetch = useStable(fetch)
  const client = useMemo(
    () => createClient(base, { token: stableToken, fetch: stableFetch }), [String(base), stableToken, stableFetch])
  return createElement(Context.Provider, { value: client }, children)
}

// A function that is written in place is a new one at each render. That must not end the connection.
// So this returns one function that calls the newest. It returns any other value as it is.
function useStable(value) {
  const newest = useRef(value)
  useEffect(() => { newest.current = value })
  const callNewest = useMemo(() => (...values) => {
    // A browser's `fetch` can't be called as a method of another object.
    const call = newest.current
    return call(...values)
  }, [])
  return typeof value === 'function' ? callNewest : value
}

export function useClient() {
  const client = useContext(Context)
  if (!client) throw new Error("Needletail's hooks need a <NeedletailProvider> above them")
  return client
}

const pathOf = (table, route, key) => `/${table}/${route}/${encodeURIComponent(key)}`
const isGone = ({ event }) => /Deleted|Expired|Evicted/.test(event)
const noEntries = Object.freeze([]), nobody = new Map()
const emptyInbox = Object.freeze({ entries: noEntries, unread: 0, more: false })

// `subscribe(client, update, onState)` returns the function that ends the subscription.
function useSubscription(empty, subscribe, dependencies) {
  const client = useClient()
  const first = useMemo(() => ({ data: empty, state: 'connecting', isClosed: false }), [client, ...dependencies])
  const [latest, setLatest] = useState(null)
  useEffect(() => {
    let now = first, isMounted = true
    const set = (changes) => isMounted && setLatest(now = { ...now, ...changes, first })
    const stop = subscribe(client, (change) => set({ data: change(now.data) }), (state, error) => {
      if (state === 'closed') set({ isClosed: true })
      else if (state === 'reset') set({ data: empty, isClosed: false })
      else if (state === 'refused') set({ data: empty, isClosed: false, state, error })
      else if (now.state !== 'refused') set({ state, error })
    })
    return () => {
      isMounted = false
      stop()
    }
  }, [first])
  // What belongs to an earlier key or user is not shown, not even for one render.
  return latest?.first === first ? latest : first
}

export function useRecord(table, key) {
  const { data: record, state, error } = useSubscription(undefined, (client, update, onState) =>
    client.watch(pathOf(table, 'subscribe', key), (change) => {
      if (isGone(change) || change.event === 'Updated') update(() => change.value)
    }, { onState }), [table, key])
  return { value: record?.value, record, state, error }
}

export function useLog(table, key, { from = 'start', limit = Infinity } = {}) {
  const { data: entries, isClosed, state, error } = useSubscription(noEntries, (client, update, onState) =>
    client.follow(pathOf(table, 'subscribe', key), (entry) => {
      update((entries) => [...entries, entry].slice(-limit))
    }, { from, onState }), [table, key, from, limit])
  return { entries, isClosed, state, error }
}

export function usePresence(table, { me, prefix = '', linger, whileHidden } = {}) {
  const { data: online, state, error } = useSubscription(nobody, (client, update, onState) => {
    const stop = client.watch(`/${table}/subscribe?prefix=${encodeURIComponent(prefix)}`, (change) => {
      if (isGone(change) || change.event === 'Updated') update((before) => {
        const online = new Map(before), name = change.key.slice(prefix.length)
        if (isGone(change)) online.delete(name)
        else online.set(name, change.value?.value)
        return online
      })
    }, { onState })
    const release = me == null ? null : client.hold(pathOf(table, 'key', prefix + me), {
      linger, whileHidden, onState: (state, error) => state === 'refused' && (stop(), onState(state, error)),
    })
    return () => {
      stop()
      release?.()
    }
  }, [table, me, prefix, linger, whileHidden])
  return { online, state, error }
}

export function useInbox(table, key, { pageSize = 20, readTable = 'read', dismissedTable = 'dismissed', dismiss } = {}) {
  const inbox = useRef(null)
  const stableDismiss = useStable(dismiss)
  const { data, state, error } = useSubscription(emptyInbox, (client, update, onState) => {
    const options = { table, key, pageSize, readTable, dismissedTable, dismiss: stableDismiss }
    const opened = new Inbox(client, options, (view) => update(() => view), onState)
    inbox.current = opened
    return () => opened.stop()
  }, [table, key, pageSize, readTable, dismissedTable, stableDismiss])
  const actions = useMemo(() => ({
    markRead: async () => inbox.current?.markRead(),
    showOlder: async () => inbox.current?.showOlder(),
    dismiss: async (offset) => inbox.current?.dismiss(offset),
  }), [])
  return { ...data, ...actions, state, error }
}

/**
 * One user's log, and two records that her devices share. `read/KEY` has the offset up to which she has read.
 * `dismissed/KEY` changes after each deletion, because the log has no event for that.
 */
class Inbox {
  /** Newest first. */
  entries = []
  more = false
  unread = 0
  /** The ends of what was loaded. They stay valid when their entries are dismissed. */
  newest = ''
  oldest = ''
  /** Undefined until it is known. */
  readUpTo = undefined
  /** Reads run one after another, so that an old reply never overwrites a newer one. */
  queue = Promise.resolve()
  /** The methods that wait in the queue, and the timers of those that have failed. */
  due = new Set()
  retryTimers = new Map()
  streamStatus = ['connecting']
  subscriptions = []
  isStopped = false

  constructor(client, options, onView, onState) {
    Object.assign(this, { client, options, onView, onState })
    const onRefusal = (state, error) => state === 'refused' && this.refuse(error)
    // A device that was offline gets each record's latest value when it returns.
    this.watchRecord(options.readTable, onRefusal, (record) => {
      this.readUpTo = record?.value ?? ''
      this.show()
      this.schedule(this.countUnread)
    })
    this.watchRecord(options.dismissedTable, onRefusal, () => this.schedule(this.dropDeleted))
    this.schedule(this.load)
  }

  stop() {
    this.isStopped = true
    for (const stop of this.subscriptions) stop()
    for (const timer of this.retryTimers.values()) clearTimeout(timer)
  }

  async markRead() {
    if (this.newest <= (this.readUpTo ?? '')) return
    await this.client.put(this.path('key', this.options.readTable), this.newest)
  }

  showOlder() {
    return this.inTurn(async () => {
      if (this.more) this.addOlder(await this.page(this.oldest))
    })
  }

  async dismiss(offset) {
    const { dismiss, dismissedTable } = this.options
    if (dismiss) {
      await dismiss(offset)
    } else {
      await this.client.deleteEntry(this.path('entries'), offset)
      await this.client.put(this.path('key', dismissedTable), offset)
    }
    this.entries = this.entries.filter((entry) => entry.offset !== offset)
    this.show()
  }

  /** The stream begins exactly where the first page ends, so no entry is lost or doubled. */
  async load() {
    const [page, read] = await Promise.all([this.page(), this.client.get(this.path('key', this.options.readTable))])
    if (this.isStopped) return
    this.readUpTo ??= read?.value ?? ''
    this.newest = page.entries[0]?.offset ?? ''
    this.addOlder(page)
    const options = { from: this.newest || 'start', onState: (state, error) => this.noteStreamState(state, error) }
    this.subscriptions.push(this.client.follow(this.path('subscribe'), (entry) => this.addNew(entry), options))
    this.schedule(this.countUnread)
  }

  addNew({ event, table, key, initial, ...entry }) {
    this.newest = entry.offset
    this.entries = [entry, ...this.entries]
    this.show()
    this.schedule(this.countUnread)
  }

  addOlder({ entries, more }) {
    this.oldest = entries.at(-1)?.offset ?? this.oldest
    this.entries = [...this.entries, ...entries]
    this.more = more
    this.show()
  }

  /** The node counts, because unread entries may be older than those that are shown. */
  async countUnread() {
    if (this.readUpTo === undefined) return
    this.unread = await this.client.countAfter(this.path('key'), this.readUpTo)
    this.show()
  }

  /** Reads the shown entries again. Those that arrive meanwhile are not in question. */
  async dropDeleted() {
    const missing = new Set(this.entries.map(({ offset }) => offset))
    const oldestShown = this.entries.at(-1)?.offset
    let before
    while (missing.size > 0) {
      const { entries, more } = await this.page(before, Math.min(this.entries.length + 1, PAGE_SIZE_MAX))
      for (const { offset } of entries) missing.delete(offset)
      before = entries.at(-1)?.offset
      if (!more || before <= oldestShown) break
    }
    this.entries = this.entries.filter(({ offset }) => !missing.has(offset))
    this.show()
    this.schedule(this.countUnread)
  }

  noteStreamState(state, error) {
    if (state === 'refused') {
      this.refuse(error)
    } else if (state === 'reset') {
      this.schedule(this.dropDeleted)
    } else if (state !== 'closed') {
      this.streamStatus = [state, error]
      if (this.retryTimers.size === 0) this.onState(state, error)
    }
  }

  /** Queues a method unless it is waiting already. So a burst of events causes one request. */
  schedule(method) {
    if (this.due.has(method)) return
    this.due.add(method)
    this.inTurn(async () => {
      this.due.delete(method)
      clearTimeout(this.retryTimers.get(method))
      await method.call(this)
      const hadFailed = this.retryTimers.delete(method)
      if (hadFailed && this.retryTimers.size === 0) this.onState(...this.streamStatus)
    }).catch((error) => this.retryLater(method, error))
  }

  /** A 401 may pass, as for a login service's new key. The subscriptions decide when it is final. */
  retryLater(method, error) {
    if (this.isStopped) return
    if (error?.isSignedOut || [400, 403, 409].includes(error?.status)) return this.refuse(error)
    const delayMs = RETRY_MS_MAX * (1 + Math.random()) / 2
    this.retryTimers.set(method, setTimeout(() => this.schedule(method), delayMs))
    this.onState('away', error)
  }

  inTurn(task) {
    const result = this.queue.then(() => this.isStopped ? undefined : task())
    this.queue = result.catch(() => {})
    return result
  }

  refuse(error) {
    this.stop()
    this.onState('refused', error)
  }

  show() {
    if (this.isStopped) return
    const entries = this.entries.map((entry) => ({ ...entry, isUnread: entry.offset > this.readUpTo }))
    this.onView({ entries, unread: this.unread, more: this.more })
  }

  watchRecord(table, onState, onRecord) {
    const onChange = (change) => change.event !== 'Published' && onRecord(change.value)
    this.subscriptions.push(this.client.watch(this.path('subscribe', table), onChange, { onState }))
  }

  page(before, limit = this.options.pageSize) {
    return this.client.entries(this.path('entries'), { before, limit })
  }

  path(route, table = this.options.table) {
    return pathOf(table, route, this.options.key)
  }
}
