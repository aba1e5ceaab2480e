// Needletail's client for browsers and node.
//
//   import { watch, put } from 'http://127.0.0.1:6660/needletail.js'
//   const stop = watch('/flights/subscribe', ({ key, value }) => show(key, value?.value))
//   await put('/flights/key/LH454', { gate: 'B44' }, { token })
//
// A path belongs to the node at the option `base`, or else to the node that this file came from. A whole URL reaches any other.

// `node` is the node's address with a proxy's path prefix, and `route` is what the node itself sees.
function locate(url, { base } = {}) {
  const home = (base ? new URL(base, globalThis.location?.href) : new URL('.', import.meta.url)).href.replace(/\/$/, '')
  const { href, origin } = new URL(/^\/(?!\/)/.test(url) ? home + url : url, `${home}/`)
  const node = href.startsWith(`${home}/`) ? home : origin
  return { href, node, route: new URL(`http://node${href.slice(node.length)}`) }
}

const isRenewable = (token) => typeof token === 'function'
const keyOf = (token) => isRenewable(token) ? token() : token

async function send(url, { base, token, headers }, init) {
  const key = await keyOf(token)
  const who = key && (key.startsWith('ntl_') ? { 'X-API-Key': key } : { Authorization: `Bearer ${key}` })
  const answer = await fetch(locate(url, { base }).href, { ...init, headers: { ...init.headers, ...who, ...headers } })
  if (answer.ok) return answer
  const body = await answer.json().catch(() => ({}))
  const error = new Error(body.error || `${answer.status} ${answer.statusText}`)
  // A condition that did not hold is answered with the present record.
  throw Object.assign(error, { status: answer.status, record: body.version && body, isSignedOut: answer.status === 401 && !key })
}

const ask = async (method, url, options = {}, body) => (await send(url, options, {
  method,
  signal: AbortSignal.timeout(60_000),
  headers: body === undefined ? {} : { 'Content-Type': 'application/json' },
  body: JSON.stringify(body),
})).text().then((text) => text ? JSON.parse(text) : undefined)

export const get = (url, options) => ask('GET', url, options).catch((error) => {
  if (error.status !== 404) throw error
})
// A record is put by its value. A table's rules are a body as they are.
export const put = (url, value, options) =>
  ask('PUT', url, options, locate(url, options).route.pathname.includes('/key/') ? { value } : value)
export const patch = (url, changes, options) => ask('PATCH', url, options, changes)
export const post = (url, body, options) => ask('POST', url, options, body)
export const append = (url, value, options) => post(url, { value }, options)
export const publish = append
const remove = (url, options) => ask('DELETE', url, options)
export { remove as delete }

export function createClient(base, defaults) {
  const bind = (call, count) => (...words) =>
    call(...Array.from({ length: count }, (_, n) => words[n]), { ...defaults, base, ...words[count] })
  const bindAll = (calls, count) => Object.entries(calls).map(([name, call]) => [name, bind(call, count)])
  return Object.fromEntries([
    ...bindAll({ get, delete: remove, hold, notify }, 1),
    ...bindAll({ put, patch, post, append, publish, watch, follow }, 2),
  ])
}

export async function notify(topics, { worker = '/service-worker.js', node, wait, unless, ...options } = {}) {
  options.base ??= node
  if (await Notification.requestPermission() !== 'granted') throw new Error('Notifications are not allowed')
  const { key } = await ask('GET', '/push-key', { base: options.base })
  await navigator.serviceWorker.register(worker)
  const { pushManager } = await navigator.serviceWorker.ready
  const push = await pushManager.subscribe({ userVisibleOnly: true, applicationServerKey: key })
  const hash = await crypto.subtle.digest('SHA-256', new TextEncoder().encode(push.endpoint + topics))
  const hook = `/hooks/push-${new BigUint64Array(hash)[0]}`
  await put(hook, { topics, push, wait, unless }, options)
  return {
    seen: ({ table, key, offset }) => post(hook, { seen: `${table}/${key}`, offset }, options),
    stop: () => remove(hook, options),
  }
}

export function watch(url, onEvent, options) {
  const { route } = locate(url, options), { pathname, search } = route
  // No topic names a private space.
  const own = pathname.startsWith('/v1/') && pathname + search
  return add(url, { own, topics: own ? [['', false]] : topicsOf(route) }, onEvent, options)
}

export function follow(url, onEntry, { from = 'end', ...options } = {}) {
  const log = nameOf(url, 'subscribe', options)
  return add(url, { log, from: from === 'start' ? '' : `${from}`, topics: [[log, true]] }, onEntry, options)
}

