// Requests and streams of the public HTTP API, as the user signed-in users.
import { whoAmI, forget } from './session.js'
import { notice } from './parts.js'
import { clock, setNodeTime } from './words.js'

const timeoutMs = 20_000
// Events are read in slices, so that a flood of them leaves the page time to draw.
const sliceMs = 8

export const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms))

// A number beyond 2^53 keeps its digits, where the browser can do that.
const exact = (_, value, context) =>
  typeof value === 'number' && context?.source.length > 15 ? JSON.rawJSON(context.source) : value
export const parse = (text) => JSON.parse(text, /\d{16}/.test(text) ? exact : undefined)

let isLeaving = false
export function toLogin(fragment = location.hash) {
  forget()
  if (!isLeaving) location.replace(`/login${fragment}`)
  isLeaving = true
  return new Promise(() => {})
}

// A click is lost if its button is replaced or moves while it is pressed. So news from the node waits for the release.
let released = Promise.resolve()
addEventListener('pointerdown', (event) => {
  if (event.button !== 0 || !event.target.closest('a, button, [role=option]')) return
  const listening = new AbortController()
  released = new Promise((resolve) => {
    for (const type of ['pointerup', 'pointercancel', 'contextmenu', 'visibilitychange']) {
      addEventListener(type, resolve, { signal: listening.signal })
    }
  }).then(() => {
    listening.abort()
    // The click follows the release.
    return pause(0)
  })
})

let lastReplyAt = Date.now(), user

export async function send(method, path, { body, headers, signal = AbortSignal.timeout(timeoutMs) } = {}) {
  let reply
  try {
    const me = await whoAmI() ?? await toLogin()
    // Another tab has signed in as somebody else.
    if ((user ??= me.name) !== me.name) {
      location.reload()
      await new Promise(() => {})
    }
    const type = body !== undefined && { 'Content-Type': 'application/json' }
    headers = { Authorization: `Bearer ${me.token}`, ...type, ...headers }
    reply = await fetch(path, { method, body, headers, signal, cache: 'no-store' })
  } catch (error) {
    if (error.name === 'AbortError') throw error
    notice('silent', `${location.host} does not answer.`, `What you see is from ${clock(lastReplyAt)}. The page keeps trying.`)
    throw Object.assign(new Error('The node does not answer'), { isSilent: true })
  }
  lastReplyAt = Date.now()
  setNodeTime(Date.parse(reply.headers.get('Date')))
  await released
  notice('silent')
  if (reply.ok) return reply
  // A write to somebody else's record is 401, too. A path of the account tells whether the login has ended.
  if (reply.status === 401) await (path === '/apikeys' ? toLogin() : send('GET', '/apikeys'))
  const { error = `The node answered ${reply.status}` } = await reply.json().catch(() => ({}))
  throw Object.assign(new Error(error), { status: reply.status })
}

export async function request(method, path, body) {
  const text = await (await send(method, path, { body: JSON.stringify(body) })).text()
  await released
  return text && parse(text)
}

export const get = (path) => request('GET', path)

export function complain(error) {
  if (error.name !== 'AbortError' && !error.isSilent) notice('refused', 'That did not work.', `${error.message}.`)
}

// Does the work now, and again after each pause while the page is visible, until the signal ends it.
export async function every(ms, signal, work) {
  for (let isFirst = true; !signal.aborted; isFirst = false) {
    try {
      if (isFirst || !document.hidden) await work()
    } catch (error) {
      if (!signal.aborted) complain(error)
    }
    await pause(ms)
  }
}

// Follows a stream until the signal ends it. `onStart` is called whenever events may have been missed: at
// each connection, and at `reset`. The client's `watch` is not used, because it loads and remembers every record.
// `onControl` gets the messages that are no events, such as `following` and `marked`.
export async function follow(path, signal, onEvent, onStart = () => {}, onControl) {
  while (!signal.aborted) {
    try {
      const reply = await send('GET', path, { signal })
      onStart()
      await read(reply.body.pipeThrough(new TextDecoderStream()).getReader(), signal, onEvent, onStart, onControl)
    } catch (error) {
      if (error.status < 500 && error.status !== 429) return complain(error)
    }
    await pause(1000 + Math.random() * 1000)
  }
}

async function read(reader, signal, onEvent, onStart, onControl) {
  let rest = '', control = '', restedAt = performance.now()
  for (let piece; !(piece = await reader.read()).done;) {
    await released
    if (signal.aborted) return
    const lines = piece.value.split('\n')
    lines[0] = rest + lines[0]
    rest = lines.pop()
    for (const line of lines) {
      if (line.startsWith('event: ')) control = line.slice(7)
      else if (line.startsWith('data: ') && !control) onEvent(parse(line.slice(6)))
      else if (line.startsWith('data: ')) onControl?.(parse(line.slice(6)))
      else if (!line) {
        if (control === 'reset') onStart()
        control = ''
      }
      if (performance.now() - restedAt > sliceMs && !document.hidden) {
        await pause(0)
        if (signal.aborted) return
        restedAt = performance.now()
      }
    }
  }
}
