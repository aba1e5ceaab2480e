// Needletail's client for browsers and node: live updates, and records to read and write.
//
//   import { watch, put } from 'http://127.0.0.1:6660/needletail.js'
//   const stop = watch('/flights/subscribe', ({ key, value }) => show(key, value?.value))
//   await put('/flights/key/LH454', { gate: 'B44' }, { token })
//
// A path belongs to the node that this file came from. A whole URL reaches any other.

const urlOf = (url) => new URL(url, import.meta.url)
const isRenewable = (token) => typeof token === 'function'

async function send(url, { token, headers }, init) {
  const key = isRenewable(token) ? await token() : token
  const who = key && (key.startsWith('ntl_') ? { 'X-API-Key': key } : { Authorization: `Bearer ${key}` })
  const answer = await fetch(urlOf(url), { ...init, headers: { ...init.headers, ...who, ...headers } })
  if (answer.ok) return answer
  const body = await answer.json().catch(() => ({}))
  const error = new Error(body.error || `${answer.status} ${answer.statusText}`)
  // A condition that did not hold is answered with the present record.
  throw Object.assign(error, { status: answer.status, record: body.version && body })
}

const ask = async (method, url, options = {}, body) => (await send(url, options, {
  method,
  signal: AbortSignal.timeout(60_000),
  headers: body === undefined ? {} : { 'Content-Type': 'application/json' },
  body: JSON.stringify(body),
})).json()

export const get = (url, options) => ask('GET', url, options).catch((error) => {
  if (error.status !== 404) throw error
})
// A record is put by its value. A table's rules are a body as they are.
export const put = (url, value, options) =>
  ask('PUT', url, options, urlOf(url).pathname.includes('/key/') ? { value } : value)
export const patch = (url, changes, options) => ask('PATCH', url, options, changes)
export const post = (url, body, options) => ask('POST', url, options, body)
const remove = (url, options) => ask('DELETE', url, options)
export { remove as delete }

// --- Live updates ---------------------------------------------------------------------------

// A feed is one connection for everything that is watched on a node with the same token: browsers
// allow six connections to a host.
const feeds = new Set()

// A stream takes 256 topics, a proxy 8 KB of address. Not more than 250 topics fit into this.
const addressMax = 3000