export function hold(url, { linger, whileHidden, ...options } = {}) {
  const page = globalThis.document, wish = { hold: nameOf(url, 'key', options), linger, topics: [] }
  let release
  const look = () => {
    release?.()
    release = page?.hidden && !whileHidden ? null : add(url, wish, null, options)
  }
  look()
  page?.addEventListener('visibilitychange', look)
  return () => {
    page?.removeEventListener('visibilitychange', look)
    release?.()
  }
}

function nameOf(url, wanted, options) {
  const { pathname, search } = locate(url, options).route
  const [, table, word, ...key] = pathname.split('/').map(decodeURIComponent)
  if (word !== wanted || !key[0] || search) throw new TypeError(`${url} is no /TABLE/${wanted}/KEY`)
  return `${table}/${key.join('/')}`
}

// Each topic is [text, isWholeName]: a key, or what the names of keys begin with.
function topicsOf({ pathname, searchParams }) {
  const [, table, word, ...rest] = pathname.split('/').map(decodeURIComponent)
  const key = rest.join('/')
  const isOfAny = table === 'subscribe' && !word
  if (!isOfAny && word !== 'subscribe') throw new TypeError(`watch: ${pathname} is no /TABLE/subscribe/KEY`)
  const topics = key ? [[`${table}/${key}`, true]] : []
  for (const [name, text] of searchParams) {
    if (isOfAny && name === 'topic') topics.push([text.replace(/\*$/, ''), !text.endsWith('*')])
    else if (!isOfAny && !key && /^(key|prefix)$/.test(name)) topics.push([`${table}/${text}`, name === 'key'])
    else throw new TypeError(`watch: unknown parameter ${name}`)
  }
  return topics.length ? topics : [[isOfAny ? '' : `${table}/`, false]]
}

// --- A feed is one connection for all watchers of a node with the same token. ---

const feeds = new Set()
const newId = () => `needletail ${Math.random()}`

function add(url, wish, onEvent, { base, token, headers, onState = () => {}, silence = 45 } = {}) {
  const { node } = locate(url, { base })
  const watcher = { wish: { ...wish, id: newId() }, onEvent, onState, known: new Map(), offsets: new Map() }
  const same = JSON.stringify([node, wish.own || '', headers, silence])
  let feed = [...feeds].find((f) => f.same === same && f.token === token && fits([...wishesOf(f), wish]))
  if (!feed) feeds.add(feed = { same, base: node, token, headers, silence, watchers: new Set(), tries: 0, id: newId() })
  feed.watchers.add(watcher)
  update(feed)
  return () => void (feed.watchers.delete(watcher) && update(feed))
}

const ownWishes = (feed) => [...feed.watchers].map(({ wish }) => wish)
const wishesOf = (feed) => [ownWishes(feed), ...feed.guests?.values() ?? []].flat()
const oldest = (wishes, log) => wishes.filter((wish) => wish.log === log).map(({ from }) => from).sort()[0]
const isRelative = (from) => /^(end|-)/.test(from)

// A stream takes 256 topics and 16 holds, and a proxy 8 KB of address.
const fits = (wishes) => addressOf(wishes).length < 3000 && addressOf(wishes).split('hold=').length < 18

const addressOf = (wishes) => wishes[0]?.own || '/subscribe?' + [...new Set(wishes.flatMap(({ topics, log, hold }) => [
  // A key that ends in a star is found among others.
  ...topics.map(([text, isWhole]) => `topic=${encodeURIComponent(text)}${isWhole && !text.endsWith('*') ? '' : '*'}`),
  log && `from=${encodeURIComponent(log)}:${oldest(wishes, log) || 'start'}`,
  hold && `hold=${encodeURIComponent(hold)}`,
  hold && wishes.filter(({ linger }) => linger).map(({ linger }) => `linger=${linger}`)[0],
]))].filter(Boolean).join('&')

function update(feed) {
  clearTimeout(feed.updating)
  feed.updating = setTimeout(async () => {
    await (feed.joined ??= join(feed))
    if (!feed.watchers.size) feeds.delete(feed)
    if (feed.guests) connectIn(0, feed)
    if (!feed.watchers.size) feed.leave?.()
    else if (!feed.guests) announce(feed)
  })
}

// --- Tabs of the same user share a feed. The one with the lock connects, and the others are its guests. ---

async function join(feed) {
  try {
    const { locks } = document.defaultView.navigator, key = await keyOf(feed.token) ?? ''
    const claims = key.split('.')[1] && JSON.parse(atob(key.split('.')[1].replace(/-/g, '+').replace(/_/g, '/')))
    const name = feed.same + JSON.stringify(claims ?? key, (name, value) => /^(exp|iat|nbf|jti|sid)$/.test(name) ? 0 : value)
    const stay = new Promise((resolve) => feed.leave = () => {
      clearTimeout(feed.patience)
      feed.channel?.close()
      feed.channel = resolve()
    })
    await new Promise((resolve, reject) => locks.request(feed.id, () => resolve() || stay).catch(reject))
    feed.channel = new BroadcastChannel(name)
    feed.channel.onmessage = ({ data }) => hear(feed, ...data)
    locks.request(name, () => {
      if (!feed.channel) return
      feed.channel.postMessage(['who'])
      lead(feed)
      return stay
    })
  } catch {
    feed.guests = new Map()
  }
}

