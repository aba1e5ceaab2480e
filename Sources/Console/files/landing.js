// The demo on the landing page. It writes a real record on this node, subscribes to it four times, and
// shows the time from each write to each subscriber as this page measured it.
import { watch, put } from '/needletail.js'
import { whoAmI } from './console/session.js'
import { all, one, glow } from './page.js'

for (const target of all('[data-node]')) target.textContent = location.host
if (location.port !== '6660') {
  const host = /^(127\.|localhost$)/.test(location.hostname) ? '' : `-h ${location.hostname} `
  one('[data-port]').textContent = `${host}-p ${location.port || (location.protocol === 'https:' ? 443 : 80)} `
}

// The record is gone an hour after the last visitor.
const keptFor = '1h'
const state = { gate: 'B42', state: 'boarding' }
const token = async () => (await whoAmI())?.token
let key, startedAt

function write(change) {
  Object.assign(state, change)
  startedAt = performance.now()
  return put(`/demo/key/${key}?ttl=${keptFor}`, state, { token })
}

function subscribe(card, path) {
  watch(`/demo/subscribe/${key}`, ({ value, initial }) => {
    const took = performance.now() - startedAt
    // What is drawn for one subscriber does not delay the next.
    if (value) requestAnimationFrame(() => show(card, path, value.value, initial ? '' : `${took.toFixed(1)} ms`))
  }, { token })
}

function show(card, path, now, took) {
  for (const name of ['gate', 'state']) {
    for (const target of all(`[data-${name}]`, card)) {
      if (target.textContent === now[name]) continue
      target.textContent = now[name]
      glow(target)
    }
    for (const button of all(`#${name}s button`)) button.ariaPressed = button.textContent === now[name]
  }
  if (!took) return
  one('.took', card).textContent = took
  glow(path)
}

const plays = [
  ['gate', 'B44'], ['state', 'delayed'], ['gate', 'C16'], ['state', 'boarding'], ['state', 'departed'],
  ['gate', 'B42'], ['state', 'boarding'],
]
const pause = one('#pause')
let isTouched = false

// It plays by itself for two rounds: a page that is left open does not write for ever.
async function play() {
  for (let step = 0; step < 2 * plays.length; step++) {
    await new Promise((resolve) => setTimeout(resolve, step ? 2600 : 700))
    while (pause.ariaPressed === 'true' || document.hidden) await new Promise((resolve) => setTimeout(resolve, 200))
    if (isTouched) break
    const [name, value] = plays[step % plays.length]
    await write({ [name]: value }).catch(() => {})
  }
  pause.hidden = true
}

try {
  // The demo makes no account. It writes as whoever uses the console, and each user has a record of their own.
  const me = await whoAmI()
  if (!me) throw { status: 401 }
  key = me.name === 'admin' ? 'LH454' : `LH454-${me.name}`
  await write({})
  one('#topic').textContent = `demo/${key}`
  const paths = all('.fan path')
  all('.hear li').forEach((card, at) => subscribe(card, paths[at]))
  for (const name of ['gate', 'state']) {
    one(`#${name}s`).disabled = false
    for (const button of all(`#${name}s button`)) {
      button.addEventListener('click', () => {
        isTouched = true
        write({ [name]: button.textContent }).catch(explain)
      })
    }
  }
  one('#about').textContent = 'This is a real record on this node. The milliseconds show how long the update took, from this page to the node and back.'
  if (!matchMedia('(prefers-reduced-motion: reduce)').matches) {
    pause.hidden = false
    pause.addEventListener('click', () => { pause.ariaPressed = pause.ariaPressed !== 'true' })
    play()
  }
} catch (error) {
  explain(error)
}

function explain(error) {
  one('#about').textContent = error.status === 401 || error.status === 403
    ? 'The demo writes a real record, so it is paused until you sign in to the console with an account that may write.'
    : `The demo is paused: ${error.message}`
}
