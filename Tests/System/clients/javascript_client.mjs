// needletail.js with a fake page, network and clock. Arguments choose cases by name.
import { deepStrictEqual as same, match, ok, rejects } from 'node:assert'
import { readFileSync } from 'node:fs'
import { loadInReactNative } from './react_native.mjs'

const CLIENT = new URL('../../../clients/javascript/needletail.js', import.meta.url)
const HTTP = 'http://node.test'
const HTTPS = 'https://node.test'
const INBOX_ROUNDS = 300

/** A request of the client. The test plays the node. */
class Request {
  constructor(url, { method = 'GET', headers, body, signal }, resolve, reject) {
    Object.assign(this, { method, headers, body, signal, resolve, reject })
    this.url = decodeURIComponent(url)
    this.at = Date.now()
    signal?.addEventListener('abort', () => this.fail(signal.reason))
  }

  accept() {
    const body = new ReadableStream({ start: (stream) => { this.stream = stream } })
    this.resolve({ ok: true, body, headers: new Map([['Content-Type', 'text/event-stream']]) })
    this.write('retry: 2000\n')
  }

  reply(body, headers = {}) {
    this.resolve({ ok: true, headers: new Map(Object.entries(headers)), text: async () => JSON.stringify(body) })
  }

  refuse(status, error, headers = {}) {
    this.resolve({ status, headers: new Map(Object.entries(headers)), json: async () => ({ error }) })
  }

  fail(error = new TypeError('Failed to fetch')) {
    this.reject(error)
    this.stream?.error(error)
  }

  /** One byte at a time, so that every line and character is split. */
  write(text) {
    for (const byte of Buffer.from(text)) this.stream.enqueue(Uint8Array.of(byte))
  }

  send(change, field = 'id: 1') {
    this.write(`${field}\ndata: ${JSON.stringify({ table: 't', ...change })}\n\n`)
  }
}

/** Replaces the globals that the client uses. */
class World {
  now = 0
  timers = new Set()
  requests = []
  warnings = []
  window = new EventTarget()
  answer = (request) => request.accept()

  constructor(client) {
    this.client = client
    const world = this
    const globals = {
      document: Object.assign(new EventTarget(), { hidden: false }),
      navigator: { connection: Object.assign(new EventTarget(), { type: 'wifi', rtt: 50 }) },
      addEventListener: (name, listener) => this.window.addEventListener(name, listener),
      setTimeout: (action, delayMs = 0) => {
        const timer = { action, at: this.now + delayMs }
        this.timers.add(timer)
        return timer
      },
      clearTimeout: (timer) => this.timers.delete(timer),
      fetch: (url, init) => new Promise((resolve, reject) => {
        init.signal?.throwIfAborted()
        this.requests.push(new Request(url, init, resolve, reject))
        this.answer(this.last)
      }),
      PerformanceObserver: class {
        constructor(listener) {
          world.reveal = (nextHopProtocol) => listener({ getEntries: () => [{ name: HTTPS, nextHopProtocol }] })
        }
        observe() {}
      },
    }
    for (const [name, value] of Object.entries(globals)) {
      Object.defineProperty(globalThis, name, { value, configurable: true })
    }
    Date.now = () => this.now
    // Each backoff is as long as it can be.
    Math.random = () => 1
    console.warn = (text) => this.warnings.push(text)
  }

  /** Loads the client anew, and returns the `fetch` that can stream. */
  enterReactNative() {
    const { client, streamingFetch } = loadInReactNative(readFileSync(CLIENT, 'utf8'))
    this.client = client
    return streamingFetch
  }

  get last() {
    return this.requests.at(-1)
  }

  get open() {
    return this.requests.filter(({ signal }) => signal && !signal.aborted)
  }

  get sentTokens() {
    return this.requests.map(({ headers }) => headers.Authorization?.replace('Bearer ', ''))
  }

  get pauses() {
    return this.requests.slice(1).map(({ at }, index) => at - this.requests[index].at)
  }

  async pass(ms = 100) {
    const end = this.now + ms
    while (true) {
      await new Promise(setImmediate)
      const [timer] = [...this.timers].sort((a, b) => a.at - b.at)
      if (!timer || timer.at > end) break
      this.timers.delete(timer)
      this.now = Math.max(this.now, timer.at)
      timer.action()
    }
    this.now = end
  }

  fire(target, name) {
    target.dispatchEvent(Object.assign(new Event(name), { persisted: true }))
    return this.pass()
  }

  setHidden(isHidden) {
    document.hidden = isHidden
    return this.fire(document, 'visibilitychange')
  }

  /** Returns the answer or the error, and when it came. */
  async append(options, value = 1) {
    const result = this.client.append('/t/append/k', value, { base: HTTP, ...options })
      .then((answer) => ({ answer, at: this.now }), (error) => ({ error, at: this.now }))
    await this.pass(3_600_000)
    return result
  }

  /** `outcomeOf` gives the status of a key in a request. Returns the result or the error, and the keys of each request. */
  async appendMany(keys, value, outcomeOf) {
    const sent = []
    this.answer = (request) => {
      const { keys } = JSON.parse(request.body)
      sent.push(keys)
      const statuses = keys.map((key) => [key, outcomeOf(key, keys, sent.length)])
      const wholeStatus = statuses.find(([, status]) => status === 403 || status === 413)?.[1]
      if (wholeStatus) return request.refuse(wholeStatus)
      const offsets = statuses.filter(([, status]) => status === 201).map(([key]) => [key, '07'])
      const errors = statuses.filter(([, status]) => status !== 201).map(([key, status]) => [key, { status }])
      request.reply({ offsets: Object.fromEntries(offsets), errors: Object.fromEntries(errors) })
    }
    const result = this.client.appendMany(`${HTTP}/t/append`, keys, value).catch((error) => ({ error }))
    await this.pass(3_600_000)
    return { ...await result, sent, sizes: sent.map(({ length }) => length) }
  }