function lead(feed) {
  clearTimeout(feed.patience)
  feed.guests = new Map()
  connectIn(0, feed)
}

// A guest connects by itself if the leader is frozen, or has no room for it.
function expect(feed, seconds) {
  clearTimeout(feed.patience)
  feed.patience = setTimeout(() => feed.leave() || lead(feed), seconds * 1000)
}

function announce(feed) {
  feed.isGuest = false
  feed.channel.postMessage(['wishes', feed.id, ownWishes(feed)])
  expect(feed, 5)
}

function hear(feed, what, ...words) {
  const { guests } = feed, [id, wishes] = words
  if (!guests) {
    if (what === 'who') for (const wish of ownWishes(feed)) wish.isOn = false
    if (what === 'who') announce(feed)
    if (what === 'welcome' && id === feed.id) feed.isGuest = true
    if (feed.isGuest) expect(feed, feed.silence + 5)
    for (const watcher of feed.watchers) news[what]?.(watcher, feed, ...words)
  } else if (what === 'wishes') {
    // A tab's lock is free once the tab has gone.
    if (!guests.delete(id)) navigator.locks.request(id, () => guests.delete(id) && connectIn(0, feed))
    if (!fits([...wishesOf(feed), ...wishes])) return
    guests.set(id, wishes)
    feed.channel.postMessage(['welcome', id])
    connectIn(0, feed)
  }
}

function tell(feed, what, ...words) {
  if (feed.guests.size) feed.channel?.postMessage([what, ...words])
  for (const watcher of feed.watchers) news[what](watcher, feed, ...words)
  if (what === 'entry') for (const wish of [...feed.guests.values()].flat()) wish.isOn && advance(wish, ...words)
}

// --- The connection ---

function connectIn(ms, feed) {
  feed.connection?.abort()
  feed.connection = null
  clearTimeout(feed.timer)
  feed.timer = setTimeout(() => feed.watchers.size && connect(feed), ms)
}

async function connect(feed) {
  const connection = feed.connection = new AbortController(), wishes = wishesOf(feed)
  const startedAt = Date.now()
  let lastByteAt = startedAt, retry
  const end = (problem) => {
    clearInterval(watchdog)
    if (feed.connection !== connection) return
    tell(feed, 'away', problem?.message, problem?.status, problem?.isSignedOut)
    // After a restart of the node not all come back in the same moment.
    connectIn(problem || !retry ? Math.random() * Math.min(30, 2 ** feed.tries++) * 1000 : retry, feed)
  }
  // Without heartbeats the network is gone, or the laptop has slept.
  const watchdog = setInterval(() => {
    if (Date.now() - lastByteAt > feed.silence * 1000) end(new Error('The node is silent'))
  }, 1000)
  try {
    // A log has one place on a stream, so followers that differ need offsets.
    const differs = (wish) => wishes.some(({ log, from }) => log === wish.log && from !== wish.from)
    for (const wish of wishes.filter((wish) => isRelative(wish.from) && differs(wish))) {
      const path = encodeURIComponent(wish.log).replace('%2F', '/key/')
      wish.from = (await get(`/${path}?from=${wish.from}`, feed))?.offset ?? ''
    }
    // A new watcher needs the present state.
    if (wishes.some(({ hold, isOn }) => !hold && !isOn)) feed.last = ''
    const answer = await send(addressOf(wishes), feed, {
      signal: connection.signal, cache: 'no-store', headers: feed.last && { 'Last-Event-ID': feed.last },
    })
    if (!/event-stream/.test(answer.headers.get('Content-Type'))) throw new Error('This is no event stream')
    for (const wish of wishes) wish.isOn = true
    tell(feed, 'live', new Map(wishes.map(({ id, from }) => [id, from])))
    if (!feed.last) tell(feed, 'doubt')
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader()
    let rest = '', message = {}
    for (let piece; !(piece = await reader.read()).done && feed.connection === connection;) {
      lastByteAt = Date.now()
      const lines = piece.value.split('\n')
      lines[0] = rest + lines[0]
      rest = lines.pop()
      for (const line of lines) {
        const colon = line.indexOf(':')
        if (colon > 0) message[line.slice(0, colon)] = line.slice(colon + 2)
        else if (line) tell(feed, 'settle')
        else {
          const { event, data, id } = message, said = { event, ...JSON.parse(data || '{}') }
          const name = `${said.table}/${said.key}`, from = oldest(wishes, name)
          retry = message.retry || retry
          message = {}
          feed.tries = 0
          if (from !== undefined) tell(feed, 'entry', said, from)
          if (event === 'reset' && !said.table) tell(feed, 'doubt')
          // Tokens of a few seconds are left to end, or each connection would begin with this warning.
          if (event === 'expiring' && isRenewable(feed.token) && Date.now() - startedAt > 5000) connectIn(0, feed)
          if (event) continue
          if (said.event) tell(feed, 'change', said)
          if (id) feed.last = id
          if (id) tell(feed, 'settle')
        }
      }
    }
    end()
  } catch (error) {
    end(error)
  }
}