export function watch(url, onEvent, { token, headers, onState = () => {}, silence = 45 } = {}) {
  const { origin, pathname, search } = urlOf(url)
  // No topic names a private space.
  const own = pathname.startsWith('/v1/') && pathname + search
  const watcher = { own, topics: own ? [['', false]] : topicsOf(urlOf(url)), onEvent, onState, known: new Map() }
  const same = JSON.stringify([origin, own, headers, silence])
  let feed = [...feeds].find((f) => f.same === same && f.token === token
    && addressOf([...f.watchers, watcher]).length < addressMax)
  if (!feed) feeds.add(feed = { same, origin, token, headers, silence, watchers: new Set(), tries: 0 })
  feed.watchers.add(watcher)
  // The new watcher needs the present state. The others get only what is new to them.
  feed.last = ''
  connectIn(0, feed)
  return () => {
    if (feed.watchers.delete(watcher)) connectIn(0, feed)
  }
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

const addressOf = (watchers) => watchers[0].own || '/subscribe?' + [...new Set(watchers.flatMap(({ topics }) => topics.map(
  // In a topic a star at the end stands for the rest of the name, so a key that has one is found among others.
  ([text, isWhole]) => `topic=${encodeURIComponent(text)}${isWhole && !text.endsWith('*') ? '' : '*'}`)))].join('&')

// Also where the topics change. Ten watches that begin together make one connection.
function connectIn(ms, feed) {
  feed.connection?.abort()
  feed.connection = null
  clearTimeout(feed.timer)
  feed.timer = setTimeout(() => feed.watchers.size ? follow(feed) : feeds.delete(feed), ms)
}

async function follow(feed) {
  const connection = feed.connection = new AbortController()
  const startedAt = Date.now()
  let lastByteAt = startedAt, retry
  // Also where it waits for a token or for the first byte.
  const end = async (problem) => {
    clearInterval(watchdog)
    if (feed.connection !== connection) return
    say(feed.watchers, 'away', problem)
    if (isRefusal(problem, feed)) await dropRefused(feed)
    // After a restart of the node not all come back in the same moment.
    if (feed.connection === connection) {
      connectIn(problem || !retry ? Math.random() * Math.min(30, 2 ** feed.tries++) * 1000 : retry, feed)
    }
  }
  // A node sends a heartbeat every 15 seconds. Silence means a lost network, or a laptop that slept.
  const watchdog = setInterval(() => {
    if (Date.now() - lastByteAt > feed.silence * 1000) end(new Error('The node is silent'))
  }, 1000)
  try {
    const answer = await send(feed.origin + addressOf([...feed.watchers]), feed, {
      signal: connection.signal, cache: 'no-store', headers: feed.last && { 'Last-Event-ID': feed.last },
    })
    if (!/event-stream/.test(answer.headers.get('Content-Type'))) throw new Error('This is no event stream')
    say(feed.watchers, 'live')
    if (!feed.last) doubt(feed)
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
        else if (line) settle(feed)
        else {
          const { event, data, id } = message
          retry = message.retry || retry
          message = {}
          feed.tries = 0
          if (event === 'reset') doubt(feed)
          // The token function returns the next token, and no event is lost in between. Tokens of a few
          // seconds are left to end, or each connection would begin with this warning.
          if (event === 'expiring' && isRenewable(feed.token) && Date.now() - startedAt > 5000) connectIn(0, feed)
          if (event) continue
          if (data) deliver(feed, JSON.parse(data))
          if (id) {
            feed.last = id
            settle(feed)
          }
        }
      }
    }
    end()
  } catch (error) {
    end(error)
  }
}

const isRefusal = ({ status } = {}, { token }) =>
  status >= 400 && status < 500 && status !== 408 && status !== 429 && !(status === 401 && isRenewable(token))

// One topic that may not be read ends the stream of all. The others go on without it.
async function dropRefused(feed) {
  for (const watcher of [...feed.watchers]) {
    try {
      await (await send(feed.origin + addressOf([watcher]), feed, {})).body.cancel()
    } catch (error) {
      if (isRefusal(error, feed)) {
        feed.watchers.delete(watcher)
        say([watcher], 'refused', error)
      }
    }
  }
}

const say = (watchers, state, error) => {
  for (const { onState } of watchers) queueMicrotask(() => onState(state, error))
}

// --- What a watcher knows. After a lost connection it gets only the records that have changed. ---

function deliver(feed, event) {
  const name = `${event.table}/${event.key}`
  // A long hash, set or sorted set comes without its value: only its version and what was changed.
  const { version, timestamp = '' } = event.value || event
  const stamp = event.event === 'Updated' && `${version} ${timestamp}`
  const { initial, ...change } = event
  for (const watcher of feed.watchers) {
    const { topics, known, doubted } = watcher
    if (!topics.some(([text, isWhole]) => isWhole ? name === text : name.startsWith(text))) continue
    doubted?.delete(name)
    if (stamp ? [stamp, `${version} `].includes(known.get(name)) : !known.has(name)) continue
    if (stamp) known.set(name, stamp)
    else known.delete(name)
    const shown = watcher.isCurrent ? change : event
    queueMicrotask(() => feed.watchers.has(watcher) && watcher.onEvent(shown))
  }
}

// The present state follows, and what is not in it is gone.
function doubt(feed) {
  for (const watcher of feed.watchers) watcher.doubted = new Set(watcher.known.keys())
}

function settle(feed) {
  for (const watcher of feed.watchers) {
    for (const name of watcher.doubted || []) {
      const [table] = name.split('/', 1)
      deliver(feed, { event: 'Deleted', table, key: name.slice(table.length + 1) })
    }
    watcher.doubted = null
    watcher.isCurrent = true
  }
}