  /**
   * Each value is its entry's position. `outcomeOf` gives the status of a request, or a list with that of each entry.
   * Returns the result, and the suffix of the idempotency key and the values of each request.
   */
  async appendEntries(keys, outcomeOf, fields) {
    const sent = []
    this.answer = (request) => {
      const values = JSON.parse(request.body).entries.map(({ value }) => value)
      sent.push([request.headers['Idempotency-Key'].replace('mine', ''), values])
      const outcome = outcomeOf(values, sent.length)
      if (!Array.isArray(outcome)) return request.refuse(outcome)
      const offsets = outcome.map((status, index) => status === 201 ? offsetOf(values[index]) : null)
      const errors = outcome.map((status, index) => [index, { status }]).filter(([index]) => !offsets[index])
      request.reply({ offsets, errors: Object.fromEntries(errors) })
    }
    const entries = Array.from(keys, (key, value) => ({ key, value, ...fields }))
    const result = this.client.appendEntries(`${HTTP}/t/append`, entries, { idempotencyKey: 'mine' })
    await this.pass(3_600_000)
    const { offsets, errors } = await result
    const statuses = offsets.map((offset, position) => offset === offsetOf(position) ? 201 : errors[position].status)
    return { statuses, errors, sent, sizes: sent.map(([suffix, { length }]) => `${length}${suffix}`) }
  }

  read(token) {
    return this.client.get(`${HTTP}/t/key/k`, { token })
  }

  async listen(options, path = '/t/subscribe', verb = 'watch') {
    const events = []
    const states = []
    const onState = (state) => states.push(state)
    const stop = this.client[verb](path, (event) => events.push(event), { base: HTTP, onState, ...options })
    await this.pass()
    return { events, states, stop }
  }
}

const offsetOf = (number) => String(number).padStart(4, '0')

/** A node with the inbox `t/k`, and one device. An entry's value is its offset's number. */
class InboxScene {
  /** Each version of the log. A node that lags answers from an earlier one. */
  versions = [{ entries: [], revision: 100, end: offsetOf(0), first: offsetOf(0) }]
  /** The events that the stream has not delivered, and the reads that have no reply. */
  events = []
  reads = []
  states = []
  shown = undefined
  keep = 1000
  pageEntriesMax = 1000

  constructor(world, entryCount) {
    this.world = world
    for (const _ of numbers(entryCount)) this.append()
    world.answer = (request) => {
      if (request.url.includes('/entries/')) return this.reads.push(request)
      if (request.url.includes('/mark/')) return request.reply(this.mark(JSON.parse(request.body)))
      this.stream = request
      request.accept()
      this.events = []
      this.announce()
    }
  }

  get log() {
    return this.versions.at(-1)
  }

  async open(options) {
    const onState = (state, error) => this.states.push(error ? `${state}: ${error.message}` : state)
    this.inbox = this.world.client.inbox('t/k', (view) => { this.shown = InboxScene.describe(view) }, { base: HTTP, limit: 3, onState, ...options })
    await this.world.pass()
    await this.deliver()
    return this
  }

  /** The count, the values with `*` if unread, and `…` if there are more. */
  static describe({ entries, unread, more }) {
    return `${unread} [${entries.map(({ value, state }) => value + (state === 'unread' ? '*' : ''))}]${more ? '…' : ''}`
  }

  change(changes, event) {
    const log = { ...this.log, ...changes }
    log.unread = log.entries.filter(({ state }) => state === 'unread').length
    this.versions.push(log)
    this.events.push({ ...event, unread: log.unread, first: log.first, revision: log.revision })
    return { unread: log.unread }
  }

  announce(changes) {
    this.change(changes, { event: 'following', offset: changes?.end ?? this.log.end })
  }

  /** `replaced` is the older entry. */
  append(replaced, state = 'unread') {
    const value = Number(this.log.end) + 1
    const entry = { offset: offsetOf(value), state, time: value * 1000, value }
    const entries = [entry, ...this.log.entries.filter((other) => other !== replaced)]
    const first = entries.splice(this.keep)[0]?.offset ?? this.log.first
    const revision = this.log.revision + (replaced ? 1 : 0)
    this.change({ entries, first, revision, end: entry.offset }, { event: 'Appended', ...entry, replaces: replaced?.offset })
  }

  remove(offset) {
    const entries = this.log.entries.filter((entry) => entry.offset !== offset)
    this.change({ entries, revision: this.log.revision + 1 }, { event: 'removed', offset })
  }

  mark(mark) {
    const isMarked = ({ offset, state }) => mark.offsets ? mark.offsets.includes(offset) : offset <= mark.up_to && state === 'unread'
    const entries = this.log.entries.map((entry) => isMarked(entry) ? { ...entry, state: mark.state } : entry)
    return this.change({ entries, revision: this.log.revision + 1 }, { event: 'marked', ...mark })
  }

  page({ states, before, limit }, { entries, unread, revision } = this.log) {
    const matching = entries.filter(({ offset, state }) => states.includes(state) && (!before || offset < before))
    return { entries: matching.slice(0, limit), more: matching.length > limit, unread, revision }
  }

  deliver(count = this.events.length) {
    for (const event of this.events.splice(0, count)) {
      this.stream.send({ key: 'k', ...event }, /^[a-z]/.test(event.event) ? `event: ${event.event}` : 'id: 1')
    }
    return this.world.pass(0)
  }

  /** Answers the oldest read. Only a strong one is never behind. */
  answer(log = this.log) {
    const request = this.reads.shift()
    const { state, before, limit } = Object.fromEntries(new URL(request.url).searchParams)
    const query = { states: state.split(','), before, limit: Math.min(limit, this.pageEntriesMax) }
    request.reply(this.page(query, request.headers['X-Consistency'] === 'strong' ? this.log : log))
    return this.world.pass(0)
  }