// --- What a watcher knows. After a lost connection it gets only what is new to it. ---

// After a 401 a function may have a better token, unless it has just had none.
const isRefusal = ({ status, isSignedOut }, { token }) =>
  status >= 400 && status < 500 && status !== 408 && status !== 429 && (status !== 401 || isSignedOut || !isRenewable(token))
const say = ({ onState }, ...words) => queueMicrotask(() => onState(...words))
const show = (watcher, feed, event) => queueMicrotask(() => feed.watchers.has(watcher) && watcher.onEvent(event))

// Moves a follower's place in its log, and says why. The stream was at `from`, which may be behind it.
function advance(wish, { event, table, key, offset = '' }, from) {
  if (wish.log !== `${table}/${key}`) return
  const isLost = event === 'reset' ? wish.from <= from || wish.from < offset : /Deleted|Expired|Evicted/.test(event)
  if (!isLost && offset <= (isRelative(wish.from) ? '' : wish.from)) return event === 'Appended' ? '' : event
  wish.from = offset
  return isLost ? 'lost' : event
}

const news = {
  live(watcher, feed, places) {
    const { wish } = watcher, place = places.get(wish.id)
    if (isRelative(wish.from)) wish.from = place ?? wish.from
    const isStale = isRelative(place) && place !== wish.from
    wish.isOn = places.has(wish.id) && !isStale
    if (isStale) update(feed)
    if (wish.isOn) say(watcher, 'live')
  },

  // One topic that may not be read ends the stream of all. The others go on without it.
  async away(watcher, feed, message, status, isSignedOut) {
    say(watcher, 'away', message && Object.assign(new Error(message), { status }))
    try {
      if (isRefusal({ status, isSignedOut }, feed)) await (await send(addressOf([watcher.wish]), feed, {})).body.cancel()
    } catch (error) {
      if (!isRefusal(error, feed) || !feed.watchers.delete(watcher)) return
      say(watcher, 'refused', error)
      update(feed)
    }
  },

  entry(watcher, feed, entry, from) {
    const what = watcher.wish.isOn && advance(watcher.wish, entry, from)
    if (what === 'Appended') show(watcher, feed, watcher.isCurrent ? entry : { ...entry, initial: true })
    if (what === 'following') watcher.isCurrent = true
    if (what === 'Closed' && !watcher.isClosed) say(watcher, 'closed')
    if (what === 'lost') say(watcher, 'reset')
    if (what === 'Closed' || what === 'lost') watcher.isClosed = what === 'Closed'
  },

  change(watcher, feed, event) {
    const { wish, known, offsets, doubted } = watcher, name = `${event.table}/${event.key}`
    if (!wish.isOn || wish.log || !wish.topics.some(([text, isWhole]) => isWhole ? name === text : name.startsWith(text))) return
    if (event.offset) {
      const place = event.offset + event.event
      if (place <= offsets.get(name)) return
      offsets.set(name, place)
    } else if (event.event !== 'Published') {
      // A long hash, set or sorted set comes without its value: only its version and what was changed.
      const { version, timestamp = '' } = event.value || event
      const stamp = event.event === 'Updated' && `${version} ${timestamp}`
      doubted?.delete(name)
      if (stamp ? [stamp, `${version} `].includes(known.get(name)) : !known.has(name)) return
      if (stamp) known.set(name, stamp)
      else known.delete(name), offsets.delete(name)
    }
    const { initial, ...change } = event
    show(watcher, feed, watcher.isCurrent ? change : event)
  },

  // The present state follows, and what is not in it is gone.
  doubt(watcher) {
    watcher.doubted = watcher.wish.isOn && !watcher.wish.log && new Set(watcher.known.keys())
  },

  settle(watcher, feed) {
    if (!watcher.doubted) return
    for (const name of watcher.doubted) {
      const [table] = name.split('/', 1)
      news.change(watcher, feed, { event: 'Deleted', table, key: name.slice(table.length + 1) })
    }
    watcher.doubted = null
    watcher.isCurrent = true
  },
}