  async settle() {
    await this.deliver()
    while (this.reads.length > 0) await this.answer()
    return this.shown
  }
}

const updated = (key, version) => ({ event: 'Updated', key, value: { version, timestamp: 1 } })
const numbers = (length) => Array.from({ length }, (_, number) => number)
const storeAll = (values) => values.map(() => 201)
const hang = () => new Promise(() => {})
const after = (delayMs, value) => new Promise((resolve) => setTimeout(() => resolve(value), delayMs))
const jwt = (claims) => `head.${Buffer.from(JSON.stringify(claims)).toString('base64url')}.signature`

/** A token function that counts its calls. `make` gets the number of the call. */
function counted(make = (number) => `token${number}`) {
  const token = async () => {
    token.calls += 1
    return make(token.calls)
  }
  token.calls = 0
  return token
}

const tests = {
  async 'resumes at once after each event of the browser, and tells of the gap'(world) {
    const { states } = await world.listen()
    world.last.send(updated('a', 1), 'id: 7')
    await world.pass()
    const events = [
      [world.window, 'online'], [world.window, 'pageshow'], [navigator.connection, 'change'],
      [document, 'resume'], [document, 'visibilitychange'],
    ]
    for (const [target, name] of events) {
      states.length = 0
      await world.fire(target, name)
      same([name, ...states], [name, 'away', 'live'])
      same(world.open.map(({ headers }) => headers['Last-Event-ID']), ['7'])
    }
  },

  async 'keeps its stream when only the estimate of the speed changes'(world) {
    const { states } = await world.listen()
    navigator.connection.rtt = 100
    await world.fire(navigator.connection, 'change')
    same(states, ['live'])
  },

  async 'is away while offline'(world) {
    const { states } = await world.listen()
    world.answer = hang
    await world.fire(world.window, 'offline')
    same(states, ['live', 'away'])
  },

  async 'has no stream while the page is frozen or in the back/forward cache'(world) {
    await world.listen({ base: HTTPS })
    for (const [target, leave, back] of [[document, 'freeze', 'resume'], [world.window, 'pagehide', 'pageshow']]) {
      await world.fire(target, leave)
      same(world.open.length, 0)
      await world.fire(target, back)
      same(world.open.length, 1)
    }
  },

  async 'retries every 5 s while visible and every 30 s while hidden, and warns once'(world) {
    world.answer = (request) => request.fail()
    await world.listen({ base: HTTPS })
    await world.pass(20_000)
    same(world.pauses, [1000, 2000, 4000, 5000, 5000])
    await world.setHidden(true)
    await world.pass(70_000)
    same(world.pauses.at(-1), 30_000)
    same(world.warnings.length, 1)
  },

  async 'obeys Retry-After, but for at most 5 s while visible'(world) {
    const seconds = ['3', '60', '60']
    world.answer = (request) => request.refuse(429, 'Slow down', { 'Retry-After': seconds.shift() })
    await world.listen({ base: HTTPS })
    await world.pass(5000)
    await world.setHidden(true)
    await world.pass(70_000)
    same(world.pauses, [4000, 5000, 64_000])
  },

  async 'draws a delay of 2.5 to 5 s when Retry-After is longer'(world) {
    const draws = [0, 0.5, 0.2, 1]
    world.answer = (request) => {
      const draw = draws.shift()
      Math.random = () => draw
      request.refuse(429, 'Slow down', { 'Retry-After': '60' })
    }
    await world.listen()
    await world.pass(10_000)
    same(world.pauses, [2500, 3750, 3000])
  },

  async 'keeps its place in a crowd after a goodbye or a crash, and while the node is down'(world) {
    const advise = (ms, end) => (request) => {
      request.accept()
      request.write(`retry: ${ms}\n`)
      setTimeout(() => end(request), 1000)
    }
    const crash = (request) => request.fail()
    const answers = [
      advise(9000, (request) => request.stream.close()), crash,
      advise(20_000, crash), crash,
      advise(2000, crash), (request) => request.accept(),
    ]
    world.answer = (request) => answers.shift()(request)
    await world.listen()
    await world.pass(70_000)
    same(world.pauses, [1000 + 9000, 9000, 1000 + 20_000, 20_000, 1000 + 1000])
  },

  async 'retries beside a request that hangs, and still gets through a slow link'(world) {
    world.answer = (request) => setTimeout(() => request.accept(), 18_000)
    const { states } = await world.listen()
    await world.pass(17_000)
    same(world.pauses, [5000, 5000, 5000])
    same([world.open.length, states.at(-1)], [2, 'away'])
    await world.pass(1000)
    same([world.open.length, states.at(-1)], [1, 'live'])
  },

  async 'gets past five dead sockets and a call of the token function that hangs within 2 s'(world) {
    const tokens = ['old', hang(), 'new']
    const { states } = await world.listen({ token: () => tokens.shift() })
    world.answer = (request) => {
      if (world.requests.length > 6) request.accept()
    }
    await world.fire(world.window, 'online')
    await world.pass(1500)
    same(states, ['live', 'away', 'live'])
    same(world.open.map(({ headers }) => headers.Authorization), ['Bearer new'])
  },

  async 'never sends its old token while a slow function fetches the new one'(world) {
    let current = 'old'
    const { states } = await world.listen({ token: () => after(2000, current) })
    await world.pass(2000)
    current = 'new'
    await world.fire(world.window, 'online')
    await world.pass(5000)
    same(states, ['live', 'away', 'live'])
    same(world.requests.flatMap(({ headers }) => headers.Authorization ?? []), ['Bearer old', 'Bearer new'])
  },

  async 'does not go live again when a slow function says that the user has signed out'(world) {
    world.answer = (request) => {
      if (request.headers.Authorization || request.url.endsWith('/health')) request.accept()
      else request.refuse(401, 'Sign in')
    }
    const tokens = ['old']
    const { states } = await world.listen({ token: () => after(600, tokens.shift()) })
    await world.pass(1000)
    await world.fire(world.window, 'online')
    await world.pass(2000)
    same([states, world.open.length, world.timers.size], [['live', 'away', 'refused'], 0, 0])
  },

  async 'says that nobody is signed in when the token function returns nothing'(world) {
    world.answer = (request) => request.refuse(401, 'This needs a token: get one with POST /auth/NAME')
    const reports = []
    await world.listen({ token: () => undefined, onState: (state, error) => reports.push(`${state}: ${error.message}`) })
    same(reports, ['refused: Nobody is signed in: the option `token` gave no token'])
  },

  async 'calls a token function again that has thrown or hangs'(world) {
    const calls = [() => { throw new Error('No backend') }, hang, () => 'good']
    const { states } = await world.listen({ token: () => calls.shift()() })
    await world.pass(6000)
    same(states, ['away', 'away', 'live'])
    match(world.warnings[0], /No backend/)
  },

  async 'renews a token that is about to expire'(world) {
    const tokens = ['first', 'second']
    await world.listen({ token: async () => tokens.shift() })
    await world.pass(6000)
    world.last.write('event: expiring\ndata: {}\n\n')
    await world.pass()
    same(world.open.map(({ headers }) => headers.Authorization), ['Bearer second'])
  },

  async 'renews after 5 s a token that was about to expire from the start'(world) {
    const tokens = ['first', 'second']
    await world.listen({ token: async () => tokens.shift() })
    world.last.write('event: expiring\ndata: {}\n\n')
    await world.pass(20_000)
    same([world.pauses, world.last.headers.Authorization], [[5000], 'Bearer second'])
  },

  async 'keeps a token until it nears its end, whatever the clock of the device says'(world) {
    world.answer = (request) => request.reply({})
    // The claims are seconds from the device's now.
    const cases = [
      ['an hour', { iat: 0, exp: 3600 }, 3540],
      ['a short life', { iat: 0, exp: 10 }, 5],
      ['no iat', { exp: 3600 }, 3540],
      ['signed long ago', { iat: -3000, exp: 600 }, 540],
      ['a clock that is ahead', { iat: -7200, exp: -3600 }, 3540],
      ['a clock that is behind', { iat: 7200, exp: 10_800 }, 3540],
      ['a clock that is ahead, and no iat', { exp: -3600 }, 60],
      ['an API key', null, 60],
    ]
    for (const [name, claims, keptS] of cases) {
      const nowS = world.now / 1000
      const times = Object.entries(claims ?? {}).map(([claim, seconds]) => [claim, nowS + seconds])
      const token = counted(() => claims ? jwt({ sub: 'é???>>>', ...Object.fromEntries(times) }) : 'ntl_key')
      const calls = []
      for (const seconds of [0, keptS - 1, 1]) {
        await world.pass(seconds * 1000)
        await world.read(token)
        calls.push(token.calls)
      }
      same([name, ...calls], [name, 1, 1, 2])
    }
  },

  async 'asks for one token for twenty watches that begin one after another, and their requests'(world) {
    world.answer = (request) => request.url.includes('subscribe') ? request.accept() : request.reply({})
    const token = counted(() => after(1000, 'slow'))
    for (let row = 0; row < 20; row++) {
      world.read(token)
      await world.listen({ token }, `/t/subscribe/${row}`)
    }
    same([token.calls, new Set(world.sentTokens)], [1, new Set(['slow'])])
  },

  async 'repeats requests once with one fresh token when the node denies the kept one'(world) {
    for (const status of [401, 403]) {
      const token = counted()
      world.answer = (request) => request.reply({})
      await world.read(token)
      world.answer = (request) => request.headers.Authorization === 'Bearer token1' ? request.refuse(status) : request.reply('new')
      same([await Promise.all([world.read(token), world.read(token)]), token.calls], [['new', 'new'], 2])
      world.answer = (request) => request.refuse(status)
      same([await world.read(token).catch((error) => error.status), token.calls], [status, 3])
    }
  },

  async 'opens a topic that only a fresh token allows, without a warning'(world) {
    world.answer = (request) => {
      if (request.url.includes('room') && request.headers.Authorization === 'Bearer token1') request.refuse(403)
      else request.accept()
    }
    const token = counted()
    await world.listen({ token })
    const { states } = await world.listen({ token }, '/room/subscribe')
    same([states, world.warnings], [['live'], []])
  },

  async 'keeps its token through a cut, but not when the stream has expired'(world) {
    await world.listen({ token: counted() })
    world.last.fail()
    await world.pass(1100)
    world.last.write('event: expired\ndata: {}\n\n')
    world.last.stream.close()
    await world.pass(2100)
    same(world.sentTokens, ['token1', 'token1', 'token2'])
  },

  async 'keeps no token of a function that returns at once, and does not remember a sign-out'(world) {
    world.answer = (request) => request.reply({})
    const users = ['alice', 'bob', Promise.resolve(null), Promise.resolve('carol')]
    const token = () => users.shift()
    while (users.length > 0) await world.read(token)
    same(world.sentTokens, ['alice', 'bob', undefined, 'carol'])
  },

  async 'asks for the token of the next user when all watches have stopped, and for a new client'(world) {
    const token = counted()
    const { stop } = await world.listen({ token })
    stop()
    await world.listen({ token })
    world.answer = (request) => request.reply({})
    await world.client.createClient(HTTP, { token }).get('/t/key/k')
    same(world.sentTokens, ['token1', 'token2', 'token3'])
  },

  async 'does not wait for a call of the token function that is 5 s old, nor keep its late token'(world) {
    world.answer = (request) => request.reply({})
    const token = counted((number) => number === 1 ? after(6000, 'late') : 'new')
    for (const ms of [5000, 2000, 0]) {
      world.read(token)
      await world.pass(ms)
    }
    same(world.sentTokens, ['new', 'late', 'new'])
  },

  async 'outlasts the 65 s in which a node may lack a new key, at each rotation'(world) {
    const { states } = await world.listen({ token: async () => 'token' })
    for (const rotation of [1, 2]) {
      world.answer = (request) => request.refuse(401, 'Wrong signature')
      world.last.fail()
      await world.pass(66_000)
      world.answer = (request) => request.accept()
      await world.pass(5100)
      same([rotation, states.at(-1)], [rotation, 'live'])
    }
  },

  async 'warns of a wrong secret at once, and is refused after 70 s of trying'(world) {
    world.answer = (request) => request.refuse(401, 'Wrong signature')
    const { states } = await world.listen({ token: async () => 'token' })
    match(world.warnings[0], /keeps trying.*Wrong signature/)
    await world.setHidden(true)
    await world.pass(100_000)
    await world.setHidden(false)
    same(states.at(-1), 'away')
    await world.pass(75_000)
    same([states.at(-1), world.timers.size, world.warnings.length], ['refused', 0, 2])
    match(world.warnings[1], /refused with 401. Wrong signature/)
  },

  async 'is refused at once by a 401 for a fixed token, for none, or from the token function'(world) {
    world.answer = (request) => request.refuse(401, 'No')
    for (const token of ['fixed', () => null, () => Promise.reject({ status: 401 })]) {
      const { states } = await world.listen({ token })
      same(states, ['refused'])
    }
  },

  async 'warns of a forbidden topic without onState, and goes on with the others'(world) {
    world.answer = (request) => {
      if (request.url.includes('secret')) request.refuse(403, 'Not yours')
      else request.accept()
    }
    const { states } = await world.listen()
    await world.listen({ onState: undefined }, '/secret/subscribe')
    same(world.warnings, [`Needletail: ${HTTP}/secret/subscribe was refused with 403. Not yours`])
    same(states.at(-1), 'live')
  },

  async 'is not live when a full node answers 200 and closes'(world) {
    world.answer = (request) => {
      request.accept()
      request.stream.close()
    }
    const { states } = await world.listen()
    await world.pass(2000)
    same([states, world.pauses], [['away', 'away'], [2000]])
  },

  async 'notices within a second that the machine has slept'(world) {
    const { states } = await world.listen()
    Date.now = () => world.now + 60_000
    await world.pass(1000)
    same(states, ['live', 'away'])
  },

  async 'pauses while hidden over HTTP/1.1, and then delivers only what has changed'(world) {
    const { events, states } = await world.listen()
    for (const key of ['same', 'é', 'gone']) world.last.send(updated(key, 1))
    await world.pass()
    await world.setHidden(true)
    same([states, world.open.length, world.timers.size], [['live', 'away'], 0, 0])
    await world.setHidden(false)
    world.last.write('event: reset\ndata: {}\n\n')
    world.last.send(updated('same', 1), 'retry: 2000')
    world.last.send(updated('é', 2))
    await world.pass()
    same(events.slice(3).map(({ event, key }) => `${event} ${key}`), ['Updated é', 'Deleted gone'])
  },

  async 'keeps its stream while hidden over HTTP/2'(world) {
    const { states } = await world.listen({ base: HTTPS })
    await world.setHidden(true)
    same(world.last.method, 'HEAD')
    world.reveal('h2')
    await world.pass(5000)
    same(states, ['live'])
  },

  async 'pauses a background tab until it knows that the node speaks HTTP/2'(world) {
    document.hidden = true
    const { states } = await world.listen({ base: HTTPS })
    world.reveal('')
    await world.pass(1000)
    same(states, ['live', 'away'])
    for (const [protocol, streams] of [['h2', 1], ['http/1.1', 0]]) {
      world.reveal(protocol)
      await world.pass()
      same(world.open.length, streams)
    }
  },

  async 'finds the end of a log before a background tab pauses'(world) {
    document.hidden = true
    await world.listen({}, '/t/subscribe/log', 'follow')
    world.last.send({ key: 'log', offset: '05' }, 'event: following')
    await world.pass()
    same(world.open.length, 0)
    await world.setHidden(false)
    match(world.last.url, /from=t\/log:05$/)
  },

  async 'goes on at its offset after a reset, and returns within a second of a crash'(world) {
    const { states } = await world.listen({ from: '05' }, '/t/subscribe/log', 'follow')
    world.last.send({ key: 'log', offset: '05' }, 'event: reset')
    await world.pass()
    world.last.fail()
    await world.pass(1100)
    same(states, ['live', 'reset', 'away', 'live'])
    match(world.last.url, /from=t\/log:05$/)
  },

  async 'repeats an append with the same key and body'(world) {
    const value = { attempts: 0 }
    const answers = [
      (request) => request.fail(),
      hang,
      (request) => request.refuse(502),
      (request) => request.refuse(503, 'No majority', { 'Retry-After': '1' }),
      (request) => request.refuse(504),
      (request) => request.reply({ offset: '07' }),
    ]
    world.answer = (request) => answers[value.attempts++](request)
    same((await world.append({}, value)).answer, { offset: '07' })
    same(world.pauses, [100, 5200, 400, 1800, 1600])
    same(new Set(world.requests.map(({ headers, body }) => headers['Idempotency-Key'] + body)).size, 1)
    match(world.last.headers['Idempotency-Key'], /^[0-9a-f]{16}$/)
    same([world.requests[0].headers.Connection, world.last.headers.Connection], [undefined, 'close'])
  },

  async 'gives an append up after a minute'(world) {
    world.answer = hang
    const { error, at } = await world.append()
    same([error.name, at, world.requests.length], ['TimeoutError', 60_000, 6])
  },

  async 'does not repeat an append that is refused, or whose key the node may have forgotten'(world) {
    world.answer = (request) => request.refuse(409, 'Another value')
    same((await world.append({ idempotencyKey: 'mine' })).error.status, 409)
    same(world.requests.map(({ headers }) => headers['Idempotency-Key']), ['mine'])
    world.answer = (request) => {
      request.fail()
      setTimeout(() => { world.now += 300_000 }, 10)
    }
    await world.append({ retryFor: 3600 })
    same(world.requests.length, 2)
  },

  async 'splits a batch by keys and by bytes, names each key once, and sends one idempotency key'(world) {
    const { offsets, sizes } = await world.appendMany([...numbers(2001), '7', '__proto__'], 1, () => 201)
    same([sizes, Object.keys(offsets).length], [[1000, 1000, 2], 2002])
    same(new Set(world.requests.map(({ headers }) => headers['Idempotency-Key'])).size, 1)
    // With its quotes, this value has 32 KiB.
    same((await world.appendMany(numbers(600), 'é'.repeat(16_383), () => 201)).sizes, [512, 88])
    same(await world.appendMany([], 1, () => 201), { offsets: {}, errors: {}, sent: [], sizes: [] })
  },

  async 'halves a batch that the node finds too large'(world) {
    const { offsets, sizes } = await world.appendMany(numbers(10), 1, (_, keys) => keys.length > 4 ? 413 : 201)
    same([sizes, Object.keys(offsets).length], [[10, 5, 2, 2, 2, 2, 2], 10])
    same((await world.appendMany(numbers(2), 1, () => 413)).error.status, 413)
  },

  async 'repeats only the keys of unknown outcome in a batch, and reports those that remain'(world) {
    const outcomeOf = (key, _, attempt) => ({ good: 201, full: 507, late: attempt < 3 ? 503 : 201, lost: 503 })[key]
    const { offsets, errors, sent } = await world.appendMany(['good', 'full', 'late', 'lost'], 1, outcomeOf)
    same([offsets, errors], [{ good: '07', late: '07' }, { full: { status: 507 }, lost: { status: 503 } }])
    same(sent.slice(1, 4), [['late', 'lost'], ['late', 'lost'], ['lost']])
    ok(world.last.at > 55_000 && world.last.at < 60_000)
  },

  async 'throws when a whole batch is refused, or its keys are a text'(world) {
    const { error, sizes } = await world.appendMany(['a', 'b'], 1, () => 403)
    same([error.status, sizes], [403, [2]])
    same((await world.appendMany('17', 1, () => 201)).error.name, 'TypeError')
  },

  async 'splits different entries by count and by bytes, and keeps those of one key together'(world) {
    const keys = numbers(1500).map((number) => number % 20)
    const { sizes, statuses } = await world.appendEntries(keys, storeAll)
    same([sizes, statuses], [['975#0', '525#0'], storeAll(keys)])
    same((await world.appendEntries('k'.repeat(201), storeAll)).sizes, ['100#0', '100#100', '1#200'])
    const large = { id: 'é'.repeat(200_000) }
    same((await world.appendEntries('abccc', storeAll, large)).sizes, ['2#0', '2#0', '1#2'])
    same((await world.appendEntries([], storeAll)).sent, [])
  },

  async 'repeats all entries of a key that has got 503, and keeps what was confirmed'(world) {
    const outcomes = [[201, 503, 201, 409], [503, 503], [201, 201]]
    const { sent, statuses } = await world.appendEntries('abac', (_, attempt) => outcomes[attempt - 1])
    same([sent.map(([, values]) => values), statuses], [[[0, 2, 1, 3], [0, 2], [0, 2]], [201, 201, 201, 409]])
    const { errors } = await world.appendEntries('aa', (_, attempt) => attempt === 1 ? [201, 503] : [503, 503])
    same(errors, { 1: { status: 503 } })
  },

  async 'sends no later entry of a key whose earlier one was never confirmed'(world) {
    const outcomeOf = (values) => values.length > 2 ? 413 : values.map((value) => value === 1 ? 503 : 201)
    const { sent, statuses } = await world.appendEntries('aaaab', outcomeOf)
    same(statuses, [201, 503, 503, 503, 201])
    ok(sent.every(([suffix]) => suffix === '#0'))
  },

  async 'does not split the entries of a key that a node with a higher limit may have stored'(world) {
    const firstGets = (status) => (values, attempt) => {
      if (attempt === 1) return status
      return values.length > 1 ? 413 : [201]
    }
    same((await world.appendEntries('aab', firstGets(504))).statuses, [503, 503, 201])
    same((await world.appendEntries('aab', firstGets(429))).statuses, [201, 201, 201])
  },

  async 'sends nothing if an entry lacks its key or value, or a time is no valid Date'(world) {
    const good = { key: 'k', value: null }
    for (const bad of [{ key: 'k' }, { value: 1 }, { ...good, time: new Date('soon') }, { ...good, time: 5 }]) {
      await rejects(world.client.appendEntries(`${HTTP}/t/append`, [good, bad]), { name: 'TypeError' })
    }
    same(world.requests, [])
  },

  async 'refuses an option of the Python client, instead of ignoring it'(world) {
    for (const options of [{ keep: 2 }, { ttl: '30s' }, { if_version: 1 }]) {
      await rejects(world.client.append(`${HTTP}/t/append/k`, 1, options), { name: 'TypeError' })
    }
    same(world.requests, [])
  },

  async 'sends 100 entries of a key at a time, and none behind one that got 507'(world) {
    world.answer = (request) => {
      const offsets = Array(100).fill('07').fill(null, 99)
      request.reply({ offsets, errors: { 99: { status: 507, error: 'Full' } } })
    }
    const entries = Array(101).fill({ key: 'k', value: 1 })
    const { errors } = await world.client.appendEntries(`${HTTP}/t/append`, entries)
    same(world.requests.map(({ body }) => JSON.parse(body).entries.length), [100])
    same(Object.values(errors).map(({ status }) => status), [507, 507])
  },

  async 'sends hooks, state and time with each kind of append'(world) {
    world.answer = (request) => request.reply({ offsets: ['07'], errors: {} })
    const client = world.client.createClient(HTTP, { hooks: false, state: 'read', time: new Date(5000) })
    await client.append('/t/append/k', 1)
    await client.appendMany('/t/append', ['k'], 1)
    await client.appendEntries('/t/append', [{ key: 'k', value: 1, hooks: true, time: new Date(6000) }])
    same(world.requests.map(({ url }) => url.split('?')[1]), Array(3).fill('hooks=false&state=read&time=5000'))
    same(JSON.parse(world.last.body).entries, [{ key: 'k', value: 1, hooks: true, time: 6000 }])
  },

  async 'takes the version from the ETag of a page, and appends nothing if that was missing'(world) {
    const versionWith = async (headers) => {
      world.answer = (request) => request.reply({ entries: [] }, headers)
      return (await world.client.entries(`${HTTP}/t/entries/k`)).version
    }
    same(await versionWith({ ETag: 'W/"12-00000000000000ab-gzip"' }), 12)
    const { error } = await world.append({ ifVersion: await versionWith({}) })
    same([error.name, world.last.method], ['TypeError', 'GET'])
  },

  async 'gives the entries of an inbox a Date, from a page and from an event'(world) {
    const scene = new InboxScene(world, 1)
    let times
    world.client.inbox('t/k', ({ entries }) => { times = entries.map(({ time }) => time) }, { base: HTTP })
    await world.pass()
    await scene.settle()
    scene.append()
    await scene.deliver()
    same([times, scene.reads], [[new Date(2000), new Date(1000)], []])
  },

  async 'sends no DELETE for an entry without an offset'(world) {
    const error = await world.client.deleteEntry(`${HTTP}/t/key/k`).catch((error) => error)
    same([error.name, world.requests], ['TypeError', []])
  },

  async 'reads no page of an inbox while its events explain the revision'(world) {
    const scene = await new InboxScene(world, 5).open()
    same([scene.shown, scene.states], [undefined, []])
    same([await scene.settle(), scene.states], ['5 [5*,4*,3*]…', ['live']])
    same(scene.stream.url, `${HTTP}/subscribe?topic=t/k&from=t/k:end&states=true`)
    scene.append()
    scene.append(scene.log.entries[1])
    scene.mark({ up_to: offsetOf(4), state: 'read' })
    scene.remove(offsetOf(6))
    same([await scene.settle(), world.requests.length], ['1 [7*,4,3]…', 2])
  },

  async 'reads an inbox again after a gap in its revisions, and when its list gets short'(world) {
    const scene = await new InboxScene(world, 9).open()
    await scene.settle()
    scene.remove(offsetOf(9))
    scene.events.pop()
    scene.append()
    same(await scene.settle(), '9 [10*,8*,7*]…')
    scene.mark({ offsets: [10, 8, 7, 6].map(offsetOf), state: 'archived' })
    same(await scene.settle(), '5 [5*,4*,3*]…')
  },

  async 'discards a page of an inbox that is behind the stream'(world) {
    const scene = new InboxScene(world, 2)
    const beforeMark = scene.log
    scene.mark({ up_to: offsetOf(2), state: 'read' })
    const beforeAppend = scene.log
    scene.append()
    await scene.open()
    await scene.answer(beforeMark)
    await world.pass(1000)
    await scene.answer(beforeAppend)
    same(scene.shown, undefined)
    same(await scene.settle(), '1 [3*,2,1]')
  },

  async 'joins the short pages of an inbox, unless a later one is behind'(world) {
    const scene = Object.assign(new InboxScene(world, 3), { pageEntriesMax: 2 })
    const beforeMark = scene.log
    scene.mark({ up_to: offsetOf(3), state: 'read' })
    await scene.open()
    await scene.answer()
    await scene.answer(beforeMark)
    await world.pass(1000)
    same([scene.shown, await scene.settle()], [undefined, '0 [3,2,1]'])
  },

  async 'takes a lower revision from `following`, and forgets an inbox that is gone'(world) {
    const scene = await new InboxScene(world, 2).open()
    await scene.settle()
    scene.announce({ ...scene.versions[1], revision: 50 })
    same(await scene.settle(), '1 [1*]')
    scene.announce()
    scene.events.push({ event: 'Expired' })
    same(await scene.settle(), '0 []')
    scene.versions.push({ ...scene.log, entries: [], revision: 200 })
    scene.append()
    same(await scene.settle(), '1 [2*]')
  },

  async 'shows a mark while the stream is stuck, and leaves unseen entries unread'(world) {
    const scene = await new InboxScene(world, 2).open()
    await scene.settle()
    scene.append()
    await scene.inbox.markAllRead()
    await scene.answer()
    same(scene.shown, '1 [3*,2,1]')
    await scene.deliver(1)
    same([scene.shown, await scene.settle()], ['1 [3*,2,1]', '1 [3*,2,1]'])
  },

  async 'repeats a failed read of an inbox, until it is refused or closed'(world) {
    const scene = await new InboxScene(world, 5).open({ token: 'new' })
    for (const status of [503, 401, 500]) {
      scene.reads.shift().refuse(status, 'Not now')
      await world.pass(4000)
    }
    same([await scene.settle(), world.pauses.slice(1)], ['5 [5*,4*,3*]…', [1000, 5000, 6000]])
    const older = scene.inbox.showOlder().catch((error) => error.status)
    await world.pass()
    scene.reads.shift().refuse(409, 'Set keep')
    same(await older, 409)
    await world.pass()
    same([scene.states.slice(2), world.timers.size], [['away: Not now', 'live', 'refused: Set keep'], 0])

    await scene.open()
    scene.reads.shift().fail()
    await world.pass()
    scene.inbox.close()
    same([scene.stream.signal.aborted, world.timers.size], [true, 0])
  },

  async 'ends with the true inbox, in whatever order pages and events arrive'(world) {
    let seed = 1
    const below = (count) => (seed = seed * 48271 % 2147483647) % count
    const pick = (list) => list[below(list.length)]
    for (const states of [['unread', 'read'], ['unread'], ['read'], ['archived']]) {
      const scene = Object.assign(new InboxScene(world, 0), { keep: 8, pageEntriesMax: 2 + below(4) })
      await scene.open({ states })
      const anyEntry = () => pick(scene.log.entries) ?? { offset: offsetOf(0) }
      const anyState = () => pick(['unread', 'read', 'archived'])
      const steps = [
        () => scene.append(),
        () => scene.append(),
        () => scene.append(anyEntry(), anyState()),
        () => scene.remove(anyEntry().offset),
        () => scene.mark({ offsets: [anyEntry().offset, anyEntry().offset], state: anyState() }),
        () => scene.mark({ up_to: anyEntry().offset, state: 'read' }),
        () => scene.inbox.mark(anyEntry().offset, anyState()),
        () => scene.deliver(below(4)),
        () => scene.deliver(),
        () => scene.reads.length > 0 && scene.answer(pick(scene.versions.slice(-4))),
        () => scene.reads.length > 0 && scene.answer(),
        () => {
          scene.events = []
          scene.announce()
        },
      ]
      for (const round of numbers(INBOX_ROUNDS)) {
        for (const _ of numbers(1 + below(8))) await pick(steps)()
        await scene.deliver()
        if (scene.reads.length > 0) await scene.answer(pick(scene.versions.slice(-4)))
        await scene.settle()
        await world.pass(5000)
        same([round, states, await scene.settle()], [round, states, InboxScene.describe(scene.page({ states, limit: 3 }))])
      }
      scene.inbox.close()
    }
  },

  async 'holds a key only while visible'(world) {
    world.client.hold('/t/key/me', { base: HTTPS })
    await world.listen({ base: HTTPS })
    world.reveal('h2')
    for (const isHidden of [true, false]) {
      await world.setHidden(isHidden)
      same(world.open.map(({ url }) => url.includes('hold=t/me')), [!isHidden])
    }
  },

  async 'keeps the same stream for a key that is held whileHidden'(world) {
    world.client.hold('/t/key/me', { base: HTTP, whileHidden: true })
    await world.listen()
    await world.setHidden(true)
    await world.fire(document, 'freeze')
    same([world.requests.length, world.open.length], [1, 1])
  },

  async 'leaves no request and no timer when it is stopped'(world) {
    world.answer = hang
    const { stop } = await world.listen()
    await world.pass(6000)
    ok(world.open.length > 0)
    stop()
    await world.fire(world.window, 'online')
    same([world.open.length, world.timers.size], [0, 0])
  },

  async 'leaves no timer after a request, and gives one up after a minute'(world) {
    world.answer = (request) => request.reply({ value: 1 })
    same([await world.client.get(`${HTTP}/t/key/k`), world.timers.size], [{ value: 1 }, 0])
    world.answer = hang
    const failure = world.client.get(`${HTTP}/t/key/k`).catch((error) => error.name)
    await world.pass(60_000)
    same([await failure, world.last.signal.aborted], ['TimeoutError', true])
  },

  async 'joins a path to its base, and says when it has none'(world) {
    world.answer = (request) => request.reply({})
    for (const [url, base] of [['/t/key/k', `${HTTP}/live/`], ['t/key/k', new URL(`${HTTP}/live`)], [`${HTTP}/live/t/key/k`, HTTPS]]) {
      await world.client.get(url, { base })
      same(world.last.url, `${HTTP}/live/t/key/k`)
    }
    match(await world.client.get('/t/key/k').catch(String), /TypeError.*option base/)
  },

  async 'decodes the query of a watch'(world) {
    await world.listen({}, '/t/subscribe?key=a+b=c&prefix=%C3%A9%2B')
    same(world.last.url, `${HTTP}/subscribe?topic=t/a b=c&topic=t/é+*`)
  },

  async 'in React Native follows a log through a cut, with a fetch that streams'(world) {
    const fetch = world.enterReactNative()
    const { events, states, stop } = await world.listen({ fetch, from: 'start' }, '/t/subscribe/log', 'follow')
    world.last.send({ event: 'Appended', key: 'log', offset: '05', value: 'é 🐦 100%0a' })
    await world.pass()
    world.last.fail()
    await world.pass(1100)
    same([events.map(({ value }) => value), states], [['é 🐦 100%0a'], ['live', 'away', 'live']])
    match(world.last.url, /from=t\/log:05$/)
    stop()
    same([world.open.length, world.timers.size], [0, 0])
  },

  async 'in React Native repeats an append with either fetch'(world) {
    for (const fetch of [world.enterReactNative(), undefined]) {
      const answers = [(request) => request.fail(), hang, (request) => request.reply({ offset: '07' })]
      world.answer = (request) => answers.shift()(request)
      same((await world.append({ fetch })).answer.offset, '07')
    }
  },

  async 'in React Native says that its own fetch does not stream'(world) {
    world.enterReactNative()
    await world.listen()
    await world.pass(5000)
    match(world.warnings[0], /Pass a fetch that can stream/)
  },
}

const filters = process.argv.slice(2)
for (const [name, test] of Object.entries(tests)) {
  if (filters.length > 0 && !filters.some((filter) => name.includes(filter))) continue
  // The query gives each case its own copy of the module.
  const client = await import(`${CLIENT}?${encodeURIComponent(name)}`)
  try {
    await test(new World(client))
    console.log(`ok needletail.js ${name}`)
  } catch (error) {
    console.log(`FAILED needletail.js ${name}\n${error.stack}`)
    process.exitCode = 1
  }
}
